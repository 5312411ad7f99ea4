"""Adapts each kind of consensus core to the model checker.

An adapter knows how to run a core, which fields contain time or node IDs, and what its messages promise.

Another kind needs a class here and a line in ``CORE_ADAPTERS``. The search relies on these classes, so tests show that
the fields they leave out have no effect, and that node ids can be exchanged.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Mapping
from typing import Any, ClassVar, Final, NamedTuple

from twisted_kv.common.constants import MIB
from twisted_kv.consensus.paxos import progress as paxos_progress
from twisted_kv.consensus.paxos import roles as paxos_roles
from twisted_kv.consensus.paxos import state as paxos_state
from twisted_kv.consensus.paxos.messages import Accepted, PrePromiseRequest, Promise
from twisted_kv.consensus.paxos.node import PaxosNode
from twisted_kv.consensus.raft import progress as raft_progress
from twisted_kv.consensus.raft import roles as raft_roles
from twisted_kv.consensus.raft import state as raft_state
from twisted_kv.consensus.raft.messages import AppendAck, PreVoteRequest, VoteAnswer, VoteRequest
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import Entry, HardState, Position, Ready, Restored, Role
from twisted_kv.interfaces import IConsensus
from twisted_kv.simulation.cores.model_checker.freeze import LARGEST_RANDOM, Normalizers
from twisted_kv.state_machine.members import Membership

ELECTION_TICKS: Final = 8
"""The election timeout. Its value does not matter, since model states contain no tick counts."""


def _zero(ticks: int) -> int:
    return 0


def _unique(outbox: list[Any]) -> list[Any]:
    """Return the messages without duplicates, in a fixed order."""
    return sorted(dict.fromkeys(outbox), key=repr)


class CoreView(NamedTuple):
    """The visible state of a core.

    Attributes:
        is_leader: whether it considers itself leader of ``term``.
        commit: the highest index that it knows to be committed.
        entries: its log after ``boundary``, saved or not, ascending.
    """

    is_leader: bool
    term: int
    commit: int
    boundary: Position
    entries: tuple[Entry, ...]


class Disk(NamedTuple):
    """What survives a crash: the log store, and a snapshot at its boundary.

    Attributes:
        membership: the record of its epoch, or None in the first epoch (epochs.py).
        has_left: whether it has left that epoch.
        won_epoch: the last epoch that it started alone.
    """

    hard_state: HardState = HardState()
    boundary: Position = Position()
    entries: tuple[Entry, ...] = ()
    membership: Membership | None = None
    has_left: bool = False
    won_epoch: int = 0

    @property
    def last(self) -> int:
        """The highest index."""
        return self.entries[-1].index if self.entries else self.boundary.index

    def after_save(self, ready: Ready) -> Disk:
        """Return the disk after this Ready was saved."""
        hard_state, held = ready.hard_state or self.hard_state, self.entries
        if ready.cut is None and (not ready.entries or not held or ready.entries[0].index > held[-1].index):
            return self._replace(hard_state=hard_state, entries=held + ready.entries)
        entries = {entry.index: entry for entry in self.entries if ready.cut is None or entry.index < ready.cut}
        entries.update((entry.index, entry) for entry in ready.entries)
        ascending = tuple(entries[index] for index in sorted(entries))
        return self._replace(hard_state=hard_state, entries=ascending)

    def after_truncation(self, boundary: Position) -> Disk:
        """Return the disk after a snapshot at the boundary was saved and the log truncated there."""
        kept = tuple(entry for entry in self.entries if entry.index > boundary.index)
        return self._replace(boundary=boundary, entries=kept)

    def has_entry(self, index: int, term: int) -> bool:
        """Whether the disk has the committed entry (index, term), also as part of the snapshot."""
        if index <= self.boundary.index:
            return True
        return any(entry.index == index and entry.term == term for entry in self.entries)


class CoreAdapter(ABC):
    """The operations that the model checker and the fuzzer need for one kind of consensus core.

    Args:
        core_class: class of the core, if it is not the production class.
        append_bytes_max: a small value sends each entry in its own message.

    Attributes:
        name: as on the command line.
        is_symmetric: whether nodes can be exchanged, so states that differ only in node ids are equivalent.
        node_fields: names of the fields that contain node ids, in the core and in its messages.
        normalizers: fields that are not stored as they are, mainly fields that contain time.
    """

    name: ClassVar[str]
    is_symmetric: ClassVar[bool]
    node_fields: ClassVar[frozenset[str]]
    normalizers: ClassVar[Normalizers]
    default_class: ClassVar[type[Any]]

    def __init__(self, core_class: type[Any] | None = None, append_bytes_max: int = MIB) -> None:
        self._core_class = core_class or self.default_class
        # Trailing voters only delay messages, which the network of the model does anyway. The election that their
        # pre-vote starts is the same as one after a timeout, but would not count against the budget.
        self._settings = CoreSettings(
            heartbeat_ticks=1, election_ticks=ELECTION_TICKS, append_bytes_max=append_bytes_max, lets_voters_trail=False
        )

    def make_core(self, node: int, voters: frozenset[int], restored: Restored, applied: int) -> IConsensus:
        """Return a core in the state that it has right after its process starts."""
        core: IConsensus = self._core_class(
            node, voters, restored, LARGEST_RANDOM, applied=applied, settings=self._settings
        )
        return core

    def pass_time(self, core: IConsensus, what: str) -> bool:
        """Advance time until ``what`` happens. Return False if that is impossible now.

        With "timeout", a non-leader starts an election. With "heartbeat", a leader sends heartbeats. With "silence", a
        leader that gets no answers steps down. With "late", a non-leader has waited long, but not long enough to start
        an election.
        """
        leads = core.status().role is Role.LEADER
        if leads != (what in ("heartbeat", "silence")):
            return False
        if what == "timeout":
            # The longest election timeout of ``LARGEST_RANDOM``.
            for _ in range(2 * ELECTION_TICKS - 1):
                core.tick()
        else:
            for _ in range(1 if what == "heartbeat" else ELECTION_TICKS):
                core.tick()
        return True

    @abstractmethod
    def view_of(self, core: Any) -> CoreView:
        """Return the visible state of a core."""

    @abstractmethod
    def find_unsaved_promise(self, message: Any, disk: Disk) -> str:
        """Describe anything that a message promises but its sender has not saved, or return ""."""

    @abstractmethod
    def find_revoked_state(self, was: HardState, now: HardState) -> str:
        """Describe anything in the hard state ``was`` that ``now`` illegally retracts, or return "".

        The caller has already checked that the term has not decreased.
        """

    @abstractmethod
    def common_part(self, entry: Entry) -> Entry:
        """Return the part of a committed entry that is equal at all nodes. Its term is 0 if terms may differ."""

    @abstractmethod
    def find_contradiction(self, one: CoreView, other: CoreView) -> str:
        """Return an error if two nodes cannot have these logs at the same time, else ""."""

    @abstractmethod
    def log_fits(self, disk: Disk, rows: Position) -> bool:
        """Return whether the log on ``disk`` is known to continue the snapshot at position ``rows``."""

    @abstractmethod
    def install_snapshot(self, disk: Disk, rows: Position) -> Disk:
        """Return the disk after the snapshot of a peer has replaced the beginning of its log."""


class RaftAdapter(CoreAdapter):
    """The adapter for Raft.

    States contain no time. The following fields count ticks, so they are omitted, and model events stand in for their
    effects:

    elapsed, timeout: a follower starts an election ("timeout", at any time), and follows its leader or answers other
    candidates ("late": a message arrives after a sufficient wait, at any time). beat_ticks: a leader sends heartbeats
    ("heartbeat", at any time). silent_ticks: a leader without answers steps down ("silence", at any time or never).
    Transfer.ticks: a leadership transfer is cancelled; the model leaves this out.

    Messages that wait for a save have no order and no duplicates, because the network of the model has none either.
    """

    name: ClassVar[str] = "raft"
    default_class = RaftNode
    is_symmetric: ClassVar[bool] = True
    node_fields: ClassVar[frozenset[str]] = frozenset(
        {"node", "voters", "others", "vote", "leader", "granted", "peers", "sender", "to", "peer"}
    )
    normalizers: ClassVar[Normalizers] = {
        raft_state.State: {"elapsed": _zero, "timeout": lambda ticks: 2 * ELECTION_TICKS - 1, "outbox": _unique},
        raft_roles.Leader: {"beat_ticks": _zero},
        raft_progress.Progress: {"silent_ticks": _zero},
        raft_roles.Transfer: {"ticks": _zero},
    }

    def view_of(self, core: RaftNode) -> CoreView:
        status, log = core.status(), core.log
        entries = tuple([log.entry_at(index) for index in range(log.first, log.last + 1)])
        return CoreView(status.role is Role.LEADER, status.term, status.commit, log.boundary, entries)

    def find_unsaved_promise(self, message: Any, disk: Disk) -> str:
        """Check that terms, votes and acknowledged entries are saved before responding (Raft Figure 2)."""
        kind, (term, vote) = type(message), (disk.hard_state.term, disk.hard_state.vote)
        if kind is not PreVoteRequest and message.term > term:
            return f"{message.sender} sends term {message.term}, and has saved term {term}"
        voted = message.sender if kind is VoteRequest else message.to if kind is VoteAnswer and message.granted else 0
        if voted and message.term == term and vote != voted:
            return f"{message.sender} votes for {voted} in term {term}, and has saved a vote for {vote}"
        if kind is AppendAck and message.index > disk.last:
            return f"{message.sender} acknowledges entry {message.index}, and has saved entries up to {disk.last}"
        return ""

    def find_revoked_state(self, was: HardState, now: HardState) -> str:
        """Check that a vote does not change within its term (Raft §5.2)."""
        if now.term == was.term and was.vote and now.vote != was.vote:
            return f"one vote per term: the vote changes from {was.vote} to {now.vote} in term {now.term}"
        return ""

    def common_part(self, entry: Entry) -> Entry:
        """Return the whole entry, since all Raft nodes have a committed entry with the same term."""
        return entry

    def find_contradiction(self, one: CoreView, other: CoreView) -> str:
        """Check log matching (Raft Figure 3): logs with an equal entry are equal up to it."""
        theirs = {entry.index: entry for entry in other.entries}
        equal_above = False
        for entry in reversed(one.entries):
            match = theirs.get(entry.index)
            if match is None:
                continue
            equal_above = equal_above or match.term == entry.term
            if equal_above and match != entry:
                return "log matching: two logs have different entries of one term"
        return ""

    def log_fits(self, disk: Disk, rows: Position) -> bool:
        """Return whether the log has the snapshot's last entry. In Raft, that implies that all earlier ones match."""
        return disk.has_entry(rows.index, rows.term)

    def install_snapshot(self, disk: Disk, rows: Position) -> Disk:
        """Return the disk with an empty log, since entries after the snapshot may conflict with it."""
        return disk._replace(boundary=rows, entries=())


class PaxosAdapter(CoreAdapter):
    """The adapter for Paxos.

    States contain no time, as in Raft. The field ``waited``, which decides when missing entries are requested, is
    omitted, so they are requested whenever time passes. The proposals in flight to a peer are left out too: they limit
    only how much is sent, and when it is sent again, which this network does anyway.

    Node ids cannot be exchanged: of two ballots in one round, the one of the higher id is greater.
    """

    name: ClassVar[str] = "paxos"
    default_class = PaxosNode
    is_symmetric: ClassVar[bool] = False
    node_fields: ClassVar[frozenset[str]] = frozenset()
    normalizers: ClassVar[Normalizers] = {
        paxos_state.State: {
            "elapsed": _zero,
            "timeout": lambda ticks: 2 * ELECTION_TICKS - 1,
            "waited": _zero,
            "outbox": _unique,
        },
        paxos_roles.Leader: {"beat_ticks": _zero},
        paxos_progress.Progress: {
            "silent_ticks": _zero,
            "_in_flight": lambda flying: deque(),
            "_in_flight_bytes": _zero,
            "_place": lambda place: (0, 0),
        },
        paxos_roles.Transfer: {"ticks": _zero},
    }

    def view_of(self, core: PaxosNode) -> CoreView:
        status, slots = core.status(), core.slots
        entries = tuple(slots.entries_from(status.first))
        return CoreView(status.role is Role.LEADER, status.term, status.commit, slots.boundary, entries)

    def find_unsaved_promise(self, message: Any, disk: Disk) -> str:
        """Check that a message's ballot and accepted values are saved (Paxos Made Simple §2.5).

        A slot may have been accepted in a higher ballot since then, and a value known to be chosen is not saved again.
        So for an ``Accepted`` message this only checks that the slot has a saved value.
        """
        term = disk.hard_state.term
        if type(message) is not PrePromiseRequest and message.ballot > term:
            return f"{message.sender} sends ballot {message.ballot}, and has saved ballot {term}"
        reported: Mapping[int, int] = {}
        if type(message) is Promise:
            reported = {entry.index: entry.term for entry in message.entries}
        elif type(message) is Accepted:
            reported = dict.fromkeys(message.slots, 0)
        held = {entry.index: entry.term for entry in disk.entries}
        for slot, ballot in reported.items():
            if slot > disk.boundary.index and held.get(slot, -1) < ballot:
                return f"{message.sender} accepts slot {slot} in ballot {ballot}, and has saved {held.get(slot)}"
        return ""

    def find_revoked_state(self, was: HardState, now: HardState) -> str:
        """Check that slots which were saved as chosen stay chosen."""
        if now.vote < was.vote:
            return f"chosen slots stay chosen: they were saved up to {was.vote}, and now only up to {now.vote}"
        return ""

    def common_part(self, entry: Entry) -> Entry:
        """Return the entry without its ballot, since nodes may have accepted the value in different ballots."""
        return Entry(entry.index, 0, entry.commands)

    def find_contradiction(self, one: CoreView, other: CoreView) -> str:
        """Check that a ballot has one value per slot, as only its owner proposes in it (Paxos Made Simple §2.2)."""
        theirs = {(entry.index, entry.term): entry for entry in other.entries}
        for entry in one.entries:
            if theirs.get((entry.index, entry.term), entry) != entry:
                return f"one value per ballot: slot {entry.index} has two accepted values of ballot {entry.term}"
        return ""

    def log_fits(self, disk: Disk, rows: Position) -> bool:
        """Return whether the log reaches the snapshot.

        Slots are independent, so the saved commit index must reach it too.
        """
        return disk.boundary == rows or (disk.hard_state.vote >= rows.index and disk.has_entry(rows.index, rows.term))

    def install_snapshot(self, disk: Disk, rows: Position) -> Disk:
        """Return the disk truncated at the snapshot. Accepted slots after the snapshot must be kept."""
        return disk.after_truncation(rows)


CORE_ADAPTERS: Final[Mapping[str, CoreAdapter]] = {"raft": RaftAdapter(), "paxos": PaxosAdapter()}
