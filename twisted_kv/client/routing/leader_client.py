"""Sends requests to the leader of a group, on the route that the LeaderMonitor has found (leader_monitor).

A *route* is the server to send requests to: either the leader, or a follower that relays them. A request is not sent
until there is a route. An attempt to send a request has no timeout of its own. It ends when the answer arrives, the
caller's deadline passes, the connection is lost, or the route changes.

An attempt that ends with NotReached was definitely not executed. One that ends with NoAnswer may have been executed.
"""

from collections.abc import Callable, Sequence
from math import inf
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, DeferredList, ensureDeferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.client.routing.failed_attempts import (
    MAYBE_EXECUTED,
    RETRYABLE,
    NoAnswer,
    NotReached,
    closed_error,
    deadline_error,
    decode_answer,
    failure_text,
    is_silence,
    outcome_unknown,
)
from twisted_kv.client.routing.leader_change import LeaderChangeProbe
from twisted_kv.client.routing.leader_monitor import (
    CHECK_SECONDS,
    SLOW_LINK_BYTES_PER_SECOND,
    SUSPECT_SECONDS,
    KnownServer,
    LeaderMonitor,
    LeaderRoute,
)
from twisted_kv.common.codec import Malformed
from twisted_kv.common.scheduling.backoff import busy_leader
from twisted_kv.common.scheduling.budget import request_seconds
from twisted_kv.common.scheduling.tasks import CancelledUnsent, RunningTasks, Timer
from twisted_kv.consensus.types import NOBODY
from twisted_kv.errors import KVError, Reason, by_name, reason_in
from twisted_kv.interfaces import CallNotAuthorized, INetwork, Random
from twisted_kv.state_machine.configuration import is_other_cluster
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.state_machine.outcomes import WrongGroup
from twisted_kv.transport.protocol import (
    IAM,
    KV_WAIT,
    KV_WATCH,
    POLL_SECONDS,
    RELAY,
    RELAYS,
    SHARD_LOCK,
    WHO,
    WHO_REQUEST,
    Busy,
    ErrorAnswer,
    NotLeading,
    Outcomes,
    Relay,
    Who,
    WrongCluster,
    WrongServer,
    cluster_of,
)
from twisted_kv.transport.stamps import SeenStamp

THROTTLED_SECONDS: Final = 5.0
"""For this long after a request has waited for the rate limit, that limit is taken as the cause of timeouts."""
ADDED_ENDPOINTS_MAX: Final = 16
"""Beyond this number, added servers that are no longer listed are forgotten, oldest first.

Each would slow down a search.
"""
_LONG_POLL_SECONDS: Final = {
    verb: seconds for verb, seconds in POLL_SECONDS.items() if verb not in (KV_WAIT, SHARD_LOCK)
}
"""How long each verb may normally go unanswered.

Lock waits are left out and so stay monitored, because their transactions would be aborted first.
"""


class _Attempt:
    """A request in flight. ``end_reason`` is set if this client cancels it, rather than its caller."""

    __slots__ = ("answer_due", "deadline", "end_reason", "request", "route", "sent_at", "size", "verb")

    def __init__(
        self, request: Deferred[Any], route: LeaderRoute, verb: str, size: int, now: float, seconds: float
    ) -> None:
        self.request = request
        self.route = route
        self.verb = verb
        self.size = size
        self.sent_at = now
        self.answer_due = now + _LONG_POLL_SECONDS.get(verb, 0.0)
        self.deadline = now + 0.99 * seconds  # timers are not exact
        self.end_reason = ""


class LeaderClient:
    """A client of one group's leader.

    Args:
        endpoints: one or more Twisted client endpoint strings. The controllers' answers can add more.
        random: randomizes the first server to contact, and the backoff.
        on_failing, extra_seconds: as for ``LeaderMonitor``.
        gid: the servers' group, or 0 if it is unknown or they are the controllers.
        cluster: returns the ID of the caller's cluster, or "". Answers from another cluster are treated as failures.
        seen: records the stamps of the answers.

    Attributes:
        endpoints: the endpoints of all known servers.
        is_retired: whether this client is closed or the group has moved to other servers. Requests then no longer wait
            for a route.
        successor: the ID of another cluster that reported being restored from a backup of the caller's cluster, or "".
            If several did, this is the most recent.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        clock: IReactorTime,
        random: Random,
        network: INetwork,
        on_failing: Callable[[], None] = lambda: None,
        gid: int = 0,
        cluster: Callable[[], str] = lambda: "",
        extra_seconds: float = 0.0,
        seen: SeenStamp | None = None,
    ) -> None:
        assert endpoints, "no endpoints"
        self.endpoints = tuple(endpoints)
        self._given_count = len(self.endpoints)
        self.gid = gid
        self.seen = seen or SeenStamp()
        self.is_retired = False
        self.successor = ""
        self._clock = clock
        self._random = random
        self._network = network
        self._cluster = cluster
        self._in_flight: dict[_Attempt, None] = {}
        self._waiting: dict[Deferred[bool], Timer] = {}
        self._tasks = RunningTasks()
        self._busy_answers = 0
        self._retry_at = 0.0
        self._interruptions = 0
        self._closed = self._is_used = False
        self._throttled_at = -inf
        self.monitor = LeaderMonitor(
            clock, random, network, self._answer_due, self._bytes_in_flight, self._on_route, on_failing, extra_seconds
        )
        self._change_probe = LeaderChangeProbe(clock, random, network, self.monitor, self._has_watch)
        first = int(random.random() * len(self.endpoints))
        self.monitor.use(self.endpoints[first:] + self.endpoints[:first])

    @property
    def idle(self) -> bool:
        """Whether no request is in flight or waits for a route."""
        return not self._in_flight and not self._waiting

    @property
    def leader_known(self) -> bool:
        """Whether the route is confirmed, and the leader is not busy."""
        return self.monitor.is_confirmed and not self._busy_answers

    @property
    def server(self) -> str:
        """The endpoint of the server that gets the next request, or "" if there is no route."""
        route = self.monitor.route
        return "" if route is None else route.server.endpoint

    @property
    def unreached(self) -> tuple[str, ...]:
        """The endpoints of the unresponsive servers, including the leader, while a follower is relaying the requests.

        The tuple is empty if requests are not being relayed.
        """
        route = self.monitor.route
        is_relayed = route is not None and route.relays_to != NOBODY
        return tuple([each.endpoint for each in self.monitor.servers if each.is_down and is_relayed])

    @property
    def foreign_cluster(self) -> str:
        """The ID of the cluster to which all the servers belong, if that is not the caller's cluster. Otherwise ""."""
        clusters = {cluster_of(each.misfit) for each in self.monitor.servers}
        return clusters.pop() if len(clusters) == 1 else ""

    def retry_delay(self) -> float:
        """Return the seconds to wait before the next attempt; 0 unless the leader was busy."""
        return max(0.0, self._retry_at - self._clock.seconds())

    def wait_for_route(self, seconds: float) -> Deferred[bool]:
        """Fire with True when there is a route, or with False after ``seconds``, ``interrupt`` or ``close``."""
        if self.monitor.route is not None or self.is_retired:
            return succeed(self.monitor.route is not None)
        waiting: Deferred[bool] = Deferred(self._cancel_waiting)
        timer = self._waiting[waiting] = Timer(self._clock)
        timer.start(seconds, self._end_waiting, waiting, False)
        self.monitor.on_waiting(self._clock.seconds())
        return waiting

    def attempt(self, verb: str, body: bytes, seconds_max: float, overtime_seconds: float = 0.0) -> Deferred[Any]:
        """Send a request once, as soon as there is a route.

        Fires with an answer of transport/protocol, NotReached or NoAnswer; fails only with CancelledError, if
        cancelled.

        Args:
            overtime_seconds: how much longer a large request or answer may take while its transfer makes progress.
        """
        route, now, seconds = self.monitor.route, self._clock.seconds(), max(0.0, seconds_max)
        self._is_used = True
        if route is None:
            return self.wait_for_route(seconds).addCallback(self._resume, verb, body, now + seconds, overtime_seconds)
        endpoint, limit = route.server.endpoint, seconds + overtime_seconds
        request: Deferred[Any]
        if route.relays_to == NOBODY:
            request = self._network.call(endpoint, verb, body, seconds, limit)
        else:
            request = self._network.call(endpoint, RELAY, RELAYS.encode(Relay(verb, body, seconds)), seconds, limit)
        attempt = _Attempt(request, route, verb, len(body), now, seconds)
        self._in_flight[attempt] = None
        self.monitor.on_waiting(attempt.answer_due)
        if verb == KV_WATCH:
            self._change_probe.start()
        return request.addBoth(self._on_result, attempt)

    def _resume(self, has_route: bool, verb: str, body: bytes, deadline: float, overtime_seconds: float) -> Any:
        if has_route and request_seconds(deadline, self._clock.seconds()) > 0:
            return self.attempt(verb, body, deadline - self._clock.seconds(), overtime_seconds)
        return NotReached("this client is closed" if self._closed else failure_text(self.monitor.failure))

    def send(self, verb: str, body: bytes) -> None:
        """Send a message to the leader, without waiting for an answer.

        It may be lost, and is dropped if there is no route.
        """
        route = self.monitor.route
        if route is not None:
            if route.relays_to != NOBODY:
                verb, body = RELAY, RELAYS.encode(Relay(verb, body, CHECK_SECONDS))
            self._network.send(route.server.endpoint, verb, body)

    async def call(
        self, verb: str, body: bytes, deadline: float, is_write: bool, overtime_seconds: float = 0.0
    ) -> tuple[Any, bool]:
        """Send a request until a server has executed it.

        Args:
            deadline: a time on this client's clock.
            is_write: whether the request is a write, whose outcome can be unknown. Every retry has the same body, which
                must contain the IDs that prevent a second execution.
            overtime_seconds: as for ``attempt``.

        Returns:
            the answer, and whether an earlier attempt may have been executed, too.
        Raises:
            OutcomeUnknown: some attempt of a write may have been executed.
            Unavailable, Overloaded: no attempt was executed.
            KVError: the server rejected the request.
        """
        maybe_executed, interruptions = False, self._interruptions
        throttled: Busy | None = None
        while True:
            seconds_left = deadline - self._clock.seconds()
            answer = await self.attempt(verb, body, seconds_left, overtime_seconds)
            kind = type(answer)
            if kind is ErrorAnswer:
                raise (
                    outcome_unknown(failure_text(answer))
                    if maybe_executed and is_write
                    else by_name(answer.error, answer.text)
                )
            if kind not in RETRYABLE:
                return answer, maybe_executed
            maybe_executed = maybe_executed or kind in MAYBE_EXECUTED
            if interruptions != self._interruptions or self.foreign_cluster or not self.can_retry(deadline):
                # The last attempt of a throttled read times out at the leader, which must not hide why it has waited.
                raise self.last_error((kind is NoAnswer and throttled) or answer, maybe_executed and is_write)
            throttled = answer if kind is Busy and answer.is_throttled else None
            await self.sleep(self.retry_delay())

    @property
    def is_throttling(self) -> bool:
        """Whether the leader has recently delayed a request because of the user's rate limit."""
        return self._clock.seconds() < self._throttled_at + THROTTLED_SECONDS

    def note_throttled(self) -> None:
        """Record that the leader has delayed a request because of the user's rate limit."""
        self._throttled_at = self._clock.seconds()

    def can_retry(self, deadline: float) -> bool:
        """Return whether there is time for another attempt."""
        return not self.is_retired and request_seconds(deadline, self._clock.seconds()) > self.retry_delay()

    def last_error(self, answer: Any, maybe_executed: bool) -> KVError:
        """Return the error to raise for a request whose final attempt ended with ``answer``."""
        if self._closed and not maybe_executed:
            return closed_error()
        return deadline_error(answer, maybe_executed)

    async def sleep(self, seconds: float) -> None:
        """Wait for some seconds, or until ``close``."""
        if seconds > 0 and not self._closed:
            waiting: Deferred[Any] = Deferred(lambda _: timer.cancel())
            timer = self._clock.callLater(seconds, waiting.callback, None)
            await self._until_closed(waiting)

    def add_endpoints(self, endpoints: Sequence[str]) -> None:
        """Add newly discovered servers. The originally given endpoints are kept, because they may be proxies."""
        for endpoint in endpoints:
            if endpoint not in self.endpoints and not self._closed:
                self.endpoints += (endpoint,)
                self.monitor.add(endpoint)
        added = self.endpoints[self._given_count :]
        unlisted = [each for each in added if each not in endpoints and each != self.server]
        for endpoint in unlisted[: max(0, len(added) - ADDED_ENDPOINTS_MAX)]:
            self.endpoints = tuple([each for each in self.endpoints if each != endpoint])
            self.monitor.remove(endpoint)

    def replace_endpoints(self, endpoints: Sequence[str]) -> None:
        """Replace all known servers with these endpoints."""
        if not self._closed:
            self.endpoints, self._given_count = tuple(endpoints), len(endpoints)
            self.monitor.use(self.endpoints)

    def use_hint(self, index: int) -> None:
        """Try the endpoint with this index first, unless the client has been used and so has its own evidence."""
        if not self._is_used and not self._closed and 0 <= index < len(self.endpoints):
            self.monitor.use(self.endpoints[index:] + self.endpoints[:index])

    def interrupt(self, reason: str) -> None:
        """End all attempts, calls and waits for a route, so that their callers can choose another group."""
        self._interruptions += 1
        waits = [*self._waiting]
        self._end_attempts(reason, None)
        for waiting in waits:
            self._end_waiting(waiting, False)

    def close(self) -> None:
        """End every attempt and every sleep."""
        self._closed = self.is_retired = True
        self.monitor.use(())
        self._change_probe.stop()
        self.interrupt("this client was closed")
        self._tasks.cancel()

    def _until_closed(self, running: Deferred[Any]) -> Deferred[Any]:
        """Register a Deferred so that ``close`` cancels it. After ``close``, the Deferred fires with ""."""
        return self._tasks.add(running).addBoth(lambda result: "" if self._closed else result)

    def _answer_due(self) -> float:
        return -inf if self._waiting else min([attempt.answer_due for attempt in self._in_flight], default=inf)

    def _has_watch(self) -> bool:
        return any(attempt.verb == KV_WATCH for attempt in self._in_flight)

    def _bytes_in_flight(self, server: KnownServer) -> int:
        """Estimate how many bytes of unanswered requests may still be in transit to a server.

        The estimate excludes the bytes that even a slow link would have transferred before the route is first checked.
        """
        own = [attempt for attempt in self._in_flight if attempt.route.server is server]
        if not own:
            return 0
        passed = self._clock.seconds() - max([attempt.sent_at for attempt in own])
        return max(
            0, sum([attempt.size for attempt in own]) - int(min(passed, SUSPECT_SECONDS) * SLOW_LINK_BYTES_PER_SECOND)
        )

    def _on_route(self, route: LeaderRoute | None) -> None:
        reason = "another server leads" if self.monitor.is_confirmed else failure_text(self.monitor.failure)
        self._end_attempts(reason, route)
        for waiting in [*self._waiting]:
            if self.monitor.route is not None:
                self._end_waiting(waiting, True)

    def _end_attempts(self, reason: str, kept: LeaderRoute | None) -> None:
        ended = [attempt for attempt in self._in_flight if attempt.route != kept]
        for attempt in ended:
            if attempt in self._in_flight:
                attempt.end_reason = reason
                attempt.request.cancel()

    def _end_waiting(self, waiting: Deferred[bool], has_route: bool) -> None:
        if waiting in self._waiting:
            self._waiting.pop(waiting).stop()
            if self.idle:
                self.monitor.on_idle()
            waiting.callback(has_route)

    def _cancel_waiting(self, waiting: Deferred[bool]) -> None:
        self._waiting.pop(waiting).stop()
        if self.idle:
            self.monitor.cancel()

    def _on_result(self, result: bytes | Failure, attempt: _Attempt) -> Any:
        del self._in_flight[attempt]
        monitor, route = self.monitor, attempt.route
        if not self._in_flight and not self._waiting:
            monitor.on_idle()
        if isinstance(result, Failure) and result.check(CancelledError):
            if attempt.verb == KV_WATCH and not self._has_watch():
                self._change_probe.pause()
            if not attempt.end_reason:
                if self.idle:
                    monitor.cancel()
                return result
            return NotReached(attempt.end_reason) if result.check(CancelledUnsent) else NoAnswer(attempt.end_reason)
        answer = self._read_answer(decode_answer(result, route.server.endpoint), route)
        kind = type(answer)
        if kind is Busy and answer.leads:
            if answer.is_throttled:  # a backoff would also delay lease renewals
                self.note_throttled()
            else:
                self._on_busy(answer)
            monitor.on_executed(route, attempt.sent_at)
        elif isinstance(result, Failure) and self._clock.seconds() >= attempt.deadline:
            route.server.failure = answer
            monitor.check()  # the caller's deadline says nothing about the server
        elif kind in RETRYABLE or route.server.misfit is not None:
            route.server.is_down = is_silence(result)
            if route is monitor.route:  # thousands of watches may fail together, and each would scan the others
                monitor.on_failed(route, answer, min(attempt.answer_due, self._answer_due()))
            if type(route.server.misfit) is NotReached and attempt.verb.startswith("ctl_"):
                return self._check_controllers(answer)
        elif kind is not ErrorAnswer:
            if kind is Outcomes and answer.was_throttled:
                self.note_throttled()
            self.seen.note(answer, attempt.verb, result)
            self._busy_answers = 0
            monitor.on_executed(route, attempt.sent_at)
        return answer

    def _read_answer(self, answer: Any, route: LeaderRoute) -> Any:
        """Update the server's state from its answer, and return the answer to pass to the caller.

        If the server belongs to another group or cluster, the result is a NotReached or an ErrorAnswer instead.
        """
        server, kind = route.server, type(answer)
        replacement = self._wrong_server(answer, server)
        is_unknown_verb = kind is NotReached and reason_in(answer.text) is Reason.UNKNOWN_NAME
        # A server without a configuration may have created a group of its own, after losing its disk.
        if replacement is not None or is_unknown_verb or is_unconfigured(answer):
            server.misfit, server.node = answer, NOBODY
            return replacement or answer
        server.misfit = None
        if kind is ConfigurationAnswer:
            self.add_endpoints(answer.controllers)
        elif kind is NotLeading and route.relays_to == NOBODY:
            server.node = answer.node
        return answer

    def _wrong_server(self, answer: Any, server: KnownServer) -> NotReached | ErrorAnswer | None:
        if named := cluster_of(answer):
            # A request that was sent before the cluster's ID was known does not name it.
            own = answer.asked if isinstance(answer, WrongCluster) else self._cluster()
            if is_other_cluster(own, named):
                if isinstance(answer, WrongCluster) and answer.is_successor:
                    self.successor = named
                return NotReached(f"{server.endpoint} belongs to cluster {named}, not to {own}")
        if isinstance(answer, WrongServer):
            found, asked = [f"a server of group {gid}" if gid else "a controller" for gid in (answer.gid, answer.asked)]
            text = f"{server.endpoint} is {found}, not {asked}"
            are_all_wrong = all(each is server or type(each.misfit) is WrongServer for each in self.monitor.servers)
            return ErrorAnswer(NOBODY, "BadRequest", text) if are_all_wrong else NotReached(text)
        if self.gid and refers_to(answer, self.gid):
            return NotReached(f"{server.endpoint} is no server of group {self.gid}")
        return None

    def _check_controllers(self, answer: NotReached) -> Any:
        """Check whether the endpoints given as controllers are really all group servers.

        If they are, no retry would help, so the result is a BadRequest answer. Otherwise, the result is ``answer``. The
        result is a Deferred if the servers have to be asked.
        """
        if any(each.misfit is None for each in self.monitor.servers):
            return answer
        finding = self._until_closed(ensureDeferred(find_groups(self._network, self.endpoints, CHECK_SECONDS)))
        return finding.addCallback(lambda found: ErrorAnswer(NOBODY, "BadRequest", found) if found else answer)

    def _on_busy(self, answer: Busy) -> None:
        """Back off from a busy leader. Several attempts that are rejected together count as one."""
        if self.retry_delay() == 0:
            delay = busy_leader(answer.retry_after).delay(self._busy_answers, self._random)
            self._retry_at = self._clock.seconds() + delay
            self._busy_answers += 1


def refers_to(answer: Any, gid: int) -> bool:
    """Return whether an answer only redirects the client to group ``gid``.

    A member of that group never gives such an answer, so the server must belong to another group.

    >>> refers_to(Outcomes(1, (WrongGroup(5, 7),)), 7), refers_to(WrongGroup(5, 8), 7)
    (True, False)
    """
    misrouted = _misrouted(answer)
    return len(misrouted) > 0 and all(each.gid == gid for each in misrouted)


def is_unconfigured(answer: Any) -> bool:
    """Return whether an answer shows that the server executed nothing because its group has no configuration."""
    misrouted = _misrouted(answer)
    return len(misrouted) > 0 and all(each.num == 0 for each in misrouted)


def _misrouted(answer: Any) -> Sequence[WrongGroup]:
    """Return an answer's outcomes if they are all WrongGroup, or an empty sequence otherwise."""
    outcomes: Sequence[Any] = answer.outcomes if type(answer) is Outcomes else (answer,)
    for each in outcomes:
        if type(each) is not WrongGroup:
            return ()
    return outcomes


async def find_groups(network: INetwork, endpoints: Sequence[str], timeout: float) -> str:
    """Return an error message if all these servers are group servers rather than controllers, or "" otherwise.

    Args:
        endpoints: the servers to ask. At least one has rejected a controller request as unknown. That alone proves
            nothing, because a controller does the same while it is starting.
    """
    request = WHO_REQUEST.encode(Who())
    answers: Any = await DeferredList(
        [network.call(endpoint, WHO, request, timeout) for endpoint in endpoints], consumeErrors=True
    )
    groups = [_group_of(answer) for _, answer in answers]
    if not all(groups):
        return ""
    return f"{endpoints[0]} is a server of {groups[0]}, not a controller: give the endpoints of the controllers"


def _group_of(answer: bytes | Failure) -> str:
    """Describe a server's group for an error message, given the server's answer to a WHO request.

    Return "" if the server is not in a group or did not answer.
    """
    if isinstance(answer, Failure):
        # Only administrators may see the gid. A server that denies the request has finished starting.
        return "a group" if isinstance(answer.value, CallNotAuthorized) else ""
    try:
        gid = IAM.decode(answer).gid
    except Malformed:
        return ""
    return f"group {gid}" if gid else ""
