"""The roles of a Paxos node, each with the data that only this role has.

Every node is also an acceptor and a learner (Paxos Made Simple §2.2). The role describes its part as a proposer.
"""

from typing import ClassVar

from twisted_kv.consensus.paxos.messages import Promise
from twisted_kv.consensus.paxos.progress import Progress
from twisted_kv.consensus.roles import Follower, LeaderBase, Learner, Transfer
from twisted_kv.consensus.types import NOBODY, NodeID, Role

__all__ = ["Candidate", "Follower", "Leader", "Learner", "PreCandidate", "RoleState", "Transfer"]


class PreCandidate:
    """A node that asks whether the others would promise a new ballot, before it starts that ballot.

    Attributes:
        ballot: the ballot that it asks about.
        granted: the nodes that would promise it.
        highest_ballot: the highest ballot that any of the others has promised.
    """

    __slots__ = ("ballot", "granted", "highest_ballot")
    public_role: ClassVar[Role] = Role.CANDIDATE
    leader: ClassVar[NodeID] = NOBODY

    def __init__(self, asked: int, granted: set[NodeID]) -> None:
        self.ballot = asked
        self.granted = granted
        self.highest_ballot = 0


class Candidate:
    """Phase 1: collects promises for its ballot.

    Attributes:
        parts: the received parts of each node's promise, by node and part number.
        promised: the nodes whose promises are complete, including this node once its own promise is saved.
    """

    __slots__ = ("parts", "promised")
    public_role: ClassVar[Role] = Role.CANDIDATE
    leader: ClassVar[NodeID] = NOBODY

    def __init__(self) -> None:
        self.parts: dict[NodeID, dict[int, Promise]] = {}
        self.promised: set[NodeID] = set()


class Leader(LeaderBase[Progress]):
    """Phase 2: proposes in its ballot.

    Attributes:
        barrier: the slot of its no-op. No reads are served until all slots up to it are decided.
        undecided: the nodes that have accepted each undecided slot's entry, in slot order.
    """

    __slots__ = ("barrier", "undecided")

    def __init__(self, node: NodeID, peers: dict[NodeID, Progress], barrier: int) -> None:
        super().__init__(node, peers)
        self.barrier = barrier
        self.undecided: dict[int, set[NodeID]] = {}


RoleState = Follower | Learner | PreCandidate | Candidate | Leader
