"""Values that a consensus core takes and returns, the same for Raft and Paxos.

Paxos maps to Raft's terms: ``HardState.term`` is the promised ballot, ``Entry.index`` the slot, and ``Entry.term`` the
ballot in which the entry was accepted. So both cores share log store, driver and contract tests.
"""

from __future__ import annotations

import enum
from typing import Annotated, Any

import msgspec

NodeID = int
"""Number of a member, from 1. A member that lost its disk returns as ``-node``, a learner: it never votes."""

NOBODY: NodeID = 0

WireInt = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
"""A term, index or round in a message. The limit leaves room for its successor in SQLite's 64-bit integers."""


class Role(enum.Enum):
    """Role of a replica. A ``LEARNER`` follows, but never votes or campaigns, and no quorum counts it."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "copy"
    COPY = LEARNER  # as the role was called in format 1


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
        name: of the property, such as "Log Matching".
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
    """State besides the entries that must survive a crash.

    Attributes:
        term: current term; for Paxos, the promised ballot.
        vote: the node voted for in this term. Paxos has no votes and stores here up to which slot all are chosen, so
            that a restart need not find out again.
    """

    term: int = 0
    vote: NodeID = NOBODY


class Position(msgspec.Struct, frozen=True, array_like=True):
    """Index and term of a committed entry."""

    index: int = 0
    term: int = 0


class Restored(msgspec.Struct, frozen=True):
    """State that the log store returns at start.

    Attributes:
        hard_state: the last one saved.
        boundary: the last compacted entry; it and all before it are in the data file, and committed.
        entries: the entries after the boundary, ascending; a Paxos log may have gaps.
        epoch_start: the entry that changed the voters last. In the epoch before, it was committed by another majority.
        previous_start: the entry that began the epoch before.
        unsaved_from: entries from here on are in a core, and not yet on disk as they are there; 0: all are.
        reported: an entry that was committed, as others know. A node without it must not lead: its directory was set
            back to an older copy, or it was behind.
    """

    hard_state: HardState = HardState()
    boundary: Position = Position()
    entries: tuple[Entry, ...] = ()
    epoch_start: Position = Position()
    previous_start: Position = Position()
    unsaved_from: int = 0
    reported: Position = Position()


class Ticket(msgspec.Struct, frozen=True):
    """Place of a proposed command in the log, if it is committed.

    Attributes:
        term, index: of its entry. An entry of another term at this index means that the command never will be
            committed.
        position: of the command in the entry.
    """

    term: int
    index: int
    position: int


class ReadIndex(msgspec.Struct, frozen=True):
    """A confirmed read: answer it when ``index`` is applied."""

    token: int
    index: int


class SnapshotSource(msgspec.Struct, frozen=True):
    """The peer to fetch a snapshot from, since its log no longer holds the entries that are missing here.

    Attributes:
        index, term: the snapshot must cover at least this entry.
    """

    peer: NodeID
    index: int
    term: int


class SoftState(msgspec.Struct, frozen=True):
    """Role, term and leader, as this replica sees them."""

    role: Role
    term: int
    leader: NodeID


class Ready(msgspec.Struct, frozen=True):
    """Work for the caller, in this order: send ``early``, save, send ``messages``, apply, answer reads.

    Attributes:
        soft_state: set if role, term or leader changed. After the loss of a leadership, the caller must fail the
            proposals and reads that wait.
        hard_state: to save; None if unchanged.
        cut: delete all saved entries from this index on, before ``entries`` are saved; None: delete nothing.
        entries: to save, replacing entries with the same index.
        early: messages that may be sent before the save.
        messages: messages that may be sent only after the save is durable.
        committed: entries to apply after the save unless ``can_apply_first``, ascending and without gaps.
        reads: confirmed reads.
        fetch: a snapshot to fetch from a peer; answer with ``SnapshotInstalled`` or ``SnapshotFailed``.
        lost_index: 0, or the highest index that this replica has acknowledged although its log ends before: its disk
            was reset to an earlier state, and it must stop.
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
        """Whether the save only adds entries after the committed ones, so that these and the reads need not wait."""
        if not self.entries or self.hard_state is not None or self.cut is not None:
            return False
        return not self.committed or self.committed[-1].index < min([entry.index for entry in self.entries])


class PeerStatus(msgspec.Struct, frozen=True):
    """Another member, as its leader sees it.

    Attributes:
        matched: highest index known to be saved there.
        active: it answered within the last election timeout.
    """

    node: NodeID
    matched: int
    voter: bool
    active: bool


class CoreStatus(msgspec.Struct, frozen=True):
    """State of a replica for operators and tests, read without a quorum.

    Attributes:
        known_commit: highest commit index heard of; the entries may be missing here.
        fetching: waiting for a snapshot.
        silent_ticks: ticks since the last message of a leader; 0 on the leader.
        up_to_date: whether a leader is known, and all that was committed before its election is applied.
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
        """Number of entries known to be committed but not applied here; None while a snapshot is fetched."""
        return None if self.fetching else max(0, self.known_commit - self.applied)


# Local events: passed to step() like messages, but never sent.


class SaveStalled(msgspec.Struct, frozen=True):
    """The oldest save has taken an election timeout: step down, and do not campaign until it ends."""


class SaveResumed(msgspec.Struct, frozen=True):
    """Saves succeed again, after ``SaveStalled`` or ``DiskFull``."""


class DiskFull(msgspec.Struct, frozen=True):
    """The disk has no room for entries: do not lead, campaign or vote until ``SaveResumed``."""


class SnapshotInstalled(msgspec.Struct, frozen=True):
    """A snapshot at this index and term is durable, and the log store begins after it."""

    index: int
    term: int


class SnapshotFailed(msgspec.Struct, frozen=True):
    """The snapshot could not be fetched; wait for the next offer."""


class TransferLeadership(msgspec.Struct, frozen=True):
    """Transfer leadership to node ``to``, or to the most up-to-date voter if NOBODY (thesis §3.10)."""

    to: NodeID = NOBODY


class LearnerSeen(msgspec.Struct, frozen=True):
    """A member without a vote, new or after the loss of its disk, is to be kept up to date as a learner.

    Attributes:
        node: the negative of its number.
        has_new_disk: it lost its disk again, so nothing that it acknowledged before is there.
    """

    node: NodeID
    has_new_disk: bool = False


class PeerUnreachable(msgspec.Struct, frozen=True):
    """The connection to this peer broke: messages in flight are lost, and the peer may be down."""

    node: NodeID
