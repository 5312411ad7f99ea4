"""Each property of Raft's Figure 3 is violated on purpose, and the checks report it."""

import pytest

from tests.consensus.raft_single_node import Node, restored
from twisted_kv.consensus.raft.messages import Append, Heartbeat
from twisted_kv.consensus.types import Entry, InvariantViolated
from twisted_kv.simulation.checkers.raft_kind import RaftInvariants


def violated(name):
    return pytest.raises(InvariantViolated, match=name)


def test_a_correct_group_passes():
    leader, follower = Node(disk=restored(1, 1)), Node(node=2, disk=restored(1))
    leader.lead()
    RaftInvariants().observe([leader.core, follower.core])


def test_election_safety():
    one, two = Node(), Node(node=2)
    one.lead()
    two.lead()
    with violated("Election Safety"):
        RaftInvariants().observe([one.core, two.core])


def test_election_safety_includes_former_leaders():
    watch, one, two = RaftInvariants(), Node(), Node(node=2)
    one.lead()
    watch.observe([one.core])
    two.lead()
    with violated("Election Safety"):
        watch.observe([two.core])


def test_leader_append_only():
    watch, node = RaftInvariants(), Node()
    node.lead()
    watch.observe([node.core])
    node.core.log.truncate_from(1)
    with violated("Leader Append-Only"):
        watch.observe([node.core])


def test_log_matching_of_one_entry():
    one = Node()
    two = Node(node=2)
    one.step(Append(3, 1, 1, 0, 0, 0, (Entry(1, 1, (b"a",)),)))
    two.step(Append(3, 2, 1, 0, 0, 0, (Entry(1, 1, (b"b",)),)))
    with violated("Log Matching"):
        RaftInvariants().observe([one.core, two.core])


def test_log_matching_of_earlier_entries():
    one, two = Node(disk=restored(1, 3)), Node(node=2, disk=restored(2, 3))
    with violated("Log Matching"):
        RaftInvariants().observe([one.core, two.core])


def test_state_machine_safety():
    one, two = Node(disk=restored(1)), Node(node=2, disk=restored(2))
    one.step(Heartbeat(3, 1, 2, 1, 0))
    two.step(Heartbeat(3, 2, 2, 1, 0))
    with violated("State Machine Safety"):
        RaftInvariants().observe([one.core, two.core])


def test_the_commit_index_never_decreases():
    watch, node = RaftInvariants(), Node(disk=restored(1))
    node.step(Heartbeat(3, 1, 1, 1, 0))
    watch.observe([node.core])
    node.core.state.commit = 0
    with violated("State Machine Safety"):
        watch.observe([node.core])


def test_leader_completeness():
    watch, follower, leader = RaftInvariants(), Node(disk=restored(1, 1)), Node(node=2, disk=restored(1, term=3))
    follower.step(Heartbeat(3, 1, 1, 2, 0))
    watch.observe([follower.core])
    leader.lead()
    leader.core.log.truncate_from(2)
    with violated("Leader Completeness"):
        watch.observe([leader.core])


def test_checks_continue_after_a_restart():
    watch = RaftInvariants()
    watch.observe([Node(disk=restored(1, 1, 1)).core])
    watch.observe([Node(disk=restored(1)).core])
    with violated("Log Matching"):
        watch.observe([Node(disk=restored(0, 1)).core])
