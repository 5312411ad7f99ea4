"""State that Raft and Paxos nodes share."""

from random import Random
from typing import Any, cast

from twisted_kv.consensus.roles import Follower, Learner
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import DiskFull, NodeID, Position, ReadIndex, SaveStalled, SnapshotSource


class CoreState[R]:
    """The state of one node, which each core extends.

    Attributes:
        node: this node's number, which is negative for a learner. ``voters`` are all voting members, and ``others`` are
            all voters but this node.
        role: one of the core's roles.
        commit: the index up to which all entries are committed and stored on this node.
        applied: the index of the last applied entry.
        known_commit: the highest commit index received. This node may be missing the entries.
        lost_index: the highest index that this node has acknowledged but no longer has, or 0.
        elapsed: the number of ticks since the election timer was reset. It fires at ``timeout``.
        needed: an entry that this node must have to campaign.
        disk_problem: the event that reported a stalled or full disk, or None if the disk works.
        fetching: the snapshot being fetched. No entries are accepted meanwhile.
        new_fetch: the same snapshot, until a ``Ready`` has returned it.
        outbox, confirmed_reads: the messages and reads for the next ``Ready``.
    """

    __slots__ = (
        "applied",
        "commit",
        "confirmed_reads",
        "disk_problem",
        "elapsed",
        "fetching",
        "known_commit",
        "lost_index",
        "needed",
        "new_fetch",
        "node",
        "others",
        "outbox",
        "random",
        "role",
        "settings",
        "timeout",
        "voters",
    )

    def __init__(
        self,
        node: NodeID,
        voters: frozenset[NodeID],
        random: Random,
        applied: int,
        settings: CoreSettings,
        needed: Position,
    ) -> None:
        self.node = node
        self.voters = voters
        self.others = tuple(sorted(voters - {node}))
        self.settings = settings
        self.needed = needed
        self.random = random
        self.role: R = cast(R, Follower() if node in voters else Learner())
        self.applied = self.commit = self.known_commit = applied
        self.lost_index = 0
        self.disk_problem: SaveStalled | DiskFull | None = None
        self.fetching: SnapshotSource | None = None
        self.new_fetch: SnapshotSource | None = None
        self.outbox: list[Any] = []
        self.confirmed_reads: list[ReadIndex] = []
        self.elapsed = 0
        self.timeout = 0
        self.reset_election_timer()

    @property
    def current_term(self) -> int:
        """The term; for Paxos, the promised ballot."""
        raise NotImplementedError

    @property
    def first(self) -> int:
        """The index of the first entry that is not compacted."""
        raise NotImplementedError

    @property
    def last(self) -> int:
        """The index of the last entry."""
        raise NotImplementedError

    @property
    def has_needed(self) -> bool:
        """Whether this node has committed the entry ``needed``, which it must have in order to campaign."""
        return self.commit >= self.needed.index

    @property
    def leader(self) -> NodeID:
        """The leader of the current term, or NOBODY."""
        role: Any = self.role
        leader: NodeID = role.leader
        return leader

    def reset_election_timer(self) -> None:
        """Reset the election timer with a new random timeout (Raft §5.2), so that candidates rarely compete.

        The only voter of a group need not wait.
        """
        ticks = self.settings.election_ticks
        self.elapsed = 0
        self.timeout = ticks + int(self.random.random() * ticks) if self.others else 1
