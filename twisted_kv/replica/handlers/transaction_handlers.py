"""Handles the requests of two-phase commit, calls that wait for it, and the pauses that backups need.

See docs/two-phase-commit.md.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.constants import LOCK_HELD_SECONDS
from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import AnswerFunction, Handlers, IRequestReplica, unchanged
from twisted_kv.replica.handlers.group_handlers import GroupHandlers
from twisted_kv.replica.handlers.lock_queue import LockQueue, QueuedCall
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    LOCKED,
    READS,
    UNDECIDED,
    Done,
    Outcome,
    Read,
    decode_write,
)
from twisted_kv.state_machine.commit_commands import (
    COMMIT_STEPS,
    DECISION_READS,
    HELD_REQUESTS,
    AskHome,
    CommitSteps,
    FinishPart,
    LockPart,
    ReadDecisions,
)
from twisted_kv.state_machine.feature_level import SPANNING_LEVEL
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.footprints import Footprint, footprint_of, footprint_of_write
from twisted_kv.state_machine.keys.transaction_checks import check_spanning
from twisted_kv.state_machine.shards.migration import Pulling
from twisted_kv.state_machine.transactions import TRANSACTIONS
from twisted_kv.transport.protocol import ADM_PAUSE, KV_WAIT, PAUSE_REQUESTS, SHARD_ASK, SHARD_FINISH, SHARD_LOCK

STEP_VERBS: Final[Mapping[type, str]] = {LockPart: SHARD_LOCK, FinishPart: SHARD_FINISH, AskHome: SHARD_ASK}
"""The steps that other groups may send. Only the home's own leader logs the others."""
PAUSE_SECONDS: Final = 10.0
"""A pause ends by itself after this time, in case its backup was killed."""
DRAIN_SECONDS: Final = 3.0
"""Long enough for a transaction to be aborted and its locks to be released."""


class _Pause(NamedTuple):
    """A pause of new locks, in one term of this leader.

    Attributes:
        arrivals: changes when a shard may have arrived, since the moment when no lock was left; None before that.
    """

    term: int
    until: float
    arrivals: tuple[int, int] | None = None


class TransactionHandlers(Handlers):
    """Request handlers of one member of a group.

    Args:
        keys: executes reads and writes when it is their turn.
    """

    def __init__(
        self,
        node: int,
        gid: int,
        replica: Callable[[], IRequestReplica | None],
        machine: GroupMachine,
        keys: GroupHandlers,
        queue: LockQueue,
        long_polls: LongPolls,
        counts: Stats | None = None,
    ) -> None:
        super().__init__(node, replica, counts, lambda: machine.cluster)
        self._gid = gid
        self._machine = machine
        self._keys = keys
        self._queue = queue
        self._long_polls = long_polls
        self._pauses: dict[int, _Pause] = {}
        queue.is_paused = lambda: bool(self._pauses and self._present_pauses())

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """Verb → request handler."""
        answers: dict[str, AnswerFunction] = {verb: partial(self._steps, kind) for kind, verb in STEP_VERBS.items()}
        answers |= {KV_WAIT: self.wait, ADM_PAUSE: self.pause}
        return {verb: self._handler(verb, answering) for verb, answering in answers.items()}

    def _servers_num(self) -> int:
        return self._machine.servers_num

    # ── calls that wait ────────────────────────────────────────────────────────────────────────────

    def wait(self, body: bytes) -> Deferred[Any]:
        """Handle KV_WAIT."""
        held = HELD_REQUESTS.decode(body)
        seconds = min(held.seconds, LOCK_HELD_SECONDS) if held.seconds > 0 else 0.0
        if held.kind == "decisions":
            query = replace(DECISION_READS.decode(held.body), caller=held.caller)
            return self._wrong_cluster(query.cluster) or self._wait_for_decision(query, seconds)
        if held.kind == "read":
            read = replace(READS.decode(held.body), caller=held.caller)
            calls = [self._queued(Footprint((key,)), is_read=True) for key in read.keys]
            return self._queue.run(calls, seconds, partial(self._keys.read, READS.encode(read)))
        write = replace(decode_write(held.body), caller=held.caller)
        if refused := self._keys.refuse_write(write):
            return refused
        calls = [self._queued(footprint_of_write(operation), operation.key) for operation in write.operations]
        return self._queue.run(calls, seconds, partial(self._keys.write, GROUP_COMMANDS.encode(write)))

    def _queued(self, footprint: Footprint, *keys: str, is_read: bool = False) -> QueuedCall:
        """Return a call in the shards of a footprint, and of further keys."""
        names = [name for name in footprint.names if isinstance(name, str)] + [start for start, _ in footprint.ranges]
        return QueuedCall(footprint, {*shards_of([*keys, *names], len(self._machine.configuration.shards))}, is_read)

    def _wait_for_decision(self, query: ReadDecisions, seconds: float) -> Deferred[Any]:
        spanning = self._machine.spanning

        def is_ready() -> bool:
            return not self._is_leader() or not spanning.are_open(query.ids)

        def answer(_: bool) -> Any:
            outcomes = spanning.read_decisions(query)
            is_useless = all(outcome is UNDECIDED for outcome in outcomes)
            return (is_useless and self._refer_to_leader()) or self._outcomes(outcomes)

        return self._refer_to_leader() or self._long_polls.wait_until(is_ready, seconds).addCallback(answer)

    # ── steps of two-phase commit ──────────────────────────────────────────────────────────────────

    def _steps(self, kind: type, body: bytes) -> Deferred[Any]:
        """Handle SHARD_LOCK, SHARD_FINISH or SHARD_ASK."""
        command, configuration = COMMIT_STEPS.decode(body), self._machine.configuration
        if refused := self._wrong_cluster(command.cluster) or self._refer_to_leader():
            return refused
        for step in command.steps:
            if type(step) is not kind:
                return self._reject(f"the request can contain only {kind.__name__}")
            if not 0 <= step.id[0] < len(configuration.shards):
                return self._reject(f"there is no shard {step.id[0]}")
            if type(step) is LockPart:
                invalid = check_spanning(step.part, configuration.value_bytes_max, len(configuration.shards))
                if invalid is not None:
                    return self._reject(invalid.text, invalid.error)
        return self.take_steps(command)

    def take_steps(self, command: CommitSteps) -> Deferred[Any]:
        """Execute valid steps of one kind, of another group or of this one. Fires with Outcomes or a refusal."""
        steps: Sequence[Any] = command.steps
        if type(steps[0]) is AskHome:
            # A deposed leader may lack the row of an open transaction, and would abort its locks.
            return self._read(command, self._outcomes)
        if self._machine.level < SPANNING_LEVEL:
            return self._reject_level()
        if type(steps[0]) is LockPart:
            return self._lock(steps)
        return self._submit(GROUP_COMMANDS.encode(command), self._outcomes)

    def _lock(self, steps: Sequence[LockPart]) -> Deferred[Any]:
        """Wait until one of the parts can be locked. Log those that can, and answer with their votes."""
        spanning = self._machine.spanning
        parts = [TRANSACTIONS.decode(step.part) for step in steps]
        calls = [self._queued(footprint_of(part.when + part.then + part.otherwise)) for part in parts]
        for step, call in zip(steps, calls, strict=True):
            call.locks_for = step.id

        def answer(_: object = None) -> Any:
            votes: list[Outcome] = [
                spanning.vote(step, part, sorted(call.shards)) or LOCKED
                for step, part, call in zip(steps, parts, calls, strict=True)
            ]
            return self._outcomes(tuple(votes))

        def log() -> Deferred[Any]:
            needed = [
                step
                for step, call in zip(steps, calls, strict=True)
                if call.is_admitted and spanning.needs_lock(step.id, call.shards)
            ]
            if needed:
                return self._submit(GROUP_COMMANDS.encode(CommitSteps(tuple(needed))), answer)
            return self._refer_to_leader() or self._answer(answer())

        return self._queue.run(calls, LOCK_HELD_SECONDS, log)

    # ── backups ────────────────────────────────────────────────────────────────────────────────────

    def pause(self, body: bytes) -> Deferred[Any]:
        """Handle ADM_PAUSE."""
        request = PAUSE_REQUESTS.decode(body)
        if wrong := self._wrong_server(self._gid, request.gid) or self._wrong_cluster(request.cluster):
            return wrong
        if not request.ends:
            return self._refer_to_leader() or ensureDeferred(self._begin_pause(request.number))
        pause = self._present_pauses().pop(request.number, None)
        self._queue.admit()
        return self._answer(Done(pause is not None and pause.arrivals == self._arrivals()))

    async def _begin_pause(self, number: int) -> Any:
        pause = self._present_pauses()[number] = _Pause(self._term(), self._long_polls.clock.seconds() + PAUSE_SECONDS)
        # The log of a new leader can contain locks that it has not applied yet.
        confirmed = await self._read(Read(()), unchanged)
        if confirmed != ():
            self._pauses.pop(number, None)
            return confirmed
        await self._long_polls.wait_until(self._is_drained, DRAIN_SECONDS)
        if not self._is_drained() or number not in self._present_pauses():
            self._pauses.pop(number, None)
            self._queue.admit()
            return Done(False)
        self._pauses[number] = pause._replace(arrivals=self._arrivals())
        return Done(True)

    def _is_drained(self) -> bool:
        return not self._queue.is_locking and not self._machine.spanning.has_locks

    def _present_pauses(self) -> dict[int, _Pause]:
        """Return the pauses, after deleting those that are over. In another term, other leaders may have locked."""
        now, term = self._long_polls.clock.seconds(), self._term()
        self._pauses = {key: pause for key, pause in self._pauses.items() if pause.term == term and now < pause.until}
        return self._pauses

    def _arrivals(self) -> tuple[int, int]:
        """Return a value that changes whenever a shard arrives, which may bring locks or newer transactions."""
        return self._machine.configuration.num, sum(isinstance(copy.state, Pulling) for copy in self._machine.copies)

    def _term(self) -> int:
        """Return the term in which this member leads; -1 if it does not."""
        replica = self._replica()
        return replica.standing.term if replica is not None and replica.is_leader else -1
