"""Sends a server's requests to the leaders of other groups, and remembers each group's leader.

Use it only for queries and idempotent commands, because it does not report whether an unanswered request was executed.
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.errors import Unavailable
from twisted_kv.interfaces import INetwork

CLIENTS_MAX: Final = 256


class LeaderPool:
    """A cache of leader clients. When it is full, the least recently used idle client is evicted.

    Args:
        cluster, extra_seconds: as for ``LeaderClient``.
        on_other_cluster: called with the ID of another cluster if all of a request's servers belong to it.
    """

    def __init__(
        self,
        clock: IReactorTime,
        random: Random,
        network: INetwork,
        cluster: Callable[[], str] = lambda: "",
        on_other_cluster: Callable[[str], object] = lambda _: None,
        extra_seconds: float = 0.0,
    ) -> None:
        self._clock = clock
        self._make_client = partial(
            LeaderClient, clock=clock, random=random, network=network, cluster=cluster, extra_seconds=extra_seconds
        )
        self._on_other_cluster = on_other_cluster
        self._clients: dict[tuple[str, ...], LeaderClient] = {}

    def __call__(self, endpoints: Sequence[str], verb: str, body: bytes, timeout: float) -> Deferred[Any]:
        """Send a request to the leader of these servers. The request can be canceled.

        Fires with the answer, a value of transport/protocol; fails with a KVError. A transfer that makes progress can
        outlast the timeout.
        """
        return ensureDeferred(self._call(tuple(endpoints), verb, body, timeout))

    def unreached(self, endpoints: Sequence[str]) -> tuple[str, ...]:
        """Return which of these servers are unresponsive while a follower is relaying requests to their leader."""
        client = self._clients.get(tuple(endpoints))
        return () if client is None else client.unreached

    async def _call(self, endpoints: tuple[str, ...], verb: str, body: bytes, timeout: float) -> Any:
        if not endpoints:
            raise Unavailable("no server is known for this request")
        client = self._clients.pop(endpoints, None)
        if client is None:
            client = self._make_client(endpoints)
            self._evict_idle()
        self._clients[endpoints] = client
        try:
            answer, _ = await client.call(
                verb, body, self._clock.seconds() + timeout, is_write=False, overtime_seconds=inf
            )
        except Unavailable:
            if client.foreign_cluster:
                self._on_other_cluster(client.foreign_cluster)
            raise
        return answer

    def _evict_idle(self) -> None:
        while len(self._clients) >= CLIENTS_MAX:
            oldest = next((endpoints for endpoints, client in self._clients.items() if client.idle), None)
            if oldest is None:
                return
            del self._clients[oldest]
