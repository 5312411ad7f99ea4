"""Keeps the controllers that a Clerk knows up to date, although all of them can be replaced.

The controllers name each other and the servers of the groups. If none of them answers any more, the groups name the
present ones. So a Clerk must ask now and then, also if no call fails: otherwise all servers that it knows could be
replaced, one after the other, and nobody would be left to name the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.routing.cluster_vote import find_cluster
from twisted_kv.client.routing.current_endpoints import CurrentEndpoints
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.constants import LEADER_POLL_SECONDS
from twisted_kv.interfaces import INetwork, Random
from twisted_kv.scheduling.tasks import Occurrence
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
"""A Clerk that makes calls asks the controllers again after this time."""
NOTIFIED_QUERY_SECONDS: Final = 45.0
"""The same if its groups report changes. This still keeps the connection to a controller open."""
ASK_SECONDS: Final = 1.0
"""How long each server of a group gets to name the controllers."""


class ControllersClient(LeaderClient):
    """Client of the leader of the controllers. If its endpoints are CurrentEndpoints, it follows their changes."""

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
        """Fire with the id of the cluster to which most of these controllers belong (client/routing/cluster_vote).

        Concurrent callers share one vote. It outlasts a very short deadline, and the next caller gets its result.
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
    """The controllers of one Clerk.

    Args:
        endpoints: of controllers, at least one.
        servers: returns the endpoints of all servers of groups that the Clerk knows.
        cluster: returns the id of the Clerk's cluster; "" until it is known.
        apply: takes the newest configuration.

    Attributes:
        controllers: client of their leader.
        queried_at: when the newest configuration was requested last.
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
        """Query the newest configuration if that was long ago. To be called with each call of the program."""
        now = self._clock.seconds()
        if now - self.queried_at >= self._query_seconds and not self._closed:
            self.queried_at, self._query_seconds = now, QUERY_SECONDS_MAX
            if self.controllers.idle:
                ensureDeferred(self._query_once(now + QUERY_SECONDS_MAX))

    def on_servers_unchanged(self) -> None:
        """A group has confirmed that it knows no new servers."""
        self._query_seconds = NOTIFIED_QUERY_SECONDS

    def on_servers_changed(self) -> None:
        """Query with one of the next calls, within a second: other clients learn of the change at the same time."""
        self._query_seconds = NOTIFIED_QUERY_SECONDS
        before = self._clock.seconds() - self._query_seconds
        self.queried_at = min(self.queried_at, before + self._random.random())

    def ask_for_newest(self, seconds_max: float) -> Deferred[Any]:
        """Request the newest configuration once, as ``LeaderClient.attempt``."""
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
        """No controller that is known here answers. All can have been replaced: the groups know the present ones."""
        now = self._clock.seconds()
        if self._looking is None and not self._closed and now >= self._look_at:
            # A controller that is alive probably waits for an election.
            self._look_at = now + (LEADER_POLL_SECONDS if self.controllers.monitor.has_long_poll else 0.0)
            looking = self._looking = ensureDeferred(self._ask_groups())
            looking.addErrback(lambda failure: failure.trap(CancelledError))
            if looking.called:
                self._looking = None

    async def _ask_groups(self) -> None:
        # Any server will do: the leaders can be others than those known here, too.
        request = WHO_REQUEST.encode(Who())
        try:
            for endpoint in [*self._servers()]:
                try:
                    found = ANSWERS.decode(await self._network.call(endpoint, KV_CONTROLLERS, request, ASK_SECONDS))
                except CancelledError:
                    raise
                except Exception:  # an earlier release, for example, does not know this request
                    continue
                if isinstance(found, PresentControllers) and found.endpoints:
                    self.controllers.add_endpoints(found.endpoints)
                    return
        finally:
            self._looking = None
