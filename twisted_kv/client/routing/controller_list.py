"""Keeps the controllers that a Clerk knows up to date, although all of them can be replaced.

The controllers name each other and the servers of the groups. If none of them answers any more, the groups name the
present ones. So a Clerk must ask now and then, also if no call fails: otherwise all servers that it knows could be
replaced, one after the other, and nobody would be left to name the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.routing.current_endpoints import CurrentEndpoints
from twisted_kv.client.routing.leader_client import ATTEMPT_SECONDS, LeaderClient
from twisted_kv.interfaces import INetwork, Random
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, ConfigurationAnswer, QueryConfiguration
from twisted_kv.transport.protocol import (
    ANSWERS,
    CTL_QUERY,
    KV_CONTROLLERS,
    WHO_REQUEST,
    PresentControllers,
    Rejected,
    Who,
)

QUERY_SECONDS_MAX: Final = 10.0
"""A Clerk that makes calls asks the controllers again after this time."""


class ControllersClient(LeaderClient):
    """Client of the leader of the controllers. If its endpoints are CurrentEndpoints, it follows their changes."""

    def __init__(
        self,
        endpoints: Sequence[str],
        clock: IReactorTime,
        random: Random,
        network: INetwork,
        cluster: Callable[[], str],
        on_failed_round: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(endpoints, clock, random, network, on_failed_round, cluster=cluster)
        self._followed = self.endpoints
        self._given: Sequence[str] = endpoints if isinstance(endpoints, CurrentEndpoints) else ()

    def attempt(self, verb: str, body: bytes, seconds_max: float, overtime_seconds: float = 0.0) -> Deferred[Any]:
        present = tuple(self._given)
        if present and present != self._followed:
            self._followed = present
            # Requests in flight refer to their servers by index.
            if self.idle:
                self.replace_endpoints(present)
            else:
                self.add_endpoints(present)
        return super().attempt(verb, body, seconds_max, overtime_seconds)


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
        self._clock = clock
        self._random = random
        self._network = network
        self._servers = servers
        self._cluster = cluster
        self._apply = apply
        self._looking: Deferred[None] | None = None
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
        if now - self.queried_at >= QUERY_SECONDS_MAX and not self._closed:
            self.queried_at = now
            ensureDeferred(self._query_once())

    def on_servers_changed(self) -> None:
        """Query with one of the next calls, within a second: other clients learn of the change at the same time."""
        before = self._clock.seconds() - QUERY_SECONDS_MAX
        self.queried_at = min(self.queried_at, before + self._random.random())

    def ask_for_newest(self, seconds_max: float) -> Deferred[Any]:
        """Request the newest configuration once, as ``LeaderClient.attempt``."""
        body = CONFIGURATION_QUERIES.encode(QueryConfiguration(-1, cluster=self._cluster()))
        return self.controllers.attempt(CTL_QUERY, body, seconds_max)

    async def _query_once(self) -> None:
        for _ in self.controllers.endpoints:
            answer = await self.ask_for_newest(inf)
            if isinstance(answer, ConfigurationAnswer):
                self._apply(answer)
            if isinstance(answer, ConfigurationAnswer | Rejected) or self._closed:
                return

    def _look_for_controllers(self) -> None:
        """No controller that is known here answers. All can have been replaced: the groups know the present ones."""
        if self._looking is None and not self._closed:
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
                    found = ANSWERS.decode(await self._network.call(endpoint, KV_CONTROLLERS, request, ATTEMPT_SECONDS))
                except CancelledError:
                    raise
                except Exception:  # an earlier release, for example, does not know this request
                    continue
                if isinstance(found, PresentControllers) and found.endpoints:
                    self.controllers.add_endpoints(found.endpoints)
                    return
        finally:
            self._looking = None
