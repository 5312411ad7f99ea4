"""Each safety property of Paxos is violated on purpose, and the checks report it."""

import pytest

from tests.consensus.paxos_single_node import Node, restored
from twisted_kv.consensus.paxos.messages import Accept, Heartbeat
from twisted_kv.consensus.types import Entry, InvariantViolated
from twisted_kv.simulation.checkers.paxos_kind import PaxosInvariants


def violated(name):
    return pytest.raises(InvariantViolated, match=name)


def holding(number, chosen, *entries, ballot=1003):
    """Return a node that has accepted these entries and knows that those up to ``chosen`` are chosen."""
    node = Node(number)
    node.step(Accept(3, number, ballot, 0, entries), Heartbeat(3, number, ballot, chosen, 0, 1))
    return node


def test_a_correct_group_passes():
    leader, acceptor = Node(disk=restored(1001, 1001)), holding(2, 1, Entry(1, 1003, (b"x",)))
    leader.lead()
    PaxosInvariants().observe([leader.core, acceptor.core])


def test_promises_are_kept():
    """Paxos Made Simple §2.2."""
    watch, node = PaxosInvariants(), holding(1, 0)
    watch.observe([node.core])
    node.core.state.ballot = 2
    with violated("Promises Bind"):
        watch.observe([node.core])


def test_a_former_leader_keeps_its_promise_after_a_restart():
    """§2.5."""
    watch, node = PaxosInvariants(), Node()
    node.lead()
    watch.observe([node.core])
    with violated("Promises Bind"):
        watch.observe([Node().core])


def test_a_ballot_has_one_proposer():
    """§2.4."""
    node = Node()
    node.lead()
    node.core.state.ballot = 1002
    with violated("One Proposer"):
        PaxosInvariants().observe([node.core])


def test_a_ballot_is_led_once():
    """§2.5: after a crash, a proposer no longer knows what it proposed."""
    watch, first, again = PaxosInvariants(), Node(), Node()
    first.lead()
    again.lead()
    watch.observe([first.core])
    with violated("One Proposer"):
        watch.observe([again.core])


def test_a_ballot_has_one_value_for_a_slot():
    """§2.2."""
    with violated("One Value per Ballot"):
        PaxosInvariants().observe(
            [holding(1, 0, Entry(2, 1003, (b"a",))).core, holding(2, 0, Entry(2, 1003, (b"b",))).core]
        )


def test_one_value_is_chosen():
    """§2.1."""
    one, two = holding(1, 1, Entry(1, 1003, (b"a",))), holding(2, 1, Entry(1, 2003, (b"b",)), ballot=2003)
    with violated("One Value Chosen"):
        PaxosInvariants().observe([one.core, two.core])


def test_a_node_has_all_entries_that_it_calls_chosen():
    node = holding(1, 0)
    node.core.state.commit = 1
    with violated("One Value Chosen"):
        PaxosInvariants().observe([node.core])


def test_the_commit_index_never_decreases():
    watch, node = PaxosInvariants(), holding(1, 1, Entry(1, 1003))
    watch.observe([node.core])
    node.core.state.commit = 0
    with violated("One Value Chosen"):
        watch.observe([node.core])


def test_chosen_entries_are_not_overwritten():
    """A checkpoint may refer to the entry by its ballot."""
    watch, node = PaxosInvariants(), holding(1, 9, *(Entry(index, 1003) for index in range(1, 10)))
    watch.observe([node.core])
    node.core.slots.put(Entry(8, 2003))
    with violated("Chosen Stays"):
        for _ in range(3):
            watch.observe([node.core])


def test_a_leader_proposes_the_chosen_value_again():
    """§2.2, P2c."""
    watch, leader = PaxosInvariants(), Node()
    watch.observe([holding(2, 2, Entry(1, 1003, (b"a",)), Entry(2, 1003, (b"b",))).core])
    leader.step(Heartbeat(3, 1, 1003, 0, 0, 1))
    leader.tick(leader.settings.election_ticks)
    leader.lead(Entry(1, 1003, (b"a",)))
    with violated("All Adopted"):
        watch.observe([leader.core])
