"""The interface of ``PaxosNode``: contents of a Ready, and what may be sent before its save."""

import pytest

from tests.consensus.paxos_single_node import Node, restored, select
from twisted_kv.consensus.paxos.messages import Accept, Accepted, Heartbeat, HeartbeatAck, Prepare, Promise
from twisted_kv.consensus.paxos.node import COMMIT_SAVE_INTERVAL_SLOTS, PaxosNode
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import (
    NOBODY,
    Entry,
    HardState,
    NotLeader,
    Position,
    Restored,
    Role,
    SoftState,
)
from twisted_kv.errors import StartRefused


def test_a_change_of_role_ballot_or_leader_is_reported_once():
    node = Node()
    node.lead()
    assert [ready.soft_state for ready in node.readies if ready.soft_state] == [
        SoftState(Role.FOLLOWER, 0, NOBODY),
        SoftState(Role.CANDIDATE, 0, NOBODY),
        SoftState(Role.CANDIDATE, 1001, NOBODY),
        SoftState(Role.LEADER, 1001, 1),
    ]


def test_promises_and_acceptances_follow_the_save_and_other_messages_need_not():
    """Paxos Made Simple §2.5."""
    node = Node(disk=restored(term=1002))
    node.core.step(Accept(2, 1, 1002, 0, (Entry(1, 1002),)))
    node.core.step(Heartbeat(2, 1, 1002, 0, 3, 1))
    ready = node.core.ready()
    assert ready.early == (HeartbeatAck(1, 2, 1002, 3, 1, 0),) and ready.messages == (Accepted(1, 2, 1002, (1,), 1),)


def test_nothing_is_sent_before_its_ballot_is_saved():
    """An answer to a heartbeat is also a promise of its ballot."""
    node = Node()
    node.core.step(Heartbeat(2, 1, 1002, 0, 3, 1))
    ready = node.core.ready()
    assert ready.hard_state == HardState(1002) and ready.early == () and len(ready.messages) == 1


def test_one_save_may_contain_a_slot_that_was_accepted_in_two_ballots():
    """Both answers follow it, as if the node had accepted the first, promised, and accepted the second."""
    node = Node()
    one, other = Entry(1, 1002, (b"a",)), Entry(1, 2003, (b"b",))
    sent = node.step(Accept(2, 1, 1002, 0, (one,)), Prepare(3, 1, 2003, 1, True), Accept(3, 1, 2003, 0, (other,)))
    assert [answer.ballot for answer in select(Accepted, sent)] == [1002, 2003]
    assert select(Promise, sent)[0].entries == (one,)
    assert node.readies[-1].entries == (other,) and node.readies[-1].early == ()


def test_a_refused_command_or_read_names_the_leader():
    node = Node()
    node.step(Heartbeat(3, 1, 1003, 0, 0, 1))
    for ask in (lambda: node.core.propose(b"a"), lambda: node.core.read(1)):
        with pytest.raises(NotLeader) as refusal:
            ask()
        assert refusal.value.leader == 3


def test_chosen_entries_per_ready_are_bounded():
    node = Node(settings=CoreSettings(committed_bytes_max=2500))
    entries = tuple(Entry(index, 1002, (b"x" * 1000,)) for index in range(1, 6))
    node.step(Accept(2, 1, 1002, 5, entries))
    assert [len(ready.committed) for ready in node.readies if ready.committed] == [2, 2, 1]


def test_after_a_restart_entries_are_applied_only_when_known_to_be_chosen():
    node = Node(disk=restored(1002, 1002, 1002), applied=1)
    assert not [ready for ready in node.readies if ready.committed]
    node.step(Heartbeat(2, 1, 1002, 3, 0, 1))
    assert [entry.index for entry in node.readies[-1].committed] == [2, 3]


def test_the_commit_index_is_saved_rarely_and_only_together_with_entries():
    """A separate save would cost as much as one of entries."""
    node = Node()
    for first in range(1, 3 * COMMIT_SAVE_INTERVAL_SLOTS, 2):
        node.step(Accept(2, 1, 1002, first - 1, (Entry(first, 1002), Entry(first + 1, 1002))))
        node.step(Heartbeat(2, 1, 1002, first + 1, 0, 1))
    saved = [ready.hard_state for ready in node.readies if ready.hard_state]
    assert saved == [
        HardState(1002, 0),
        HardState(1002, COMMIT_SAVE_INTERVAL_SLOTS),
        HardState(1002, 2 * COMMIT_SAVE_INTERVAL_SLOTS),
    ]
    assert all(ready.entries for ready in node.readies if ready.must_save)


def test_a_log_without_an_applied_entry_is_refused():
    with pytest.raises(StartRefused, match="no entry 2"):
        Node(disk=Restored(HardState(7, 3), entries=(Entry(1, 7), Entry(3, 7))), applied=3)


def test_only_applied_entries_are_compacted():
    node = Node(disk=restored(1002, 1002))
    node.step(Heartbeat(2, 1, 1002, 1, 0, 1))
    with pytest.raises(AssertionError):
        node.core.compact(2)
    node.core.compact(1)
    node.core.compact(1)
    assert node.core.slots.boundary == Position(1, 1002) and node.status.first == 2


def test_member_numbers_are_below_a_thousand():
    """Otherwise two members would share a ballot."""
    with pytest.raises(AssertionError):
        PaxosNode(1, frozenset({1, 1001}), Restored(), None)
