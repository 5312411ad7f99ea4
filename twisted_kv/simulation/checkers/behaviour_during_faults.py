"""Checks how members behave during faults. In particular, a member that cannot serve requests must report that.

These checks run at every tick, using the clock of the member's host, with limits that a correct member never reaches:

- A leader that gets no responses from a majority steps down within a few election timeouts (Raft thesis §6.2).
- A leader whose disk write hangs steps down within three times the limit in replica/log/ready_loop.py.
- A member that is not the leader, or has stopped, leaves no call waiting indefinitely.
- A member that receives no messages keeps its term, so it does not depose the leader on its return (Raft thesis §9.6).
- A process never writes to disk again after a failed write, because the outcome of that write is unknown.
- If the leader does not respond to a change that a controller forwarded, the outcome is reported as unknown.

The checks that run after the faults have ended are in runner/recovery.py.
"""

from collections.abc import Callable, Mapping
from math import inf
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.common.constants import ELECTION_TICKS, TICK_SECONDS
from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.types import Ready, Role
from twisted_kv.interfaces import Handler, IDisk, INetwork, LostAnswer, SaveRefused
from twisted_kv.replica.handlers.controller_handlers import FORWARDED
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.simulation.checkers.checkers import (
    LEADER_HAS_DISK,
    LEADER_HAS_MAJORITY,
    LOST_FORWARD_UNKNOWN,
    MEMBER_KEEPS_TERM,
    NO_SAVE_AFTER_FAILURE,
    NO_STUCK_CALLS,
    ReportViolation,
)
from twisted_kv.simulation.checkers.core_kinds import CoreKind
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.simulation.world.disk import method_name
from twisted_kv.transport.protocol import ANSWERS, CTL_CHANGE, CTL_QUERY, Unsettled

LIMIT_FACTOR: Final = 3
"""The limits here are this many times the production limits."""


class ServiceChecker:
    """Checks at each tick of a consensus core that its member steps down and fails waiting calls when it should.

    Args:
        replica: returns the replica that runs the core; None until it exists.
        kind: the kind of the core.
    """

    def __init__(
        self,
        core: Any,
        clock: IReactorTime,
        replica: Callable[[], Replica | None],
        report: ReportViolation,
        name: str,
        kind: CoreKind = RAFT,
    ) -> None:
        self._state = core.state
        self._term_of = kind.term
        self._answers = kind.messages["answers to entries"] + kind.messages["heartbeats answered"]
        self._clock = clock
        self._replica = replica
        self._report = report
        self._name = name
        self._ticks = 0
        self._received_at = 0
        self._role: Any = None
        self._answered: dict[int, int] = {}
        self._saving_since: float | None = None
        # Counted in ticks, not seconds, because a paused member cannot respond while it is paused.
        self._not_serving_since: int | None = None
        self._no_follower_reads_at = 0
        self._led_term: int | None = None

    @property
    def term(self) -> int:
        """The current term of the core."""
        return self._term_of(self._state)

    def on_tick(self, previous_term: int) -> None:
        """Check the member after a tick. ``previous_term`` is the term before it."""
        state, term = self._state, self.term
        self._ticks += 1
        if term > previous_term and state.others and self._ticks - self._received_at >= state.settings.election_ticks:
            self._report(
                MEMBER_KEEPS_TERM, f"{self._name} has received nothing, and went from term {previous_term} to {term}"
            )
        if state.role.public_role is Role.LEADER:
            self._check_majority(state.role)
        self._check_service()

    def before_step(self, message: Any) -> None:
        """Record a message before it is passed to the core's ``step``."""
        if self._state.role.public_role is Role.LEADER and self._led_term != self.term:
            self._led_term, self._not_serving_since = self.term, None  # it may lose this term before its next tick
        sender = getattr(message, "sender", None)
        if sender is not None:
            self._received_at = self._ticks
            if isinstance(message, self._answers) and self._term_of(message) == self.term:
                self._answered[sender] = self._ticks

    def on_ready(self, ready: Ready) -> None:
        """Record the start of a save."""
        if ready.must_save:
            self._saving_since = self._clock.seconds()

    def on_saved(self) -> None:
        """Record the end of a save."""
        self._saving_since = None

    def _check_majority(self, role: Any) -> None:
        """Check that a majority has responded to the leader within two election timeouts.

        It should step down after one.
        """
        state = self._state
        if role is not self._role:
            self._role = role
            self._answered = dict.fromkeys(state.others, self._ticks)
        since = self._ticks - 2 * state.settings.election_ticks
        active = {voter for voter in state.others if self._answered[voter] >= since}
        if not is_quorum(active | {state.node}, state.voters):
            self._report(
                LEADER_HAS_MAJORITY, f"{self._name} leads term {self.term} and gets answers only from {sorted(active)}"
            )

    def _check_service(self) -> None:
        replica, now = self._replica(), self._clock.seconds()
        if replica is None:
            return
        stall_seconds = max(ELECTION_TICKS, self._state.settings.election_ticks) * TICK_SECONDS
        is_hanging = self._saving_since is not None and now - self._saving_since > LIMIT_FACTOR * stall_seconds
        if is_hanging and replica.is_leader:
            self._report(
                LEADER_HAS_DISK,
                f"{self._name} is leader, and its save began {now - (self._saving_since or 0):.1f} s ago",
            )
        if self._state.role.public_role is Role.LEADER and not is_hanging:
            self._not_serving_since = None
            return
        if self._not_serving_since is None:
            self._not_serving_since = self._no_follower_reads_at = self._ticks
        # Reads with a confirmed index may wait at a follower until that is applied, but not for long.
        follower_reads = replica.confirmed_reads_waiting
        if not follower_reads:
            self._no_follower_reads_at = self._ticks
        earliest = self._ticks - LIMIT_FACTOR * ELECTION_TICKS
        are_others_stuck = waiting_calls(replica) > follower_reads and self._not_serving_since < earliest
        if are_others_stuck or self._no_follower_reads_at < earliest:
            self._report(
                NO_STUCK_CALLS, f"{waiting_calls(replica)} calls wait at {self._name}, which cannot serve them"
            )


def waiting_calls(replica: Replica) -> int:
    """Return the number of calls that wait for their outcome at a replica."""
    return replica.commands_waiting + replica.reads_waiting


def check_stopped(replica: Replica | None, report: ReportViolation, name: str) -> None:
    """Check that a replica which stopped before its process ended has left no call waiting."""
    if replica is not None and replica.is_stopped and waiting_calls(replica):
        report(NO_STUCK_CALLS, f"{waiting_calls(replica)} calls wait at {name}, which has stopped")


class SaveCheckedDisk:
    """Wraps a log's IDisk to check that nothing is saved after a failed save.

    A full-disk error does not count, because its outcome is definite.
    """

    def __init__(self, disk: IDisk, report: ReportViolation, name: str) -> None:
        self._disk = disk
        self._report = report
        self._name = name
        self._failed = False
        self.close = disk.close

    def run(self, work: Callable[[], Any]) -> Deferred[Any]:
        if method_name(work) != "save":
            return self._disk.run(work)
        if self._failed:
            self._report(NO_SAVE_AFTER_FAILURE, f"{self._name} saves again after a save of unknown outcome")
        return self._disk.run(work).addErrback(self._on_failure)

    def _on_failure(self, failure: Failure) -> Failure:
        self._failed = failure.check(SaveRefused) is None
        return failure


class ForwardingChecker:
    """Checks that a controller reports an unknown outcome if a change that it forwarded gets no response.

    It wraps the controller's network and handlers.

    A query may be reported as refused, because it changes nothing.

    Args:
        on_lost: called whenever a forwarded change was not answered.
        on_forward: called with each change that is forwarded.
    """

    def __init__(
        self,
        network: INetwork,
        report: ReportViolation,
        on_lost: Callable[[], None],
        name: str,
        on_forward: Callable[[bytes], None] = lambda body: None,
    ) -> None:
        self._network = network
        self._report = report
        self._on_lost = on_lost
        self._on_forward = on_forward
        self._name = name
        self._lost: set[bytes] = set()
        self.send = network.send
        self.watch = network.watch
        self.close = network.close

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, seconds_max: float = inf) -> Deferred[bytes]:
        answer = self._network.call(endpoint, verb, body, timeout, seconds_max)
        if verb.startswith(FORWARDED) and verb != FORWARDED + CTL_QUERY:
            answer.addErrback(self._on_error, body)
        if verb == FORWARDED + CTL_CHANGE:
            self._on_forward(body)
        return answer

    def wrap_handlers(self, handlers: Mapping[str, Handler]) -> Mapping[str, Handler]:
        """Wrap handlers to check their answers."""

        def watched(handler: Handler) -> Handler:
            return lambda body: handler(body).addCallback(self._check_answer, body)

        return {
            verb: watched(handler) if FORWARDED + verb in handlers else handler for verb, handler in handlers.items()
        }

    def _on_error(self, failure: Failure, body: bytes) -> Failure:
        if failure.check(LostAnswer) is not None:
            self._lost.add(body)
            self._on_lost()
        return failure

    def _check_answer(self, answer: bytes, body: bytes) -> bytes:
        # The handler answers in the same iteration in which its call to the leader fails.
        if body in self._lost:
            self._lost.discard(body)
            result = ANSWERS.decode(answer)
            if not isinstance(result, Unsettled):
                self._report(LOST_FORWARD_UNKNOWN, f"{self._name} got no answer from the leader, and answers {result}")
        return answer
