"""Finds the cluster of the given controllers, before a client trusts the first answer.

Another store can listen at the address of a controller, such as an old ``kv-node`` that was started again. It would
acknowledge writes that no other client can read. So the majority of the given controllers decides. A minority is
trusted with a warning if all others are silent, as they are after a replacement or a recovery. There is no warning if
it names the others as its own controllers: then these are only slow or down.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from twisted_kv.codec import Malformed
from twisted_kv.errors import Unavailable
from twisted_kv.interfaces import CallNotAuthorized, INetwork, LeaderCall, LostAnswer, NotSent
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, ConfigurationAnswer, QueryConfiguration
from twisted_kv.transport.protocol import ANSWERS, CTL_QUERY, IAM, WHO, WHO_REQUEST, Who, cluster_of

log: Final = Logger("twisted_kv.client.cluster_vote")
SECONDS_MAX: Final = 1.0
NO_CLUSTER: Final = "?"
"""No cluster has this id, so each controller answers with its own, also without a leader."""


async def find_cluster(
    network: INetwork, endpoints: Sequence[str], on_answering: Callable[[Sequence[str]], object] = len
) -> str:
    """Return the id of the cluster to which most of these controllers belong.

    Those count that answer within a second. "": no controller answers, or there is only one, which has to be trusted.

    Args:
        on_answering: called with the endpoints of those that have answered for that cluster.
    Raises:
        Unavailable: they belong to different clusters, and none of these has a majority.
    """
    endpoints = [*dict.fromkeys(endpoints)]
    if len(endpoints) == 1:
        return ""
    clusters: dict[int, str] = {}
    decided: Deferred[None] = Deferred()

    def on_answer(result: Any, place: int) -> None:
        clusters[place] = cluster = _cluster_in(result)
        has_majority = cluster and 2 * [*clusters.values()].count(cluster) > len(endpoints)
        if (has_majority or len(clusters) == len(endpoints)) and not decided.called:
            decided.callback(None)

    body = CONFIGURATION_QUERIES.encode(QueryConfiguration(0, cluster=NO_CLUSTER))
    asked = [network.call(endpoint, CTL_QUERY, body, SECONDS_MAX) for endpoint in endpoints]
    for place, request in enumerate(asked):
        request.addBoth(on_answer, place)
    try:
        await decided
    finally:
        for request in asked:
            request.cancel()
    in_order = [cluster for _, cluster in sorted(clusters.items()) if cluster]
    found = max(in_order, key=Counter(in_order).__getitem__, default="")
    if found:
        on_answering([endpoints[place] for place, cluster in clusters.items() if cluster == found])
    if 0 < 2 * in_order.count(found) <= len(endpoints):
        if len({*in_order}) > 1:
            named = ", ".join(
                [f"{endpoints[place]} to {clusters[place]}" for place in sorted(clusters) if clusters[place]]
            )
            raise Unavailable(
                f"the given controllers belong to different clusters, none with a majority: {named}; start the others, "
                "or stop the wrong one"
            )
        answering = [endpoints[place] for place in sorted(clusters) if clusters[place]]
        if 2 * len({*answering, *await _ask_for_voters(network, answering[0])} & {*endpoints}) > len(endpoints):
            return found
        log.warn(
            "Only {count} of {given} given controllers answered for cluster {cluster}: check that it is yours. If the "
            "others were removed, correct the list of addresses",
            event="cluster_unconfirmed",
            count=in_order.count(found),
            given=len(endpoints),
            cluster=found,
        )
    return found


async def query_newest(
    network: INetwork, call_leader: LeaderCall, endpoints: Sequence[str], seconds: float, cluster: str = ""
) -> ConfigurationAnswer:
    """Return the newest configuration of a cluster, by default of the one of most controllers. Raises a KVError."""
    query = QueryConfiguration(-1, cluster=cluster or await find_cluster(network, endpoints))
    answer = await call_leader(endpoints, CTL_QUERY, CONFIGURATION_QUERIES.encode(query), seconds)
    assert isinstance(answer, ConfigurationAnswer), answer
    return answer


async def _ask_for_voters(network: INetwork, endpoint: str) -> list[str]:
    try:
        known = IAM.decode(await network.call(endpoint, WHO, WHO_REQUEST.encode(Who()), SECONDS_MAX))
    except (NotSent, LostAnswer, CallNotAuthorized, Malformed):
        return []
    return [at for _, at in known.voters]


def _cluster_in(result: Any) -> str:
    try:
        return cluster_of(ANSWERS.decode(result))
    except Malformed:
        return ""
