"""Raft's log replication and commitment, one rule at a time."""

from tests.consensus.raft_single_node import VOTERS, Node, restored, select
from twisted_kv.consensus.raft.messages import Append, AppendAck, AppendRefused, Heartbeat, HeartbeatAck
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import Entry, LearnerSeen, PeerUnreachable, Role

TICKS = CoreSettings().heartbeat_ticks


def entries(first, *terms):
    return tuple(Entry(first + place, term, (b"n",)) for place, term in enumerate(terms))


# ── followers ──────────────────────────────────────────────────────────────────────────────────────


def test_a_follower_acknowledges_entries_after_their_save():
    """§5.3."""
    node = Node()
    node.core.step(Append(2, 1, 1, 0, 0, 0, entries(1, 1, 1)))
    ready = node.core.ready()
    assert ready.entries == entries(1, 1, 1) and not ready.early
    assert ready.messages == (AppendAck(1, 2, 1, 2),)


def test_a_follower_refuses_entries_that_do_not_follow_its_log():
    """§5.3, consistency check. The hint is the last entry at which the logs may match."""
    node = Node(disk=restored(1, 1))
    sent = node.step(Append(2, 1, 3, 5, 2, 0, entries(6, 3)))
    assert sent == [AppendRefused(1, 2, 3, 5, 2, 1)]
    assert node.status.last == 2


def test_the_hint_skips_terms_that_the_leader_cannot_have_there():
    """§5.3, last part."""
    node = Node(disk=restored(1, *[4] * 50))
    assert node.step(Append(2, 1, 5, 40, 3, 0, ())) == [AppendRefused(1, 2, 5, 40, 1, 1)]


def test_a_conflict_truncates_the_log():
    """§5.3."""
    node = Node(disk=restored(1, 2, 2, 2))
    sent = node.step(Append(3, 1, 3, 1, 1, 0, entries(2, 3)))
    assert sent == [AppendAck(1, 3, 3, 2)]
    assert (node.readies[-1].cut, node.readies[-1].entries) == (2, entries(2, 3))
    assert node.status.last == 2


def test_no_answer_is_sent_before_its_term_is_saved():
    """This includes answers to heartbeats."""
    node = Node()
    node.core.step(Heartbeat(2, 1, 4, 0, 0))
    ready = node.core.ready()
    assert ready.hard_state.term == 4 and not ready.early and ready.messages == (HeartbeatAck(1, 2, 4, 0),)
    node.core.advance(ready)
    node.core.step(Heartbeat(2, 1, 4, 0, 1))
    assert node.core.ready().early == (HeartbeatAck(1, 2, 4, 1),)


# ── leader ─────────────────────────────────────────────────────────────────────────────────────────


def leading(settings=None, disk=None, voters=VOTERS):
    node = Node(settings=settings, disk=disk or restored(), voters=voters)
    node.lead()
    node.ack(*node.core.state.others)
    return node


def test_commands_between_two_readies_share_one_entry():
    node = leading()
    tickets = [node.core.propose(command) for command in (b"a", b"b", b"c")]
    sent = node.settle()
    assert [(ticket.index, ticket.position) for ticket in tickets] == [(2, 0), (2, 1), (2, 2)]
    assert [message.entries for message in sent] == [(Entry(2, node.status.term, (b"a", b"b", b"c")),)] * 2


def test_an_entry_is_limited_in_bytes_except_for_a_single_large_command():
    node = leading(CoreSettings(entry_bytes_max=10))
    tickets = [node.core.propose(command) for command in (b"12345", b"12345", b"1", b"x" * 50, b"2")]
    assert [(ticket.index, ticket.position) for ticket in tickets] == [(2, 0), (2, 1), (3, 0), (4, 0), (5, 0)]
    node.settle()
    assert [node.core.log.entry_at(index).commands for index in (2, 3, 4, 5)] == [
        (b"12345", b"12345"),
        (b"1",),
        (b"x" * 50,),
        (b"2",),
    ]


def test_appends_may_be_sent_before_the_leaders_own_save():
    """Thesis §10.2.1."""
    node = leading()
    node.core.propose(b"a")
    ready = node.core.ready()
    assert ready.must_save and len(select(Append, ready.early)) == 2 and not ready.messages


def test_entries_saved_by_a_quorum_are_committed_and_applied():
    """§5.3."""
    node = leading()
    node.core.propose(b"a")
    node.settle()
    node.ack(2)
    assert (node.status.commit, node.status.applied) == (2, 2)
    assert node.readies[-1].committed == (Entry(2, node.status.term, (b"a",)),)


def test_heartbeats_contain_the_commit_index_up_to_the_last_match():
    """§5.3: a follower may commit only what is known to match."""
    node = leading()
    node.core.propose(b"a")
    node.settle()
    node.ack(2)
    beats = select(Heartbeat, node.tick(TICKS))
    assert [(beat.to, beat.commit) for beat in beats] == [(2, 2), (3, 1)]


def test_an_idle_leader_sends_only_heartbeats():
    node = leading()
    sent = []
    for _ in range(10 * TICKS):
        now = node.tick()
        sent += now
        sent += node.step(*(HeartbeatAck(beat.to, 1, beat.term, beat.round) for beat in now))
    assert len(sent) == 20 and {type(message) for message in sent} == {Heartbeat}


def test_a_peer_that_does_not_answer_does_not_delay_the_other():
    node = leading(CoreSettings(window_messages=3, lets_voters_trail=False))
    sent = {2: 0, 3: 0}
    for number in range(10):
        node.core.propose(b"%d" % number)
        for message in select(Append, node.settle()):
            sent[message.to] += len(message.entries)
        node.ack(2)
    assert sent == {2: 10, 3: 3}
    assert node.status.commit == 11


def test_the_window_is_limited_in_bytes():
    node = leading(CoreSettings(window_bytes=3000, append_bytes_max=1000))
    for _ in range(10):
        node.core.propose(b"x" * 1000)
        node.settle()
    peer = node.core.state.role.peers[3]
    assert 3000 <= peer._in_flight_bytes < 3000 + 1100


def test_appends_are_limited_in_bytes():
    node = leading(CoreSettings(append_bytes_max=2500, entry_bytes_max=1000), voters=frozenset({1, 2, 3}))
    for _ in range(6):
        node.core.propose(b"x" * 1000)
    lengths = [len(message.entries) for message in select(Append, node.settle(), to=2)]
    assert lengths == [2, 2, 2]


def test_answers_to_heartbeats_show_a_lost_append():
    """The last append of a burst has no successor whose refusal would show the loss."""
    node = leading()
    node.core.propose(b"a")
    (lost,) = select(Append, node.settle(), to=3)
    term = node.status.term
    assert select(Append, node.step(HeartbeatAck(3, 1, term, 0))) == [], "the append may be late"
    assert node.step(HeartbeatAck(3, 1, term, 0)) == [Append(1, 3, term, 2, term, 1, ())]
    assert node.step(AppendRefused(3, 1, term, 2, 1, term)) == [lost]


def test_the_search_for_a_match_takes_one_round_trip_per_term():
    """§5.3, last part: for 100 entries of two terms, at most two refusals."""
    leader = Node(disk=restored(1, *[3] * 50, *[5] * 50))
    follower = Node(node=2, disk=restored(1, *[2] * 40, *[4] * 60))
    letters, refusals = select(Append, leader.lead(), to=2), 0
    while letters:
        answers = [answer for answer in follower.step(*letters) if answer.to == 1]
        refusals += len(select(AppendRefused, answers))
        letters = select(Append, leader.step(*answers), to=2)
    assert refusals <= 2
    assert follower.status.last == leader.status.last == 102


def test_an_unreachable_peer_is_only_probed():
    node = leading()
    node.step(PeerUnreachable(3))
    for _ in range(5):
        node.core.propose(b"a")
        assert not select(Append, node.settle(), to=3)
        node.ack(2)
    sent = node.step(HeartbeatAck(3, 1, node.status.term, 0))
    assert [(message.prev_index, len(message.entries)) for message in select(Append, sent)] == [(1, 5)]
    assert not select(Append, node.step(PeerUnreachable(9), PeerUnreachable(1)))


def test_a_learner_gets_entries_and_no_quorum_counts_it():
    node = leading()
    assert select(Append, node.step(LearnerSeen(-2)), to=-2)
    node.core.propose(b"a")
    node.settle()
    node.ack(-2)
    assert node.status.commit == 1
    peers = {peer.node: peer for peer in node.status.peers}
    assert (peers[-2].voter, peers[-2].matched) == (False, 2)


def test_a_learner_that_lost_its_disk_again_gets_all_entries_again():
    """The leader must forget what the learner acknowledged before."""
    node = leading()
    node.step(LearnerSeen(-2))
    node.ack(-2)
    assert not select(Append, node.step(LearnerSeen(-2)), to=-2), "it repeats the request every second"
    sent = select(Append, node.step(LearnerSeen(-2, has_new_disk=True)), to=-2)
    assert [message.prev_index for message in sent] == [1]
    sent = select(Append, node.step(AppendRefused(-2, 1, node.status.term, 1, 0, 0)), to=-2)
    assert [(message.prev_index, len(message.entries)) for message in sent] == [(0, 1)]


def test_a_silent_learner_is_removed_until_it_asks_again():
    node = leading()
    node.step(LearnerSeen(-2), LearnerSeen(-2), LearnerSeen(4), LearnerSeen(-9))
    assert [peer.node for peer in node.status.peers] == [-9, -2, 2, 3]
    for _ in range(node.settings.election_ticks):
        node.step(HeartbeatAck(3, 1, node.status.term, 0))
        node.tick()
    assert node.status.role is Role.LEADER
    assert [peer.node for peer in node.status.peers] == [2, 3]


def test_an_acknowledgment_beyond_the_log_is_ignored():
    node = leading()
    node.ack(2, 3, index=99)
    assert node.status.commit == 1 and [peer.matched for peer in node.status.peers] == [1, 1]
