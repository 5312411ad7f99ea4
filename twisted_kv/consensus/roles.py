"""Roles that Raft and Paxos share. Each holds the data that only this role has."""

from typing import ClassVar

from twisted_kv.consensus.progress import PeerProgress
from twisted_kv.consensus.read_index import ReadQueue
from twisted_kv.consensus.trailing import TrailingVoters
from twisted_kv.consensus.types import NOBODY, NodeID, Role


class Follower:
    """A node that accepts entries from ``leader``, or from the next elected leader if that is NOBODY."""

    __slots__ = ("leader",)
    public_role: ClassVar[Role] = Role.FOLLOWER

    def __init__(self, leader: NodeID = NOBODY) -> None:
        self.leader = leader


class Learner:
    """A node that replicates the log like a follower, but never votes or campaigns, and is in no quorum."""

    __slots__ = ("leader",)
    public_role: ClassVar[Role] = Role.LEARNER

    def __init__(self, leader: NodeID = NOBODY) -> None:
        self.leader = leader


class Transfer:
    """A leadership transfer (Ongaro's thesis §3.10).

    Attributes:
        to: the next leader.
        ticks: the number of ticks since the transfer started.
        was_sent: whether the next leader was asked to campaign.
    """

    __slots__ = ("ticks", "to", "was_sent")

    def __init__(self, to: NodeID) -> None:
        self.to = to
        self.ticks = 0
        self.was_sent = False


class LeaderBase[P: PeerProgress]:
    """The state that Raft and Paxos leaders have in common.

    Attributes:
        leader: this node's number.
        peers: the progress of each other voter and each learner, by number.
        reads: the reads to confirm.
        trailing: the voters that calls do not wait for.
        batch, batch_bytes: the commands for the next entry, and their size.
        beat_ticks: the number of ticks since the last heartbeats.
        transfer: the current leadership transfer, during which commands are rejected.
    """

    __slots__ = ("batch", "batch_bytes", "beat_ticks", "leader", "peers", "reads", "trailing", "transfer")
    public_role: ClassVar[Role] = Role.LEADER

    def __init__(self, node: NodeID, peers: dict[NodeID, P]) -> None:
        self.leader = node
        self.peers = peers
        self.reads = ReadQueue()
        self.trailing = TrailingVoters()
        self.batch: list[bytes] = []
        self.batch_bytes = 0
        self.beat_ticks = 0
        self.transfer: Transfer | None = None
