"""Which cluster a client trusts at its first contact."""

from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, fail, succeed
from twisted.internet.task import Clock, deferLater
from twisted.logger import capturedLogs

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.client.routing.cluster_vote import find_cluster
from twisted_kv.errors import Unavailable
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.simulation.world.links import Conditions
from twisted_kv.state_machine.configuration import empty_configuration
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.transport.protocol import ANSWERS, WHO, NotLeading, WrongCluster

SILENT, REFUSED, NO_LEADER = "silent", "refused", "no leader"


class Network:
    """Controllers by endpoint, each with its cluster, or one of the states above."""

    def __init__(self, clusters: dict[str, str]) -> None:
        self.clusters = clusters
        self.silent: list[Deferred[bytes]] = []

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
        cluster = self.clusters[endpoint]
        if cluster == SILENT:
            self.silent.append(Deferred())
            return self.silent[-1]
        if cluster == REFUSED:
            return fail(NotSent("refused"))
        answer: Any = NotLeading(1, 0) if cluster == NO_LEADER else WrongCluster(1, cluster, "?")
        return succeed(ANSWERS.encode(answer))


class DelayedNetwork:
    """Controllers of one cluster, each with its own latency."""

    def __init__(self, latencies, handshake_seconds=0.0):
        self.latencies = {f"c{place}": seconds for place, seconds in enumerate(latencies)}
        self.requests = 0
        self.clock = Clock()
        self.clock.advance(1000)
        self.connections = SimpleNamespace(handshake_due=lambda endpoint: 1000 + handshake_seconds)

    def call(self, endpoint, verb, body, timeout):
        self.requests += 1
        return deferLater(self.clock, self.latencies[endpoint], ANSWERS.encode, WrongCluster(1, "ours", "?"))

    def count_requests(self, seconds_max):
        """Run a vote, which must finish within this time."""
        voting = ensureDeferred(find_cluster(self, self.clock, [*self.latencies], 1010))
        self.clock.pump([0.001] * round(1000 * seconds_max))
        assert voting.called and voting.result == "ours"
        assert not self.clock.getDelayedCalls()
        return self.requests


def vote(*clusters: str) -> tuple[Any, Network]:
    network: Any = Network({f"c{place}": cluster for place, cluster in enumerate(clusters)})
    results: list[Any] = []
    ensureDeferred(find_cluster(network, Clock(), [*network.clusters], 10)).addBoth(results.append)
    if not results:  # a second later
        for request in network.silent:
            request.errback(LostAnswer("timeout"))
    return results[0], network


@pytest.mark.parametrize(
    ("clusters", "found"),
    [
        (("old", "ours", "ours"), "ours"),
        (("old", "ours", SILENT, "ours", "ours"), "ours"),
        ((REFUSED, NO_LEADER), ""),
        (("one",), ""),
    ],
)
def test_the_majority_decides(clusters: tuple[str, ...], found: str) -> None:
    assert vote(*clusters)[0] == found


@pytest.mark.parametrize("others", [(), (REFUSED,), (SILENT,), ("ours", SILENT, SILENT)])
def test_without_a_majority_no_cluster_is_chosen_among_several(others: tuple[str, ...]) -> None:
    failure, _ = vote("old", "ours", *others)
    assert failure.check(Unavailable) and "none with a majority: c0 to old, c1 to ours" in failure.value.text


def test_a_dead_controller_delays_nobody() -> None:
    """Two of three are a majority."""
    found, network = vote("ours", SILENT, "ours")
    assert found == "ours" and all(request.called for request in network.silent), "it was cancelled"


@pytest.mark.parametrize(
    ("latencies", "requests", "seconds_max"),
    [
        pytest.param((0.01, 0.015, 0.01), 2, 0.02, id="healthy"),
        pytest.param((0.1, 0.15, 0.1), 2, 0.16, id="distant"),
        pytest.param((0.01, 60, 0.01), 3, 0.04, id="one frozen"),
        pytest.param((0.15, 60, 0.15), 3, 0.36, id="distant, one frozen"),
        pytest.param((0.01, 60, 60, 0.01, 0.01), 5, 0.04, id="two of five frozen"),
    ],
)
def test_spares_are_asked_once_a_controller_is_much_slower_than_the_first(latencies, requests, seconds_max):
    assert DelayedNetwork(latencies).count_requests(seconds_max) == requests


def test_no_spare_is_asked_while_a_handshake_makes_progress():
    assert DelayedNetwork((0.01, 0.5, 0.01), handshake_seconds=0.49).count_requests(0.51) == 2


def test_a_cancelled_vote_cancels_its_requests() -> None:
    network: Any = Network({"one": SILENT, "two": SILENT})
    vote = ensureDeferred(find_cluster(network, Clock(), [*network.clusters], 10))
    results: list[Any] = []
    vote.addBoth(results.append)
    vote.cancel()
    assert results[0].check(CancelledError)
    assert all(request.called for request in network.silent)


def test_a_configuration_counts_as_a_vote_for_its_cluster() -> None:
    class Answering(Network):
        def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
            return succeed(ANSWERS.encode(ConfigurationAnswer(self.clusters[endpoint], empty_configuration(), "")))

    network: Any = Answering({"a": "ours", "b": "ours"})
    results: list[Any] = []
    ensureDeferred(find_cluster(network, Clock(), ["a", "b"], 10)).addBoth(results.append)
    assert results == ["ours"]


@pytest.mark.parametrize(
    ("scheme", "known", "outcome"),
    [
        pytest.param("tcp", "12", "trusted", id="the others are slow"),
        pytest.param("tcp", "0", "refused", id="a stray kv-node"),
        pytest.param("tls", "0", "refused", id="a stray kv-node with a certificate"),
        pytest.param("tcp", "089", "refused", id="a stray cluster, or replaced controllers"),
        pytest.param("tls", "089", "warned", id="replaced controllers with a certificate"),
    ],
)
def test_a_minority_must_show_that_it_is_the_right_cluster(scheme: str, known: str, outcome: str) -> None:
    class Minority(Network):
        def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
            assert verb != WHO, "users may not call it"
            answer = WrongCluster(1, "ours", "?", endpoints=tuple(f"{scheme}:c:{port}" for port in known))
            return succeed(ANSWERS.encode(answer)) if endpoint.endswith("0") else fail(LostAnswer("timeout"))

    network: Any = Minority({})
    with capturedLogs() as events:
        voting = ensureDeferred(find_cluster(network, Clock(), [f"{scheme}:c:{port}" for port in range(4)], 10))
    result = voting.addErrback(lambda failure: failure.trap(Unavailable) and failure.value.text).result
    assert result.startswith("only 1 of 4 given controllers answered" if outcome == "refused" else "ours")
    assert [event["event"] for event in events] == ["cluster_unconfirmed"] * (outcome == "warned")


def test_one_of_two_given_controllers_is_enough_if_the_cluster_uses_other_names() -> None:
    class Half(Network):
        def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
            answer = WrongCluster(1, "ours", "?", endpoints=("ip1", "ip2", "ip3"))
            return succeed(ANSWERS.encode(answer)) if endpoint == "name1" else fail(NotSent("refused"))

    network: Any = Half({})
    assert ensureDeferred(find_cluster(network, Clock(), ["name1", "name2"], 10)).result == "ours"


def test_a_new_client_does_not_wait_for_a_frozen_controller():
    with InspectedCluster(groups=1, members=1, shards=2) as cluster:
        cluster.pause(cluster.controllers[0])
        cluster.pass_time(2.0)
        for _ in range(6):
            began = cluster.now
            cluster.run(cluster.clerk().get("a"))
            assert cluster.now - began < 0.3


def test_an_administrator_repeats_a_vote_whose_messages_were_lost():
    with InspectedCluster(groups=1, members=1, shards=2) as cluster:
        admin = cluster.controller_clerk("admin")
        cluster.hub.partition(["admin"], cluster.controllers[1:])
        with pytest.raises(Unavailable, match="only 1 of 3 given controllers answered"):
            cluster.run(admin.query(timeout=5))
        query = admin.query(timeout=10)
        cluster.pass_time(3)
        cluster.hub.heal()
        assert cluster.run(query).num == 1


def test_a_vote_outlasts_a_short_timeout_for_the_next_call():
    with InspectedCluster(groups=1, members=1, shards=2) as cluster:
        admin, leader = cluster.controller_clerk("admin"), cluster._open_cluster.leader(0)
        for follower in {*cluster.controllers} - {leader}:
            cluster.hub.set_conditions("admin", follower, Conditions(request_seconds=(0.7, 0.7)))
        with pytest.raises(Unavailable):
            cluster.run(admin.query(timeout=0.5))
        cluster.pass_time(1)
        assert cluster.run(admin.query(timeout=0.5)).num == 1
