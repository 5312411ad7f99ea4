"""What a voter of two proposes as the end of its epoch, from its log."""

import pytest

from twisted_kv.consensus.types import Entry, HardState, Position, Restored
from twisted_kv.replica.membership.epoch_end import end_alone
from twisted_kv.state_machine.commands import GROUP_COMMANDS, SetMembers
from twisted_kv.state_machine.members import GroupMember, formed_members

TWO = formed_members({1: "a", 2: "b"}, {1: "e1", 2: "e2"}, "group", 2)
WITH_LEARNER = TWO.with_learner(GroupMember(3, "c", "e3"))
OWN = TWO.voters[1]
START = Position(2, 1)
both_cores = pytest.mark.parametrize("is_paxos", [False, True])


def change(index, members):
    return Entry(index, 1, (GROUP_COMMANDS.encode(SetMembers(members)),))


def log(*entries, chosen=2, boundary=0):
    entries = [Entry(each, 1, (b"x",)) if isinstance(each, int) else each for each in entries]
    return Restored(HardState(1001, chosen), Position(boundary, min(boundary, 1)), tuple(entries))


@pytest.mark.parametrize(("is_paxos", "hard_state"), [(False, HardState(2002, 0)), (True, HardState(2002, 4))])
def test_the_whole_log_counts_and_the_other_server_becomes_a_learner(is_paxos, hard_state):
    end = end_alone(OWN, TWO, START, log(1, 2, 3), is_paxos)
    members = end.following.members
    assert (members.epoch, members.voters, members.learners) == (1, (OWN,), (GroupMember(1, "a", "e1", returns=True),))
    assert (end.following.start, end.following.ended_by, end.last) == ((4, hard_state.term), "b", (1, 3))
    assert end.restored.entries[3:] == (Entry(4, hard_state.term, change(4, members).commands),)
    assert (end.restored.hard_state, end.restored.unsaved_from) == (hard_state, 4)


def test_slots_after_a_gap_are_dropped():
    end = end_alone(OWN, TWO, START, log(1, 2, 3, change(5, TWO.without(2)), 6), True)
    assert [entry.index for entry in end.restored.entries] == [1, 2, 3, 4] and end.following.members.voters == (OWN,)


@both_cores
def test_a_log_that_is_compacted_to_its_end(is_paxos):
    end = end_alone(OWN, TWO, START, log(boundary=7, chosen=0), is_paxos)
    assert (end.last, end.following.start[0]) == ((1, 7), 8)


@pytest.mark.parametrize(
    ("is_paxos", "restored"),
    [(False, log(1)), (False, log(1, Entry(2, 0), 3)), (True, log(1, 2, 3, chosen=1)), (True, log(2, 3, chosen=0))],
)
def test_not_without_the_start_of_the_epoch(is_paxos, restored):
    assert end_alone(OWN, TWO, START, restored, is_paxos) is None


@both_cores
def test_a_pending_change_is_the_end(is_paxos):
    three = WITH_LEARNER.with_voter(3)
    end = end_alone(OWN, TWO, START, log(1, 2, change(3, WITH_LEARNER), change(4, three), 5), is_paxos)
    assert (end.following.members, end.following.start) == (three, (4, 1))
    assert [entry.index for entry in end.restored.entries] == [1, 2, 3, 4]
    assert end.restored.hard_state == HardState(1001, 4 if is_paxos else 2)


@both_cores
def test_a_pending_learner_stays(is_paxos):
    end = end_alone(OWN, TWO, START, log(1, 2, change(3, WITH_LEARNER)), is_paxos)
    assert [learner.node for learner in end.following.members.learners] == [1, 3]


@both_cores
def test_not_if_its_own_removal_is_pending(is_paxos):
    assert end_alone(OWN, TWO, START, log(1, 2, change(3, TWO.without(2))), is_paxos) is None
