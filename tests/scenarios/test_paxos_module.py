"""The tests of the Paxos course for the consensus module, on acceptors, proposers and learners in simulated time."""

import pytest

from tests.consensus.scripted_group import PaxosGroup
from tests.scenarios.paxos_lab import RELIABLE, UNRELIABLE, Lab
from twisted_kv.consensus.leadership import has_active_leader
from twisted_kv.consensus.paxos.messages import Accept, Accepted
from twisted_kv.consensus.types import Role


def all_peers(lab):
    return range(len(lab.hosts))


def propose_everywhere(lab, instance):
    """Every peer proposes its own value."""
    for peer in all_peers(lab):
        lab.begin(peer, instance, b"%d/%d" % (instance, peer))


# ── TestBasic ──────────────────────────────────────────────────────────────────────────────────────


def test_basic_single_proposer():
    lab = Lab(3)
    lab.begin(0, 0, b"hello")
    assert lab.wait_decided(0, 3) == b"hello"


def test_basic_many_proposers_same_value():
    lab = Lab(3)
    for peer in range(3):
        lab.begin(peer, 0, b"77")
    assert lab.wait_decided(0, 3) == b"77"


def test_basic_many_proposers_different_values():
    lab = Lab(3)
    propose_everywhere(lab, 0)
    assert lab.wait_decided(0, 3).startswith(b"0/")


def test_basic_out_of_order_instances():
    """Instances 5, 6 and 7 are decided before any peer but the proposer has received 3 and 4.

    Fails if ``record_accepted`` decides a slot only after all earlier ones.
    """
    lab = Lab(3)
    for instance in range(3):
        lab.begin(0, instance, b"%d" % instance)
        lab.wait_decided(instance, 3)
    leader = lab.leader
    role, first = leader.bare_core.state.role, leader.bare_core.slots.last + 1
    rules = drop_messages(
        lab, lambda message: type(message) is Accept and any(entry.index < first + 2 for entry in message.entries)
    )
    for instance in range(3, 8):
        lab.begin(leader.node - 1, instance, b"%d" % instance)
        lab.run(20)
    assert list(role.undecided) == [first, first + 1] and lab.decided_count(3) == 0
    assert all(host.bare_core.slots.get(first + 4).commands == (b"7",) for host in lab.hosts.values())
    rules.clear()
    for instance in (7, 6, 5, 4, 3):
        assert lab.wait_decided(instance, 3) == b"%d" % instance
    assert lab.max_instance(0) == 7


def drop_messages(lab, drop):
    """Drop the messages for which ``drop`` returns True, until the returned list is cleared."""
    rules, deliver = [drop], lab.deliver
    lab.deliver = lambda message: None if any(rule(message) for rule in rules) else deliver(message)
    return rules


# ── the other tests ────────────────────────────────────────────────────────────────────────────────


def test_deaf():
    """A deaf peer learns a decision only when it proposes a value for the instance."""
    lab = Lab(5)
    lab.begin(0, 0, b"hello")
    lab.wait_decided(0, 5)
    leader = lab.leader.node - 1
    one, other = [peer for peer in range(5) if peer != leader][:2]
    lab.deaf = {one, other}
    lab.begin(leader, 1, b"goodbye")
    lab.wait_decided(1, 3)
    lab.run(1000)
    assert lab.decided_count(1) == 3
    lab.begin(one, 1, b"xxx")
    lab.wait_decided(1, 4)
    lab.run(1000)
    assert lab.decided_count(1) == 4
    lab.begin(other, 1, b"yyy")
    assert lab.wait_decided(1, 5) == b"goodbye"


def test_forget():
    """Min is one more than the lowest instance that some peer still needs."""
    lab = Lab(6)
    assert all(lab.min_instance(peer) <= 0 for peer in range(6))
    for peer, instance in enumerate((0, 1, 2, 6, 7)):
        lab.begin(peer, instance, b"%d" % instance)
    lab.wait_decided(0, 6)
    lab.wait_decided(1, 6)
    assert all(lab.min_instance(peer) == 0 for peer in range(6))
    for peer in range(6):
        lab.done(peer, 0)
    lab.run(20)
    for peer in range(1, 6):
        lab.done(peer, 1)
    for peer in range(6):
        lab.begin(peer, 8 + peer, b"xx")
    assert lab.run_until(lambda: all(lab.min_instance(peer) == 1 for peer in range(6)), 12_000, 1000)


def test_many_forget():
    """Peers call Done for random instances while others start."""
    lab = Lab(3, conditions=UNRELIABLE)
    order = lab.rng.sample(range(20), 20)

    def start_one():
        if order:
            instance = order.pop()
            lab.begin(lab.rng.randrange(3), instance, b"%d" % instance)

    def finish_one():
        peer = lab.rng.randrange(3)
        known = len(lab.hosts[peer + 1].applied)
        if known:
            lab.done(peer, lab.rng.randrange(known))

    lab.every(100, 5000, start_one)
    lab.every(50, 5000, finish_one)
    lab.run(5000)
    lab.conditions = RELIABLE
    lab.run(2000)
    assert not order and all(lab.decided_count(instance) == 3 for instance in range(20))
    assert all(lab.min_instance(peer) > 0 for peer in range(3))


def bytes_held(lab):
    """Return the bytes in the logs of all cores."""
    slots = [host.bare_core.slots for host in lab.hosts.values()]
    return sum(each.size_of(entry.index) for each in slots for entry in each.entries_from(1))


def test_forget_mem():
    """Instances that no peer needs are freed; a late proposal for them changes nothing."""
    lab = Lab(3)
    lab.begin(0, 0, b"x")
    lab.wait_decided(0, 3)
    for instance in range(1, 11):
        lab.begin(0, instance, bytes(1 << 20))
        lab.wait_decided(instance, 3)
    before = bytes_held(lab)
    assert before >= 30 << 20
    for peer in range(3):
        lab.done(peer, 10)
    lab.run(20)
    for peer in range(3):
        lab.begin(peer, 11 + peer, b"z")
    lab.run(3000)
    assert [lab.min_instance(peer) for peer in range(3)] == [11] * 3
    assert bytes_held(lab) <= before / 2
    for instance in range(3):
        assert lab.is_forgotten(0, instance)
        propose_everywhere(lab, instance)
    lab.run(1000)
    assert lab.order[0] == b"x" and all(lab.is_forgotten(peer, 0) for peer in range(3))


def test_done_max():
    """Forgotten instances count for Max."""
    lab = Lab(3)
    for instance in range(11):
        lab.begin(0, instance, b"x")
        lab.wait_decided(instance, 3)
    for peer in range(3):
        lab.done(peer, 10)
        lab.begin(peer, 10, b"again")
    lab.run(2000)
    assert [lab.max_instance(peer) for peer in range(3)] == [10] * 3


def test_rpc_count():
    """At most 45 RPCs for five instances one after the other, 225 for five with every peer proposing.

    All requests count: elections, heartbeats (here every 0.5 s) and values sent to the leader. Fails if a proposer runs
    phase 1 for each instance, or proposes a slot to a peer twice.
    """
    lab = Lab(3, heartbeat_ticks=10, election_ticks=30)
    for instance in range(5):
        lab.begin(0, instance, b"x")
        lab.wait_decided(instance, 3)
    lab.run(2000)
    assert lab.requests <= 5 * 3 * 3
    before = lab.requests
    for instance in range(5, 10):
        propose_everywhere(lab, instance)
        lab.wait_decided(instance, 3)
    lab.run(2000)
    assert lab.requests - before <= 5 * 3 * 15


@pytest.mark.parametrize(("conditions", "open_max"), [(RELIABLE, 5), (UNRELIABLE, 3)], ids=["many", "many_unreliable"])
def test_many(conditions, open_max):
    """Fifty instances with all peers proposing, several at the same time."""
    lab = Lab(3, conditions=conditions)
    for instance in range(50):
        if instance >= open_max:
            lab.wait_decided(instance - open_max, 3)
        propose_everywhere(lab, instance)
    for instance in range(50):
        assert lab.wait_decided(instance, 3).startswith(b"%d/" % instance)


def test_old():
    """A peer that was down learns the old value although it proposes another."""
    lab = Lab(5)
    for node in (1, 5):
        lab.crash(lab.hosts[node])
    lab.begin(1, 0, b"111")
    lab.wait_decided(0, 3)
    lab.start(lab.hosts[1])
    lab.begin(0, 0, b"222")
    assert lab.wait_decided(0, 4) == b"111"
    assert lab.decided_count(0) == 4


# ── TestPartition ──────────────────────────────────────────────────────────────────────────────────


def test_partition():
    """Without a majority there is no decision. A majority decides a value that was proposed before. After the partition
    heals, all agree."""
    lab = Lab(5)
    lab.partition({0, 2}, {1, 3}, {4})
    lab.begin(1, 0, b"111")
    lab.run(3000)
    assert lab.decided_count(0) == 0
    lab.partition({0}, {1, 2, 3}, {4})
    lab.run(2000)
    assert lab.decided_count(0) == 3
    lab.begin(0, 0, b"1000")
    lab.begin(4, 0, b"1004")
    lab.heal()
    assert lab.wait_decided(0, 5) == b"111"


@pytest.mark.parametrize("conditions", [RELIABLE, UNRELIABLE], ids=["reliable", "unreliable"])
def test_partition_one_peer_switches(conditions):
    """Twenty times, one peer moves from one majority to the other and brings the decision along."""
    lab = Lab(5)
    for instance in range(20):
        lab.conditions = conditions
        lab.partition({0, 1, 2}, {3, 4})
        for peer in all_peers(lab) if conditions is UNRELIABLE else (0, 3):
            lab.begin(peer, instance, b"%d/%d" % (instance, peer))
        lab.wait_decided(instance, 3)
        assert lab.decided_count(instance) == 3
        lab.partition({0, 1}, {2, 3, 4})
        lab.conditions = RELIABLE
        lab.wait_decided(instance, 5)


@pytest.mark.slow
def test_lots():
    """After 20 s of partitions that change several times a second, a majority has learned every instance."""
    lab, started = Lab(5, conditions=UNRELIABLE), []

    def repartition():
        sides = [lab.rng.randrange(3) for _ in range(5)]
        lab.partition(*([peer for peer in range(5) if sides[peer] == side] for side in range(3)))

    def start_one():
        if sum(lab.decided_count(instance) == 0 for instance in started) < 10:
            started.append(len(started))
            propose_everywhere(lab, started[-1])

    lab.every(200, 20_000, repartition)
    lab.every(300, 20_000, start_one)
    lab.run(20_000)
    lab.conditions = RELIABLE
    lab.heal()
    lab.run(5000)
    assert len(started) >= 10 and all(lab.decided_count(instance) >= 3 for instance in started)


# ── in addition to the course ──────────────────────────────────────────────────────────────────────


def test_a_new_leader_adopts_values_that_others_accepted():
    """Node 2 has accepted values that are not known to be decided; node 3 has none, becomes leader, and must not lose
    them.

    Fails if ``become_leader`` proposes only values that its own node has accepted.
    """
    world = PaxosGroup(4)
    world.isolate(3)
    undecided = drop_messages(world, lambda message: type(message) is Accepted)
    assert world.run_until(lambda: world.leader is not None)
    old, empty = world.leader, world.hosts[3]
    other = world.hosts[3 - old.node]
    for value in (b"a", b"b", b"c"):
        world.propose(old, value)
        world.run(20)
    assert (other.bare_core.slots.last, empty.bare_core.slots.last, old.applied) == (4, 0, [])
    world.crash(old)
    world.heal()
    undecided.clear()
    world.run_until(lambda: not has_active_leader(other.bare_core.state))
    while empty.status.role is not Role.CANDIDATE:
        empty.tick()
    assert world.run_until(lambda: other.applied == empty.applied == [b"a", b"b", b"c"], 300)
    assert world.leader is empty
