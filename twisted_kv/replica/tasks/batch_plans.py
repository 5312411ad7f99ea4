"""Chooses the transactions of a coordinator's next batch, oldest first, and divides them among the groups."""

from collections import defaultdict
from collections.abc import Iterable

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

BUSY_GROUP = "a backup or a long command uses its shards"


class BatchPlan:
    """One batch, before it is sent.

    Attributes:
        chosen: its transactions with the other groups that each needs. The index is the position.
        offers: what to send to each other group.
        own_intents: the intents in the coordinator's group.
        delayed: the transactions that were examined, and cannot join.
        late: the transactions that could not commit in time.
        stepwise: the transactions that need stepwise commit.
    """

    def __init__(self) -> None:
        self.chosen: list[tuple[WaitingTransaction, Iterable[int]]] = []
        self.offers: defaultdict[int, Offer] = defaultdict(Offer)
        self.own_intents: list[Intent] = []
        self.delayed: list[WaitingTransaction] = []
        self.late: list[WaitingTransaction] = []
        self.stepwise: list[WaitingTransaction] = []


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

    def plan(self, waiting: Iterable[WaitingTransaction], now: float, earliest_deadline: float) -> BatchPlan:
        """Plan a batch, which will end at about ``earliest_deadline``."""
        plan, serving, settings = BatchPlan(), self._machine.shard_table.serving, self._settings
        gids: dict[int, int] = {}
        keys_with_intents: set[tuple[str, ...]] = set()
        size = keys = 0
        for each in waiting:
            if each.retry_at > now or each.is_leaving:
                continue
            if each.deadline < earliest_deadline:
                plan.late.append(each)
                continue
            is_full = len(plan.chosen) == settings.batch_transactions or size + each.size > settings.batch_bytes
            if plan.chosen and (is_full or self._slicing.is_long(keys + each.keys)):
                break
            others = {}
            for key, shard in each.shards.items():
                if shard not in serving:
                    others[key] = gids[shard] if shard in gids else gids.setdefault(shard, self._sender.gid_of(shard))
            parts = each.transaction.split(others)
            if each.is_long or any(map(self._exchanges.is_old, parts)):
                plan.stepwise.append(each)
                continue
            if self._has_silent_group(each, parts, plan, now) or self.is_delayed_here(each, now):
                plan.delayed.append(each)
            else:
                self._add(plan, each, parts, others, now)
                size, keys = size + each.size, keys + each.keys
            may_declare = each.has_intents and len(keys_with_intents) < settings.intents_max
            if may_declare and (names := tuple(each.shards)) not in keys_with_intents:
                keys_with_intents.add(names)
                self._declare(plan, each, parts, now)
        return plan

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
        if queue.is_paused() or (held and not held.isdisjoint(each.shards.values())):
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
        plan.chosen.append((each, parts))

    def _declare(self, plan: BatchPlan, each: WaitingTransaction, parts: dict[int, Transaction], now: float) -> None:
        age = now - each.began
        plan.own_intents.append(make_intent(each.birth, age, access_of(self._own_part(each).outer_parts)))
        for gid, part in parts.items():
            plan.offers[gid].intents.append(make_intent(each.birth, age, access_of(part.outer_parts)))
