"""The interface of ``RaftNode``: contents of a Ready, and what may be sent before its save."""

import pytest

from tests.consensus.raft_single_node import Node, restored, select
from twisted_kv.consensus.raft.messages import Append, AppendAck, Heartbeat, HeartbeatAck
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import (
    NOBODY,
    Entry,
    HardState,
    NotLeader,
    ReadIndex,
    Restored,
    Role,
    SoftState,
)
from twisted_kv.errors import StartRefused


def test_no_ready_without_work():
    node = Node()
    assert node.core.ready() is None
    node.core.tick()
    assert node.core.ready() is None


def test_a_change_of_role_term_or_leader_is_reported_once():
    node = Node()
    node.lead()
    reported = [ready.soft_state for ready in node.readies if ready.soft_state]
    assert reported == [
        SoftState(Role.FOLLOWER, 0, NOBODY),
        SoftState(Role.CANDIDATE, 0, NOBODY),
        SoftState(Role.CANDIDATE, 1, NOBODY),
        SoftState(Role.LEADER, 1, 1),
    ]


def test_one_ready_at_a_time():
    node = Node()
    node.core.step(Heartbeat(2, 1, 1, 0, 0))
    ready = node.core.ready()
    with pytest.raises(AssertionError):
        node.core.ready()
    node.core.advance(ready)
    with pytest.raises(AssertionError):
        node.core.advance(ready)


def test_a_follower_refuses_commands_and_reads_and_names_the_leader():
    node = Node()
    node.step(Heartbeat(3, 1, 1, 0, 0))
    for ask in (lambda: node.core.propose(b"a"), lambda: node.core.read(1)):
        with pytest.raises(NotLeader) as refusal:
            ask()
        assert refusal.value.leader == 3


def test_messages_during_a_save_are_part_of_the_next_ready():
    """While a save is in progress, the core still accepts ``step``, ``tick``, ``propose`` and ``read``."""
    node = Node()
    node.lead()
    node.ack(2, 3)
    first = node.core.propose(b"a")
    ready = node.core.ready()
    later = [node.core.propose(b"b"), node.core.propose(b"c")]
    node.core.read(7)
    node.core.advance(ready)
    assert (first.index, [(each.index, each.position) for each in later]) == (2, [(3, 0), (3, 1)])
    following = node.core.ready()
    assert following.entries == (Entry(3, 1, (b"b", b"c")),)
    assert len(select(Heartbeat, following.early)) == 2


def test_commands_that_are_not_in_the_log_are_lost_with_the_leadership():
    """The caller fails them when ``Ready.soft_state`` reports the change."""
    node = Node()
    node.lead()
    node.core.propose(b"a")
    sent = node.step(Heartbeat(2, 1, 9, 0, 0))
    assert select(HeartbeatAck, sent) and node.status.last == 1


def test_committed_entries_per_ready_are_bounded():
    node = Node(settings=CoreSettings(committed_bytes_max=2500))
    entries = tuple(Entry(index, 1, (b"x" * 1000,)) for index in range(1, 6))
    node.step(Append(2, 1, 1, 0, 0, 5, entries))
    assert [len(ready.committed) for ready in node.readies if ready.committed] == [2, 2, 1]


def test_acknowledgments_follow_the_save_and_other_messages_need_not():
    node = Node(disk=restored(term=1))
    node.core.step(Append(2, 1, 1, 0, 0, 0, (Entry(1, 1),)))
    node.core.step(Heartbeat(2, 1, 1, 0, 3))
    ready = node.core.ready()
    assert ready.early == (HeartbeatAck(1, 2, 1, 3),) and ready.messages == (AppendAck(1, 2, 1, 1),)


def test_one_save_may_contain_an_entry_and_its_replacement():
    """The first acknowledgment is of a term that is over when it is sent."""
    node = Node(disk=restored(1, 1))
    leaders = (Append(2, 1, 1, 2, 1, 0, (Entry(3, 1), Entry(4, 1))), Append(3, 1, 2, 2, 1, 0, (Entry(3, 2),)))
    sent = node.step(*leaders)
    assert select(AppendAck, sent) == [AppendAck(1, 2, 1, 4), AppendAck(1, 3, 2, 3)]
    ready = node.readies[-1]
    assert (ready.hard_state.term, ready.cut, ready.entries) == (2, None, (Entry(3, 2),))
    assert ready.early == ()


def test_after_a_restart_entries_are_applied_only_when_known_to_be_committed():
    node = Node(disk=restored(1, 1, 1), applied=1)
    assert not [ready for ready in node.readies if ready.committed]
    node.step(Heartbeat(2, 1, 1, 3, 0))
    assert [entry.index for entry in node.readies[-1].committed] == [2, 3]


def test_a_log_with_a_gap_is_refused():
    """The operator can act, so it is no assertion."""
    with pytest.raises(StartRefused, match="no entry 2"):
        Node(disk=Restored(HardState(1, 0), entries=(Entry(1, 1), Entry(3, 1))))


def test_a_group_of_one_commits_applies_and_reads_by_itself():
    node = Node(voters=frozenset({1}))
    node.tick()
    node.core.propose(b"a")
    node.core.read(5)
    node.settle()
    assert [entry.commands for ready in node.readies for entry in ready.committed] == [(), (b"a",)]
    assert [read for ready in node.readies for read in ready.reads] == [ReadIndex(5, 1)]


def test_only_the_leaders_status_contains_peers():
    node = Node()
    assert (node.status.peers, node.status.voter, Node(node=-1).status.voter) == ((), True, False)
    node.lead()
    node.ack(2)
    assert [(peer.node, peer.matched, peer.voter, peer.active) for peer in node.status.peers] == [
        (2, 1, True, True),
        (3, 0, True, True),
    ]
