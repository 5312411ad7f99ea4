"""Handles the requests of two-phase commit, and the calls that wait for it (docs/two-phase-commit.md)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.defer import Deferred

from twisted_kv.constants import LOCK_HELD_SECONDS
from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import AnswerFunction, Handlers, IRequestReplica
from twisted_kv.replica.handlers.group_handlers import GroupHandlers
from twisted_kv.replica.handlers.lock_queue import LockQueue, QueuedCall
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    LOCKED,
    READS,
    SCANS,
    UNDECIDED,
    Outcome,
    ReadAt,
    ReadRange,
    ReadSteps,
    Scan,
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
from twisted_kv.state_machine.slices import Work
from twisted_kv.state_machine.transactions import TRANSACTIONS
from twisted_kv.transport.protocol import KV_WAIT, SHARD_ASK, SHARD_FINISH, SHARD_LOCK

STEP_VERBS: Final[Mapping[type, str]] = {LockPart: SHARD_LOCK, FinishPart: SHARD_FINISH, AskHome: SHARD_ASK}
"""The steps that other groups may send. Only the home's own leader logs the others."""


class TransactionHandlers(Handlers):
    """Request handlers of one member of a group.

    Args:
        keys: executes reads and writes when it is their turn.
    """

    def __init__(
        self,
        node: int,
        replica: Callable[[], IRequestReplica | None],
        machine: GroupMachine,
        keys: GroupHandlers,
        queue: LockQueue,
        long_polls: LongPolls,
        counts: Stats | None = None,
    ) -> None:
        super().__init__(node, replica, counts, lambda: machine.cluster)
        self._machine = machine
        self._keys = keys
        self._queue = queue
        self._long_polls = long_polls

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """Verb → request handler."""
        answers: dict[str, AnswerFunction] = {verb: partial(self._steps, kind) for kind, verb in STEP_VERBS.items()}
        answers |= {KV_WAIT: self.wait}
        return {verb: self._handler(verb, answering) for verb, answering in answers.items()}

    def _servers_num(self) -> int:
        return self._machine.servers_num

    # ── calls that wait ────────────────────────────────────────────────────────────────────────────

    def wait(self, body: bytes) -> Deferred[Any]:
        """Handle KV_WAIT."""
        held = HELD_REQUESTS.decode(body)
        seconds = _limited(held.seconds)
        if held.kind == "decisions":
            query = replace(DECISION_READS.decode(held.body), caller=held.caller)
            return self._wrong_cluster(query.cluster) or self._wait_for_decision(query, seconds)
        if held.kind == "read":
            read = replace(READS.decode(held.body), caller=held.caller)
            calls = [self._queued(Footprint((key,)), is_read=True) for key in read.keys]
            return self._queue.run(calls, seconds, partial(self._keys.read, READS.encode(read)))
        if held.kind == "scan":
            scan = replace(SCANS.decode(held.body), caller=held.caller)
            call = QueuedCall(_footprint_of_scan(scan), range(len(self._machine.configuration.shards)), is_read=True)
            return self._queue.run([call], seconds, partial(self._keys.scan, SCANS.encode(scan)))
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
            return self._lock(steps, _limited(command.seconds))
        return self._submit(GROUP_COMMANDS.encode(command), self._outcomes)

    def _lock(self, steps: Sequence[LockPart], seconds: float) -> Deferred[Any]:
        """Wait until one of the parts can be locked. Log those that can, and answer with their votes."""
        spanning = self._machine.spanning
        parts = [TRANSACTIONS.decode(step.part) for step in steps]
        calls = [self._queued(footprint_of(part.when + part.then + part.otherwise)) for part in parts]
        for step, call in zip(steps, calls, strict=True):
            call.locks_for = step.id

        def vote() -> Work[Any]:
            votes: list[Outcome] = []
            for step, part, call in zip(steps, parts, calls, strict=True):
                outcome = yield from spanning.vote(step, part, sorted(call.shards))
                votes.append(outcome or LOCKED)
            return self._outcomes(tuple(votes))

        def log() -> Deferred[Any]:
            needed = [
                step
                for step, call in zip(steps, calls, strict=True)
                if call.is_admitted and spanning.needs_lock(step.id, call.shards)
            ]
            if needed:
                return self._submit(GROUP_COMMANDS.encode(CommitSteps(tuple(needed))), lambda _: self._run(vote()))
            return self._refer_to_leader() or self._run(vote())

        return self._queue.run(calls, seconds, log)


def _limited(seconds: float) -> float:
    return min(seconds, LOCK_HELD_SECONDS) if seconds > 0 else 0.0


def _footprint_of_scan(query: Scan | ReadRange | ReadSteps | ReadAt) -> Footprint:
    if isinstance(query, ReadSteps):
        transaction = TRANSACTIONS.decode(query.transaction)
        return footprint_of(transaction.when + transaction.then + transaction.otherwise)
    return Footprint((), [(query.after or "", None) if isinstance(query, Scan) else (query.start, query.end)])
