"""Network faults: who is cut off from whom, and when withheld messages arrive."""

from twisted.internet.defer import succeed

from tests.simulation.fault_target import FakeCluster
from twisted_kv.simulation.nemesis.nemesis import Nemesis
from twisted_kv.simulation.nemesis.plans import Plan
from twisted_kv.simulation.world.world import World


def test_a_minority_is_cut_off_only_from_its_own_group():
    world = World(1)
    cluster = FakeCluster(world)
    Nemesis(world, cluster, Plan("x", {"minority": 1.0})).minority()
    cuts = {(a, b) for a in cluster.alive for b in cluster.alive if cluster.hub.is_cut(a, b)}
    assert len(cuts) == 4
    assert all(a[0] == b[0] for a, b in cuts)


def test_groups_are_cut_off_only_from_each_other():
    cluster = FakeCluster(World(3))
    Nemesis(cluster.world, cluster, Plan("one")).separate_groups()
    severed = {(a[0], b[0]) for a in cluster.alive for b in cluster.alive if cluster.hub.is_cut(a, b)}
    assert severed == {("a", "b"), ("b", "a")}
    assert not any(cluster.hub.is_cut("client", name) for name in cluster.alive)


def test_groups_are_cut_off_only_from_controllers():
    cluster, seen = FakeCluster(World(3)), set()
    nemesis = Nemesis(cluster.world, cluster, Plan("one"))
    for _ in range(8):
        nemesis.cut_off_controllers()
        seen |= {(a[0], b[0]) for a in cluster.alive for b in cluster.alive if cluster.hub.is_cut(a, b)}
    assert seen == {("a", "c"), ("c", "a"), ("b", "c"), ("c", "b")}
    assert not any(cluster.hub.is_cut("client", name) for name in cluster.alive)


def test_clients_reach_an_isolated_leader():
    """It must not answer them with old values."""
    world = World(1)
    cluster = FakeCluster(world)
    Nemesis(world, cluster, Plan("x", {"isolate_leader": 1.0})).isolate_leader()
    (alone,) = [a for a in cluster.alive if all(cluster.hub.is_cut(a, b) for b in cluster.alive if b != a)]
    assert not cluster.hub.is_cut("client", alone)


def test_withheld_messages_are_delivered_after_the_fault():
    world = World(1)
    cluster = FakeCluster(world)
    received = []
    cluster.hub.listen("sim:a1", cluster.hosts["a1"], {"v": lambda body: succeed(received.append(body) or b"")})
    nemesis = Nemesis(world, cluster, Plan("x", {"storm": 1.0}, (0.1, 0.1), (5.0, 5.0)))
    nemesis.start()
    world.run_until(lambda: nemesis.faults == 1, 1)
    for number in range(200):
        cluster.hub.at(world.host("c1")).send("sim:a1", "v", b"%d" % number)
    nemesis.calm()
    before = len(set(received))
    world.run_for(4)
    assert len(set(received)) > before


def test_messages_can_be_withheld_until_a_member_leads_again():
    """In some runs they are delivered at any election, in others when the same member leads again."""
    results = set()
    for seed in range(20):
        world = World(seed)
        cluster = FakeCluster(world)
        served = cluster.hub.traffic.served
        cluster.hub.listen("sim:a1", cluster.hosts["a1"], {"v": succeed})
        nemesis = Nemesis(world, cluster, Plan("x"))
        nemesis.reach_crash_point("before lead", "a2")
        cluster.hub.must_withhold = lambda source, body: True
        cluster.hub.at(world.host("a3")).send("sim:a1", "v", b"old")
        cluster.hub.must_withhold = lambda source, body: False
        for _ in range(10):
            nemesis.on_elected()
        nemesis.reach_crash_point("before lead", "a3")
        world.run_for(1)
        before = served["sim:a1"]
        nemesis.reach_crash_point("before lead", "a2")
        world.run_for(1)
        results.add((before > 0, served["sim:a1"] > before))
    assert results == {(True, False), (False, True)}


def test_messages_of_clients_are_never_withheld():
    """Clients close their sessions with one-way messages; only messages between consensus cores are withheld."""
    cluster = FakeCluster(World(1))
    for _ in range(5):
        Nemesis(cluster.world, cluster, Plan("x")).withhold()
        assert not cluster.hub.must_withhold("client", b"no message of a core")
