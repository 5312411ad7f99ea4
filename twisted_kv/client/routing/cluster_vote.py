"""Determines which cluster the given controllers belong to, so that a client need not trust the first answer.

A different store may be listening at a controller's address, such as an old ``kv-node`` that was restarted. That store
would acknowledge writes that no other client can read. The client therefore uses the cluster that a majority of the
given controllers report.

If only a minority responds, the client trusts it if those servers list one of the silent addresses as a controller or
host of their own cluster, because the silent servers are then just slow or down. After controllers were replaced, they
list none, and they may know each other by other names than the client. A cluster of several servers is then trusted,
with a warning, if it has a certificate or half of the addresses. A server that has no peers, not even lost ones,
never is, because an old ``kv-node`` may have a certificate from the same CA.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.client.routing.failed_attempts import NotReached, deadline_error, decode_answer, is_silence
from twisted_kv.common.constants import NO_CLUSTER
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.errors import Reason, Unavailable, reason_in
from twisted_kv.interfaces import INetwork, LeaderCall, connections_of
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, ConfigurationAnswer, QueryConfiguration
from twisted_kv.transport.protocol import (
    CTL_QUERY,
    WrongCluster,
    cluster_of,
)

log: Final = Logger(__name__)
ROUND_SECONDS: Final = 1.0
"""The timeout of the first round. It doubles while the servers are slow; their handshakes continue meanwhile."""
ROUND_SECONDS_MAX: Final = 8.0
SPARE_SECONDS: Final = 0.2
"""A bare majority is asked first, to save connections.

The others are asked if they are needed, or after a silence that lasts twice as long as the first response took, up to
this limit. The silence counts from the last ``handshake_due``.
"""


async def find_cluster(
    network: INetwork,
    clock: IReactorTime,
    endpoints: Sequence[str],
    deadline: float,
    on_round: Callable[[Mapping[str, Any], str], object] = lambda answers, cluster: None,
) -> str:
    """Return the ID of the cluster to which most of these controllers belong.

    Return "" if no controller reports a cluster. Also return "" if only one controller is given, because the client
    then has no choice but to trust it.

    Args:
        on_round: called after each round of requests with the answers, keyed by endpoint, and the ID of the cluster
            that was reported most often.

    Raises:
        Unavailable: the controllers belong to different clusters and no cluster has a majority, a minority cannot
            be trusted, or the deadline has passed.
    """
    endpoints = [*dict.fromkeys(endpoints)]
    seconds = ROUND_SECONDS
    while len(endpoints) > 1:
        began = clock.seconds()
        answers, first_at = await _ask(network, clock, endpoints, min(deadline - began, seconds))
        clusters = {endpoint: cluster for endpoint, answer in answers.items() if (cluster := cluster_of(answer))}
        found, count = (Counter(clusters.values()).most_common(1) or [("", 0)])[0]
        on_round(answers, found)
        if 2 * count > len(endpoints):
            return found
        if count < len(clusters):
            named = ", ".join([f"{endpoint} to {clusters[endpoint]}" for endpoint in sorted(clusters)])
            raise Unavailable(
                f"the given controllers belong to different clusters, none with a majority: {named}; start the others, "
                "or stop the wrong one"
            )
        waited = 1.01 * (clock.seconds() - began)  # timers are not exact
        if began + waited >= deadline:
            raise deadline_error(next(each for each in answers.values() if not cluster_of(each)), False)
        # A server counts as unresponsive only if it was given much more time than the first one needed.
        if waited < seconds or first_at - began < seconds / 3:
            _check_minority(answers, found, count)
            return found
        seconds = min(2 * seconds, ROUND_SECONDS_MAX)
    return ""


async def query_newest(
    network: INetwork,
    clock: IReactorTime,
    call_leader: LeaderCall,
    endpoints: Sequence[str],
    seconds: float,
    cluster: str = "",
) -> ConfigurationAnswer:
    """Return a cluster's newest configuration, or raise a KVError.

    If ``cluster`` is not given, use the cluster to which most of the controllers belong.
    """
    cluster = cluster or await find_cluster(network, clock, endpoints, clock.seconds() + 2 * ROUND_SECONDS + seconds)
    query = CONFIGURATION_QUERIES.encode(QueryConfiguration(-1, cluster=cluster))
    answer = await call_leader(endpoints, CTL_QUERY, query, seconds)
    assert isinstance(answer, ConfigurationAnswer), answer
    return answer


async def _ask(
    network: INetwork, clock: IReactorTime, endpoints: Sequence[str], seconds: float
) -> tuple[dict[str, Any], float]:
    """Ask the controllers for their cluster ID, until a majority agrees or all calls have ended.

    Return the answers, keyed by endpoint, and the time of the first response.
    """
    body = CONFIGURATION_QUERIES.encode(QueryConfiguration(0, cluster=NO_CLUSTER))
    majority, began, first_at = len(endpoints) // 2 + 1, clock.seconds(), inf
    answers: dict[str, Any] = {}
    requests: list[Deferred[bytes]] = []
    decided: Deferred[None] = Deferred()

    def ask_first(count: int) -> None:
        while len(requests) < min(count, len(endpoints)) and not decided.called:
            endpoint = endpoints[len(requests)]
            requests.append(network.call(endpoint, CTL_QUERY, body, seconds))
            requests[-1].addBoth(on_result, endpoint)

    def on_result(result: bytes | Failure, endpoint: str) -> None:
        nonlocal first_at
        if decided.called:
            return
        answers[endpoint] = decode_answer(result, endpoint)
        if not is_silence(result):
            first_at = min(first_at, clock.seconds())
        agreeing = max(Counter(filter(None, map(cluster_of, answers.values()))).values(), default=0)
        if agreeing == majority or len(answers) == len(endpoints):
            decided.callback(None)
        else:
            ask_spares()
            ask_first(majority + len(answers) - agreeing)

    def ask_spares() -> None:
        silent_since = max(began, *map(connections_of(network).handshake_due, endpoints))
        left = silent_since + min(2 * (first_at - began), SPARE_SECONDS) - clock.seconds()
        if left > 0.001:
            timer.start(left, ask_spares)
        else:
            ask_first(len(endpoints))

    timer = Timer(clock)
    timer.start(SPARE_SECONDS, ask_spares)
    ask_first(majority)
    try:
        await decided
    finally:
        timer.stop()
        for request in requests:
            request.cancel()
    return answers, first_at


def _is_no_controller(answer: Any) -> bool:
    return isinstance(answer, NotReached) and reason_in(answer.text) is Reason.UNKNOWN_NAME


def _check_minority(answers: Mapping[str, Any], cluster: str, count: int) -> None:
    """Raise Unavailable if the ``count`` servers that have named their cluster may belong to another store."""
    silent = [endpoint for endpoint, answer in answers.items() if not (cluster_of(answer) or _is_no_controller(answer))]
    known = {
        endpoint for answer in answers.values() if isinstance(answer, WrongCluster) for endpoint in answer.endpoints
    }
    if not count or count > len(silent) or not known.isdisjoint(silent):
        return
    if len(known) < 2 or not (count == len(silent) or all(endpoint.startswith("tls:") for endpoint in answers)):
        raise Unavailable(
            f"only {count} of {len(answers)} given controllers answered, for a cluster that does not include "
            f"{', '.join(silent)}. It may be another store, such as an old kv-node; start the other controllers, or "
            "correct the list of addresses"
        )
    log.warn(
        "Only {count} of {given} given controllers answered for cluster {cluster}. If the others were removed, correct "
        "the list of addresses",
        event="cluster_unconfirmed",
        count=count,
        given=len(answers),
        cluster=cluster,
    )
