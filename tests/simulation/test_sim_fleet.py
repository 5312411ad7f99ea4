"""Many Clerks do not turn an outage into a flood of requests and connections."""

from collections import Counter
from math import inf

import pytest
from twisted.internet.defer import ensureDeferred

from tests.simulation.test_sim_broken_link import Setup
from tests.support.settings import knobs_with
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.simulation.world.links import Conditions
from twisted_kv.simulation.world.tcp_reactor import HostReactor
from twisted_kv.transport.connection import Connection
from twisted_kv.transport.handshake import Handshake
from twisted_kv.transport.listener import ServerFactory
from twisted_kv.transport.protocol import ANSWERS, FIND_LEADER, FIND_LEADERS, RELAY, WHO, FindLeader

OUTAGE_SECONDS = 6


def count_calls(monkeypatch, owner, name, key):
    counts, original = Counter(), getattr(owner, name)

    def counting(self, *arguments, **options):
        counts[key(self)] += 1
        return original(self, *arguments, **options)

    monkeypatch.setattr(owner, name, counting)
    return counts


def raise_connection_limit(monkeypatch):
    """A real server derives this limit from its limit of open files."""
    original = ServerFactory.__init__

    def init(self, root, clock, limits):
        original(self, root, clock, limits._replace(connections_max=10_000))

    monkeypatch.setattr(ServerFactory, "__init__", init)


@pytest.mark.parametrize(
    "count", [pytest.param(20, marks=pytest.mark.slow), pytest.param(1000, marks=pytest.mark.long)]
)
@pytest.mark.parametrize(("fail", "repair"), [("kill", "restart"), ("pause", "resume")])
def test_requests_and_connections_per_clerk_are_bounded(tmp_path, monkeypatch, count, fail, repair):
    """Each Clerk has a lease, a watch and a pending write while its group has no majority."""
    raise_connection_limit(monkeypatch)
    setup = Setup(tmp_path, wire=True)
    requests = count_calls(monkeypatch, Connection, "call", lambda connection: connection._clock)
    connections = count_calls(monkeypatch, HostReactor, "connectTCP", lambda reactor: reactor)
    clerks = [setup.cluster.clerk(f"clerk-{number}") for number in range(count)]
    reactors = [clerk.router.network.connections._reactor for clerk in clerks]
    flag, counter = f"{{{setup.key}}}flag", f"{{{setup.key}}}counter"

    async def start(clerk):
        lease = await clerk.lease(ttl=20)
        await clerk.put(f"{{{setup.key}}}{lease.number}", "", lease=lease)
        watch = clerk.watch(key=flag)
        await watch.started
        return lease, watch.next()

    def take_highest(counts):
        highest = max(counts[reactor] for reactor in reactors)
        counts.clear()
        return highest

    leases, changes = zip(*setup.result(gather([ensureDeferred(start(clerk)) for clerk in clerks])), strict=True)
    setup.world.run_for(1)
    requests.clear()
    connections.clear()
    victims = setup.leader, setup.followers[0]
    for victim in victims:
        getattr(setup.cluster, fail)(victim)
    writes = gather([clerk.increment(counter) for clerk in clerks])
    setup.world.run_for(OUTAGE_SECONDS)
    assert 0 < take_highest(requests) <= 3 * OUTAGE_SECONDS
    assert 0 < take_highest(connections) <= 1.5 * OUTAGE_SECONDS

    for victim in victims:
        getattr(setup.cluster, repair)(victim)
    assert sorted(setup.result(writes, 3)) == [*range(1, count + 1)]
    setup.result(setup.clerk.put(flag, "on"))
    assert {change.value for change in setup.result(gather(changes), 1)} == {"on"}
    setup.world.run_for(2)
    assert take_highest(requests) <= 15
    assert take_highest(connections) <= 3
    assert not any(lease.is_lost for lease in leases)
    setup.close()


@pytest.mark.slow
def test_a_clerk_in_use_needs_no_handshake_for_a_failover(tmp_path, monkeypatch):
    setup = Setup(tmp_path, wire=True)
    for _ in range(20):
        setup.result(setup.clerk.put(setup.key, "v"))
        setup.world.run_for(1)
    clerk_reactor = setup.clerk.router.network.connections._reactor
    connected = {each.peer_name for each in setup.hub.streams.sockets_of(setup.clerk.router.network._network._host)}
    assert connected >= {*setup.followers}
    handshakes = count_calls(monkeypatch, Handshake, "buildProtocol", lambda handshake: handshake._clock)
    setup.cluster.kill(setup.leader)
    setup.result(setup.clerk.put(setup.key, "w"), 1)
    assert handshakes[clerk_reactor] == 0
    setup.close()


def test_the_probes_of_many_clients_are_held_until_there_is_a_new_leader(tmp_path):
    setup = Setup(tmp_path, wire=False)
    network, follower = setup.hub.at(setup.world.host("caller")), setup.cluster.peer_endpoint(setup.followers[0])
    setup.cluster.pause(setup.leader)
    calls_before, body = setup.hub.traffic.attempts[WHO], FIND_LEADERS.encode(FindLeader(5.0))
    answers = setup.result(gather([network.call(follower, FIND_LEADER, body, 6) for _ in range(100)]), 2)
    (named,) = {setup.hub.host_of(ANSWERS.decode(answer).endpoint) for answer in answers}
    assert named in setup.followers and setup.cluster.replica(named).is_leader
    assert setup.hub.traffic.attempts[WHO] - calls_before <= 3
    setup.close()


def set_round_trip(setup, seconds):
    distant = Conditions(request_seconds=(seconds / 2,) * 2, reply_seconds=(seconds / 2,) * 2)
    for server in setup.cluster.alive:
        setup.hub.set_conditions("clerk", server, distant)
        setup.hub.set_conditions(server, "clerk", distant)


@pytest.mark.slow
@pytest.mark.parametrize("round_trip", [0.7, 2.5])
def test_a_slow_handshake_is_completed(tmp_path, monkeypatch, round_trip):
    setup = Setup(tmp_path, wire=True)
    connections = count_calls(monkeypatch, HostReactor, "connectTCP", lambda reactor: reactor)
    set_round_trip(setup, round_trip)
    setup.result(setup.clerk.put(setup.key, "v", timeout=60), 16 * round_trip)
    assert connections[setup.clerk.router.network.connections._reactor] <= 4, "at most one for each server"
    setup.close()


@pytest.mark.long
@pytest.mark.parametrize(("size", "interval"), [(200_000, 0.35), (600_000, 1.05), (2 << 20, 3.7)])
def test_a_distant_clerk_recovers_from_an_outage_with_large_values(tmp_path, size, interval):
    """The values use more than half of what the link can carry, and the oldest one is always about to time out."""

    def put_for(seconds):
        puts = []
        for _ in range(round(seconds / interval)):
            puts.append(setup.clerk.put(setup.key, bytes(size)).addErrback(lambda failure: failure.type))
            setup.world.run_for(interval)
        return gather(puts)

    setup = Setup(tmp_path, wire=True)
    set_round_trip(setup, 0.15)
    setup.result(setup.clerk.put(setup.key, ""))
    setup.hub.partition(["clerk"], setup.cluster.groups[100])
    put_for(12)
    setup.hub.heal()
    set_round_trip(setup, 0.15)
    put_for(30)
    assert {*setup.result(put_for(10))} == {None}
    setup.close()


def limit_bandwidth(setup, bytes_per_second):
    slow = Conditions(request_seconds=(0.03,) * 2, reply_seconds=(0.03,) * 2, bytes_per_second=bytes_per_second)
    for server in setup.cluster.alive:
        setup.hub.set_conditions("clerk", server, slow)
        setup.hub.set_conditions(server, "clerk", slow)


@pytest.mark.slow
@pytest.mark.parametrize("size", [60_000, 400_000])
def test_a_check_that_waits_behind_an_upload_does_not_cancel_it(tmp_path, size):
    setup = Setup(tmp_path, wire=True)
    limit_bandwidth(setup, 50_000)
    setup.result(setup.clerk.put(setup.key, ""))
    for _ in range(2):
        setup.result(setup.clerk.put(setup.key, bytes(size)), 1.2 * size / 50_000)
        setup.world.run_for(3)
    assert setup.hub.traffic.attempts[RELAY] == 0
    setup.close()


@pytest.mark.slow
@pytest.mark.parametrize("event", ["failover", "new endpoints", "slow link"])
def test_a_live_dict_may_load_for_longer_than_its_timeout(tmp_path, event):
    setup = Setup(tmp_path, wire=True, knobs=knobs_with() if event == "slow link" else knobs_with(page_keys=1))
    setup.result(setup.clerk.put_many({f"c/{number}": bytes(10_000) for number in range(100)}))
    limit_bandwidth(setup, 100_000 if event == "slow link" else inf)
    setup.clerk.timeout = 1
    mirror = setup.clerk.live_dict("c/")
    loading = mirror.complete
    setup.world.run_for(1.2)
    assert not loading.called
    if event == "failover":
        setup.cluster.kill(setup.leader)
    elif event == "new endpoints":
        setup.result(setup.cluster.controller_clerk("admin").readdress(100, setup.cluster.endpoints(100)[::-1]))
    setup.result(loading, 30)
    assert len(mirror) == 100
    setup.close()


@pytest.mark.slow
@pytest.mark.parametrize("size", [60_000, 400_000])
def test_an_upload_on_a_broken_link_is_relayed_within_three_seconds(tmp_path, size):
    setup = Setup(tmp_path, wire=True)
    setup.result(setup.clerk.put(setup.key, ""))
    setup.hub.cut("clerk", setup.leader)
    setup.result(setup.clerk.put(setup.key, bytes(size), timeout=3))
    assert setup.hub.traffic.attempts[RELAY] > 0
    setup.close()
