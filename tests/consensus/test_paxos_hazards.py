"""Known bugs of consensus implementations, one schedule each for Paxos, since random tests may miss them for thousands
of runs.

The table "Hazards" in tests/RULES.md lists the tests of each bug. Its items 4 and 10 to 13 concern logs without
gaps; ``test_paxos_acceptor``, ``test_paxos_election`` and ``test_paxos_learner`` have the rules for slots instead.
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
from tests.consensus.paxos_single_node import VOTERS, Node, restored, select
from tests.consensus.scripted_group import PaxosGroup
from twisted_kv.consensus.paxos import node as node_module
from twisted_kv.consensus.paxos.messages import (
    Accept,
    Accepted,
    BallotRefused,
    ChosenAnswer,
    Heartbeat,
    HeartbeatAck,
    Prepare,
    PrePromiseAnswer,
    PrePromiseRequest,
    Promise,
    SlotsCompacted,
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

START = Position()


def leading(voters=VOTERS, disk=None):
    """Return a leader whose barrier is decided."""
    node = Node(voters=voters, disk=disk or restored())
    node.lead()
    node.ack(*node.others)
    return node


def reads(node):
    return [read for ready in node.readies for read in ready.reads]


# ── ballots and leadership ─────────────────────────────────────────────────────────────────────────


def test_promises_and_prepare_requests_follow_their_save():
    """Paxos Made Simple §2.5."""
    acceptor = Node()
    acceptor.core.step(Prepare(2, 1, 1002, 1, False))
    ready = acceptor.core.ready()
    assert ready.hard_state == HardState(1002) and not ready.early and select(Promise, list(ready.messages))

    proposer = Node()
    proposer.time_out()
    proposer.core.step(proposer.pre_promise_answer(2))
    ready = proposer.core.ready()
    assert ready.hard_state == HardState(1001) and not ready.early and len(select(Prepare, list(ready.messages))) == 2


def test_the_own_promise_counts_only_after_its_save():
    """Otherwise a node could lead with one other promise, crash, and start the ballot again."""
    node = Node()
    node.time_out()
    node.core.step(node.pre_promise_answer(2))
    ready = node.core.ready()
    node.core.step(node.promise(2))
    assert node.status.role is Role.CANDIDATE
    node.core.advance(ready)
    assert node.status.role is Role.LEADER


def test_a_restart_keeps_the_promise_and_starts_no_ballot_twice():
    node = Node(disk=restored(term=3001))
    assert node.step(Prepare(2, 1, 2002, 1, False)) == [BallotRefused(1, 2, 3001)]
    assert {prepare.ballot for prepare in select(Prepare, node.campaign())} == {4001}


def test_compaction_snapshot_and_restart_keep_the_promise():
    node = Node(disk=restored(*[6003] * 3))
    node.step(Heartbeat(3, 1, 6003, 3, 0, 1))
    node.core.compact(2)
    node.step(SlotsCompacted(2, 1, 5002, Position(9, 5002)), SnapshotInstalled(9, 5002))
    assert not [ready for ready in node.readies if ready.hard_state] and node.status.term == 6003
    assert Node(disk=Restored(HardState(6003), Position(9, 5002))).status.term == 6003


def test_a_pre_vote_saves_nothing_and_its_answer_names_the_ballot():
    """This holds for both sides."""
    node = Node(disk=restored(1002, term=5002))
    assert node.step(PrePromiseRequest(3, 1, 9003)) == [PrePromiseAnswer(1, 3, 5002, 9003, True, 0)]
    node.time_out()
    assert node.status.term == 5002 and not [ready for ready in node.readies if ready.must_save]


def test_promises_count_in_their_ballot_once_per_acceptor_and_from_voters_only():
    node = Node(voters=frozenset({1, 2, 3, 4, 5}))
    node.campaign()
    first = [node.promise(peer) for peer in (2, 3, 4, 5)]
    node.step(first[0], first[0], node.promise(-3), node.promise(9))
    assert node.status.role is Role.CANDIDATE
    node.campaign()
    assert node.step(*first) == [] and node.status.role is Role.CANDIDATE, "promises of the previous ballot"
    node.step(node.promise(4), node.promise(5))
    assert node.status.role is Role.LEADER


def test_an_answer_to_an_earlier_pre_vote_does_not_count():
    node = Node()
    node.time_out()
    before = node.pre_promise_answer(2)
    node.step(Heartbeat(3, 1, 1003, 0, 0, 1))
    node.time_out()
    assert node.step(before) == []
    assert select(Prepare, node.step(node.pre_promise_answer(2)))


@pytest.mark.parametrize(
    "end",
    [
        BallotRefused(2, 1, 9002),
        Heartbeat(2, 1, 9002, 0, 0, 1),
        Prepare(2, 1, 9002, 1, True),
        SlotsCompacted(2, 1, 1001, Position(9, 1001)),
        SaveStalled(),
        DiskFull(),
        "silence",
    ],
    ids=str,
)
def test_the_timer_runs_after_any_end_of_leadership_in_paxos(end):
    node = leading()
    node.tick(3)
    if end == "silence":
        node.tick(node.settings.election_ticks)
    else:
        node.step(end)
    assert node.status.role is Role.FOLLOWER
    state = node.core.state
    assert state.elapsed < state.timeout
    state.disk_problem = state.fetching = None
    assert select(PrePromiseRequest, node.time_out())


def test_a_leader_without_quorum_or_disk_steps_down():
    disconnected, stalled = leading(), leading()
    disconnected.tick(disconnected.settings.election_ticks)
    stalled.step(SaveStalled())
    for node in (disconnected, stalled):
        assert node.status.role is Role.FOLLOWER
        with pytest.raises(NotLeader):
            node.core.propose(b"a")


def test_a_returning_node_cannot_depose_an_active_leader():
    """The leader and its followers answer neither pre-vote nor prepare requests."""
    acceptor = Node()
    acceptor.step(Heartbeat(2, 1, 1002, 0, 0, 1))
    for node in (acceptor, leading()):
        ballot = node.status.term
        assert (
            node.step(Prepare(3, 1, 9003, 1, False), PrePromiseRequest(3, 1, 9003)) == [] and node.status.term == ballot
        )


def test_a_returning_node_leaves_ballot_and_leader_as_they_are():
    check_returning_node(PaxosGroup)


def test_a_member_that_lost_its_disk_never_promises_counts_or_campaigns():
    """The member returns with its negative number."""
    copy = Node(node=-3)
    assert copy.tick(100) == [] and copy.step(Prepare(2, -3, 1002, 1, True), PrePromiseRequest(2, -3, 1002)) == []
    leader = leading()
    leader.step(LearnerSeen(-3))
    leader.core.propose(b"a")
    leader.core.read(1)
    leader.settle()
    ballot = leader.status.term
    leader.step(Accepted(-3, 1, ballot, (2,), 2), HeartbeatAck(-3, 1, ballot, 9, 2, 0))
    assert leader.status.commit == 1 and not reads(leader)
    for _ in range(leader.settings.election_ticks):
        leader.step(HeartbeatAck(-3, 1, ballot, 0, 2, 0))
        leader.tick()
    assert leader.status.role is Role.FOLLOWER, "a learner counted for the quorum"


# ── accepting and deciding ─────────────────────────────────────────────────────────────────────────


def test_answers_to_an_earlier_leadership_change_nothing():
    """Node 1 leads twice; answers of the first time arrive in the second."""
    node = leading()
    for _ in range(3):
        node.core.propose(b"a")
        node.settle()
    first, last = node.status.term, node.status.last
    node.step(BallotRefused(2, 1, first + 1))
    node.lead()
    assert node.status.term > first + 1
    node.step(Accepted(2, 1, first, (last,), last), HeartbeatAck(3, 1, first, 9, last, last))
    assert [peer.matched for peer in node.status.peers] == [0, 0] and node.status.commit == 1


def test_saves_of_an_earlier_ballot_do_not_count_in_a_later_one():
    """A save ends after leadership was lost and a new campaign has begun."""
    node = leading()
    node.core.propose(b"a")
    ready = node.core.ready()
    node.core.step(BallotRefused(2, 1, 5002))
    state = node.core.state
    state.elapsed = state.timeout
    node.core.tick()
    node.core.step(node.pre_promise_answer(2))
    assert node.status.term == 6001
    node.core.advance(ready)
    node.core.step(node.promise(2))
    assert node.status.role is Role.CANDIDATE, "its promise of 6001 is not saved"
    node.settle()
    assert node.status.role is Role.LEADER and node.status.commit == 1, (
        "and it alone cannot decide slot 2 in ballot 6001"
    )


def test_a_slot_saved_in_an_earlier_ballot_does_not_count_in_this_one():
    """The node leads again, with promises of two others, before its earlier save ends."""
    node = leading()
    node.core.propose(b"a")
    ready = node.core.ready()
    state = node.core.state
    node.core.step(BallotRefused(2, 1, 5002))
    state.elapsed = state.timeout
    node.core.tick()
    node.core.step(node.pre_promise_answer(2))
    node.core.step(node.promise(2))
    node.core.step(node.promise(3))
    assert node.status.role is Role.LEADER
    node.core.advance(ready)
    assert state.role.undecided == {2: set(), 3: set()}


def test_the_leaders_own_acceptance_counts_only_after_its_save():
    node = leading()
    node.core.propose(b"a")
    ready = node.core.ready()
    node.core.step(Accepted(2, 1, node.status.term, (2,), 2))
    assert node.status.commit == 1
    node.core.advance(ready)
    assert node.status.commit == 2


def test_the_leader_applies_a_slot_only_after_its_own_save():
    """The other two decide the slot without it."""
    node = leading()
    node.core.propose(b"a")
    ready = node.core.ready()
    node.core.step(Accepted(2, 1, 1001, (2,), 2))
    node.core.step(Accepted(3, 1, 1001, (2,), 2))
    assert node.status.commit == 2 and ready.committed == ()
    node.core.advance(ready)
    assert node.core.ready().committed == (Entry(2, 1001, (b"a",)),)


def test_acceptances_in_answers_to_heartbeats_do_not_count():
    """An answer to a heartbeat may be sent before the save, so what it lists as accepted decides nothing."""
    node = leading()
    node.core.propose(b"a")
    node.settle()
    node.step(*(HeartbeatAck(peer, 1, 1001, 0, 2, 0) for peer in (2, 3)))
    assert node.status.commit == 1


def test_entries_in_the_checkpoint_are_not_applied_again():
    node = Node(disk=restored(1002, 1002, boundary=Position(3, 1002)), applied=4)
    node.step(Heartbeat(2, 1, 1002, 5, 0, 1))
    assert [entry.index for ready in node.readies for entry in ready.committed] == [5]


def test_installing_a_snapshot_keeps_later_slots():
    """This acceptor belongs to the quorum that decided slot 12, and may have the last copy of its value."""
    decided = Entry(12, 1002, (b"acknowledged",))
    node = Node()
    node.step(Accept(2, 1, 1002, 0, (decided,)))
    node.step(SlotsCompacted(2, 1, 1002, Position(9, 1002)), SnapshotInstalled(9, 1002))
    (promise,) = node.step(Prepare(3, 1, 2003, 1, True))
    assert isinstance(promise, Promise)
    assert (promise.entries, promise.boundary) == ((decided,), Position(9, 1002))


# ── reads ──────────────────────────────────────────────────────────────────────────────────────────


def test_a_new_leader_confirms_no_read_before_its_barrier_is_decided():
    """Until then, an earlier leader may have acknowledged more than this one knows."""
    node = Node()
    node.lead(Entry(1, 7, (b"a",)), Entry(2, 7, (b"b",)))
    node.core.read(7)
    assert not select(Heartbeat, node.settle())
    node.step(Accepted(2, 1, 1001, (1, 2), 2), *(HeartbeatAck(peer, 1, 1001, 9, 2, 0) for peer in (2, 3)))
    assert node.status.commit == 2 and not reads(node)
    (beat, _) = select(Heartbeat, node.ack(2))
    node.step(HeartbeatAck(2, 1, 1001, beat.round, 3, 0))
    assert reads(node) == [ReadIndex(7, 3)]


def test_an_answer_to_a_heartbeat_sent_before_the_read_confirms_nothing_in_paxos():
    """The answer is on its way when the read arrives."""
    node = leading()
    beats = select(Heartbeat, node.tick(node.settings.heartbeat_ticks))
    late = [HeartbeatAck(beat.to, 1, beat.ballot, beat.round, 1, 0) for beat in beats]
    node.core.read(7)
    asked = select(Heartbeat, node.settle())
    node.step(*late, *late)
    assert not reads(node)
    node.step(HeartbeatAck(2, 1, asked[0].ballot, asked[0].round, 1, 0))
    assert reads(node) == [ReadIndex(7, 1)]


def test_waiting_reads_are_lost_with_the_leadership():
    """This is so even if the same node leads again."""
    node = leading()
    node.core.read(1)
    (beat, _) = select(Heartbeat, node.settle())
    node.step(BallotRefused(2, 1, 9002))
    node.lead()
    node.ack(2, 3)
    node.step(HeartbeatAck(2, 1, beat.ballot, beat.round, 1, 0), HeartbeatAck(2, 1, node.status.term, 99, 1, 0))
    assert not reads(node)


def test_there_are_no_lease_reads_and_no_clock():
    node = leading()
    node.step(*(HeartbeatAck(peer, 1, 1001, 0, 1, 0) for peer in (2, 3)))
    node.core.read(1)
    node.settle()
    assert not reads(node)
    for path in Path(node_module.__file__).parent.glob("*.py"):
        imports = [each for each in ast.walk(ast.parse(path.read_text())) if isinstance(each, ast.Import)]
        assert not {name.name for each in imports for name in each.names} & {"time", "datetime"}


def test_a_paused_leader_answers_no_stale_read():
    """The leader is stopped with SIGSTOP until another leads. Messages from before cannot confirm its read."""
    node = leading()
    node.core.propose(b"own")
    node.settle()
    node.core.read(1)
    node.step(HeartbeatAck(2, 1, 1001, 0, 1, 0), HeartbeatAck(3, 1, 1001, 0, 1, 0))
    other = Entry(2, 2002, (b"other",))
    assert select(Accepted, node.step(Accept(2, 1, 2002, 1, (other,)))) and node.status.role is Role.FOLLOWER
    node.step(*(HeartbeatAck(peer, 1, 1001, 9, 2, 0) for peer in (2, 3)), Accepted(3, 1, 1001, (2,), 2))
    assert not reads(node)
    node.step(Heartbeat(2, 1, 2002, 2, 0, 1))
    assert node.readies[-1].committed == (other,)


def test_a_node_with_a_full_disk_neither_promises_nor_campaigns():
    node = Node()
    node.step(DiskFull())
    assert node.tick(100) == [] and node.step(Prepare(2, 1, 1002, 1, True)) == []
    node.step(SaveResumed())
    assert select(PrePromiseRequest, node.time_out()) and select(Promise, node.step(Prepare(2, 1, 1002, 1, True)))


# ── whole groups ───────────────────────────────────────────────────────────────────────────────────


def test_an_isolated_paxos_leader_serves_no_stale_read_and_commits_no_write():
    check_paused_leader(PaxosGroup)


def test_the_paxos_core_uses_only_random_random():
    check_random_source(PaxosGroup)


def test_a_transfer_in_a_whole_paxos_group_costs_no_election_timeout():
    check_quick_transfer(PaxosGroup)


def test_a_chosen_value_replaces_one_accepted_earlier():
    """Paxos Made Simple §2.3, P2c."""
    node = Node(disk=Restored(HardState(3003), START, (Entry(1, 1001, (b"never chosen",)),)))
    node.step(ChosenAnswer(2, 1, 3003, 1, (Entry(1, 2002, (b"chosen",)),)))
    assert node.readies[-1].committed == (Entry(1, 2002, (b"chosen",)),)
