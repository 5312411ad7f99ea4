"""Finds the leader among the servers of a group, and retries requests until one is executed.

A server that executes a request is the leader; NotLeading and Unsettled name a node. Since servers may be behind
proxies, hints contain node numbers, and the client learns from the answers which node is behind which endpoint. It
follows a hint unless that server failed in this round, else tries the next endpoint. After a round without success it
pauses.

If a server does not answer, and may be the leader, the client searches for a member that reaches the leader
(relay_search), and sends its requests through that member until the leader answers again. A *route* is the index of an
endpoint, plus RELAYED if that server passes the requests on.

Whether a failed request was executed follows from the last answer: certainly not after NotReached, perhaps after
NoAnswer.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, DeferredList, ensureDeferred, succeed
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.python.failure import Failure

from twisted_kv.client.routing.cluster_vote import find_cluster
from twisted_kv.client.routing.failed_attempts import (
    MAYBE_EXECUTED,
    RETRYABLE,
    NoAnswer,
    NotReached,
    closed_error,
    deadline_error,
    failure_text,
    outcome_unknown,
)
from twisted_kv.client.routing.relay_search import RelaySearch, is_silence
from twisted_kv.codec import Malformed
from twisted_kv.consensus.types import NOBODY
from twisted_kv.constants import MIB
from twisted_kv.errors import KVError, Reason, by_name, reason_in
from twisted_kv.interfaces import CallNotAuthorized, INetwork, LostAnswer, NotSent, Random
from twisted_kv.state_machine.configuration import is_other_cluster
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.state_machine.outcomes import WrongGroup
from twisted_kv.transport.protocol import (
    ANSWERS,
    HELD_SECONDS,
    IAM,
    KV_WAIT,
    RELAY,
    RELAYS,
    SHARD_LOCK,
    WHO,
    WHO_REQUEST,
    Busy,
    NotLeading,
    Outcomes,
    ReachableLeader,
    Rejected,
    Relay,
    Unsettled,
    Who,
    WrongCluster,
    WrongServer,
    cluster_of,
)

ATTEMPT_SECONDS: Final = 1.0
TIMEOUT_DOUBLINGS_MAX: Final = 3
LATENCIES_PER_ATTEMPT: Final = 3
LATENCY_DECAY: Final = 0.9
UNREACHABLE_ATTEMPT_SECONDS: Final = 0.02
BYTES_PER_SECOND_MIN: Final = 1 * MIB
RETRY_DELAY_SECONDS: Final = 0.02
RETRY_DELAY_SECONDS_MAX: Final = 0.1
"""On average, clients notice a new leader after half of this."""
LOCK_SEARCH_SECONDS: Final = 0.5
"""A request that may wait for a lock would notice a broken link only after its transaction is aborted."""
SEARCHING_BYTES_MAX: Final = 8192
"""A larger transaction probably waits for a permit. The searches of many such callers would slow down a busy group."""
BUSY_DOUBLINGS_MAX: Final = 2
NO_INDEX: Final = -1
RELAYED: Final = 1 << 16


class LeaderClient:
    """Client of the leader of one group of servers.

    Args:
        endpoints: Twisted client endpoint strings, at least one. Answers of the controllers can name others.
        random: spreads first contacts and pauses.
        on_failed_round: called when none of the servers has executed a request.
        gid: of the group to which the servers belong; 0: unknown, or the controllers.
        cluster: returns the id of the caller's cluster, or "". An answer of another one counts as none.
        extra_seconds: added to the timeout of each attempt, if the servers are known to be slow.

    Attributes:
        leader_known: whether the current server executed the latest request.
        latency: recent maximum of the response times in seconds, which decays with each answer.
        feature_level: of the group, by the latest outcomes; it can be higher.
        foreign_cluster: id of another cluster if every server belongs to that one, by its latest attempt; else "".
        successor: id of the last other cluster that has answered that it was restored from a backup of the caller's.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        clock: IReactorTime,
        random: Random,
        network: INetwork,
        on_failed_round: Callable[[], None] = lambda: None,
        gid: int = 0,
        cluster: Callable[[], str] = lambda: "",
        extra_seconds: float = 0.0,
    ) -> None:
        assert endpoints, "no endpoints"
        self._endpoints = tuple(endpoints)
        self._clock = clock
        self._random = random
        self._network = network
        self._on_failed_round = on_failed_round
        self._current = int(random.random() * len(self._endpoints))
        self._node_at: dict[int, int] = {}
        self._tried: set[int] = set()
        self._unreachable: set[int] = set()
        self._asked_last: set[int] = set()
        self._failed_rounds = 0
        # Index → attempts that timed out. Counted per server: one that is cut off does not make the others slow.
        self._timeouts: dict[int, int] = {}
        self._busy_answers = 0
        self.latency = 0.0
        self.feature_level = 0
        self._retry_at = 0.0
        self._last_number = 0
        # Requests up to this number went to endpoints that were replaced, so their indexes mean nothing.
        self._last_replaced = 0
        self._in_flight: dict[int, Deferred[Any]] = {}
        # Requests that a server may hold for long, and the index of this server.
        self._held: dict[int, int] = {}
        self._leader_index = NO_INDEX
        self._closed = False
        self._foreign_clusters: dict[int, str] = {}
        self.successor = ""
        self._gid = gid
        self._cluster = cluster
        self._extra_seconds = extra_seconds
        # Index → what the server is in place of one of the group.
        self._wrong_servers: dict[int, str] = {}
        self.leader_known = False
        self._search = RelaySearch(clock, network, self._on_found)

    @property
    def idle(self) -> bool:
        """Whether no request is in flight."""
        return not self._in_flight

    @property
    def is_failing(self) -> bool:
        """Whether all servers have been tried in vain since one last executed a request."""
        return self._failed_rounds > 0

    @property
    def is_slow(self) -> bool:
        """Whether an attempt on the present route has timed out, but ``server`` has answered a later search.

        There is no search in a group of one server, so a connection is enough there.
        """
        dead = self._search.silent if len(self._endpoints) > 1 else self._unreachable
        return self._current in self._timeouts and self._current % RELAYED not in dead

    @property
    def gid(self) -> int:
        """As given."""
        return self._gid

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints of all servers."""
        return self._endpoints

    @property
    def server(self) -> str:
        """The endpoint of the server that gets the next request."""
        return self._endpoints[self._current % RELAYED]

    @property
    def unreached(self) -> tuple[str, ...]:
        """While ``server`` passes the requests on: the endpoints that do not answer, among them the leader's."""
        return tuple([self._endpoints[index] for index in sorted(self._search.silent) if self._current >= RELAYED])

    @property
    def foreign_cluster(self) -> str:
        clusters = set(self._foreign_clusters.values())
        return clusters.pop() if len(self._foreign_clusters) == len(self._endpoints) and len(clusters) == 1 else ""

    def retry_delay(self) -> float:
        """Return the seconds to wait before the next attempt; 0 unless a round failed or a server was busy."""
        return max(0.0, self._retry_at - self._clock.seconds())

    def attempt(self, verb: str, body: bytes, seconds_max: float, overtime_seconds: float = 0.0) -> Deferred[Any]:
        """Send a request once, to the server that probably leads.

        Fires with an answer of transport/protocol, NotReached or NoAnswer; fails only with CancelledError, if
        cancelled.

        Args:
            overtime_seconds: the transfer of a large request or answer may take so much longer while it makes progress.
        """
        if self._closed:
            return succeed(NotReached("this client is closed"))
        index = self._current
        seconds = len(body) / BYTES_PER_SECOND_MIN
        if index in self._unreachable:
            # The network reconnects by itself, at growing intervals; meanwhile another server may lead.
            seconds += UNREACHABLE_ATTEMPT_SECONDS
        else:
            # A retry before the answer can have arrived would slow down a slow server even more.
            seconds += self._answer_seconds()
            seconds *= 2 ** min(self._timeouts.get(index, 0), TIMEOUT_DOUBLINGS_MAX)
            seconds += HELD_SECONDS.get(verb, 0.0) + self._extra_seconds
        timeout = max(0.0, min(seconds, seconds_max))
        limit = max(0.0, seconds_max) + overtime_seconds
        request: Deferred[Any]
        if index < RELAYED:
            request = self._network.call(self._endpoints[index], verb, body, timeout, limit)
        else:
            request = self._network.call(self.server, RELAY, RELAYS.encode(Relay(verb, body, timeout)), timeout, limit)
            self._start_search()
        number = self._track(request)
        if verb in HELD_SECONDS:
            self._held[number] = index
            if verb == SHARD_LOCK or (verb == KV_WAIT and len(body) < SEARCHING_BYTES_MAX):
                self.search_unless_answered(request)
        return request.addBoth(self._on_answer, number, verb, index, self._clock.seconds(), timeout)

    def search_unless_answered(self, request: Deferred[Any]) -> None:
        """Search for a relay if a request that may wait for a lock is not answered soon."""
        request.addBoth(_cancel_timer, self._clock.callLater(LOCK_SEARCH_SECONDS, self._start_search))

    def send(self, verb: str, body: bytes) -> None:
        """Send a message to the server that probably leads, without an answer. It may be lost."""
        if self._current >= RELAYED:
            verb, body = RELAY, RELAYS.encode(Relay(verb, body, ATTEMPT_SECONDS))
        if not self._closed:
            self._network.send(self.server, verb, body)

    async def call(
        self, verb: str, body: bytes, deadline: float, is_write: bool, overtime_seconds: float = 0.0
    ) -> tuple[Any, bool]:
        """Send a request until a server has executed it.

        Args:
            deadline: in seconds of the clock.
            is_write: whether the request is a write, whose outcome can be unknown. Every retry has the same body, which
                must contain the ids that prevent a second execution.
            overtime_seconds: as for ``attempt``.

        Returns:
            the answer, and whether an earlier attempt may have been executed, too.
        Raises:
            OutcomeUnknown: some attempt of a write may have been executed.
            Unavailable, Overloaded: no attempt was executed.
            KVError: the server rejected the request.
        """
        maybe_executed = False
        while True:
            seconds_left = deadline - self._clock.seconds()
            answer = await self.attempt(verb, body, seconds_left, overtime_seconds)
            kind = type(answer)
            if kind is Rejected:
                raise (
                    outcome_unknown(failure_text(answer))
                    if maybe_executed and is_write
                    else by_name(answer.error, answer.text)
                )
            if kind not in RETRYABLE:
                return answer, maybe_executed
            maybe_executed = maybe_executed or kind in MAYBE_EXECUTED
            if self._closed or self.foreign_cluster or self._clock.seconds() + self.retry_delay() >= deadline:
                raise self.last_error(answer, maybe_executed and is_write)
            await self.sleep(self.retry_delay())

    def last_error(self, answer: Any, maybe_executed: bool) -> KVError:
        """Return the error of a request that is not repeated after this answer."""
        if self._closed and not maybe_executed:
            return closed_error()
        return deadline_error(answer, maybe_executed)

    async def sleep(self, seconds: float) -> None:
        """Wait for some seconds, or until ``close``."""
        if seconds > 0 and not self._closed:
            waiting: Deferred[Any] = Deferred(lambda _: timer.cancel())
            timer = self._clock.callLater(seconds, waiting.callback, None)
            number = self._track(waiting)
            try:
                await waiting.addErrback(self._closed_result)
            finally:
                del self._in_flight[number]

    def close(self) -> None:
        """End every attempt with NoAnswer, and every sleep."""
        self._closed = True
        self._search.cancel()
        for waiting in list(self._in_flight.values()):
            waiting.cancel()

    def _answer_seconds(self) -> float:
        return max(ATTEMPT_SECONDS, LATENCIES_PER_ATTEMPT * self.latency)

    def _track(self, waiting: Deferred[Any]) -> int:
        """Store a Deferred, so that ``close`` can cancel it; return the number by which the caller removes it."""
        self._last_number += 1
        self._in_flight[self._last_number] = waiting
        return self._last_number

    def _closed_result(self, failure: Failure) -> Any:
        return NoAnswer("this client was closed") if self._closed and failure.check(CancelledError) else failure

    def _on_answer(
        self, result: bytes | Failure, number: int, verb: str, index: int, sent_at: float, timeout: float
    ) -> Any:
        del self._in_flight[number]
        is_outdated = self._held.pop(number, index) == NO_INDEX
        if number <= self._last_replaced:
            is_cancelled = isinstance(result, Failure) and result.check(CancelledError) and not is_outdated
            return self._decode(result, 0) if is_cancelled else NoAnswer("the client now uses other servers")
        answer: Any = NoAnswer("another server leads") if is_outdated else self._decode(result, index % RELAYED)
        kind = type(answer)
        if kind is Failure:
            return answer
        # An attempt at an unreachable server is so short that its end says nothing about the time that answers take.
        was_short = index in self._unreachable
        is_unreachable = kind is NotReached and not _is_slow_or_refusing(result) and index < RELAYED
        if is_unreachable:
            self._unreachable.add(index)
        else:
            self._unreachable.discard(index)
        is_timeout = not is_unreachable and self._clock.seconds() >= sent_at + 0.99 * timeout
        if index < RELAYED:
            node = getattr(answer, "node", None)
            if node:
                self._node_at[index] = node
            if type(result) is bytes:
                self._search.silent.discard(index)
            elif is_timeout or is_silence(result):
                self._search.suspect(index)
                self._start_search()
        if kind is NotLeading or kind is Unsettled:
            if self._may_be_silent(answer.leader):
                self._start_search()
            self._try_next(index, answer.leader)
        elif kind is NoAnswer or kind is NotReached:
            if is_timeout and not was_short and index == self._current:
                self._timeouts[index] = self._timeouts.get(index, 0) + 1
            self._try_next(index)
            if verb.startswith("ctl_") and reason_in(answer.text) is Reason.UNKNOWN_NAME:
                return self._check_controllers(answer)
        elif kind is Busy:
            self._on_busy(index, answer)
        elif is_unconfigured(answer):
            self._try_next(index)  # it may have founded a group of its own, after it has lost its disk
        elif kind is not Rejected:
            if kind is Outcomes:
                self.feature_level = answer.feature_level
            if verb not in HELD_SECONDS:
                self.latency = max(self._clock.seconds() - sent_at, LATENCY_DECAY * self.latency)
            if index == self._current or not self.leader_known:
                self._set_leader(index)
        return answer

    def _index_of(self, node: int, default: int) -> int:
        return next((index for index, known in self._node_at.items() if known == node), default)

    def _may_be_silent(self, node: int) -> bool:
        """Return whether a node is behind a silent endpoint, or is unknown while there is one."""
        silent, index = self._search.silent, self._index_of(node, NO_INDEX)
        return node != NOBODY and (bool(silent) if index == NO_INDEX else index in silent)

    def _start_search(self, is_urgent: bool = False) -> None:
        if not self._closed and len(self._endpoints) > 1:
            self._search.start(self._endpoints, self._answer_seconds() + self._extra_seconds, is_urgent)

    def _on_found(self, answers: Mapping[int, ReachableLeader]) -> None:
        """Use a member that reaches a silent leader, or return to the direct route."""
        for index, answer in answers.items():
            self._node_at[index] = answer.node
        relays = [index for index in sorted(answers) if self._may_be_silent(answers[index].leader)]
        if self._current >= RELAYED:
            present = answers.get(self._current - RELAYED)
            if present is not None and present.leader != NOBODY and not self._may_be_silent(present.leader):
                self._current = self._index_of(present.leader, self._current - RELAYED)
                self._unreachable.discard(self._current)
        elif relays and (not self.leader_known or self._current in self._search.silent):
            self._current = RELAYED + relays[int(self._random.random() * len(relays))]
            self._retry_at = 0.0
            self._end_held(self._current)

    def find_cluster(self) -> Deferred[str]:
        """Fire with the id of the cluster to which most of these controllers belong (client/routing/cluster_vote)."""
        return self._run(find_cluster(self._network, self._endpoints, self._prefer))

    def _prefer(self, answering: Sequence[str]) -> None:
        """Ask these servers first: an attempt at one that is frozen would last until its timeout."""
        self._asked_last = {index for index, endpoint in enumerate(self._endpoints) if endpoint not in answering}
        if self._current in self._asked_last and answering[0] in self._endpoints and not self.leader_known:
            self._current = self._endpoints.index(answering[0])

    def _check_controllers(self, answer: NotReached | NoAnswer) -> Deferred[Any]:
        """Reject the request if all servers belong to groups: no repetition would help. Otherwise return the answer."""
        finding = self._run(find_groups(self._network, self._endpoints, ATTEMPT_SECONDS))
        return finding.addCallback(lambda found: Rejected(NOBODY, "BadRequest", found) if found else answer)

    def _run(self, finding: Coroutine[Any, Any, str]) -> Deferred[str]:
        """Run a coroutine until ``close``; then its result is ""."""
        running = ensureDeferred(finding)
        number = self._track(running)

        def on_end(result: str | Failure) -> Any:
            del self._in_flight[number]
            return "" if self._closed else result

        return running.addBoth(on_end)

    def _decode(self, result: bytes | Failure, index: int) -> Any:
        """Decode the answer. Anything unexpected counts as no answer: the request may have been executed."""
        endpoint = self._endpoints[index]
        self._foreign_clusters.pop(index, None)
        if isinstance(result, Failure):
            if result.check(CancelledError):
                return self._closed_result(result)
            if result.check(CallNotAuthorized):
                return Rejected(NOBODY, "NotAuthorized", str(result.value))
            if result.check(NotSent):
                return NotReached(str(result.value) or f"{endpoint} could not be reached")
            if result.check(LostAnswer):
                return NoAnswer(str(result.value) or f"{endpoint} did not answer")
            # The text of other exceptions may contain keys or values.
            return NoAnswer(f"{endpoint} answered with an unexpected error")
        try:
            answer = ANSWERS.decode(result)
        except Malformed as error:
            return NoAnswer(f"{endpoint} sent an invalid answer: {error}")
        if named := cluster_of(answer):
            # Controllers of the first release do not compare the cluster of a request.
            own = answer.asked if isinstance(answer, WrongCluster) else self._cluster()
            if is_other_cluster(own, named):
                self._foreign_clusters[index] = named
                if isinstance(answer, WrongCluster) and answer.is_successor:
                    self.successor = named
                return NotReached(f"{endpoint} belongs to cluster {named}, not to {own}")
        if isinstance(answer, ConfigurationAnswer):
            self.add_endpoints(answer.controllers)
        if isinstance(answer, WrongServer):
            found, asked = [f"a server of group {gid}" if gid else "a controller" for gid in (answer.gid, answer.asked)]
            self._wrong_servers[index] = f"{endpoint} is {found}, not {asked}"
            if len(self._wrong_servers) == len(self._endpoints):
                return Rejected(NOBODY, "BadRequest", self._wrong_servers[index])
            return NotReached(self._wrong_servers[index])
        self._wrong_servers.pop(index, None)
        if self._gid and refers_to(answer, self._gid):
            return NotReached(f"{endpoint} is no server of group {self._gid}")
        return answer

    def add_endpoints(self, endpoints: Sequence[str]) -> None:
        """Remember servers that were added. The given ones are kept: they may be proxies."""
        self._endpoints += tuple([endpoint for endpoint in endpoints if endpoint not in self._endpoints])

    def replace_endpoints(self, endpoints: Sequence[str]) -> None:
        """Use other servers from now on."""
        self._endpoints, self._current, self.leader_known = tuple(endpoints), 0, False
        self._tried, self._unreachable, self._node_at, self._foreign_clusters = set(), set(), {}, {}
        self._asked_last, self._timeouts, self._wrong_servers = set(), {}, {}
        self._leader_index, self._last_replaced = NO_INDEX, self._last_number
        self._search.cancel()

    def _set_leader(self, index: int) -> None:
        """This server is the leader: reset all counters of failures."""
        self._current = index
        self.leader_known = True
        self._tried.clear()
        self._timeouts.clear()
        self._failed_rounds = self._busy_answers = 0
        if index != self._leader_index:
            self._leader_index = index
            self._end_held(index)

    def _end_held(self, leader: int) -> None:
        """End the requests that other servers hold: a former leader that hangs would never answer them.

        Relayed ones go on. Otherwise a large request could be sent by two slow routes in turn, and never arrive.
        """
        outdated = [number for number, index in self._held.items() if index != leader and index < RELAYED]
        for number in outdated:
            if number in self._held:
                self._held[number] = NO_INDEX
                self._in_flight[number].cancel()

    def _on_busy(self, index: int, answer: Busy) -> None:
        """Wait for a busy leader. Any other busy server may still be starting: retry it once, then try the next one."""
        if index != self._current:
            return
        seconds = answer.retry_after
        if answer.leads:
            # No other server could execute it. Several attempts refused at the same time count as one.
            if self.retry_delay() == 0:
                seconds *= 2**self._busy_answers * (0.5 + 0.5 * self._random.random())
                self._retry_at = self._clock.seconds() + seconds
                self._busy_answers = min(self._busy_answers + 1, BUSY_DOUBLINGS_MAX)
            self.leader_known = False
            self._tried.clear()
            return
        if self.leader_known:
            self.leader_known = False
        else:
            self._try_next(index)
        if index == self._current or not self._tried:
            self._retry_at = max(self._retry_at, self._clock.seconds() + seconds)

    def _try_next(self, index: int, leader: int = 0) -> None:
        """This server cannot execute requests: try the next one. Ignored if the client has already left this server."""
        if index != self._current:
            return
        self.leader_known = False
        if index >= RELAYED:
            for silent in [*self._search.silent]:
                self._search.suspect(silent)
            self._start_search(is_urgent=True)
            index -= RELAYED
        awaited = self._search.awaited - {index}
        self._tried.add(index)
        if len(self._tried | awaited) == len(self._endpoints):
            self._tried = set()
            pause = min(RETRY_DELAY_SECONDS_MAX, RETRY_DELAY_SECONDS * 2 ** min(self._failed_rounds, 8))
            self._retry_at = self._clock.seconds() + pause * (0.5 + 0.5 * self._random.random())
            self._failed_rounds += 1
            self._on_failed_round()
        hinted = self._index_of(leader, index)
        skipped = self._tried | awaited
        if hinted != index and hinted not in skipped:
            self._current = hinted
            return
        count = len(self._endpoints)
        others = sorted([(index + step) % count for step in range(1, count + 1)], key=self._asked_last.__contains__)
        self._current = next(other for other in others if other not in skipped)
        self._asked_last.discard(self._current)


def _cancel_timer(result: Any, timer: IDelayedCall) -> Any:
    if timer.active():
        timer.cancel()
    return result


def _is_slow_or_refusing(result: bytes | Failure) -> bool:
    """Return whether a request was not sent although there was a connection. A shorter attempt would fail again."""
    return isinstance(result, Failure) and isinstance(result.value, NotSent) and result.value.is_connected


def refers_to(answer: Any, gid: int) -> bool:
    """Return whether a server has executed nothing, and says that this group serves the shards. Its members never do.

    >>> refers_to(Outcomes(1, (WrongGroup(5, 7),)), 7), refers_to(WrongGroup(5, 8), 7)
    (True, False)
    """
    turned_away = _turned_away(answer)
    return len(turned_away) > 0 and all(each.gid == gid for each in turned_away)


def is_unconfigured(answer: Any) -> bool:
    """Return whether a server has executed nothing, because its group has no configuration."""
    turned_away = _turned_away(answer)
    return len(turned_away) > 0 and all(each.num == 0 for each in turned_away)


def _turned_away(answer: Any) -> Sequence[WrongGroup]:
    """Return the outcomes of an answer if all are WrongGroup, else none."""
    outcomes: Sequence[Any] = answer.outcomes if type(answer) is Outcomes else (answer,)
    for each in outcomes:
        if type(each) is not WrongGroup:
            return ()
    return outcomes


async def find_groups(network: INetwork, endpoints: Sequence[str], timeout: float) -> str:
    """Return an error text if all these servers belong to groups, else "".

    Args:
        endpoints: of servers of which at least one does not know the requests to controllers. That alone is no proof:
            a controller that is starting does not know them yet.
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
    """Return the group of a server by its answer; "" if it is another server, or did not answer."""
    if isinstance(answer, Failure):
        # Only administrators learn the number. A server that refuses this has started.
        return "a group" if isinstance(answer.value, CallNotAuthorized) else ""
    try:
        gid = IAM.decode(answer).gid
    except Malformed:
        return ""
    return f"group {gid}" if gid else ""
