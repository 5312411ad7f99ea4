"""What checkers and the nemesis need to know about a consensus core.

raft_kind.py and paxos_kind.py describe the two cores. Other code for whole clusters uses no messages or roles of a
core.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, Protocol

import msgspec

from twisted_kv.common.codec import Codec
from twisted_kv.consensus.types import HardState, NodeID
from twisted_kv.simulation.checkers.core_event_coverage import CoreCoverage

MESSAGE_PURPOSES = (
    "promises",  # requests for votes or promises, and their answers
    "promises given",
    "soundings",  # answers to pre-votes
    "entries",
    "answers to entries",
    "entries taken",
    "heartbeats",
    "heartbeats answered",
    "rows and leadership offered",
)
"""Purposes of consensus messages. Each core has messages for all of them."""


class DurableState(msgspec.Struct):
    """The state that a member is known to have saved on disk.

    Attributes:
        term, vote: the last saved term and vote.
        last: index of the last entry.
        term_before: the term before the last save.
        saved: indexes of all saved entries.
        boundary: the data file contains all entries up to this index, all of which were chosen.
    """

    term: int = 0
    vote: int = 0
    last: int = 0
    term_before: int = 0
    saved: set[int] = msgspec.field(default_factory=set)
    boundary: int = 0

    def __str__(self) -> str:
        return f"term {self.term}, a vote for {self.vote} and entries up to {self.last}"


class IInvariants(Protocol):
    """The invariants of one group, across all its members and restarts."""

    def observe(self, nodes: Iterable[Any]) -> None:
        """Check the state of these cores.

        Raises:
            InvariantViolated: its ``name`` is the violated invariant.
        """


class CoreKind(NamedTuple):
    """Describes a kind of consensus core.

    Attributes:
        name: the value of the option ``--consensus``.
        make: creates a core.
        codec: encodes its messages.
        make_invariants: creates the invariants of a group.
        checkers: invariant → checker that reports it.
        term: returns the term of a core's state or of a message.
        vote_in: returns the term of a hard state, and the node that is voted for, or 0.
        is_durable: returns whether everything that a message promises is on disk.
        chained: True if an entry implies all entries before it, as in Raft. An entry then has the same term in all
            logs, and installing a snapshot removes entries that follow another history. False if each slot is
            independent, as in Paxos.
        messages: purpose (``MESSAGE_PURPOSES``) → message types.
        coverage: counts the rare events of one core.
    """

    name: str
    make: Callable[..., Any]
    codec: Codec[tuple[Any, ...]]
    make_invariants: Callable[[], IInvariants]
    checkers: Mapping[str, str]
    term: Callable[[Any], int]
    vote_in: Callable[[HardState], tuple[int, NodeID]]
    is_durable: Callable[[DurableState, Any], bool]
    chained: bool
    messages: Mapping[str, tuple[type, ...]]
    coverage: type[CoreCoverage]
