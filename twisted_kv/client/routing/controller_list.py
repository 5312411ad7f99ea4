"""Keeps a Clerk's list of controllers up to date, even if all the controllers are replaced.

A Clerk learns the addresses of the controllers and of the groups' servers from any controller. If no controller
responds, the Clerk asks the groups for the current controllers. Either way, it needs one address that still works. It
therefore refreshes its list periodically, even if no call fails. Otherwise, all the servers that it knows could be
replaced one by one without the Clerk noticing.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.routing.cluster_vote import find_cluster
from twisted_kv.client.routing.current_endpoints import CurrentEndpoints
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.common.constants import LEADER_POLL_SECONDS
from twisted_kv.common.scheduling.tasks import Occurrence
from twisted_kv.interfaces import INetwork, Random
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, ConfigurationAnswer, QueryConfiguration
from twisted_kv.transport.protocol import (
    ANSWERS,
    CTL_QUERY,
    KV_CONTROLLERS,
    WHO_REQUEST,
    ErrorAnswer,
    PresentControllers,
    Who,
    cluster_of,
)

QUERY_SECONDS_MAX: Final = 10.0
"""An active Clerk queries the controllers at this interval."""
NOTIFIED_QUERY_SECONDS: Final = 45.0
"""The query interval if the Clerk's groups report changes. It is short enough to keep a controller connection open."""
ASK_SECONDS: Final = 1.0
"""The timeout for asking one of a group's servers for the controllers."""


class ControllersClient(LeaderClient):
    """A client of the controllers' leader.

    If ``endpoints`` is a CurrentEndpoints object, the client switches to the new endpoints whenever they change.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        clock: IReactorTime,
        random: Random,
        network: INetwork,
        cluster: Callable[[], str],
        on_failing: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(endpoints, clock, random, network, self._on_failing, cluster=cluster)
        self._report_failing = on_failing
        self._is_voting = False
        self._voted = Occurrence()
        self._late_vote = ""
        self._followed = self.endpoints
        self._given: Sequence[str] = endpoints if isinstance(endpoints, CurrentEndpoints) else ()

    def attempt(self, verb: str, body: bytes, seconds_max: float, overtime_seconds: float = 0.0) -> Deferred[Any]:
        self._follow_given()
        return super().attempt(verb, body, seconds_max, overtime_seconds)

    def find_cluster(self, deadline: float) -> Deferred[str]:
        """Fire with the ID of the cluster to which most of these controllers belong (client/routing/cluster_vote).

        Concurrent callers share one vote. If all callers have timed out when the vote ends, its result is kept for the
        next caller.
        """
        if self._late_vote:
            cluster, self._late_vote = self._late_vote, ""
            return succeed(cluster)
        now = self._clock.seconds()
        waiting = self._voted.wait().addTimeout(max(0.0, deadline - now), self._clock, self._on_vote_overdue)
        if not self._is_voting:
            self._is_voting = True
            endpoints = [server.endpoint for server in self.monitor.servers]
            voting = find_cluster(self._network, self._clock, endpoints, inf, self._on_votes)
            self._until_closed(ensureDeferred(voting)).addBoth(self._on_voted)
        return waiting

    def replace_endpoints(self, endpoints: Sequence[str]) -> None:
        self._late_vote = ""
        super().replace_endpoints(endpoints)

    def _on_vote_overdue(self, failure: Any, seconds: float) -> Any:
        raise self.last_error(self.monitor.failure, maybe_executed=False)

    def _on_voted(self, result: Any) -> None:
        self._is_voting = False
        if isinstance(result, str) and not self._voted.is_awaited:
            self._late_vote = result
        self._voted.happen(result)

    def _on_votes(self, answers: Mapping[str, Any], cluster: str) -> None:
        for server in self.monitor.servers:
            if server.endpoint in answers and not cluster_of(answers[server.endpoint]):
                server.failure = answers[server.endpoint]
        if not cluster and not self._voted.is_awaited:
            raise CancelledError  # all callers have timed out
        if cluster:
            self.monitor.prefer(next(endpoint for endpoint in answers if cluster_of(answers[endpoint]) == cluster))

    def _on_failing(self) -> None:
        self._follow_given()
        self._report_failing()

    def _follow_given(self) -> None:
        present = tuple(self._given)
        if present and present != self._followed:
            self._followed = present
            if self._in_flight:
                self.add_endpoints(present)
            else:
                self.replace_endpoints(present)


class ControllerList:
    """Maintains one Clerk's list of controllers, by querying the controllers or, if they do not respond, the groups.

    Args:
        endpoints: the endpoints of one or more controllers.
        servers: returns the endpoints of all group servers that the Clerk knows.
        cluster: returns the ID of the Clerk's cluster, or "" until it is known.
        apply: called with the newest configuration.

    Attributes:
        controllers: the client that sends requests to the controllers' leader.
        queried_at: when the newest configuration was last requested.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        clock: IReactorTime,
        random: Random,
        network: INetwork,
        servers: Callable[[], Iterable[str]],
        cluster: Callable[[], str],
        apply: Callable[[ConfigurationAnswer], None],
    ) -> None:
        self.controllers = ControllersClient(endpoints, clock, random, network, cluster, self._look_for_controllers)
        self.queried_at = -inf
        self._query_seconds = QUERY_SECONDS_MAX
        self._clock = clock
        self._random = random
        self._network = network
        self._servers = servers
        self._cluster = cluster
        self._apply = apply
        self._looking: Deferred[None] | None = None
        self._look_at = -inf
        self._closed = False

    def close(self) -> None:
        """End all requests."""
        self._closed = True
        self.controllers.close()
        if self._looking is not None:
            self._looking.cancel()

    def query_regularly(self) -> None:
        """Query the newest configuration if the query interval has passed. Call this on every client call."""
        now = self._clock.seconds()
        if now - self.queried_at >= self._query_seconds and not self._closed:
            self.queried_at, self._query_seconds = now, QUERY_SECONDS_MAX
            if self.controllers.idle:
                ensureDeferred(self._query_once(now + QUERY_SECONDS_MAX))

    def on_servers_unchanged(self) -> None:
        """Query less often, because a group has confirmed that it knows of no new servers."""
        self._query_seconds = NOTIFIED_QUERY_SECONDS

    def on_servers_changed(self) -> None:
        """Make a query due within a second, because a group has reported that the cluster's servers have changed.

        The delay is random, because all clients learn of the change at the same time.
        """
        self._query_seconds = NOTIFIED_QUERY_SECONDS
        before = self._clock.seconds() - self._query_seconds
        self.queried_at = min(self.queried_at, before + self._random.random())

    def ask_for_newest(self, seconds_max: float) -> Deferred[Any]:
        """Request the newest configuration once, like ``LeaderClient.attempt``."""
        body = CONFIGURATION_QUERIES.encode(QueryConfiguration(-1, cluster=self._cluster()))
        return self.controllers.attempt(CTL_QUERY, body, seconds_max)

    async def _query_once(self, deadline: float) -> None:
        for _ in self.controllers.endpoints:
            answer = await self.ask_for_newest(deadline - self._clock.seconds())
            if isinstance(answer, ConfigurationAnswer):
                self._apply(answer)
            if isinstance(answer, ConfigurationAnswer | ErrorAnswer) or not self.controllers.can_retry(deadline):
                return

    def _look_for_controllers(self) -> None:
        """Ask the groups for the current controllers. This is called when none of the known controllers responds."""
        now = self._clock.seconds()
        if self._looking is None and not self._closed and now >= self._look_at:
            # A controller that is alive is probably waiting for an election.
            self._look_at = now + (LEADER_POLL_SECONDS if self.controllers.monitor.has_long_poll else 0.0)
            looking = self._looking = ensureDeferred(self._ask_groups())
            looking.addErrback(lambda failure: failure.trap(CancelledError))
            if looking.called:
                self._looking = None

    async def _ask_groups(self) -> None:
        # Ask any server, because the known leaders may be out of date too.
        request = WHO_REQUEST.encode(Who())
        try:
            for endpoint in [*self._servers()]:
                try:
                    found = ANSWERS.decode(await self._network.call(endpoint, KV_CONTROLLERS, request, ASK_SECONDS))
                except CancelledError:
                    raise
                except Exception:  # another server may respond
                    continue
                if isinstance(found, PresentControllers) and found.endpoints:
                    self.controllers.add_endpoints(found.endpoints)
                    return
        finally:
            self._looking = None
