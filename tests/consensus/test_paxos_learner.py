"""How a Paxos node learns chosen entries, and catches up."""

import pytest

from tests.consensus.paxos_single_node import START, Node, restored, select, value
from twisted_kv.consensus.paxos.messages import Accept, ChosenAnswer, ChosenRequest, Heartbeat, SlotsCompacted
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import (
    HardState,
    Position,
    Restored,
    SnapshotFailed,
    SnapshotInstalled,
    SnapshotSource,
)


def applied(node):
    return [entry.index for ready in node.readies for entry in ready.committed]


# ── chosen entries ─────────────────────────────────────────────────────────────────────────────────


def test_entries_of_the_leaders_ballot_are_chosen_when_it_says_so():
    """Paxos Made Simple §2.3: a slot has one value per ballot."""
    node = Node(disk=restored(1002, 1002, 1002))
    node.step(Heartbeat(2, 1, 1002, 2, 0, 1))
    assert applied(node) == [1, 2]


def test_entries_of_another_ballot_may_differ_from_the_chosen_ones():
    node = Node(disk=restored(1003, 1003))
    node.step(Heartbeat(2, 1, 2002, 2, 0, 1))
    assert applied(node) == []


def test_entries_after_a_gap_are_applied_when_it_is_filled():
    node = Node()
    node.step(Accept(2, 1, 1002, 0, (value(1, 1002), value(3, 1002))), Heartbeat(2, 1, 1002, 3, 0, 1))
    assert applied(node) == [1]
    node.step(ChosenAnswer(2, 1, 1002, 3, (value(2, 1002),)), Heartbeat(2, 1, 1002, 3, 0, 1))
    assert applied(node) == [1, 2, 3]


# ── missing entries ────────────────────────────────────────────────────────────────────────────────


def test_missing_entries_are_requested_repeatedly():
    node, wait = Node(), 2 * CoreSettings().heartbeat_ticks
    for _ in range(2):
        node.step(Heartbeat(2, 1, 1002, 2, 0, 1))
        assert node.tick(wait) == []
        assert node.tick() == [ChosenRequest(1, 2, 1002, 1)]


def test_chosen_entries_are_sent_one_message_at_a_time():
    settings = CoreSettings(append_bytes_max=80)
    node = Node(disk=restored(*[1002] * 5), settings=settings)
    node.step(Heartbeat(2, 1, 1002, 4, 0, 1))
    (answer,) = node.step(ChosenRequest(3, 1, 0, 1))
    assert answer.chosen == 4 and [entry.index for entry in answer.entries] == [1, 2]
    (answer,) = node.step(ChosenRequest(-3, 1, 0, 4))
    assert [entry.index for entry in answer.entries] == [4]
    assert node.step(ChosenRequest(3, 1, 0, 5)) == []


def test_each_answer_is_followed_by_the_next_request():
    node = Node()
    node.step(Heartbeat(2, 1, 1002, 3, 0, 1))
    assert node.step(ChosenAnswer(2, 1, 1002, 3, (value(1, 1002), value(2, 1002)))) == [ChosenRequest(1, 2, 1002, 3)]
    assert node.step(ChosenAnswer(2, 1, 1002, 3, (value(3, 1002),))) == [] and applied(node) == [1, 2, 3]


def test_a_chosen_value_replaces_another_but_not_an_equal_one():
    """An equal one keeps its ballot, since a checkpoint may refer to it."""
    disk = Restored(HardState(5003), START, (value(1, 5003, b"lost"), value(2, 1001, b"same")))
    node = Node(disk=disk)
    node.step(ChosenAnswer(2, 1, 5003, 2, (value(1, 2002, b"won"), value(2, 2002, b"same"))))
    assert [node.core.slots.get(index) for index in (1, 2)] == [value(1, 2002, b"won"), value(2, 1001, b"same")]
    assert applied(node) == [1, 2]


def test_a_chosen_entry_of_a_higher_ballot_is_also_a_promise():
    """A node that has it takes no part in lower ballots."""
    node = Node()
    node.step(ChosenAnswer(2, 1, 3003, 1, (value(1, 3003),)))
    assert node.readies[-1].hard_state == HardState(3003, 1)


# ── snapshots ──────────────────────────────────────────────────────────────────────────────────────


def test_a_request_for_compacted_entries_leads_to_a_snapshot():
    """Chandra et al., Paxos Made Live §5.1."""
    node = Node(disk=restored(1002, boundary=Position(4, 1002)))
    assert node.step(ChosenRequest(3, 1, 0, 4)) == [SlotsCompacted(1, 3, 1002, Position(4, 1002))]


def test_a_snapshot_is_fetched_once_and_in_the_ballot_of_its_sender():
    """If the state had a higher ballot than the log, the next start would refuse the directory as damaged."""
    node = Node()
    node.step(SlotsCompacted(2, 1, 5003, Position(9, 4002)), SlotsCompacted(3, 1, 5003, Position(9, 4002)))
    (ready,) = [ready for ready in node.readies if ready.fetch]
    assert ready.fetch == SnapshotSource(2, 9, 4002) and ready.hard_state == HardState(5003)
    node.step(SnapshotFailed(), SlotsCompacted(3, 1, 5003, Position(9, 4002)))
    assert node.readies[-1].fetch == SnapshotSource(3, 9, 4002)


def test_no_snapshot_is_fetched_if_nothing_is_missing():
    node = Node(disk=restored(boundary=Position(9, 1002)))
    assert node.step(SlotsCompacted(2, 1, 5003, Position(9, 1002))) == []
    assert not node.readies[-1].fetch and node.status.term == 1002


def test_accepted_entries_after_a_snapshot_are_kept():
    """They may be the last copy of an acknowledged value."""
    node = Node(disk=restored(1002, 1002, 1002))
    node.step(SlotsCompacted(2, 1, 1002, Position(2, 1002)), SnapshotInstalled(2, 1002))
    assert (node.status.applied, node.status.first) == (2, 3) and node.core.slots.get(3)
    node.step(Heartbeat(2, 1, 1002, 3, 0, 1))
    assert applied(node) == [3]


def test_a_snapshot_is_also_a_promise_and_can_fill_a_gap():
    node = Node()
    node.step(ChosenAnswer(2, 1, 1002, 4, (value(3, 1002), value(4, 1002))))
    assert applied(node) == []
    node.step(SnapshotInstalled(2, 5003))
    assert applied(node) == [3, 4] and node.status.term == 5003


@pytest.mark.parametrize("index", [1, 2])
def test_an_outdated_snapshot_changes_nothing(index):
    node = Node(disk=restored(1002, 1002))
    node.step(Heartbeat(2, 1, 1002, 2, 0, 1))
    before = node.status
    node.step(SnapshotInstalled(index, 1002))
    assert node.status == before


def test_no_entries_are_requested_while_a_snapshot_is_fetched():
    node, wait = Node(), 2 * CoreSettings().heartbeat_ticks
    node.step(Heartbeat(2, 1, 1002, 20, 0, 1), SlotsCompacted(2, 1, 1002, Position(9, 1002)))
    assert select(ChosenRequest, node.tick(wait + 1)) == []
    node.step(SnapshotInstalled(9, 1002), Heartbeat(2, 1, 1002, 20, 0, 1))
    assert select(ChosenRequest, node.tick(wait + 1)) == [ChosenRequest(1, 2, 1002, 10)]
