"""Known bugs of Raft implementations, one schedule each, since random tests may miss them for thousands of runs.

The table "Hazards" in tests/RULES.md lists the tests of each bug.
"""

import ast
from pathlib import Path

import pytest

from tests.consensus.group_hazards import (
    check_paused_leader,
    check_quick_transfer,
    check_random_source,
    check_returning_node,
)
from tests.consensus.raft_single_node import VOTERS, Node, restored, select
from tests.consensus.scripted_group import RaftGroup
from twisted_kv.consensus.raft import node as node_module
from twisted_kv.consensus.raft.messages import (
    Append,
    AppendAck,
    AppendRefused,
    Heartbeat,
    HeartbeatAck,
    NewerTerm,
    PreVoteAnswer,
    PreVoteRequest,
    SnapshotOffer,
    VoteAnswer,
    VoteRequest,
)
from twisted_kv.consensus.types import (
    DiskFull,
    Entry,
    HardState,
    LearnerSeen,
    NotLeader,
    Position,
    ReadIndex,
    Restored,
    Role,
    SaveResumed,
    SaveStalled,
    SnapshotInstalled,
)


def entries(first, *terms):
    return tuple(Entry(first + place, term, (b"n",)) for place, term in enumerate(terms))


def leading(voters=VOTERS, disk=None):
    """Return a leader whose no-op is committed and acknowledged by all."""
    node = Node(voters=voters, disk=disk or restored())
    node.lead()
    node.ack(*node.core.state.others)
    return node


# ── elections and terms ────────────────────────────────────────────────────────────────────────────


def test_votes_and_vote_requests_are_sent_after_their_save():
    """Term and vote are in the same Ready, and the messages follow its save."""
    voter = Node()
    voter.core.step(VoteRequest(2, 1, 5, 0, 0, False))
    ready = voter.core.ready()
    assert ready.hard_state == HardState(5, 2) and not ready.early
    assert ready.messages == (VoteAnswer(1, 2, 5, True),)

    candidate = Node()
    candidate.time_out()
    candidate.core.step(PreVoteAnswer(2, 1, 0, 1, True))
    ready = candidate.core.ready()
    assert ready.hard_state == HardState(1, 1) and not ready.early
    assert len(select(VoteRequest, list(ready.messages))) == 2


def test_a_vote_is_also_saved_if_the_term_is_not_new():
    voter = Node(disk=restored(term=5))
    voter.core.step(VoteRequest(2, 1, 5, 0, 0, False))
    ready = voter.core.ready()
    assert (ready.hard_state, ready.messages) == (HardState(5, 2), (VoteAnswer(1, 2, 5, True),))


def test_the_own_vote_counts_only_once_it_is_durable():
    """Otherwise a node could lead with one other vote, crash, and vote for another candidate."""
    node = Node()
    node.time_out()
    node.core.step(PreVoteAnswer(2, 1, 0, 1, True))
    ready = node.core.ready()
    node.core.step(VoteAnswer(2, 1, 1, True))
    assert node.status.role is Role.CANDIDATE
    node.core.advance(ready)
    assert node.status.role is Role.LEADER


def test_the_vote_is_kept_after_a_restart():
    """No node votes twice in a term."""
    node = Node(disk=restored(term=5, vote=2))
    assert node.step(VoteRequest(3, 1, 5, 99, 5, False)) == [VoteAnswer(1, 3, 5, False)]
    assert node.step(VoteRequest(2, 1, 5, 99, 5, False)) == [VoteAnswer(1, 2, 5, True)]


def test_stepping_down_within_a_term_keeps_the_vote():
    """A node that voted for itself may not vote for another in the same term."""
    candidate = Node()
    candidate.campaign()
    leader = Node()
    leader.lead()
    for node in (candidate, leader):
        term = node.status.term
        node.step(SaveStalled(), SaveResumed())
        assert node.status.role is Role.FOLLOWER and node.status.term == term
        assert select(VoteAnswer, node.step(VoteRequest(3, 1, term, 99, term, False))) == [
            VoteAnswer(1, 3, term, False)
        ]


def test_compaction_snapshot_and_restart_keep_term_and_vote():
    node = Node(disk=restored(1, 1, 1, term=6, vote=3))
    node.step(Heartbeat(2, 1, 6, 3, 0))
    node.core.compact(2)
    node.step(SnapshotOffer(2, 1, 6, 9, 5), SnapshotInstalled(9, 5))
    assert not [ready for ready in node.readies if ready.hard_state]
    assert (node.status.term, node.core.state.vote) == (6, 3)
    again = Node(disk=Restored(HardState(6, 3), Position(9, 5)))
    assert (again.status.term, again.core.state.vote) == (6, 3)


def test_a_pre_vote_changes_nothing_and_its_answer_has_the_requested_term():
    """Neither term nor vote changes, on either side."""
    node = Node(disk=restored(1, term=5, vote=2))
    assert node.step(PreVoteRequest(3, 1, 9, 7, 4)) == [PreVoteAnswer(1, 3, 5, 9, True)]
    assert (node.status.term, node.core.state.vote) == (5, 2)
    assert not [ready for ready in node.readies if ready.must_save]
    node.time_out()
    assert (node.status.term, node.core.state.vote) == (5, 2)
    assert not [ready for ready in node.readies if ready.must_save]


def test_a_stale_term_with_the_longer_log_does_not_deadlock_the_group():
    """Node 1 has the longer log, node 2 the higher term. Each refuses the other at first, then 1 wins."""
    long, high = Node(disk=restored(3, 3)), Node(node=2, disk=restored(3, term=10))
    for _ in range(3):
        for asker, answerer in ((high, long), (long, high)):
            sent = asker.time_out()
            while sent:
                sent = [message for message in sent if message.to == answerer.status.node]
                sent, asker, answerer = answerer.step(*sent), answerer, asker
    assert long.status.role is Role.LEADER and high.status.leader == 1


@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"),
    [(13, 4, True), (12, 4, True), (11, 4, False), (99, 3, False), (1, 5, True)],
)
@pytest.mark.parametrize("ask", [VoteRequest, PreVoteRequest])
def test_logs_are_compared_by_last_term_and_then_by_last_index(ask, last_index, last_term, granted):
    """§5.4.1: this log consists of its boundary (12, 4) only."""
    node = Node(disk=Restored(HardState(6, 0), Position(12, 4)))
    rest = (False,) if ask is VoteRequest else ()
    (answer,) = node.step(ask(2, 1, 7, last_index, last_term, *rest))
    assert answer.granted is granted


def test_votes_count_in_their_term_once_per_voter_and_from_voters_only():
    node = Node(voters=frozenset({1, 2, 3, 4, 5}))
    node.campaign()
    first = node.status.term
    node.step(VoteAnswer(2, 1, first, True), VoteAnswer(2, 1, first, True))
    node.step(VoteAnswer(-3, 1, first, True), VoteAnswer(9, 1, first, True), VoteAnswer(3, 1, first, False))
    assert node.status.role is Role.CANDIDATE
    node.campaign()
    assert node.status.term == first + 1
    node.step(VoteAnswer(3, 1, first, True), VoteAnswer(4, 1, first, True), VoteAnswer(5, 1, first, True))
    assert node.status.role is Role.CANDIDATE, "votes of the previous term"
    node.step(VoteAnswer(3, 1, first + 1, True), VoteAnswer(4, 1, first + 1, True))
    assert node.status.role is Role.LEADER


def test_an_answer_to_an_earlier_pre_vote_does_not_count():
    """A vote for an earlier request does not count for this one."""
    node = Node()
    node.time_out()
    node.step(NewerTerm(3, 1, 4))
    node.time_out()
    assert node.step(PreVoteAnswer(2, 1, 0, 1, True)) == []
    assert select(VoteRequest, node.step(PreVoteAnswer(2, 1, 4, 5, True)))


@pytest.mark.parametrize(
    "end",
    [
        NewerTerm(2, 1, 9),
        Heartbeat(2, 1, 9, 0, 0),
        AppendAck(2, 1, 9, 1),
        SaveStalled(),
        DiskFull(),
        "silence",
    ],
    ids=str,
)
def test_the_timer_runs_after_any_end_of_leadership(end):
    node = leading()
    node.tick(3)
    if end == "silence":
        node.tick(node.settings.election_ticks)
    else:
        node.step(end)
    assert node.status.role is Role.FOLLOWER
    state = node.core.state
    assert state.elapsed < state.timeout
    state.disk_problem = None
    assert select(PreVoteRequest, node.time_out())


def test_a_full_timeout_follows_a_failed_candidacy():
    """A node that has just lost must not campaign again before others can."""
    node = Node()
    node.campaign()
    node.core.state.elapsed = node.core.state.timeout - 1
    node.step(NewerTerm(2, 1, 9))
    assert node.tick(node.settings.election_ticks - 1) == []
    assert select(PreVoteRequest, node.time_out())


def test_a_leader_without_quorum_or_disk_steps_down():
    disconnected, stalled = leading(), leading()
    disconnected.tick(disconnected.settings.election_ticks)
    stalled.step(SaveStalled())
    for node in (disconnected, stalled):
        assert node.status.role is Role.FOLLOWER
        with pytest.raises(NotLeader):
            node.core.propose(b"a")


def test_a_returning_node_cannot_depose_an_active_leader():
    """The leader and its followers ignore the request, including its term."""
    follower = Node(disk=restored(1))
    follower.step(Heartbeat(2, 1, 1, 1, 0))
    for node in (follower, leading()):
        term = node.status.term
        assert node.step(VoteRequest(3, 1, term + 9, 99, term + 8, False), PreVoteRequest(3, 1, term + 9, 99, 9)) == []
        assert node.status.term == term
    follower.tick(follower.settings.election_ticks)
    assert select(VoteAnswer, follower.step(VoteRequest(3, 1, 20, 99, 19, False)))


def test_a_returning_node_leaves_term_and_leader_as_they_are():
    check_returning_node(RaftGroup)


def test_a_member_that_lost_its_disk_never_votes_counts_or_campaigns():
    """The member returns with its negative number."""
    copy = Node(node=-3)
    assert copy.tick(100) == []
    assert copy.step(VoteRequest(2, -3, 5, 9, 4, True), PreVoteRequest(2, -3, 5, 9, 4)) == []
    leader = leading()
    leader.step(LearnerSeen(-3))
    leader.core.propose(b"a")
    leader.core.read(1)
    leader.settle()
    leader.step(AppendAck(-3, 1, leader.status.term, 2), HeartbeatAck(-3, 1, leader.status.term, 9))
    assert leader.status.commit == 1 and not [ready for ready in leader.readies if ready.reads]
    for _ in range(leader.settings.election_ticks):
        leader.step(HeartbeatAck(-3, 1, leader.status.term, 0))
        leader.tick()
    assert leader.status.role is Role.FOLLOWER, "a learner counted for the quorum"


# ── replication and commit ─────────────────────────────────────────────────────────────────────────


def test_only_entries_of_the_own_term_commit_by_counting():
    """Figure 8: a majority has the entry of term 2, but it is committed only with one of term 4."""
    node = Node(disk=restored(1, 2, term=3), voters=frozenset({1, 2, 3, 4, 5}))
    node.lead()
    assert node.status.term == 4
    node.ack(2, 3, index=2)
    assert node.status.commit == 0
    node.ack(2, 3, index=3)
    assert node.status.commit == 3


def test_a_follower_commits_only_up_to_the_end_of_the_append():
    """Later entries may be of another leader."""
    node = Node(disk=restored(1, 1, 1, 1))
    node.step(Append(2, 1, 2, 1, 1, 4, entries(2, 1)))
    assert node.status.commit == 2
    node.step(Append(2, 1, 2, 0, 0, 1, ()))
    assert node.status.commit == 2, "the commit index never decreases"


def test_a_follower_acknowledges_only_entries_that_match_the_leader():
    node = Node(disk=restored(1, 1, 1, 1))
    assert node.step(Append(2, 1, 2, 1, 1, 0, entries(2, 1))) == [AppendAck(1, 2, 2, 2)]
    assert node.step(Append(2, 1, 2, 1, 1, 0, ())) == [AppendAck(1, 2, 2, 1)]


def test_late_and_reordered_appends_truncate_nothing():
    """An older, shorter append of the same leader matches the log, so nothing is truncated."""
    node = Node()
    node.step(Append(2, 1, 2, 0, 0, 0, entries(1, 1, 2, 2, 2)))
    node.step(Append(2, 1, 2, 0, 0, 0, entries(1, 1)), Append(2, 1, 2, 1, 1, 0, ()))
    assert node.status.last == 4 and not [ready for ready in node.readies if ready.cut]


def test_committed_entries_are_never_truncated():
    """Not even by a conflicting message, which no correct leader sends."""
    node = Node(disk=restored(1, 1, 1))
    node.step(Heartbeat(2, 1, 1, 2, 0), Append(3, 1, 5, 0, 0, 0, entries(1, 4, 4, 4)))
    assert [node.core.log.term_at(index) for index in (1, 2, 3)] == [1, 1, 4]
    assert [ready.cut for ready in node.readies if ready.cut] == [3]


def test_a_late_refusal_does_not_move_the_leader_back():
    node = leading()
    node.core.propose(b"a")
    node.settle()
    node.ack(2)
    before = node.core.state.role.peers[2].next
    assert not select(Append, node.step(AppendRefused(2, 1, node.status.term, 1, 0, 0)), to=2)
    assert node.core.state.role.peers[2].next == before


def test_answers_to_an_earlier_leadership_change_nothing():
    """Node 1 leads term 1 and a later one; acknowledgments of term 1 arrive late."""
    node = leading()
    for _ in range(3):
        node.core.propose(b"a")
        node.settle()
    first, last = node.status.term, node.status.last
    node.step(Append(2, 1, first + 1, 1, first, 1, ()))
    node.tick(node.settings.election_ticks)
    node.lead()
    assert node.status.term > first + 1
    node.step(AppendAck(2, 1, first, last), AppendAck(3, 1, first, last), AppendRefused(2, 1, first, 1, 0, 0))
    assert [peer.matched for peer in node.status.peers] == [0, 0] and node.status.commit == 1


def test_an_older_leadership_confirms_no_read():
    """Node 1 leads again and counts rounds from 1, when answers to heartbeats of term 1 arrive."""
    node = leading()
    node.core.read(1)
    node.settle()
    first = node.status.term
    node.step(Append(2, 1, first + 1, 1, first, 1, ()))
    node.tick(node.settings.election_ticks)
    node.lead()
    node.ack(2, 3)
    node.core.read(2)
    node.settle()
    node.readies.clear()
    node.step(HeartbeatAck(2, 1, first, 1), HeartbeatAck(3, 1, first, 1))
    assert [read for ready in node.readies for read in ready.reads] == []
    node.step(HeartbeatAck(2, 1, node.status.term, 1))
    assert [read.token for ready in node.readies for read in ready.reads] == [2]


def test_saves_of_an_earlier_term_do_not_count_in_a_later_one():
    """A save ends after the leadership was lost."""
    node = leading()
    node.core.propose(b"a")
    ready = node.core.ready()
    node.core.step(AppendAck(2, 1, node.status.term, 1))
    node.core.step(Append(3, 1, 9, 1, 1, 1, entries(2, 9)))
    node.core.advance(ready)
    assert node.status.commit == 1 and node.core.log.saved == 1
    following = node.core.ready()
    assert (following.cut, following.entries) == (2, entries(2, 9))


def test_a_late_save_of_the_own_vote_does_not_count():
    """The save of a candidacy in term 1 ends when term 7 has begun."""
    node = Node()
    node.time_out()
    node.core.step(PreVoteAnswer(2, 1, 0, 1, True))
    ready = node.core.ready()
    node.core.step(VoteAnswer(2, 1, 1, True))
    node.core.step(NewerTerm(3, 1, 7))
    node.core.advance(ready)
    assert node.status.role is Role.FOLLOWER and node.status.term == 7


def test_a_saved_candidacy_counts_for_its_own_term_only():
    """The node campaigns again in term 2 before the save of term 1 ends."""
    node = Node()
    node.time_out()
    node.core.step(PreVoteAnswer(2, 1, 0, 1, True))
    ready = node.core.ready()
    for _ in range(2 * node.settings.election_ticks):
        node.core.tick()
    node.core.step(PreVoteAnswer(2, 1, 1, 2, True))
    node.core.step(VoteAnswer(2, 1, 2, True))
    node.core.advance(ready)
    assert (node.status.role, node.status.term) == (Role.CANDIDATE, 2)
    node.settle()
    assert node.status.role is Role.LEADER


def test_the_leaders_own_entries_count_only_after_its_save():
    """Thesis §10.2.1: one follower and an unsaved leader are no majority of three."""
    node = leading()
    node.core.propose(b"a")
    ready = node.core.ready()
    node.core.step(AppendAck(2, 1, node.status.term, 2))
    assert node.status.commit == 1
    node.core.advance(ready)
    assert node.status.commit == 2


def test_the_leader_applies_an_entry_only_after_its_own_save():
    """A node applies only entries that it has saved."""
    node = leading()
    node.core.propose(b"a")
    ready = node.core.ready()
    node.core.step(AppendAck(2, 1, 1, 2))
    node.core.step(AppendAck(3, 1, 1, 2))
    assert node.status.commit == 2 and ready.committed == ()
    node.core.advance(ready)
    assert node.core.ready().committed == (Entry(2, 1, (b"a",)),)


def test_applied_entries_are_not_applied_again_after_a_restart():
    node = Node(disk=restored(1, 1), applied=5)
    assert node.status.commit == 2
    node.step(Append(2, 1, 1, 2, 1, 6, entries(3, 1, 1, 1, 1)))
    applied = [entry.index for ready in node.readies for entry in ready.committed]
    assert applied == [6]


# ── reads ──────────────────────────────────────────────────────────────────────────────────────────


def test_a_new_leader_confirms_no_read_before_its_own_no_op_is_committed():
    """Until then its commit index may be lower than that of an earlier leader."""
    node = Node(disk=restored(1, 1))
    node.lead()
    node.core.read(7)
    assert not select(Heartbeat, node.settle())
    node.step(*(HeartbeatAck(peer, 1, node.status.term, 9) for peer in (2, 3)))
    assert not [ready for ready in node.readies if ready.reads]
    (beat, _) = select(Heartbeat, node.ack(2))
    node.step(HeartbeatAck(2, 1, node.status.term, beat.round))
    assert node.readies[-1].reads == (ReadIndex(7, 3),)


def test_an_answer_to_a_heartbeat_sent_before_the_read_confirms_nothing():
    """The answer is on its way when the read arrives."""
    node = leading()
    beats = select(Heartbeat, node.tick(node.settings.heartbeat_ticks))
    late = [HeartbeatAck(beat.to, 1, beat.term, beat.round) for beat in beats]
    node.core.read(7)
    asked = select(Heartbeat, node.settle())
    node.step(*late, *late)
    assert not [ready for ready in node.readies if ready.reads]
    node.step(HeartbeatAck(2, 1, asked[0].term, asked[0].round))
    assert node.readies[-1].reads == (ReadIndex(7, 1),)


def test_a_read_during_a_round_waits_for_the_next_one():
    """It must return writes that were acknowledged after the first round began."""
    node = leading()
    node.core.read(1)
    (first, _) = select(Heartbeat, node.settle())
    node.core.propose(b"a")
    node.settle()
    node.ack(2)
    node.core.read(2)
    (second, _) = select(Heartbeat, node.settle())
    node.step(HeartbeatAck(2, 1, first.term, first.round))
    assert node.readies[-1].reads == (ReadIndex(1, 1),)
    node.step(HeartbeatAck(2, 1, second.term, second.round))
    assert node.readies[-1].reads == (ReadIndex(2, 2),)


def test_waiting_reads_are_lost_with_the_leadership():
    """Rounds of an earlier leadership confirm nothing, even if the same node leads again."""
    node = leading()
    node.core.read(1)
    (beat, _) = select(Heartbeat, node.settle())
    node.step(NewerTerm(2, 1, 9))
    node.lead()
    node.ack(2, 3)
    node.step(HeartbeatAck(2, 1, beat.term, beat.round), HeartbeatAck(2, 1, node.status.term, 99))
    assert not [ready for ready in node.readies if ready.reads]


def test_one_round_serves_all_reads_of_a_turn():
    """Reads add no entries to the log."""
    node = leading()
    for token in range(50):
        node.core.read(token)
    sent = node.settle()
    assert [type(message) for message in sent] == [Heartbeat, Heartbeat] and node.status.last == 1
    node.step(HeartbeatAck(3, 1, sent[0].term, sent[0].round))
    assert len(node.readies[-1].reads) == 50


@pytest.mark.slow
def test_there_are_no_lease_reads():
    """Although a quorum has just answered, a read waits for its own round. No module of the core imports a clock."""
    node = leading()
    node.step(*(HeartbeatAck(peer, 1, node.status.term, 0) for peer in (2, 3)))
    node.core.read(1)
    node.settle()
    assert not [ready for ready in node.readies if ready.reads]
    for path in Path(node_module.__file__).parent.glob("*.py"):
        names = {
            name.name
            for each in ast.walk(ast.parse(path.read_text()))
            if isinstance(each, ast.Import)
            for name in each.names
        }
        assert not names & {"time", "datetime"}


def test_a_paused_leader_answers_no_stale_read():
    """The leader is stopped with SIGSTOP until another leads. Messages from before cannot confirm its read."""
    node = leading()
    node.core.propose(b"own")
    sent_before = select(Append, node.settle())
    node.core.read(1)
    # It continues with answers to earlier heartbeats of its term, then with an append of the new leader.
    node.step(HeartbeatAck(2, 1, 1, 0), HeartbeatAck(3, 1, 1, 0))
    assert not [ready for ready in node.readies if ready.reads]
    sent = node.step(Append(2, 1, 2, 1, 1, 1, (Entry(2, 2, (b"other",)),)))
    assert select(AppendAck, sent) and node.status.role is Role.FOLLOWER
    node.step(*(HeartbeatAck(peer, 1, 1, 9) for peer in (2, 3)), *(AppendAck(peer, 1, 1, 2) for peer in (2, 3)))
    assert not [ready for ready in node.readies if ready.reads]
    assert [message.entries[0].commands for message in sent_before] == [(b"own",)] * 2
    node.step(Heartbeat(2, 1, 2, 2, 0))
    assert node.readies[-1].committed == (Entry(2, 2, (b"other",)),)


def test_an_isolated_raft_leader_serves_no_stale_read_and_commits_no_write():
    check_paused_leader(RaftGroup)


def test_a_transfer_in_a_whole_group_costs_no_election_timeout():
    check_quick_transfer(RaftGroup)


def test_the_core_uses_only_random_random():
    check_random_source(RaftGroup)
