"""Each check that concerns all nodes together detects its violation."""

from twisted_kv.consensus.types import Entry, HardState, Position
from twisted_kv.simulation.cores.model_checker.core_adapters import CoreView, Disk, PaxosAdapter, RaftAdapter
from twisted_kv.simulation.cores.model_checker.history import (
    ConsensusHistory,
    DurableEntries,
    TermLeader,
    durable_entries,
    find_lost_entry,
    find_node_violation,
    update_history,
)

ONE, TWO = Entry(1, 1), Entry(2, 1, (b"1",))
START = Position()
RAFT, PAXOS = RaftAdapter(), PaxosAdapter()


def view(*entries: Entry, leads: bool = False, term: int = 1, commit: int = 0, boundary: Position = START) -> CoreView:
    return CoreView(leads, term, commit, boundary, entries)


def test_election_safety() -> None:
    past, problem = update_history(RAFT, ConsensusHistory(), 1, view(leads=True), 0, ())
    assert past.leaders == (TermLeader(1, 1),) and problem == ""
    assert update_history(RAFT, past, 1, view(leads=True), 0, ()) == (past, "")
    assert update_history(RAFT, past, 2, view(leads=True), 0, ())[1].startswith(
        "election safety: 1 and 2 both led term 1"
    )


def test_committed_entries_are_recorded() -> None:
    past, problem = update_history(RAFT, ConsensusHistory(), 1, view(ONE, TWO, term=3, commit=2), 2, ())
    assert (past.committed, past.commit_terms, past.read_index_min, problem) == ((ONE, TWO), (3, 3), 2, "")
    assert update_history(RAFT, past, 2, view(ONE, commit=3), 0, ())[1].startswith("state machine safety: ")


def test_state_machine_safety() -> None:
    past = ConsensusHistory(committed=(ONE, TWO), commit_terms=(1, 1))
    assert find_node_violation(past, 2, view(ONE, TWO, commit=2)) == ""
    assert find_node_violation(past, 2, view(ONE, Entry(2, 2), commit=1)) == ""
    assert find_node_violation(past, 2, view(ONE, Entry(2, 2), commit=2)).startswith("state machine safety: ")
    assert find_node_violation(past, 2, view(boundary=Position(2, 1), commit=2)) == ""
    assert find_node_violation(past, 2, view(boundary=Position(2, 2), commit=2)).startswith("state machine safety: ")


def test_leader_completeness() -> None:
    past = ConsensusHistory(committed=(ONE, TWO), commit_terms=(1, 3))
    assert find_node_violation(past, 2, view(ONE, leads=True, term=2)) == ""
    assert find_node_violation(past, 2, view(ONE, leads=True, term=3)).startswith("leader completeness: 2 leads term 3")
    assert find_node_violation(past, 2, view(ONE, TWO, leads=True, term=3)) == ""


def test_chosen_values_may_have_any_ballot() -> None:
    """And slots before them may be missing, because each slot is decided separately."""
    past, problem = update_history(PAXOS, ConsensusHistory(), 1, view(ONE, TWO, commit=2), 0, ())
    assert problem == "" and past.committed == (Entry(1, 0), Entry(2, 0, (b"1",)))
    again = Entry(2, 7, (b"1",))
    assert find_node_violation(past, 2, view(ONE, again, leads=True, term=7, commit=2)) == ""
    assert find_node_violation(past, 2, view(again, boundary=Position(1, 7), commit=2)) == ""
    assert find_node_violation(past, 2, view(ONE, Entry(2, 7, (b"2",)), commit=2)).startswith("state machine safety: ")
    disks = Disk(entries=(ONE,)), Disk(entries=(again,)), Disk(entries=(ONE, again))
    assert find_lost_entry(past, [durable_entries(past, disk) for disk in disks]) == ""
    assert find_lost_entry(past, [durable_entries(past, disk) for disk in (Disk(), *disks[:2])]).startswith(
        "committed never lost: 1/"
    )


def test_committed_entries_are_on_a_majority_of_the_disks() -> None:
    past = ConsensusHistory(committed=(ONE, TWO), commit_terms=(1, 1))
    kept = [
        durable_entries(past, disk) for disk in (Disk(entries=(ONE, TWO)), Disk(HardState(), Position(2, 1)), Disk())
    ]
    assert kept == [
        DurableEntries(0, frozenset({1, 2})),
        DurableEntries(2, frozenset()),
        DurableEntries(0, frozenset()),
    ]
    assert find_lost_entry(past, kept) == ""
    assert find_lost_entry(
        past, [DurableEntries(2, frozenset()), DurableEntries(0, frozenset({1})), DurableEntries(1, frozenset())]
    ).startswith("committed never lost: 2/1")


def test_a_read_returns_what_was_acknowledged_or_read_before() -> None:
    past = ConsensusHistory(read_index_min=2, reads=((1, 2), (2, 0)))
    later, problem = update_history(RAFT, past, 1, view(), 0, ((1, 3),))
    assert problem == "" and later.read_index_min == 3 and later.reads == ((2, 0),)
    assert update_history(RAFT, past, 1, view(), 0, ((1, 1),))[1].startswith("read linearizability: ")
