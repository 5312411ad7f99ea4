"""The values that a consensus core takes and returns, which are the same for Raft and Paxos.

Paxos maps to Raft's terms: ``HardState.term`` is the promised ballot, ``Entry.index`` the slot, and ``Entry.term`` the
ballot in which the entry was accepted. Both cores can therefore share the log store, the driver and the contract tests.
"""

import enum
from typing import Annotated, Any

import msgspec

NodeID = int
"""A member's number, from 1. A member that lost its disk returns as ``-node``, a learner that never votes."""

NOBODY: NodeID = 0

WireInt = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
"""A term, index or round in a message. The limit leaves room for its successor in SQLite's 64-bit integers."""


class Role(enum.Enum):
    """A replica's role. A ``LEARNER`` follows, but never votes or campaigns, and no quorum counts it."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "copy"
    COPY = LEARNER  # the role's name in format 1


class NotLeader(Exception):
    """Raised by ``propose`` and ``read`` on a replica that does not lead.

    Attributes:
        leader: the node to ask instead, or NOBODY.
    """

    def __init__(self, leader: NodeID = NOBODY) -> None:
        super().__init__(leader)
        self.leader = leader


class InvariantViolated(AssertionError):
    """A safety property of a consensus core does not hold.

    Attributes:
        name: the name of the property, such as "Log Matching".
    """

    def __init__(self, name: str, text: str) -> None:
        super().__init__(f"{name}: {text}")
        self.name = name


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """One log entry. A leader opens its term with an entry without commands, a no-op (Raft §8)."""

    index: int
    term: int
    commands: tuple[bytes, ...] = ()


def entry_bytes(entry: Entry) -> int:
    """Return an upper estimate of the bytes that an entry takes on the wire.

    >>> entry_bytes(Entry(1, 1, (b"four", b"three")))
    51
    """
    commands = entry.commands
    return 32 + 5 * len(commands) + sum(map(len, commands))


class HardState(msgspec.Struct, frozen=True, array_like=True):
    """The state other than the entries that must survive a crash.

    Attributes:
        term: the current term, or for Paxos, the promised ballot.
        vote: the node voted for in this term. Paxos has no votes, and instead stores the slot up to which all slots are
            chosen, so that a restart need not determine that again.
    """

    term: int = 0
    vote: NodeID = NOBODY


class Position(msgspec.Struct, frozen=True, array_like=True):
    """The index and term of a committed entry."""

    index: int = 0
    term: int = 0


class Restored(msgspec.Struct, frozen=True):
    """The state that the log store returns at startup.

    Attributes:
        hard_state: the last saved hard state.
        boundary: the last compacted entry. It and all earlier entries are committed and in the data file.
        entries: the entries after the boundary, in order. A Paxos log may have gaps.
        epoch_start: the entry that last changed the voters. It was committed by a majority of the previous epoch.
        previous_start: the entry that started the previous epoch.
        unsaved_from: the first index whose entry is in a core but not yet on disk, or 0 if all are saved.
        reported: an entry that other nodes know to be committed. A node without it must not lead, because it is behind
            or its directory was restored from an older copy.
    """

    hard_state: HardState = HardState()
    boundary: Position = Position()
    entries: tuple[Entry, ...] = ()
    epoch_start: Position = Position()
    previous_start: Position = Position()
    unsaved_from: int = 0
    reported: Position = Position()


class Ticket(msgspec.Struct, frozen=True):
    """The position that a proposed command will have in the log if it is committed.

    Attributes:
        term, index: the term and index of its entry. If an entry of another term is committed at this index, the
            command is lost.
        position: the command's index within the entry.
    """

    term: int
    index: int
    position: int


class ReadIndex(msgspec.Struct, frozen=True):
    """A confirmed read, which can be answered once ``index`` is applied."""

    token: int
    index: int


class SnapshotSource(msgspec.Struct, frozen=True):
    """The peer to fetch a snapshot from, because its log no longer holds the entries that are missing here.

    Attributes:
        index, term: the snapshot must cover at least this entry.
    """

    peer: NodeID
    index: int
    term: int


class SoftState(msgspec.Struct, frozen=True):
    """The role, term and leader, as this replica sees them."""

    role: Role
    term: int
    leader: NodeID


class Ready(msgspec.Struct, frozen=True):
    """Work for the caller, in this order: send ``early``, save, send ``messages``, apply, answer reads.

    Attributes:
        soft_state: set if the role, term or leader changed. After losing leadership, the caller must fail the pending
            proposals and reads.
        hard_state: the hard state to save, or None if it is unchanged.
        cut: the index from which to delete all saved entries before ``entries`` are saved, or None to delete nothing.
        entries: the entries to save, replacing any entries with the same index.
        early: messages that may be sent before the save.
        messages: messages that may be sent only after the save is durable.
        committed: the entries to apply, in order and without gaps. They must wait for the save unless
            ``can_apply_first`` is true.
        reads: confirmed reads.
        fetch: a snapshot to fetch from a peer. The caller responds with ``SnapshotInstalled`` or ``SnapshotFailed``.
        lost_index: the highest index that this replica has acknowledged but is missing from its log, or 0. If it is
            set, the disk was reset to an earlier state, and the replica must stop.
    """

    soft_state: SoftState | None = None
    hard_state: HardState | None = None
    cut: int | None = None
    entries: tuple[Entry, ...] = ()
    early: tuple[Any, ...] = ()
    messages: tuple[Any, ...] = ()
    committed: tuple[Entry, ...] = ()
    reads: tuple[ReadIndex, ...] = ()
    fetch: SnapshotSource | None = None
    lost_index: int = 0

    @property
    def must_save(self) -> bool:
        """Whether anything has to be written to disk."""
        return self.hard_state is not None or self.cut is not None or bool(self.entries)

    @property
    def can_apply_first(self) -> bool:
        """Whether committed entries can be applied, and reads served, before this Ready is saved to disk.

        This is true if the save only appends log entries, all of which come after the committed entries.
        """
        if not self.entries or self.hard_state is not None or self.cut is not None:
            return False
        return not self.committed or self.committed[-1].index < min([entry.index for entry in self.entries])


class PeerStatus(msgspec.Struct, frozen=True):
    """Another member, as its leader sees it.

    Attributes:
        matched: the highest index that the member is known to have saved.
        active: whether it answered within the last election timeout.
    """

    node: NodeID
    matched: int
    voter: bool
    active: bool


class CoreStatus(msgspec.Struct, frozen=True):
    """A replica's state for operators and tests, read without a quorum.

    Attributes:
        known_commit: the highest commit index received. This replica may be missing the entries.
        fetching: whether the replica is waiting for a snapshot.
        silent_ticks: the number of ticks since a leader's last message, or 0 on the leader.
        up_to_date: whether a leader is known, and everything committed before its election is applied.
    """

    node: NodeID
    role: Role
    term: int
    leader: NodeID
    commit: int
    applied: int
    last: int
    first: int
    voter: bool
    peers: tuple[PeerStatus, ...] = ()
    known_commit: int = 0
    fetching: bool = False
    silent_ticks: int = 0
    up_to_date: bool = False

    @property
    def behind(self) -> int | None:
        """The number of entries known to be committed but not applied here, or None while a snapshot is fetched."""
        return None if self.fetching else max(0, self.known_commit - self.applied)


# Local events: passed to step() like messages, but never sent.


class SaveStalled(msgspec.Struct, frozen=True):
    """The oldest save has lasted an election timeout, so the node must step down and not campaign until it ends."""


class SaveResumed(msgspec.Struct, frozen=True):
    """Saves succeed again, after ``SaveStalled`` or ``DiskFull``."""


class DiskFull(msgspec.Struct, frozen=True):
    """The disk has no room for entries, so the node must not lead, campaign or vote until ``SaveResumed``."""


class SnapshotInstalled(msgspec.Struct, frozen=True):
    """A snapshot at this index and term is durable, and the log store begins after it."""

    index: int
    term: int


class SnapshotFailed(msgspec.Struct, frozen=True):
    """The snapshot could not be fetched, so the node waits for the next offer."""


class TransferLeadership(msgspec.Struct, frozen=True):
    """Transfer leadership to node ``to``, or to the most up-to-date voter if NOBODY (thesis §3.10)."""

    to: NodeID = NOBODY


class LearnerSeen(msgspec.Struct, frozen=True):
    """Asks the leader to replicate to a learner, which is a member that is new or has lost its disk.

    Attributes:
        node: the member's negated number.
        has_new_disk: whether it lost its disk again, so that it has none of the entries that it acknowledged.
    """

    node: NodeID
    has_new_disk: bool = False


class PeerUnreachable(msgspec.Struct, frozen=True):
    """The connection to this peer broke, so messages in flight are lost, and the peer may be down."""

    node: NodeID


class AnswerLate(msgspec.Struct, frozen=True):
    """A follower is later than usual, so the leader should ask the trailing voters too (consensus/trailing)."""


class FollowerReading(msgspec.Struct, frozen=True):
    """A follower is answering reads, so the leader should hold no entries back for a while."""
