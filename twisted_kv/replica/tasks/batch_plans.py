"""Chooses the transactions of a coordinator's next batch, oldest first, and divides them among the groups."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from twisted_kv.common.scheduling.budget import turn_wait_seconds
from twisted_kv.replica.handlers.intents import make_intent
from twisted_kv.replica.handlers.lock_queue import LockQueue
from twisted_kv.replica.handlers.part_gate import is_behind_turn
from twisted_kv.replica.handlers.waiting_transactions import WaitingTransaction
from twisted_kv.replica.settings import MemberSettings
from twisted_kv.replica.tasks.exchanges import Exchanges, Offer
from twisted_kv.replica.tasks.step_sender import StepSender
from twisted_kv.state_machine.batch_commands import BatchPart, Intent
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.footprints import access_of
from twisted_kv.state_machine.transactions import Transaction

BUSY_GROUP: Final = "a backup or a long command uses its shards"
RETRIED_BATCHES: Final = 2
"""Transactions that have been in this many batches fill at most half of a batch, so that others get places too."""


@dataclass(slots=True)
class BatchPlan:
    """One batch, before it is sent.

    Attributes:
        limit: the most transactions that it may have.
        chosen: its transactions. The index is the position.
        offers: what to send to each other group.
        own_intents: the intents in the coordinator's group.
        delayed: the transactions that were examined, and cannot join.
        late: the transactions that could not commit in time.
        stepwise: the transactions that need stepwise commit.
        is_full: whether further transactions are ready, but do not fit.
        blocked_count: the number of transactions that were skipped.
        size, keys, retried_count: the totals of the chosen transactions.
        gids: the group of each shard that was looked up.
        locked_keys: keys of this group for which an examined transaction waits.
        serial_keys: the keys of the chosen transactions that cannot follow others.
        keys_with_intents: the keys of each transaction whose intents are declared.
    """

    limit: int
    chosen: list[WaitingTransaction] = field(default_factory=list)
    offers: defaultdict[int, Offer] = field(default_factory=lambda: defaultdict(Offer))
    own_intents: list[Intent] = field(default_factory=list)
    delayed: list[WaitingTransaction] = field(default_factory=list)
    late: list[WaitingTransaction] = field(default_factory=list)
    stepwise: list[WaitingTransaction] = field(default_factory=list)
    is_full: bool = False
    blocked_count: int = 0
    size: int = 0
    keys: int = 0
    retried_count: int = 0
    gids: dict[int, int] = field(default_factory=dict)
    locked_keys: set[str] = field(default_factory=set)
    serial_keys: set[str] = field(default_factory=set)
    keys_with_intents: set[tuple[str, ...]] = field(default_factory=set)


class BatchPlanner:
    """Plans the batches of one leader."""

    def __init__(
        self,
        gid: int,
        machine: GroupMachine,
        sender: StepSender,
        exchanges: Exchanges,
        queue: LockQueue,
        settings: MemberSettings,
    ) -> None:
        self._gid = gid
        self._machine = machine
        self._sender = sender
        self._exchanges = exchanges
        self._queue = queue
        self._settings, self._slicing = settings.contention.batches, settings.machine

    def plan(
        self, waiting: Iterable[WaitingTransaction], limit: int, now: float, earliest_deadline: float
    ) -> BatchPlan:
        """Plan a batch of up to ``limit`` transactions, which will end at about ``earliest_deadline``."""
        plan, settings = BatchPlan(limit), self._settings
        for each in waiting:
            if each.retry_at > now or each.is_leaving:
                plan.blocked_count += 1
            elif each.deadline < earliest_deadline:
                plan.late.append(each)
            elif plan.chosen and (
                len(plan.chosen) == limit
                or plan.size + each.size > settings.batch_bytes
                or self._slicing.is_long(plan.keys + each.keys)
            ):
                plan.is_full = True
                break
            elif self._is_hopeless(each, plan):
                plan.blocked_count += 1
                plan.delayed.append(each)
            else:
                self._examine(each, plan, now)
        return plan

    def _is_hopeless(self, each: WaitingTransaction, plan: BatchPlan) -> bool:
        """Return whether a transaction would probably waste its place, to judge by the older ones."""
        for key in each.shards if plan.locked_keys and not each.turn else ():
            if key in plan.locked_keys:
                each.note_delay(self._gid, locked_key=key)
                return True
        if each.batch_count >= RETRIED_BATCHES and 2 * plan.retried_count >= plan.limit:
            return True
        return each.is_serial and not plan.serial_keys.isdisjoint(each.shards)

    def _examine(self, each: WaitingTransaction, plan: BatchPlan, now: float) -> None:
        serving, gids, others = self._machine.shard_table.serving, plan.gids, {}
        for key, shard in each.shards.items():
            if shard not in serving:
                others[key] = gids[shard] if shard in gids else gids.setdefault(shard, self._sender.gid_of(shard))
        parts = each.transaction.split(others)
        if each.is_long or any(map(self._exchanges.is_old, parts)):
            plan.stepwise.append(each)
            return
        if self._has_silent_group(each, parts, plan, now):
            plan.delayed.append(each)
        elif self.is_delayed_here(each, now):
            plan.delayed.append(each)
            if each.locked_key is not None and each.has_intents:
                plan.locked_keys.add(each.locked_key)
        else:
            self._add(plan, each, parts, others, now)
        may_declare = each.has_intents and len(plan.keys_with_intents) < self._settings.intents_max
        if may_declare and (names := tuple(each.shards)) not in plan.keys_with_intents:
            plan.keys_with_intents.add(names)
            self._declare(plan, each, parts, now)

    def _has_silent_group(self, each: WaitingTransaction, gids: Iterable[int], plan: BatchPlan, now: float) -> bool:
        for gid in gids:
            if silence := self._exchanges.silence_of(gid):
                plan.offers.setdefault(gid, Offer())
                each.note_delay(gid, silence)
                self.back_off(each, now)
                return True
        return False

    def is_delayed_here(self, each: WaitingTransaction, now: float) -> bool:
        """Return whether a transaction's keys in this group are unavailable, and if so, record why."""
        serving, held, queue = self._machine.shard_table.serving, self._machine.held, self._queue
        if is_held := bool(held) and not held.isdisjoint(each.shards.values()):
            each.note_hold()
        if is_held or queue.is_paused():
            each.note_delay(self._gid, BUSY_GROUP)
            self.back_off(each, now)
            return True
        may_wait, steps = bool(queue.turns.heads), each.transaction.outer_parts
        for shard in () if may_wait else {*each.shards.values()} & serving.keys():
            may_wait = may_wait or serving[shard].unchecked.keys.locks.may_block(steps)
        if not may_wait:
            return False
        access = access_of(self._own_part(each).outer_parts)
        if self._machine.cross_shard.is_locked(access, {*each.shards.values()}):
            each.has_intents = not queue.is_stuck(access)
        elif now >= self._late_at(each) or not is_behind_turn(queue, access, each.turn, each.began):
            return False
        else:
            each.has_intents = False
        each.note_delay(self._gid, locked_key=queue.wanted_key(access))
        if not each.has_intents:
            self.back_off(each, now)
        return True

    def back_off(self, each: WaitingTransaction, now: float) -> None:
        """Keep a blocked transaction out of the next batches."""
        each.back_off(now, self._settings.pause_seconds_min, self._settings.blocked_seconds_max)
        if now < (late_at := self._late_at(each)):
            each.retry_at = min(each.retry_at, late_at)

    def _own_part(self, each: WaitingTransaction) -> Transaction:
        own = {key: 0 for key, shard in each.shards.items() if self._machine.serves(shard)}
        return each.transaction.split(own).get(0, Transaction())

    def _late_at(self, each: WaitingTransaction) -> float:
        """Return when a transaction stops waiting for turns."""
        return each.began + turn_wait_seconds(self._queue.settings.limit_lock(each.deadline - each.began))

    def _add(
        self, plan: BatchPlan, each: WaitingTransaction, parts: dict[int, Transaction], gids: dict[str, int], now: float
    ) -> None:
        position, age = len(plan.chosen), now - each.began
        is_late = each.gid is not None and now >= self._late_at(each)
        for gid, part in parts.items():
            plan.offers[gid].parts.append(BatchPart(position, part, each.caller, each.birth, age, each.turn, is_late))
        for key, gid in gids.items():
            plan.offers[gid].shards.add(each.shards[key])
        plan.chosen.append(each)
        each.voters = parts
        plan.size, plan.keys = plan.size + each.size, plan.keys + each.keys
        plan.retried_count += each.batch_count >= RETRIED_BATCHES
        each.batch_count += 1
        if each.is_serial:
            plan.serial_keys.update(each.shards)

    def _declare(self, plan: BatchPlan, each: WaitingTransaction, parts: dict[int, Transaction], now: float) -> None:
        age = now - each.began
        plan.own_intents.append(make_intent(each.birth, age, access_of(self._own_part(each).outer_parts)))
        for gid, part in parts.items():
            plan.offers[gid].intents.append(make_intent(each.birth, age, access_of(part.outer_parts)))
