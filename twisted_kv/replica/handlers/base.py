"""The base class of request handlers, which sends writes through the log and reads through a quorum.

A request that cannot be executed gets an answer that says why (ErrorAnswer, NotLeading, Busy …), never an exception.
"""

from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final, Protocol

from twisted.internet.defer import Deferred, succeed
from twisted.python.failure import Failure

from twisted_kv._version import mypyc_attr
from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.common.constants import OUTCOMES_CHARACTERS_MAX, VALUE_BYTES_CEILING, WIRE_BODY_BYTES_MAX
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.callers import CALLER, Caller
from twisted_kv.consensus.types import CoreStatus, NotLeader, SoftState
from twisted_kv.errors import Overloaded
from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten, ReadAbandoned
from twisted_kv.replica.log.proposals import Hold
from twisted_kv.replica.log.work_queue import Conflicts, always
from twisted_kv.replica.settings import MEMBER_SETTINGS, MemberSettings
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done, GroupCommand, Outcome, WrongGroup
from twisted_kv.state_machine.configuration import is_other_cluster
from twisted_kv.state_machine.group.group_state import GroupState
from twisted_kv.state_machine.members import Members
from twisted_kv.state_machine.slices import Work
from twisted_kv.transport.protocol import (
    ANSWERS,
    Busy,
    ErrorAnswer,
    NotLeading,
    Outcomes,
    Unsettled,
    WrongCluster,
    WrongServer,
)
from twisted_kv.transport.stamps import with_stamp

NOT_READY_SECONDS: Final = 0.1

assert 4 * OUTCOMES_CHARACTERS_MAX <= VALUE_BYTES_CEILING < WIRE_BODY_BYTES_MAX

AnswerFunction = Callable[[bytes], Deferred[Any]]
"""A handler that returns an unencoded answer. The only exception that it may raise is Malformed."""
RequestFunction = Callable[[Any], Deferred[Any]]
"""Like AnswerFunction, but takes a decoded request."""
Observer = Callable[[Any, bytes, float], None]
"""Called with a request's answer or Failure, its body, and its arrival time."""


class IRequestReplica(Protocol):
    """The interface that request handlers need from a running replica (replica/log/ready_loop)."""

    @property
    def identity(self) -> str: ...

    @property
    def members(self) -> Members: ...

    @property
    def soft_state(self) -> SoftState: ...

    @property
    def is_leader(self) -> bool: ...

    @property
    def applied(self) -> int: ...

    @property
    def level(self) -> int: ...

    @property
    def is_replacing_state(self) -> bool: ...

    @property
    def last_waiting_index(self) -> int: ...

    def status(self) -> CoreStatus: ...

    def step(self, message: Any) -> None: ...

    @property
    def throttle_write(self) -> Callable[[int], None]: ...

    def submit(
        self, command: bytes, caller: Caller | None = None, hold: Hold | None = None, keys: int = 0
    ) -> Deferred[Any]: ...

    def read(self, query: Any) -> Deferred[Any]: ...

    def read_at_once(self, query: Any) -> Any: ...

    def read_at(self, index: int, query: Any) -> Deferred[Any]: ...

    def query(self, query: Any) -> Any: ...

    def query_in_slices(self, query: Any) -> Work[Any]: ...

    def run(self, work: Work[Any], conflicts: Conflicts = always) -> Deferred[Any]: ...

    def between_jobs(self, amount: int = 0) -> Deferred[bool]: ...


@dataclass(frozen=True)
class HandlerContext:
    """The state that all of a member's request handlers share.

    Attributes:
        node, gid: the member's number and its group's ID. The controllers' gid is 0.
        replica: returns the running replica, or None while the member may not answer requests.
        long_polls: the long polls, which are checked after each state change.
        stats: counts the answers.
        cluster: returns the ID of this server's cluster, or "" if it is not known yet.
        observer: returns the function that measures a verb's requests, if any.
        group: the state whose stamp the answers carry, or None for the controllers.
    """

    node: int
    gid: int
    replica: Callable[[], IRequestReplica | None]
    long_polls: LongPolls
    stats: Stats
    cluster: Callable[[], str]
    observer: Callable[[str], Observer | None] | None = None
    settings: MemberSettings = MEMBER_SETTINGS
    group: GroupState | None = None

    def is_leader(self) -> bool:
        """Return whether the member is serving as the leader."""
        replica = self.replica()
        return replica is not None and replica.is_leader


@mypyc_attr(allow_interpreted_subclasses=True)
class Handlers:
    """The base class for a member's request handlers."""

    def __init__(self, context: HandlerContext) -> None:
        self._node = context.node
        self._gid = context.gid
        self._replica = context.replica
        self._is_leader: Callable[[], bool] = context.is_leader
        self._long_polls = context.long_polls
        self._clock = context.long_polls.clock
        self._cluster = context.cluster
        self._stats = context.stats
        self._settings = context.settings
        self._request_observer = context.observer
        self._group = context.group

    def _checked(self, codec: Codec[Any], answering: RequestFunction, needs_leader: bool = False) -> AnswerFunction:
        """Return a function that decodes a request, and calls ``answering`` if the request is for this server.

        The request must have a ``cluster`` field, and may have a ``gid``. ``needs_leader`` is checked only when the
        request arrives, so a handler that pauses must check for leadership again.
        """

        def answer(body: bytes) -> Deferred[Any]:
            request = codec.decode(body)
            refusal = self._wrong_server(getattr(request, "gid", self._gid)) or self._wrong_cluster(request.cluster)
            if refusal is None and needs_leader:
                refusal = self._refer_to_leader()
            return refusal or answering(request)

        return answer

    def _handler(self, verb: str, answering: AnswerFunction) -> Handler:
        """Wrap ``answering`` in a handler that encodes, counts and measures its answers."""
        answered, group = self._stats.count_answer, self._group
        seconds: Callable[[], float] = self._clock.seconds
        observe = None if self._request_observer is None else self._request_observer(verb)

        def seal(answer: Any, body: bytes, began: float) -> Any:
            if observe is not None:
                observe(answer, body, began)
            kind = type(answer)
            if kind is Outcomes and answer.outcomes:
                first = type(answer.outcomes[0])
                kind = first if first is WrongGroup else kind
            elif isinstance(answer, Failure):
                answered(verb, type(answer.value))
                return answer
            answered(verb, kind)
            return ANSWERS.encode(
                with_stamp(answer, verb, group.stamp) if group is not None and group.stamp else answer
            )

        def handler(body: bytes) -> Deferred[bytes]:
            began = seconds()
            try:
                answer = answering(body)
            except Malformed as malformed:
                answer, body = self._reject(str(malformed)), b""
            except Exception as error:
                seal(Failure(error), body, began)
                raise
            if answer.called and type(answer.result) is Outcomes:  # an immediate read avoids the cost of a callback
                answer.result = seal(answer.result, body, began)
                return answer
            return answer.addBoth(seal, body, began)

        return handler

    def _wrong_cluster(self, asked: str) -> Deferred[Any] | None:
        """Return the answer to a request for another cluster, or None if the request is for this cluster."""
        own = asked and self._cluster()
        return self._answer(WrongCluster(self._node, own, asked)) if is_other_cluster(own, asked) else None

    def _wrong_server(self, asked: int) -> Deferred[Any] | None:
        """Return the answer to a request for another group, or None if the request is for this group."""
        return None if asked == self._gid else self._answer(WrongServer(self._node, self._gid, asked))

    def _submit(
        self,
        command: bytes,
        make_answer: Callable[[Any], Any],
        hold: Hold | None = None,
        caller: Caller | None = None,
        keys: int = 0,
    ) -> Deferred[Any]:
        """Append a command to the log. ``make_answer`` converts the state machine's reply to the answer.

        ``caller`` is needed only in a callback, where CALLER no longer holds the request's caller.
        """
        replica = self._replica()
        if replica is None:
            return self._answer(Busy(self._node, NOT_READY_SECONDS))
        try:
            done = replica.submit(command, caller or CALLER.get(), hold, keys)
        except NotLeader:
            return self._answer(NotLeading(self._node, replica.soft_state.leader))
        except Overloaded:
            return self._answer(self._on_overloaded(Failure()))
        return done.addCallbacks(make_answer, self._on_failed, errbackArgs=(replica,))

    def _submit_command(self, command: GroupCommand) -> Deferred[Any]:
        """Append a command to a group's log, and answer with the state machine's reply."""
        return self._submit(GROUP_COMMANDS.encode(command), unchanged)

    def _read(self, query: Any, make_answer: Callable[[Any], Any]) -> Deferred[Any]:
        """Execute a linearizable read. ``make_answer`` converts the state machine's reply to the answer."""
        replica = self._replica()
        if replica is None:
            return self._answer(Busy(self._node, NOT_READY_SECONDS))
        try:
            done = replica.read(query)
        except NotLeader:
            return self._answer(NotLeading(self._node, replica.soft_state.leader))
        return done.addCallbacks(make_answer, self._on_failed, errbackArgs=(replica,))

    def _run(self, work: Work[Any], conflicts: Conflicts = always) -> Deferred[Any]:
        """Run work on the local state, and answer with its result."""
        replica = self._replica()
        if replica is None:
            return self._answer(Busy(self._node, NOT_READY_SECONDS))
        return replica.run(work, conflicts).addErrback(self._on_failed, replica)

    def _on_failed(self, failure: Failure, replica: IRequestReplica) -> Any:
        """Return the answer to a request that was accepted, and then failed."""
        if failure.check(LeadershipLost):
            return Unsettled(self._node, replica.soft_state.leader)
        if failure.check(ReadAbandoned, Overwritten):
            return NotLeading(self._node, replica.soft_state.leader)
        return self._on_overloaded(failure)

    def _refuse_if_overloaded(self, size: int) -> Deferred[Any] | None:
        """Return a Busy answer if a write of this size must be throttled, and otherwise None.

        Work that is split into several commands calls this first, because its individual commands are not throttled.
        """
        try:
            if (replica := self._replica()) is not None:
                replica.throttle_write(size)
        except Overloaded:
            return self._answer(self._on_overloaded(Failure()))
        return None

    def _on_overloaded(self, failure: Failure) -> Any:
        """Convert an Overloaded failure to a Busy answer. Other failures pass through."""
        if isinstance(failure.value, Overloaded):
            return Busy(self._node, failure.value.retry_after, self._is_leader())
        return failure

    def _reject(self, text: str, error: str = "BadRequest") -> Deferred[Any]:
        return self._answer(ErrorAnswer(self._node, error, text))

    def _refer_to_leader(self) -> Deferred[Any] | None:
        """Return a redirect (NotLeading or Busy) if this member is not the leader, or None if it is.

        A follower may not know the current level, configuration and shards, especially if its disk is empty. It must
        redirect instead of rejecting the request, because clients try another server only after a redirect.
        """
        replica = self._replica()
        if replica is None:
            return self._answer(Busy(self._node, NOT_READY_SECONDS))
        return None if replica.is_leader else self._answer(NotLeading(self._node, replica.soft_state.leader))

    def _outcomes(self, outcomes: tuple[Outcome, ...]) -> Outcomes:
        """Return an answer with as many outcomes as fit, and at least one. The client asks again for the rest."""
        if len(outcomes) > 1 and _characters(outcomes) > OUTCOMES_CHARACTERS_MAX:
            sizes = [*accumulate([_characters((outcome,)) for outcome in outcomes])]
            outcomes = outcomes[: bisect_right(sizes, max(sizes[0], OUTCOMES_CHARACTERS_MAX))]
        return Outcomes(self._node, outcomes, 0, *self._group_facts())

    def _group_facts(self) -> tuple[int, int]:
        """Return the ``servers_num`` and ``feature_level`` fields for ``Outcomes``."""
        return 0, 0

    @staticmethod
    def _answer(answer: Any) -> Deferred[Any]:
        return succeed(answer)


def _characters(outcomes: tuple[Outcome, ...]) -> int:
    """Return the total length of the values in these outcomes."""
    size = 0
    for outcome in outcomes:
        if type(outcome) is Done and (value := outcome.value) is not None:
            if type(value) is str or type(value) is bytes:
                size += len(value)
            elif type(value) is Entry and isinstance(value.value, (str, bytes)):
                size += len(value.value)
    return size


def unchanged(answer: Any) -> Any:
    """Return the state machine's reply as the answer."""
    return answer
