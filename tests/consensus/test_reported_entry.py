"""Nodes that know of a committed entry, and of which some have older copies of their directories."""

from random import Random

import pytest

from twisted_kv.consensus.paxos.node import PaxosNode
from twisted_kv.consensus.raft.messages import Heartbeat, PreVoteAnswer, PreVoteRequest
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import Entry, HardState, Position, Restored, Role


@pytest.mark.parametrize("make", [RaftNode, PaxosNode])
@pytest.mark.parametrize(
    ("lasts", "leader"),
    [((2, 2, 2), False), ((2, 2, 5), True), ((2,), False), ((5,), True), ((2, 5, 5), True)],
)
def test_only_a_node_with_the_entry_leads(make, lasts, leader):
    log = tuple(Entry(index, 1001, (b"%d" % index,)) for index in range(1, 6))
    voters = frozenset(range(1, len(lasts) + 1))
    nodes = {}
    for node, last in enumerate(lasts, 1):
        disk = Restored(HardState(1001, 0), Position(), log[:last], reported=Position(5, 1001))
        nodes[node] = make(node, voters, disk, Random(node), applied=0)
    committed = {node: [] for node in nodes}
    for _ in range(200):
        for number, node in nodes.items():
            node.tick()
            while (ready := node.ready()) is not None:
                committed[number] += ready.committed
                node.advance(ready)
                for message in (*ready.early, *ready.messages):
                    nodes[message.to].step(message)
    assert any(node.status().role is Role.LEADER for node in nodes.values()) is leader
    for entries in committed.values():
        assert [entry.commands for entry in entries[:5]] == ([entry.commands for entry in log] if leader else [])


def test_a_stale_pre_vote_does_not_make_an_older_copy_ignore_a_good_candidate():
    log = tuple(Entry(index, 1) for index in range(1, 4))
    disk = Restored(HardState(1, 0), Position(), log, reported=Position(5, 1))
    settings = CoreSettings()
    node = RaftNode(1, frozenset(range(1, 6)), disk, Random(1), applied=0, settings=settings)
    node.step(Heartbeat(2, 1, 1, 3, 0))
    for _ in range(settings.election_ticks):
        node.tick()
    node.step(PreVoteRequest(3, 1, 2, 4, 1))
    node.step(PreVoteRequest(4, 1, 2, 5, 1))
    ready = node.ready()
    answers = [each for each in (*ready.early, *ready.messages) if isinstance(each, PreVoteAnswer)]
    assert [(answer.to, answer.granted) for answer in answers] == [(3, False), (4, True)]
