"""What a core of either algorithm does with commands, reads and its ``Ready``."""

import pytest

from tests.consensus import paxos_single_node, raft_single_node
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import NotLeader, Role

BOTH = pytest.mark.parametrize("kind", [raft_single_node.Node, paxos_single_node.Node], ids=["raft", "paxos"])
SMALL = CoreSettings(entry_bytes_max=10, committed_bytes_max=100)


def alone(kind, settings=SMALL):
    """Return the leader of a group with one member."""
    node = kind(1, frozenset({1}), settings=settings)
    node.tick(3)
    assert node.status.role is Role.LEADER
    return node


@BOTH
def test_commands_share_an_entry_until_it_is_full(kind):
    node = alone(kind)
    last = node.status.last
    tickets = [node.core.propose(command) for command in (b"12345", b"67890", b"x", b"longer than an entry", b"y")]
    assert [(ticket.index - last, ticket.position) for ticket in tickets] == [(1, 0), (1, 1), (2, 0), (3, 0), (4, 0)]
    assert {ticket.term for ticket in tickets} == {node.status.term}
    node.settle()
    applied = [entry.commands for ready in node.readies for entry in ready.committed if entry.index > last]
    assert applied == [(b"12345", b"67890"), (b"x",), (b"longer than an entry",), (b"y",)]


@BOTH
def test_each_ready_returns_a_limited_number_of_committed_entries(kind):
    node = alone(kind)
    for _ in range(20):
        node.core.propose(b"1234567890")
    before = len(node.readies)
    node.settle()
    sizes = [len(ready.committed) for ready in node.readies[before:] if ready.committed]
    assert sum(sizes) == 20 and max(sizes) < 5


@BOTH
def test_only_a_leader_without_other_voters_needs_no_round_for_a_read(kind):
    node = kind(1, frozenset({1}))
    while node.status.role is not Role.LEADER:
        assert node.core.lone_read_index() is None
        node.core.tick()
        if (ready := node.core.ready()) is not None:
            node.core.advance(ready)
    assert node.core.lone_read_index() is None, "it does not know yet what was committed before"
    node.settle()
    assert node.core.lone_read_index() == node.status.commit > 0
    one_of_three = kind()
    one_of_three.lead()
    one_of_three.core.state.commit = one_of_three.status.last
    one_of_three.settle()
    assert one_of_three.status.up_to_date
    assert one_of_three.core.lone_read_index() is None


@BOTH
def test_a_ready_is_returned_once_and_must_be_advanced(kind):
    node = alone(kind)
    node.core.propose(b"a")
    ready = node.core.ready()
    with pytest.raises(AssertionError):
        node.core.ready()
    node.core.advance(ready)
    with pytest.raises(AssertionError):
        node.core.advance(ready)


@BOTH
def test_nothing_is_sent_before_the_term_is_saved(kind):
    node = kind()
    node.time_out()
    if kind is raft_single_node.Node:
        node.core.step(raft_single_node.PreVoteAnswer(2, 1, node.status.term, node.status.term + 1, True))
    else:
        node.core.step(node.pre_promise_answer(2))
    ready = node.core.ready()
    assert ready.hard_state is not None and ready.messages and not ready.early


@BOTH
def test_a_follower_names_the_leader_and_accepts_nothing(kind):
    node = kind()
    for call in (lambda: node.core.propose(b"a"), lambda: node.core.read(1)):
        with pytest.raises(NotLeader) as refused:
            call()
        assert refused.value.leader == 0
