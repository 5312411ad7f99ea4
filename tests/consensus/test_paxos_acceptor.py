"""Paxos phases 1 and 2, as the acceptor answers them."""

from tests.consensus.paxos_single_node import START, Node, restored, select, value
from twisted_kv.consensus.paxos.messages import (
    Accept,
    Accepted,
    BallotRefused,
    Heartbeat,
    HeartbeatAck,
    Prepare,
    Promise,
    SlotsCompacted,
)
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import DiskFull, HardState, Position, Restored


def test_a_promise_contains_the_accepted_entries_from_a_slot_on():
    """Paxos Made Simple §2.2, phase 1b."""
    node = Node(disk=Restored(HardState(1003), START, (value(1, 1003), value(2, 1003), value(4, 1001))))
    sent = node.step(Prepare(2, 1, 2002, 2, False))
    assert sent == [Promise(1, 2, 2002, 0, START, 0, 1, (value(2, 1003), value(4, 1001)))]
    assert node.readies[-1].hard_state == HardState(2002)


def test_a_promise_contains_chosen_and_compacted_slots():
    node = Node(disk=restored(1003, 1003, vote=5, boundary=Position(4, 1003)))
    (promise,) = select(Promise, node.step(Prepare(2, 1, 2002, 1, False)))
    assert (promise.chosen, promise.boundary) == (5, Position(4, 1003))
    assert [entry.index for entry in promise.entries] == [5, 6]


def test_a_long_promise_is_sent_in_parts():
    node = Node(disk=restored(*[7] * 5), settings=CoreSettings(append_bytes_max=80))
    promises = node.step(Prepare(2, 1, 2002, 1, False))
    assert [[entry.index for entry in promise.entries] for promise in promises] == [[1, 2], [3, 4], [5]]
    assert [(promise.part, promise.parts) for promise in promises] == [(0, 3), (1, 3), (2, 3)]


def test_a_lower_ballot_is_refused_and_a_repeated_request_ignored():
    """§2.4; the parts of two answers could be mixed."""
    node = Node(disk=restored(term=2002))
    assert node.step(Prepare(3, 1, 1003, 1, False)) == [BallotRefused(1, 3, 2002)]
    assert node.step(Prepare(2, 1, 2002, 1, False)) == []


def test_no_promise_with_a_full_disk():
    node = Node()
    assert node.step(DiskFull(), Prepare(2, 1, 2002, 1, False)) == [] and node.status.term == 0


def test_other_proposers_are_ignored_while_a_leader_is_active_except_its_target():
    """Thesis §4.2.3, §3.10."""
    node = Node()
    node.step(Heartbeat(3, 1, 1003, 0, 0, 1))
    assert node.step(Prepare(2, 1, 2002, 1, False)) == [] and node.status.term == 1003
    assert select(Promise, node.step(Prepare(2, 1, 2002, 1, True)))


def test_a_slot_is_accepted_although_earlier_ones_are_missing():
    """Phase 2b, §3."""
    node = Node()
    assert node.step(Accept(2, 1, 1002, 0, (value(2, 1002), value(5, 1002)))) == [Accepted(1, 2, 1002, (2, 5), 0)]
    assert node.step(Accept(2, 1, 1002, 0, (value(1, 1002),))) == [Accepted(1, 2, 1002, (1,), 2)]


def test_a_higher_ballot_replaces_the_accepted_entry_and_a_lower_one_is_refused():
    """§2.2."""
    node = Node()
    node.step(Accept(2, 1, 1002, 0, (value(1, 1002, b"two"),)))
    node.step(Accept(3, 1, 1003, 0, (value(1, 1003, b"three"),)))
    assert node.step(Accept(2, 1, 1002, 0, (value(1, 1002, b"two"),))) == [BallotRefused(1, 2, 1003)]
    assert node.core.slots.get(1) == value(1, 1003, b"three")


def test_a_repeated_proposal_is_answered_and_not_saved_again():
    node = Node()
    accept = Accept(2, 1, 1002, 0, (value(1, 1002),))
    assert node.step(accept) == node.step(accept) == [Accepted(1, 2, 1002, (1,), 1)]
    assert not node.readies[-1].must_save


def test_a_proposal_without_entries_asks_what_is_saved():
    node = Node(disk=restored(1002, 1002))
    assert node.step(Accept(2, 1, 1002, 0, ())) == [Accepted(1, 2, 1002, (), 2)]


def test_entries_of_a_lower_ballot_do_not_count_as_accepted_from_the_leader():
    """The leader may have proposed something else there."""
    node = Node(disk=restored(1002, 1002))
    assert node.step(Accept(3, 1, 1003, 0, (value(2, 1003),))) == [Accepted(1, 3, 1003, (2,), 0)]


def test_a_chosen_entry_is_not_overwritten():
    """A checkpoint may refer to it; the value is the same."""
    node = Node(disk=restored(1002))
    node.step(Heartbeat(2, 1, 1002, 1, 0, 1))
    assert node.step(Accept(3, 1, 1003, 0, (value(1, 1003, b"x"),))) == [Accepted(1, 3, 1003, (1,), 1)]
    assert node.core.slots.get(1).term == 1002


def test_a_leader_below_the_compacted_slots_gets_no_acceptance():
    """The compacted entries cannot be compared with its proposals."""
    node = Node(disk=restored(boundary=Position(4, 1002)))
    sent = node.step(Accept(3, 1, 1003, 3, (value(4, 1003), value(5, 1003))))
    assert sent == [SlotsCompacted(1, 3, 1003, Position(4, 1002))] and node.core.slots.last == 4


def test_the_answer_to_a_heartbeat_contains_accepted_and_compacted_slots():
    node = Node(disk=restored(1003, boundary=Position(4, 1002)))
    assert node.step(Heartbeat(3, 1, 1003, 5, 7, 3)) == [HeartbeatAck(1, 3, 1003, 7, 5, 4)]
    assert node.status.commit == 5 and node.core.min_needed_slot == 3
