"""Rare events of all consensus cores are counted when they happen, and not before."""

import pytest

from tests.simulation.core_harness import PaxosSetup, RaftSetup
from twisted_kv.consensus.types import DiskFull, SaveStalled, SnapshotFailed


@pytest.fixture(params=[RaftSetup, PaxosSetup], ids=["raft", "paxos"])
def node(request):
    return request.param()


def test_a_normal_leadership_has_no_rare_event(node):
    term = node.lead()
    node.receive(node.accepted(term, 1))
    node.observed.propose(b"command")
    node.settle()
    node.receive(node.accepted(term, 2))
    node.observed.read(1)
    node.settle()
    assert node.reached == {}


@pytest.mark.parametrize(
    ("event", "name"), [(SaveStalled(), "leader with a hung disk"), (DiskFull(), "leader with a full disk")]
)
def test_a_leader_whose_disk_hangs_or_is_full(node, event, name):
    node.receive(event)
    assert node.reached == {}
    node = type(node)()
    node.lead()
    node.receive(event)
    assert node.reached == {name: 1}


def test_a_leader_without_answers_steps_down(node):
    node.lead()
    node.tick(20)
    assert node.reached["leader without a quorum"] == 1


def test_answers_to_an_earlier_leadership(node):
    first = node.lead()
    node.tick(20)
    second = node.lead()
    assert second > first
    node.receive(node.late_answer(second, 1))
    assert "answer from an earlier term" not in node.reached
    node.receive(node.late_answer(first, 1))
    assert node.reached["answer from an earlier term"] == 1


def test_early_and_abandoned_reads(node):
    node.lead()
    node.observed.read(1)
    assert node.reached == {"read before the first commit": 1}
    node.tick(20)
    assert node.reached["read abandoned"] == 1


def test_a_failed_snapshot(node):
    node.receive(SnapshotFailed())
    assert node.reached == {"snapshot failed": 1}
