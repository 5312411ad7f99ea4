"""The roles of a Raft node, each with the data that only this role has.

Source: Raft §5.1, Figure 4; thesis §9.6 (``PreCandidate``), §4.2.1 (non-voting members).
"""

from typing import ClassVar

from twisted_kv.consensus.raft.progress import Progress
from twisted_kv.consensus.roles import Follower, LeaderBase, Learner, Transfer
from twisted_kv.consensus.types import NOBODY, NodeID, Role

__all__ = ["Candidate", "Follower", "Leader", "Learner", "PreCandidate", "RoleState", "Transfer"]


class PreCandidate:
    """A node that asks whether it would win an election, without entering a new term."""

    __slots__ = ("granted",)
    public_role: ClassVar[Role] = Role.CANDIDATE
    leader: ClassVar[NodeID] = NOBODY

    def __init__(self, granted: set[NodeID]) -> None:
        self.granted = granted


class Candidate:
    """A node that has voted for itself in its term, and is collecting votes."""

    __slots__ = ("granted",)
    public_role: ClassVar[Role] = Role.CANDIDATE
    leader: ClassVar[NodeID] = NOBODY

    def __init__(self, granted: set[NodeID]) -> None:
        self.granted = granted


class Leader(LeaderBase[Progress]):
    """The leader of the current term."""

    __slots__ = ()


RoleState = Follower | Learner | PreCandidate | Candidate | Leader
