"""Known bugs that appear only in a whole group, for Raft and Paxos."""

from random import Random

from tests.consensus.scripted_group import ScriptedGroup
from twisted_kv.consensus.types import Restored, TransferLeadership


def check_returning_node(kind: type[ScriptedGroup]) -> None:
    """A node that was disconnected for two seconds changes neither term nor leader."""
    group = kind(3)
    assert group.run_until(lambda: group.leader is not None)
    leader, term = group.leader, group.leader.status.term
    outside = next(node for node in group.voters if node != leader.node)
    group.isolate(outside)
    group.run(2000)
    group.heal()
    group.run(2000)
    assert {host.status.term for host in group.hosts.values()} == {term}
    assert group.leader is leader and group.hosts[outside].status.leader == leader.node


def check_paused_leader(kind: type[ScriptedGroup]) -> None:
    """A leader is disconnected with a read and a write in progress. The group checks the result of every read."""
    for seed in range(10):
        group = kind(seed)
        assert group.run_until(lambda group=group: group.leader is not None)
        old = group.leader
        group.run(300)
        group.isolate(old.node)
        group.propose(old, b"lost?")
        group.read(old)
        assert group.run_until(lambda group=group, old=old: group.leader not in (None, old), 5000)
        group.run(300)
        group.propose(group.leader, b"new")
        group.run(300)
        group.heal()
        group.read(old)
        group.run(1500)
        assert b"new" in old.applied and b"lost?" not in old.applied


def check_quick_transfer(kind: type[ScriptedGroup]) -> None:
    """A transfer takes a few round trips, not an election timeout of 400 ms or more (Ongaro's thesis §3.10)."""
    group = kind(5)
    assert group.run_until(lambda: group.leader is not None)
    old = group.leader
    group.run(300)
    group.step(old, TransferLeadership())
    assert group.run_until(lambda: group.leader not in (None, old), 200)


def check_random_source(kind: type[ScriptedGroup]) -> None:
    """The core calls only ``Random.random``, whose sequence is the same on every version of Python."""

    class Only:
        def __init__(self) -> None:
            self.random = Random(4).random

    node = kind.core_kind.make(1, frozenset({1, 2, 3}), Restored(), Only())
    for _ in range(20):
        node.tick()
    assert node.ready().early
