"""One Raft node; the test sends the messages of its peers."""

from typing import Any

from tests.consensus.single_node import BLANK, START, VOTERS, restored, select
from tests.consensus.single_node import Node as BaseNode
from twisted_kv.consensus.raft.messages import AppendAck, PreVoteAnswer, VoteAnswer
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.types import Role

__all__ = ["BLANK", "START", "VOTERS", "Node", "restored", "select"]


class Node(BaseNode):
    """A Raft node."""

    make = RaftNode
    core: RaftNode

    def campaign(self) -> list[Any]:
        """Win the pre-vote; return the vote requests."""
        self.time_out()
        voters = sorted(voter for voter in self.core.state.others)
        sent = []
        for voter in voters[: (len(voters) + 1) // 2]:
            term = self.status.term
            sent += self.step(PreVoteAnswer(voter, self.status.node, term, term + 1, True))
        return sent

    def lead(self) -> list[Any]:
        """Win an election; return the first appends."""
        self.campaign()
        sent = []
        for voter in self.core.state.others:
            if self.status.role is not Role.LEADER:
                sent += self.step(VoteAnswer(voter, self.status.node, self.status.term, True))
        assert self.status.role is Role.LEADER
        return sent

    def ack(self, *peers: int, index: int | None = None) -> list[Any]:
        """Let these peers acknowledge all entries, or those up to an index."""
        index = self.status.last if index is None else index
        return self.step(*(AppendAck(peer, self.status.node, self.status.term, index) for peer in peers))
