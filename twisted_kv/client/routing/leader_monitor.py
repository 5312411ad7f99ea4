"""Finds the route to the leader of one group, and detects when that route has failed.

A *route* is the server to send requests to: either the leader, or a follower that relays them.

The monitor sends only FIND_LEADER probes (replica/handlers/leader_finder), and only while requests are waiting. Because
its timeouts apply to the probes, they can be short without cutting off a slow request. There are two kinds of probe:

- A *check* asks the presumed leader whether it is still the leader, and has a short timeout.
- A *question* asks any server which node is the leader. The server delays its answer until there is a leader, so
  clients do not poll during an election. Servers are asked one at a time, because each may need a new connection.

A server that reports being the leader becomes the route. If two servers do so, no special handling is needed, because
the deposed leader soon steps down and rejects its requests. If the leader fails a check but a follower can still reach
it, that follower relays the requests.

A watch normally gets no answer for a long time. Its route is therefore checked only if a ping is overdue, or if a
follower reports a change of leader (leader_change).

Some answers prove only that a server is alive, for example if the server rejects the probe. Such a server
is a *candidate*: it gets the next request if there is no other route. Initially, every server is a candidate.
"""

from collections.abc import Callable, Sequence
from math import inf
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.client.routing.failed_attempts import NotReached, decode_answer, is_silence
from twisted_kv.common.constants import KIB, LEADER_POLL_SECONDS, PING_AFTER_SECONDS
from twisted_kv.common.scheduling.backoff import FAILED_GROUP, FAILED_SERVER, UNREADY_SERVER
from twisted_kv.common.scheduling.tasks import ROUNDING_SECONDS, Timer
from twisted_kv.consensus.types import NOBODY
from twisted_kv.interfaces import INetwork, Random, connections_of
from twisted_kv.transport.protocol import (
    FIND_LEADER,
    FIND_LEADERS,
    Busy,
    FindLeader,
    NotLeading,
    ReachableLeader,
    Unsettled,
)

SUSPECT_SECONDS: Final = 0.25
"""How long a request may go unanswered before the route is checked, or a probe before the next server is also asked."""
CHECK_SECONDS: Final = 0.6
"""The timeout of a check, and the interval between checks."""
ROUND_TRIP_SECONDS_MAX: Final = 3.0
"""The two limits above are extended to two of the server's round trips. A round trip is capped at this value."""
SLOW_LINK_BYTES_PER_SECOND: Final = 32 * KIB
"""A check waits behind the requests in transit, so its timeout includes their transfer at this rate."""
TRANSFER_SECONDS_MAX: Final = 1.15
"""Limits that allowance, so that a dead route is detected after 2 s. Each acknowledged part restarts the timeout."""


class KnownServer:
    """What a client knows about the server at one endpoint.

    Attributes:
        node: the server's node number in the group, or NOBODY until it has answered. The endpoint does not reveal the
            number, because it may be a proxy.
        is_down: whether its last request or probe ended without a response.
        misfit: the answer that showed that the server is not a working member of this group, or None.
        failure: the reason why the server's last request or probe failed, or None.
        failures: the number of such failures since the group last executed a request.
        round_trip: the estimated round-trip time in seconds. Each check sets it, even a check that times out, and a
            faster request lowers it.
        probe: the probe in flight. It is a check if ``is_check`` is true, and a question otherwise.
        ask_at: the earliest time at which the server may be asked again.
    """

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self.node = NOBODY
        self.is_candidate = True
        self.is_down = False
        self.misfit: Any = None
        self.failure: Any = None
        self.failures = 0
        self.round_trip = 0.0
        self.probe: Deferred[Any] | None = None
        self.is_check = False
        self.ask_at = -inf

    def wait_budget(self, seconds: float) -> float:
        """Return the time limit to use for this server: ``seconds``, or two round trips if that is longer."""
        return max(seconds, 2 * self.round_trip)

    def cancel_probe(self) -> None:
        """Cancel the probe in flight, if there is one."""
        probe, self.probe = self.probe, None
        if probe is not None:
            probe.cancel()


class LeaderRoute(NamedTuple):
    """Where to send requests.

    Attributes:
        server: the server that receives the requests.
        relays_to: the node to which that server relays the requests, or NOBODY if it executes them itself.
    """

    server: KnownServer
    relays_to: int = NOBODY


class LeaderMonitor:
    """The servers of one group, and the route to its leader.

    Args:
        answer_due: returns when the first answer to a waiting request is due, or infinity if no request is waiting.
        bytes_in_flight: returns how many bytes may still be in transit to a server.
        on_route: called with each new route, or with None if the current route's server cannot be reached.
        on_failing: called repeatedly, with backoff, while ``is_failing`` is true and requests are waiting.
        extra_seconds: added to each time limit, if the servers are known to be distant.

    Attributes:
        servers: the known servers, in the order in which they are asked.
        route: the current route, or None while requests must wait.
        is_confirmed: whether the route has executed a request or passed a check.
        heard_at: when the route last executed a request or passed a check.
    """

    def __init__(
        self,
        clock: IReactorTime,
        random: Random,
        network: INetwork,
        answer_due: Callable[[], float],
        bytes_in_flight: Callable[[KnownServer], int],
        on_route: Callable[[LeaderRoute | None], None],
        on_failing: Callable[[], None],
        extra_seconds: float,
    ) -> None:
        self._clock = clock
        self._random = random
        self._network = network
        self._connections = connections_of(network)
        self._standby_rotation = 0
        self._answer_due = answer_due
        self._bytes_in_flight = bytes_in_flight
        self._on_route = on_route
        self._on_failing = on_failing
        self._extra_seconds = extra_seconds
        self._timer = Timer(clock)
        self.servers: list[KnownServer] = []
        self.route: LeaderRoute | None = None
        self.is_confirmed = False
        self.heard_at = -inf
        # The route through a follower that can reach the leader, kept while that leader is being checked.
        self._relay: LeaderRoute | None = None
        self._check_at = self._ask_next_at = self._ask_down_at = self._idle_at = -inf
        # When to report the outage next, or infinity if there is no outage.
        self._report_at = inf
        self._reports = 0

    @property
    def is_failing(self) -> bool:
        """Whether all servers are down, or the search for the leader has lasted longer than an election."""
        return self._reports > 0 and not self.is_confirmed

    @property
    def has_long_poll(self) -> bool:
        """Whether a question is pending at a server that seems alive. That server will report a new leader at once."""
        return any(each.probe is not None and not (each.is_check or each.is_down) for each in self.servers)

    @property
    def progressed_at(self) -> float:
        """When the route last executed a request, passed a check, or transferred a part of a large message."""
        route = self.route
        return max(self.heard_at, -inf if route is None else self._connections.transferred_at(route.server.endpoint))

    @property
    def failure(self) -> Any:
        """The answer that best explains why there is no route."""
        failed = sorted([each for each in self.servers if each.failure is not None], key=lambda each: each.is_down)
        return failed[0].failure if failed else NotReached("no server has answered")

    def use(self, endpoints: Sequence[str]) -> None:
        """Replace all known servers with these endpoints, and try the first one. An empty list stops the monitor."""
        self.cancel()
        self.servers = [KnownServer(endpoint) for endpoint in endpoints]
        self.route, self.is_confirmed = None, False
        self._try_candidate()

    def cancel(self) -> None:
        """Cancel all probes. The next request continues the search."""
        for server in self.servers:
            server.cancel_probe()
        self._timer.stop()
        self._relay = None

    def add(self, endpoint: str) -> None:
        """Add a server."""
        self.servers.append(KnownServer(endpoint))
        self.servers[-1].is_candidate = False
        self._update_soon()

    def remove(self, endpoint: str) -> None:
        """Remove a server, which must not be the current route."""
        for server in [each for each in self.servers if each.endpoint == endpoint]:
            self.servers.remove(server)
            server.cancel_probe()
            if self._relay is not None and self._relay.server is server:
                self._relay = None
        self._update_soon()

    def prefer(self, endpoint: str) -> None:
        """Make this server the route, because it has just answered. Do nothing if the current route is confirmed."""
        for server in self.servers:
            if server.endpoint == endpoint and not self.is_confirmed:
                self._set_route(LeaderRoute(server), is_confirmed=False)

    def check(self) -> None:
        """Check the route now, unless a check is in flight."""
        if self.route is not None:
            self._check(self.route.server)
            self._update_soon()

    def keep_standby(self) -> None:
        """Keep a connection to the next follower in rotation, so that a failover needs no handshakes."""
        route = self.route
        if route is not None and self.is_confirmed and len(self.servers) > 1:
            followers = [each.endpoint for each in self.servers if each is not route.server]
            self._standby_rotation += 1
            self._connections.keep_open(followers[self._standby_rotation % len(followers)])

    # Request events.

    def on_waiting(self, answer_due: float) -> None:
        """Record that a request was sent, or has started waiting for a route."""
        route, due = self.route, self._timer.due
        if route is None or route.server.probe is not None:
            self._update_soon()
            return
        now = self._clock.seconds()
        if answer_due > now:  # a long poll; if there is no connection yet, there will be by then
            answer_due = min(answer_due, self._connections.ping_due(route.server.endpoint), now + PING_AFTER_SECONDS)
        if due is None or answer_due + SUSPECT_SECONDS < due:
            self._timer.start(max(0.0, answer_due - now) + SUSPECT_SECONDS, self._update)
        if route.relays_to != NOBODY:
            for server in self._servers_of(route.relays_to):
                if server.probe is None and server.ask_at <= now:
                    self._probe(server, LEADER_POLL_SECONDS)

    def on_idle(self) -> None:
        """Record that no request is waiting. Probes in flight continue, so that the next request can use their results.

        If the client also became idle a moment ago, the timer keeps running. For a busy client, one needless wake-up
        costs less than starting a new timer for each request.
        """
        idle_before, self._idle_at = self._idle_at, self._clock.seconds()
        if self._idle_at - idle_before > SUSPECT_SECONDS:
            self._timer.stop()

    def on_executed(self, route: LeaderRoute, sent_at: float) -> None:
        """Record that the leader has answered a request on this route."""
        server = route.server
        self.heard_at = self._clock.seconds()
        server.is_down, server.round_trip = False, min(server.round_trip, self.heard_at - sent_at)
        self._check_at = self.heard_at + server.wait_budget(SUSPECT_SECONDS)
        if self._report_at != inf or not self.is_confirmed:
            self._report_at, self._reports = inf, 0
            for each in self.servers:
                each.is_candidate, each.failure, each.failures, each.ask_at = False, None, 0, -inf
            self._set_route(route, is_confirmed=True)

    def on_failed(self, route: LeaderRoute, answer: Any, answer_due: float) -> None:
        """Record that a request failed on this route. If several requests fail together, only the first counts."""
        if route is not self.route:
            return
        server, named = route.server, getattr(answer, "leader", NOBODY)
        is_reached = not isinstance(answer, NotReached)
        for other in self.servers:
            if server.misfit is not None:  # only a request shows whether the others are misfits too
                other.is_candidate = other.misfit is None and not other.is_down
            elif is_reached and other.ask_at == -inf:  # this server can name the leader
                other.is_candidate = False
        # Ask the leader that the server named first, and then the server itself if that needs no new connection.
        self.servers.remove(server)
        self.servers.insert(len(self.servers) if server.is_down else 0, server)
        self.servers.sort(key=lambda each: named == NOBODY or each.node != named or each.is_down)
        self._back_off(server, answer, self._clock.seconds())
        if server.is_down and is_reached and self.is_confirmed and route.relays_to == NOBODY:
            # Perhaps only the connection has failed. If the process is dead, reconnecting is refused immediately.
            # After a long poll or a long silence, the server is more likely to hang.
            is_sudden = 0 <= self._clock.seconds() - answer_due < server.wait_budget(SUSPECT_SECONDS)
            server.is_candidate = is_sudden and server.failures == 1
        self._drop_route()
        self._try_candidate()
        self._update_soon()

    # The search.

    def _update_soon(self) -> None:
        if self._answer_due() != inf:
            self._timer.start(0, self._update)

    def _update(self) -> None:
        """Send the probes that are due, and set the timer for the next step."""
        if self._answer_due() == inf:
            return
        now = self._clock.seconds() + ROUNDING_SECONDS
        route = self.route
        if route is None:
            next_at = min(self._ask_next(now), self._report_outage(now))
        elif route.server.probe is not None and route.server.is_check:
            suspected_at = self.heard_at + 2 * route.server.wait_budget(SUSPECT_SECONDS)
            next_at = self._ask_next(now) if suspected_at <= now else suspected_at
        else:
            due = min(self._answer_due(), self._connections.ping_due(route.server.endpoint))
            silent_since = max(due, self._connections.handshake_due(route.server.endpoint))
            suspected_at = silent_since + route.server.wait_budget(SUSPECT_SECONDS)
            next_at = max(suspected_at, self._check_at) + self._extra_seconds
            if next_at <= now:
                self._check(route.server)
        if next_at != inf and not self._timer.is_running and self._answer_due() != inf:
            self._timer.start(next_at - self._clock.seconds(), self._update)

    def _ask_next(self, now: float) -> float:
        """Ask the next server for the leader, if a question is due. Return the time at which to call this again."""
        ask_down_at = self._ask_down_at if self.has_long_poll else -inf

        def due(server: KnownServer) -> float:
            return max(server.ask_at, ask_down_at if server.is_down else -inf)

        # A follower that can reach the leader will also know its successor.
        unasked = [each for each in ([self._relay.server] if self._relay else self.servers) if each.probe is None]
        if not unasked:
            return inf
        next_at = max(min([due(each) for each in unasked]), self._ask_next_at, self._stalled_at())
        if next_at <= now:
            server = next(each for each in unasked if due(each) <= now)
            self.servers.remove(server)
            self.servers.append(server)
            self._ask_down_at = now + FAILED_GROUP.delay(self._reports, self._random)
            self._probe(server, LEADER_POLL_SECONDS)
        return next_at

    def _stalled_at(self) -> float:
        """Return the time until which unanswered probes may just be waiting for connection handshakes.

        Sending more probes before then would only add load.
        """
        steps = [self._connections.handshake_due(each.endpoint) for each in self.servers if each.probe is not None]
        return max(steps, default=-inf) + SUSPECT_SECONDS

    def _report_outage(self, now: float) -> float:
        """Call ``on_failing`` if a report is due. Return the time of the next report."""
        is_hopeless = not self._reports and all(each.is_down or each.misfit is not None for each in self.servers)
        if not self._reports:
            self._report_at = max(self._report_at, self._stalled_at())
        if is_hopeless or self._report_at <= now:
            self._report_at = now + FAILED_GROUP.delay(self._reports, self._random)
            self._reports += 1
            self._on_failing()
        return self._report_at

    def _check(self, server: KnownServer) -> None:
        if server.probe is None or not server.is_check:
            server.cancel_probe()
            self._probe(server, 0.0)

    def _probe(self, server: KnownServer, poll_seconds: float) -> None:
        now = self._clock.seconds()
        self._ask_next_at = (
            now + (SUSPECT_SECONDS if poll_seconds else server.wait_budget(SUSPECT_SECONDS)) + self._extra_seconds
        )
        transfer_seconds = min(self._bytes_in_flight(server) / SLOW_LINK_BYTES_PER_SECOND, TRANSFER_SECONDS_MAX)
        timeout = poll_seconds + server.wait_budget(CHECK_SECONDS) + transfer_seconds + self._extra_seconds
        server.is_check, server.is_candidate = not poll_seconds, False
        probe = self._network.call(server.endpoint, FIND_LEADER, FIND_LEADERS.encode(FindLeader(poll_seconds)), timeout)
        server.probe = probe
        probe.addBoth(self._on_probe_ended, server, now)

    def _on_probe_ended(self, result: bytes | Failure, server: KnownServer, asked_at: float) -> None:
        if server.probe is None:  # cancelled
            return
        server.probe, server.is_down, self._ask_next_at = None, is_silence(result), -inf
        answer = decode_answer(result, server.endpoint)
        if server.is_check:
            server.round_trip = min(self._clock.seconds() - asked_at, ROUND_TRIP_SECONDS_MAX)
        if isinstance(answer, ReachableLeader) and server.misfit is None:
            server.node = answer.node
            if answer.leader == NOBODY:
                self._on_no_leader(server, NotLeading(answer.node, NOBODY), asked_at)
            elif answer.leader == answer.node:
                self._on_claim(LeaderRoute(server))
            else:
                self._on_hint(server, answer, asked_at)
        elif server.is_down:
            server.misfit, server.failures = None, max(1, server.failures)
            self._on_no_leader(server, answer, asked_at)
        elif isinstance(answer, NotLeading | Unsettled) or (isinstance(answer, Busy) and not answer.leads):
            self._on_no_leader(server, answer, asked_at)
        elif self.route is not None and self.route.server is server:
            self._on_alive()
        else:
            server.is_candidate, server.ask_at = True, asked_at + CHECK_SECONDS
        self._try_relay()
        self._try_candidate()
        self._update_soon()

    def _on_no_leader(self, server: KnownServer, answer: Any, asked_at: float) -> None:
        self._back_off(server, answer, asked_at)
        if self.route is not None and self.route.server is server and self.heard_at <= asked_at:
            self._drop_route()
            if isinstance(answer, NotReached):
                self._on_route(None)

    def _on_claim(self, route: LeaderRoute) -> None:
        current = self.route
        if current is None or current.server is route.server or current.relays_to != NOBODY or self._is_suspected():
            self._on_alive()
            self._set_route(route, is_confirmed=True)

    def _on_alive(self) -> None:
        self.heard_at = self._clock.seconds()
        self._check_at = self.heard_at + CHECK_SECONDS

    def _on_hint(self, server: KnownServer, answer: ReachableLeader, asked_at: float) -> None:
        """Handle a follower's report that it can reach the leader. If the route is in doubt, check that leader."""
        relay = LeaderRoute(server, answer.leader)
        if self.route in (relay, LeaderRoute(server)):  # a controller forwards requests, and others reject them
            self._on_alive()
            return
        self._on_no_leader(server, NotLeading(answer.node, answer.leader), asked_at)
        for each in self.servers:
            if each.endpoint == answer.endpoint and each is not server and each.misfit is None:
                each.node = answer.leader
        if self._is_suspected() and self._relay != relay:  # the same hint must not restart checks that have failed
            self._relay = None
            for each in self._servers_of(answer.leader):
                self._check(each)
        if self._is_suspected():
            self._relay, server.ask_at = relay, max(server.ask_at, self._clock.seconds() + CHECK_SECONDS)

    def _is_suspected(self) -> bool:
        route = self.route
        return route is None or not self.is_confirmed or (route.server.probe is not None and route.server.is_check)

    def _servers_of(self, node: int) -> list[KnownServer]:
        """Return the servers known to have this node number or, if there are none, those whose number is unknown."""
        known = [each for each in self.servers if each.node == node]
        return known or [each for each in self.servers if each.node == NOBODY]

    def _try_relay(self) -> None:
        relay = self._relay
        if relay is not None:
            leaders = self._servers_of(relay.relays_to)
            if not any(each.probe is not None and each.is_check for each in leaders):
                self._relay = None
                if self.route is None and all(each.is_down for each in leaders):
                    self._set_route(relay, is_confirmed=True)

    def _try_candidate(self) -> None:
        candidates = [each for each in self.servers if each.is_candidate]
        if self.route is None and candidates:
            self._set_route(LeaderRoute(candidates[0]), is_confirmed=False)

    def _back_off(self, server: KnownServer, failure: Any, since: float) -> None:
        """Record a server's failure, and set when it may be asked again. The first failure causes no delay."""
        backoff = FAILED_SERVER if server.is_down else UNREADY_SERVER
        server.ask_at = since + (backoff.delay(server.failures - 1, self._random) if server.failures else 0.0)
        server.failure, server.is_candidate = failure, False
        server.failures += 1

    def _drop_route(self) -> None:
        self.route, self.is_confirmed, self._ask_next_at = None, False, -inf
        if self._report_at == inf:
            self._report_at = self._clock.seconds() + FAILED_GROUP.delay(0, self._random)

    def _set_route(self, route: LeaderRoute, is_confirmed: bool) -> None:
        self.is_confirmed, route.server.is_candidate = is_confirmed, False
        if is_confirmed:
            self._relay = None
        if route != self.route:
            self.route = route
            self._update_soon()
            self._on_route(route)
