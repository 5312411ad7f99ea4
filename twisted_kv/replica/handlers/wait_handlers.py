"""Handles the long polls in which clients wait for locked keys, for turns, or for the decision of a transaction."""

from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from typing import Any

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import HandlerContext
from twisted_kv.replica.handlers.conflicts import CallKind, QueuedCall, shards_used
from twisted_kv.replica.handlers.group_base import GroupBase
from twisted_kv.replica.handlers.group_handlers import GroupHandlers, ScanQuery
from twisted_kv.replica.handlers.lock_queue import LockQueue, limit_poll
from twisted_kv.replica.handlers.long_work import WaitBudget
from twisted_kv.replica.handlers.turns import TurnHandlers
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    LOCKED,
    READS,
    SCANS,
    UNDECIDED,
    ReadSteps,
    Scan,
    decode_write,
)
from twisted_kv.state_machine.commit_commands import (
    DECISION_READS,
    TURNS,
    WAIT_REQUESTS,
    ReadDecisions,
)
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.footprints import Access, Footprint, footprint_of
from twisted_kv.state_machine.transactions import TRANSACTIONS
from twisted_kv.transport.protocol import KV_WAIT


class WaitHandlers(GroupBase):
    """Answers KV_WAIT for one member of a group.

    Args:
        keys: executes the reads and writes that the queue admits.
        subscribe: the coordinator's ``subscribe`` method.
    """

    _machine: GroupMachine

    def __init__(
        self,
        context: HandlerContext,
        machine: GroupMachine,
        keys: GroupHandlers,
        queue: LockQueue,
        turns: TurnHandlers,
        subscribe: Callable[[ReadDecisions, Callable[[], None]], bool],
    ) -> None:
        super().__init__(context, machine)
        self._keys = keys
        self._queue = queue
        self._turns = turns
        self._subscribe = subscribe

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        return {KV_WAIT: self._handler(KV_WAIT, self.wait)}

    def wait(self, body: bytes) -> Deferred[Any]:
        """Handle KV_WAIT."""
        request = WAIT_REQUESTS.decode(body)
        seconds = limit_poll(request.seconds)
        if request.kind == "decisions":
            query = replace(DECISION_READS.decode(request.body), caller=request.caller)
            return self._wrong_cluster(query.cluster) or self._wait_for_decision(query, seconds)
        if request.kind == "turn":
            return ensureDeferred(
                self._turns.take(TURNS.decode(request.body), request.caller, seconds, request.seconds)
            )
        if request.kind == "read":
            read = replace(READS.decode(request.body), caller=request.caller)
            calls = [self._read_call(key) for key in read.keys]
            return self._queue.run(calls, seconds, partial(self._keys.read, READS.encode(read)))
        now = self._clock.seconds()
        if request.kind == "scan":
            scan = replace(SCANS.decode(request.body), caller=request.caller)
            queue_scan = partial(self._queue_scan, scan, now + seconds)
            return self._keys.with_permit_if_long(scan, queue_scan, WaitBudget(now + seconds))
        write = replace(decode_write(request.body), caller=request.caller)
        budget = WaitBudget(now + seconds, now + (request.seconds_left or inf), is_poll=True)
        return self._keys.admit_write(write, GROUP_COMMANDS.encode(write), budget)

    def _queue_scan(self, scan: ScanQuery, until: float, has_permit: bool) -> Deferred[Any]:
        call = QueuedCall(
            CallKind.READ, Access(_footprint_of_scan(scan)), range(len(self._machine.configuration.shards))
        )
        if has_permit and self._queue.is_stuck(call.access):
            return self._answer(LOCKED)  # waiting here would tie up its permit
        return self._queue.run([call], until - self._clock.seconds(), partial(self._keys.read_part, scan, has_permit))

    def _read_call(self, key: str) -> QueuedCall:
        used = Footprint((key,))
        return QueuedCall(CallKind.READ, Access(used), shards_used(used, len(self._machine.configuration.shards)))

    def _wait_for_decision(self, query: ReadDecisions, seconds: float) -> Deferred[Any]:
        read, polls = self._keys.read_decision, self._long_polls

        def is_ready() -> bool:
            return not self._is_leader() or any(read(id_, query.caller) is not UNDECIDED for id_ in query.ids)

        def answer(_: bool) -> Any:
            outcomes = tuple([read(id_, query.caller) for id_ in query.ids])
            is_useless = all(outcome is UNDECIDED for outcome in outcomes)
            return (is_useless and self._refer_to_leader()) or self._outcomes(outcomes)

        if referred := self._refer_to_leader():
            return referred
        # Subscribe even if the answer is ready, because that also sets the deadlines of the others.
        is_subscribed = self._subscribe(query, lambda: polls.release(poll)) and not is_ready()
        poll: Deferred[bool] = polls.wait_until(None if is_subscribed else is_ready, seconds)
        return poll.addCallback(answer)


def _footprint_of_scan(query: ScanQuery) -> Footprint:
    if isinstance(query, ReadSteps):
        transaction = TRANSACTIONS.decode(query.transaction)
        return footprint_of(transaction.when + transaction.then + transaction.otherwise)
    return Footprint((), [(query.after or "", None) if isinstance(query, Scan) else (query.start, query.end)])
