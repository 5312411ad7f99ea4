"""One Paxos node; the test sends the messages of its peers."""

from typing import Any

from tests.consensus.single_node import BLANK, START, VOTERS, restored, select
from tests.consensus.single_node import Node as BaseNode
from twisted_kv.consensus.paxos.messages import Accepted, PrePromiseAnswer, Promise
from twisted_kv.consensus.paxos.node import PaxosNode
from twisted_kv.consensus.types import Entry, Position, Role

__all__ = ["BLANK", "START", "VOTERS", "Node", "restored", "select", "value"]


def value(index: int, ballot: int, command: bytes = b"a") -> Entry:
    """Return an accepted entry."""
    return Entry(index, ballot, (command,))


class Node(BaseNode):
    """A Paxos node."""

    make = PaxosNode
    core: PaxosNode

    @property
    def others(self) -> tuple[int, ...]:
        return self.core.state.others

    def pre_promise_answer(self, peer: int, granted: bool = True, ballot: int = 0, chosen: int = 0) -> PrePromiseAnswer:
        """Return a peer's answer to the current pre-vote."""
        return PrePromiseAnswer(peer, self.status.node, ballot, self.core.state.role.ballot, granted, chosen)

    def campaign(self) -> list[Any]:
        """Win the pre-vote; return the requests for promises."""
        self.time_out()
        sent: list[Any] = []
        for peer in self.others[: (len(self.others) + 1) // 2]:
            sent += self.step(self.pre_promise_answer(peer))
        return sent

    def promise(self, peer: int, *entries: Entry, chosen: int = 0, forgotten: Position = START) -> Promise:
        """Return a peer's promise of the current ballot, in one part."""
        return Promise(peer, self.status.node, self.status.term, chosen, forgotten, 0, 1, entries)

    def lead(self, *entries: Entry) -> list[Any]:
        """Become the leader; return the first proposals.

        Args:
            entries: accepted by the other nodes.
        """
        self.campaign()
        sent = []
        for peer in self.others:
            if self.status.role is not Role.LEADER:
                sent += self.step(self.promise(peer, *entries))
        assert self.status.role is Role.LEADER
        return sent

    def ack(self, *peers: int, slots: tuple[int, ...] | None = None) -> list[Any]:
        """Let these peers acknowledge all slots, or the given ones."""
        slots = tuple(range(1, self.status.last + 1)) if slots is None else slots
        level = self.status.last
        return self.step(*(Accepted(peer, self.status.node, self.status.term, slots, level) for peer in peers))
