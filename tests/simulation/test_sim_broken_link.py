"""One broken link stops no caller while a member that reaches both ends exists."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.python.failure import Failure

from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.errors import OutcomeUnknown, Unavailable
from twisted_kv.operations.admin.backup_snapshots import GroupSnapshots, ask_server
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.cluster.cluster import Cluster, ClusterOptions
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS
from twisted_kv.simulation.runner.recovery import RecoveryPhase
from twisted_kv.simulation.world.links import Conditions
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.commands import READS, Read
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.transport import peer_messages, protocol
from twisted_kv.transport.protocol import (
    ANSWERS,
    KV_READ,
    RELAY,
    RELAYS,
    Busy,
    ErrorAnswer,
    NotLeading,
    Outcomes,
    Relay,
)

READ = READS.encode(Read(("k",)))


class Setup:
    """A cluster with the groups 100 and 101."""

    def __init__(self, path: Path, wire: bool, consensus: str = "raft", knobs: Any = DEFAULT_KNOBS) -> None:
        self.world = World(1)
        options = ClusterOptions(1, {100: 3, 101: 3}, wire=wire, consensus={100: consensus}, knobs=knobs)
        self.cluster = Cluster(self.world, str(path), options)
        self.hub = self.cluster.hub
        RecoveryPhase(self.world, self.cluster, {100, 101}, CallHistory(), []).form_cluster()
        self.leader = self.cluster.wait_for_leader(100)
        self.followers = [name for name in self.cluster.groups[100] if name != self.leader]
        self.clerk = self.cluster.clerk("clerk")
        self.key = self.key_of(100)

    def key_of(self, gid: int) -> str:
        shards = self.cluster.newest_configuration().shards
        return next(key for key in map(str, range(1000)) if shards[shard_of(key, len(shards))] == gid)

    def result(self, call: Deferred[Any], seconds_max: float = 30) -> Any:
        results: list[Any] = []
        call.addBoth(results.append)
        assert self.world.run_until(lambda: bool(results), seconds_max)
        if isinstance(results[0], Failure):
            results[0].raiseException()
        return results[0]

    def put_steadily(self, size: int, seconds: int, timeout: float) -> set[Any]:
        """Put ten values a second; return the results that have arrived by the end."""
        results: set[Any] = set()
        for _ in range(10 * seconds):
            self.clerk.put(self.key, size * "x", timeout=timeout).addBoth(results.add)
            self.world.run_for(0.1)
        return results

    def relay(self, name: str, request: Relay) -> Deferred[Any]:
        network = self.hub.at(self.world.host("caller"))
        return network.call(self.cluster.peer_endpoint(name), RELAY, RELAYS.encode(request), 5).addCallback(
            ANSWERS.decode
        )

    def close(self) -> None:
        assert not self.hub.handler_errors and not self.cluster.checker.violations
        for name in self.cluster.alive:
            self.cluster.kill(name)


@pytest.fixture(params=[False, True], ids=["messages", "tcp"])
def setup(request: pytest.FixtureRequest, tmp_path: Path, knobs: Any) -> Iterator[Setup]:
    """With messages, a broken link also refuses connections. With TCP it is silent."""
    found = Setup(tmp_path, request.param, knobs=knobs)
    yield found
    found.close()


@pytest.mark.slow
@pytest.mark.parametrize("was_connected", [False, True])
def test_a_clerk_writes_through_a_follower_until_the_link_heals(setup: Setup, was_connected: bool) -> None:
    if was_connected:
        setup.result(setup.clerk.get(setup.key))
    setup.hub.partition(["clerk"], [setup.leader])
    setup.result(setup.clerk.append(setup.key, "x"), 3)
    for _ in range(30):
        setup.result(setup.clerk.append(setup.key, "x"), 0.1)
        setup.world.run_for(0.3)
    setup.hub.heal()
    for _ in range(10):
        setup.result(setup.clerk.get(setup.key), 0.1)
        setup.world.run_for(1)
    relayed = setup.hub.traffic.attempts[RELAY]
    assert setup.result(setup.clerk.get(setup.key), 0.1) == 31 * "x"
    assert setup.hub.traffic.attempts[RELAY] == relayed > 30


def test_a_write_whose_answer_was_lost_is_executed_once(setup: Setup) -> None:
    setup.result(setup.clerk.put(setup.key, ""))
    setup.hub.cut(setup.leader, "clerk")
    setup.result(setup.clerk.append(setup.key, "x"))
    assert setup.result(setup.clerk.get(setup.key)) == "x"


@pytest.mark.slow
def test_a_watch_goes_on_through_a_follower(setup: Setup) -> None:
    watch = setup.clerk.watch(setup.key)
    event = watch.next()
    setup.world.run_for(1)
    setup.hub.partition(["clerk"], [setup.leader])
    setup.result(setup.cluster.clerk("writer").put(setup.key, "v"))
    assert setup.result(event, 12).value == "v"
    watch.close()


@pytest.mark.slow
def test_transactions_and_moves_go_on_between_leaders_that_cannot_reach_each_other(setup: Setup) -> None:
    other = setup.cluster.wait_for_leader(101)
    values = {setup.key: "a", setup.key_of(101): "b"}
    setup.result(setup.clerk.put_many(values, atomic=True))
    setup.world.run_for(1)
    setup.hub.partition([setup.leader], [other])
    for seconds in (2, 2, 0.2, 0.2, 0.2):
        setup.result(setup.clerk.put_many(values, atomic=True), seconds)
    setup.result(setup.cluster.controller_clerk("admin").move(shard_of(setup.key, 10), 101))
    assert setup.cluster.settle(20)
    assert (setup.cluster.leader(100), setup.cluster.leader(101)) == (setup.leader, other)


@pytest.mark.slow
@pytest.mark.parametrize("setup", [True], indirect=True, ids=["tcp"])
def test_a_distant_clerk_uploads_through_a_follower_after_a_long_outage(setup: Setup) -> None:
    """Its oldest call is then always about to time out, and its backlog is so large that it is sent in parts."""
    setup.result(setup.clerk.put(setup.key, ""))
    setup.hub.partition(["clerk"], setup.cluster.groups[100])
    setup.put_steadily(40_000, 4, timeout=3)
    distant = Conditions(request_seconds=(0.075, 0.075), reply_seconds=(0.075, 0.075))
    for follower in setup.followers:
        for link in (("clerk", follower), (follower, "clerk")):
            setup.hub.restore_link(*link)
            setup.hub.set_conditions(*link, distant)
    setup.put_steadily(40_000, 8, timeout=3)
    assert setup.put_steadily(40_000, 2, timeout=3) == {None}


@pytest.mark.slow
@pytest.mark.parametrize("setup", [True], indirect=True, ids=["tcp"])
def test_uploads_to_a_silent_leader_do_not_delay_the_calls_to_the_next_one(setup: Setup) -> None:
    setup.put_steadily(300_000, 1, timeout=0.3)
    setup.hub.partition([setup.leader], ["clerk", *setup.followers])
    setup.put_steadily(300_000, 1, timeout=0.3)
    assert setup.put_steadily(300_000, 1, timeout=0.3) == {None}


@pytest.mark.slow
@pytest.mark.parametrize("setup", [True], indirect=True, ids=["tcp"])
def test_large_writes_that_a_slow_link_cannot_carry_have_a_known_outcome(setup: Setup) -> None:
    setup.result(setup.clerk.put(setup.key, ""))
    for server in setup.cluster.groups[100]:
        setup.hub.set_conditions("clerk", server, Conditions(bytes_per_second=200_000))
    assert {failure.type for failure in setup.put_steadily(600_000, 6, timeout=1)} == {Unavailable}


def test_a_backup_reads_through_a_follower(setup: Setup) -> None:
    host = setup.world.host("backup")
    network, member = setup.hub.at(host), setup.cluster.newest_configuration().members[0]
    setup.hub.partition(["backup"], [setup.leader])
    snapshots = GroupSnapshots(network, host.clock, setup.world.random_for("backup"), "", 10)
    endpoint, cut = setup.result(ensureDeferred(snapshots.take([member])))[member]
    body = peer_messages.ROWS_REQUEST.encode(peer_messages.RowsRequest(100, cut.snapshot, None, 1000))
    assert setup.result(ensureDeferred(ask_server(network, endpoint, "adm_rows", body, 1, protocol.CutRows))).rows


def test_a_client_names_the_leader_that_it_does_not_reach(setup: Setup) -> None:
    host, endpoints = setup.world.host("observer"), setup.cluster.endpoints(100)
    client = LeaderClient(endpoints, host.clock, setup.world.random_for("observer"), setup.hub.at(host))
    setup.hub.partition(["observer"], [setup.leader])
    assert client.unreached == ()
    setup.result(ensureDeferred(client.call(KV_READ, READ, host.clock.seconds() + 10, is_write=False)))
    assert [setup.hub.host_of(endpoint) for endpoint in client.unreached] == [setup.leader]


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["leader", "relay"])
def test_a_clerk_that_uses_a_follower_survives_a_failure(setup: Setup, victim: str) -> None:
    setup.hub.partition(["clerk"], [setup.leader])
    setup.result(setup.clerk.append(setup.key, "x"))
    client = setup.clerk.router.leader_of(shard_of(setup.key, 10))
    assert client is not None
    setup.cluster.kill(setup.leader if victim == "leader" else setup.hub.host_of(client.server))
    assert setup.result(setup.clerk.append(setup.key, "y").addCallback(lambda _: setup.clerk.get(setup.key)), 4) == "xy"


def test_an_ordinary_failover_passes_nothing_on(setup: Setup) -> None:
    setup.result(setup.clerk.put(setup.key, "v"))
    setup.cluster.pause(setup.leader)
    setup.result(setup.clerk.put(setup.key, "w"), 1.5)
    assert not setup.hub.traffic.attempts[RELAY]


@pytest.mark.parametrize("setup", [True], indirect=True)  # with messages, a refusal can come too late
def test_a_write_without_a_majority_certainly_fails(setup: Setup) -> None:
    setup.result(setup.clerk.put(setup.key, "v"))
    setup.cluster.kill(setup.leader)
    setup.cluster.kill(setup.followers[0])
    setup.world.run_for(0.15)
    with pytest.raises(Unavailable) as raised:
        setup.result(setup.clerk.put(setup.key, "w", timeout=3))
    assert not isinstance(raised.value, OutcomeUnknown)


def test_a_member_says_whether_the_leader_may_have_got_the_request(setup: Setup) -> None:
    request, follower = Relay(KV_READ, READ, 0.2), setup.followers[0]
    assert type(setup.result(setup.relay(follower, request))) is Outcomes
    assert type(setup.result(setup.relay(setup.leader, request))) is NotLeading
    setup.cluster.pause(setup.leader)
    assert type(setup.result(setup.relay(follower, request))) is protocol.Unsettled


@pytest.mark.parametrize("request_", [Relay(RELAY, b"", 1), Relay("peer_step", b"", 1), Relay(KV_READ, READ, -1)])
def test_a_member_passes_on_only_requests_for_a_leader(setup: Setup, request_: Relay) -> None:
    assert type(setup.result(setup.relay(setup.followers[0], request_))) is ErrorAnswer


@pytest.mark.slow
@pytest.mark.parametrize(
    "knobs",
    [
        DEFAULT_KNOBS.changed(relayed_calls_max=1),
        DEFAULT_KNOBS.changed(relayed_bytes_max=len(RELAYS.encode(Relay(KV_READ, READ, 0.2)))),
    ],
    ids=["calls", "bytes"],
)
def test_a_member_limits_what_it_passes_on(setup: Setup) -> None:
    request, follower = Relay(KV_READ, READ, 0.2), setup.followers[0]
    setup.result(setup.relay(follower, request))  # this makes the connection to the leader
    others = setup.leader, setup.followers[1]  # both, so that there is no election
    for other in others:
        setup.cluster.pause(other)
    both = [setup.relay(follower, request) for _ in range(2)]
    assert {type(setup.result(each)) for each in both} == {Busy, protocol.Unsettled}
    for other in others:
        setup.cluster.resume(other)
    setup.world.run_for(0.3)
    assert type(setup.result(setup.relay(follower, request))) is Outcomes


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("directions", ["both", "to the leader", "from the leader"])
def test_a_follower_that_cannot_reach_its_leader_disturbs_nobody(
    tmp_path: Path, consensus: str, directions: str
) -> None:
    setup = Setup(tmp_path, True, consensus)
    replica = setup.cluster.replica(setup.leader)
    assert replica is not None
    term = replica.soft_state.term
    if directions != "from the leader":
        setup.hub.cut(setup.followers[0], setup.leader)
    if directions != "to the leader":
        setup.hub.cut(setup.leader, setup.followers[0])
    setup.hub.partition(["clerk"], [setup.leader])
    setup.world.run_for(10)  # while its log is complete, the follower could win an election
    setup.result(setup.clerk.put(setup.key, "v"), 4)
    setup.hub.heal()
    setup.world.run_for(5)
    assert replica.is_leader and replica.soft_state.term == term
    setup.close()


@pytest.mark.knobs(relayed_calls_max=2)
def test_a_watch_counts_as_long_as_the_leader_holds_it(setup: Setup) -> None:
    """Its caller may give up at once, and send the next one."""
    setup.cluster.pause(setup.leader)
    request = Relay(protocol.KV_WATCH, b"", 0.01)
    setup.relay(setup.followers[0], request).addErrback(lambda _: None)
    setup.world.run_for(0.1)
    assert type(setup.result(setup.relay(setup.followers[0], request))) is Busy
