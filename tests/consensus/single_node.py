"""One node of Raft or Paxos; the test sends the messages of its peers."""

from collections.abc import Iterator
from random import Random
from typing import Any, ClassVar

from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import Entry, HardState, Position, Ready, Restored

VOTERS = frozenset({1, 2, 3})
START = Position()
BLANK = Restored()


def restored(*terms: int, term: int = 0, vote: int = 0, boundary: Position = START) -> Restored:
    """Return the state of a disk with one entry per given term after the boundary, and at least the last of these
    terms.
    """
    entries = tuple(Entry(boundary.index + 1 + place, each, (b"x",)) for place, each in enumerate(terms))
    return Restored(HardState(max(term, boundary.term, *terms, 0), vote), boundary, entries)


class Node:
    """A node whose disk always works.

    Attributes:
        make: class of the core.
        core: the core.
        readies: all that were processed.
    """

    make: ClassVar[Any]

    def __init__(
        self,
        node: int = 1,
        voters: frozenset[int] = VOTERS,
        disk: Restored = BLANK,
        settings: CoreSettings | None = None,
        applied: int | None = None,
        seed: int = 1,
    ) -> None:
        self.settings = settings or CoreSettings()
        self.core = self.make(node, voters, disk, Random(seed), applied=applied, settings=self.settings)
        self.readies: list[Ready] = []
        self.settle()

    @property
    def status(self) -> Any:
        return self.core.status()

    def settle(self) -> list[Any]:
        """Process every Ready; return the messages, early ones first."""
        sent: list[Any] = []
        while (ready := self.core.ready()) is not None:
            self.readies.append(ready)
            sent += [*ready.early, *ready.messages]
            self.core.advance(ready)
        return sent

    def step(self, *messages: Any) -> list[Any]:
        """Handle messages or events; return the messages sent."""
        for message in messages:
            self.core.step(message)
        return self.settle()

    def tick(self, count: int = 1) -> list[Any]:
        """Let time pass; return the messages sent."""
        sent = []
        for _ in range(count):
            self.core.tick()
            sent += self.settle()
        return sent

    def time_out(self) -> list[Any]:
        """Let the election timeout end once; return the requests sent."""
        for _ in range(2 * self.settings.election_ticks):
            sent = self.tick()
            if sent:
                return sent
        raise AssertionError("the election timer does not run")


def select[Kind](kind: type[Kind], sent: list[Any], to: int | None = None) -> list[Kind]:
    """Return the messages of one kind, or those of them for one peer."""
    return [message for message in sent if type(message) is kind and to in (None, message.to)]


def nodes_in_every_role(kind: Any, disk: Restored) -> Iterator[Any]:
    """Yield a follower, a learner, a node before and in its campaign, and a leader."""
    yield kind(disk=disk)
    yield kind(node=-1, disk=disk)
    for step in (kind.time_out, kind.campaign, kind.lead):
        node = kind(disk=disk)
        step(node)
        yield node
