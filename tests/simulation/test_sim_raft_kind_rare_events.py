"""Rare events of Raft. The durability of its promises is tested in test_sim_invariants.py."""

import pytest

from tests.simulation.core_harness import RaftSetup
from twisted_kv.consensus.raft.messages import Append, AppendAck, PreVoteRequest, VoteAnswer, VoteRequest
from twisted_kv.consensus.types import Entry


@pytest.fixture
def node():
    return RaftSetup()


def test_a_candidate_with_a_shorter_log_is_refused(node):
    """Raft §5.4.1."""
    node.receive(Append(2, 1, 1, 0, 0, 0, (Entry(1, 1),)))
    node.tick(9)
    node.receive(VoteRequest(3, 1, 2, 1, 1, True))
    assert node.reached == {}
    node.receive(VoteRequest(3, 1, 3, 0, 0, True))
    assert node.reached == {"vote refused to a shorter log": 1}
    node.tick(9)
    node.receive(PreVoteRequest(3, 1, 4, 0, 0))
    assert node.reached["pre-vote refused"] == 1


def test_an_abandoned_command_can_be_committed_or_overwritten(node):
    """So the outcome of a command is unknown when its leader steps down."""
    term = node.lead()
    node.observed.propose(b"first")
    node.settle()
    entry = node.core.log.entry_at(2)
    node.receive(Append(2, 1, term + 1, 2, entry.term, 2, ()))
    assert node.reached["abandoned command committed"] == 1
    assert "command overwritten" not in node.reached

    other = RaftSetup()
    term = other.lead()
    other.observed.propose(b"first")
    other.settle()
    other.receive(Append(2, 1, term + 1, 0, 0, 2, (Entry(1, term + 1), Entry(2, term + 1))))
    assert other.reached["command overwritten"] == 1
    assert other.reached["log cut on conflict"] == 1
    assert "abandoned command committed" not in other.reached


def test_an_entry_of_an_older_term_is_not_committed_by_counting(node):
    """Raft §5.4.2, Figure 8."""
    node.receive(Append(2, 1, 1, 0, 0, 0, (Entry(1, 1),)))
    node.tick(9)
    term = node.lead()
    node.receive(AppendAck(2, 1, term, 1))
    assert node.reached.get("majority without commitment") == 1
    assert "entry of an older term committed" not in node.reached
    node.receive(AppendAck(2, 1, term, 2))
    assert node.reached["entry of an older term committed"] == 1


def test_a_vote_of_an_earlier_term(node):
    first = node.lead()
    node.tick(20)
    node.receive(VoteAnswer(3, 1, node.lead(), True))
    assert "vote of an earlier term" not in node.reached
    node.receive(VoteAnswer(3, 1, first, True))
    assert node.reached["vote of an earlier term"] == 1
