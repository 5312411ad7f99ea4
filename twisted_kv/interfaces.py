"""Interfaces between the packages, as Protocol classes: consensus, state machine, storage, disk and network.

The simulator replaces network, disk and clock by implementing them.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from math import inf
from random import Random
from typing import Any, Protocol

lazy from twisted.internet.defer import Deferred

lazy from twisted_kv.consensus.types import Entry, HardState, Ready, Restored, Ticket
lazy from twisted_kv.state_machine.parted_dict import UnchangedRows
lazy from twisted_kv.state_machine.rows import Batch, Changes, RowKey, SpaceKey
lazy from twisted_kv.state_machine.runs import Run
lazy from twisted_kv.state_machine.slices import Work
lazy from twisted_kv.state_machine.status import MachineStatus

__all__ = [
    "CallNotAuthorized",
    "Handler",
    "ICheckpoint",
    "IConsensus",
    "IDataStore",
    "IDisk",
    "ILogStore",
    "IMaintenance",
    "INetwork",
    "ISnapshot",
    "IStateMachine",
    "LeaderCall",
    "LostAnswer",
    "NotSent",
    "Random",
    "SaveRefused",
]


class SaveRefused(Exception):
    """The disk is full, and nothing from this save was written. After any other error, part of it may have been."""


class NotSent(Exception):
    """The request certainly did not reach the server.

    Attributes:
        is_connected: whether there was a connection, in which case the server rejected the request or was too slow.
    """

    def __init__(self, *args: object, is_connected: bool = False) -> None:
        super().__init__(*args)
        self.is_connected = is_connected


class CallNotAuthorized(NotSent):
    """The client is not authorized to make this request, to this server or to any other in the group."""


class LostAnswer(Exception):
    """The request may have reached the server, but no answer arrived (lost connection, timeout)."""


type Handler = Callable[[bytes], Deferred[bytes]]
"""A handler for one kind of request. It takes the encoded request, and returns a Deferred for the encoded reply.

Expected errors are values in the reply. A failed Deferred means a bug, or that the server is stopping.
"""

type LeaderCall = Callable[[Sequence[str], str, bytes, float], Deferred[Any]]
"""A function that sends a request to a group's leader, given (endpoints, verb, body, timeout in seconds).

It fires with the leader's answer, a value from transport/protocol. It follows redirects and tries other servers until
the timeout, and then fails with a KVError.
"""


class IConsensus(Protocol):
    """A consensus core: decides the order of commands. Implemented by Raft and Paxos.

    It uses no clock, disk or network; a ``Random`` is passed in. The owner calls the methods below as events arrive,
    then takes a Ready, saves, sends, applies and answers what it contains, in that order, and calls ``advance``. At
    most one Ready is outstanding.
    """

    def tick(self) -> None:
        """Count one tick (``constants.TICK_SECONDS``)."""

    def step(self, message: Any) -> None:
        """Handle a peer's message or a local event (SaveStalled, SnapshotInstalled and others in consensus/types).

        Never raises. A message that is outdated, from an unknown node or for another node is ignored.
        """

    def propose(self, command: bytes) -> Ticket:
        """Append a command to the log; commands of one reactor iteration share entries.

        Returns:
            the (term, index, position) that the command will have if it is committed.
        Raises:
            NotLeader: this replica is not the leader. The error has the leader's ID, if it is known.
        """

    def read(self, token: int) -> None:
        """Request a linearizable read. A later Ready returns the token, with the index that must be applied first.

        Raises:
            NotLeader: as for ``propose``. If leadership is lost later, the token is dropped without notice: the owner
                fails the read when a Ready reports the new role.
        """

    def lone_read_index(self) -> int | None:
        """Return the index for a linearizable read if this leader is the only voter, or None if ``read`` is needed."""

    def awaited_answer(self) -> int:
        """Return 0 unless a call is waiting for followers while trailing voters could answer it (consensus/trailing).

        The number changes whenever one of these followers answers. If it stays the same for long, pass ``AnswerLate``.
        """

    def ready(self) -> Ready | None:
        """Return what must be saved, sent and applied, or None. Must not be called again before ``advance``."""

    def advance(self, ready: Ready) -> None:
        """Confirm that everything in this Ready was saved durably, sent and applied."""

    def apply_later(self) -> None:
        """Defer applying this Ready's committed entries. Call it before ``advance``.

        Later Readys contain no committed entries until ``finish_applying`` is called.
        """

    def finish_applying(self, index: int) -> None:
        """Confirm after ``apply_later`` that the entries up to this index are applied."""

    def compact(self, index: int) -> None:
        """Delete the entries up to this applied index, which a checkpoint on disk covers."""

    def restored(self, index: int) -> Restored:
        """Return the state from which another core can continue, with the log entries up to ``index``.

        The log on disk may have other entries, if messages have arrived since the last Ready.
        """

    def campaign_soon(self) -> None:
        """End the election timeout, so that this node campaigns at the next tick."""

    def status(self) -> Any:
        """Return a ``consensus/types.CoreStatus``: node, role, term, leader, commit, applied, last, voter, peers."""


class IStateMachine(Protocol):
    """A replicated state machine, of a controller or a group.

    It is deterministic: the same commands in the same order give the same replies, rows and tasks on every replica. So
    it uses no clock and no randomness, and never iterates over unordered sets.
    """

    def apply(self, index: int, command: bytes) -> Any:
        """Apply one committed command and return its reply, a frozen Struct.

        Expected refusals are replies. An exception means a bug or damaged data, and the replica stops.
        """

    def query(self, query: Any) -> Any:
        """Respond to a query without changing any state, not even the sessions."""

    def apply_in_slices(self, index: int, command: bytes) -> Work[Any]:
        """Like ``apply``, but in slices. Until it ends, nothing else may change or query the state, or take changes."""

    def query_in_slices(self, query: Any) -> Work[Any]:
        """Like ``query``, but in slices. Until it ends, nothing may change the state."""

    def tasks(self) -> Sequence[Any]:
        """Return the tasks for the leader, derived from the state alone; each is a frozen, hashable value."""

    def take_changes(self) -> Changes:
        """Return the rows changed and the shard copies dropped since the last call."""

    def load(self, batches: Iterable[Batch]) -> None:
        """Add the next rows after ``clear``. They must be unique and in key order, and must not be deletions."""

    def unchanged_keys(self) -> Mapping[SpaceKey, UnchangedRows]:
        """Return the keys that ``take_changes`` would not return, by (shard, num, space) of their rows."""

    def clear(self) -> None:
        """Delete the whole state before ``load``."""

    def free_memory(self) -> bool:
        """Free some of the memory that deleted data uses, and return whether more is left to free.

        It is called at every tick, because freeing everything in one call would block the reactor.
        """

    def digest(self) -> int:
        """Return a 32-bit hash of the whole state, equal on all replicas that applied the same index."""

    @property
    def level(self) -> int:
        """The feature level of the group (state_machine/feature_level)."""

    def status(self) -> MachineStatus:
        """Return statistics for display: keys, bytes, shards and migrations."""


class ILogStore(Protocol):
    """The log file of one replica: hard state and entries. All methods block, so an IDisk runs them.

    ``save`` raises SaveRefused if the disk is full and nothing was saved. After any other error it is unknown what was
    saved, and the process must stop without answering.
    """

    def identity(self) -> Mapping[str, str]:
        """Return the identity of the directory's replica: cluster, kind, gid, node, incarnation and more."""

    def bind(self, identity: Mapping[str, str]) -> None:
        """Add or replace fields of the identity, durably, in one transaction."""

    def begin_epoch(
        self, identity: Mapping[str, str], hard_state: HardState, first: int, entries: Sequence[Entry] = ()
    ) -> None:
        """Begin an epoch (state_machine/members), durably, in one transaction.

        Saves the identity and hard state, and replaces the entries from index ``first`` onward with ``entries``.
        """

    def restore(self) -> Any:
        """Return a ``consensus/types.Restored``: hard state, boundary and the entries above it."""

    def save(self, ready: Ready) -> None:
        """Save a Ready's hard state, cut and entries in one transaction, which is durable on return.

        First all entries from the cut on are deleted, then the new entries are inserted or replaced by index. Indexes
        may have gaps.
        """

    def trim(self, index: int, term: int, rows_max: int) -> bool:
        """Delete at most ``rows_max`` entries up to ``index`` and move the boundary; return True when all are deleted.

        ``term`` is the term of the entry at ``index``.
        """

    def reset(self, index: int, term: int) -> None:
        """Start a new log after (index, term), since a snapshot replaced the state. Term and vote are kept.

        Raft discards all existing entries. Paxos keeps the entries after ``index``, because a later slot may hold the
        last copy of an accepted value.
        """

    def shrink(self) -> None:
        """Give the free space of the file back to the file system, if it has few entries."""

    def close(self) -> None: ...


class IDataStore(Protocol):
    """The data file of one replica: the rows of its state at the last checkpoint.

    Attributes:
        opened_bytes: the size of the file when it was opened.
    """

    opened_bytes: int

    def position(self) -> tuple[int, int]:
        """Return (index, term) of the last checkpoint; (0, 0) in a new file."""

    def batches(self) -> Iterator[Batch]:
        """Yield the current rows in key order, for loading. Outdated and deleted rows are left out."""

    def checkpoint(self, fresh: bool = False, key_counts: Mapping[SpaceKey, int] = {}) -> ICheckpoint:
        """Begin the only write transaction.

        Args:
            fresh: delete every row first, to install a snapshot.
            key_counts: space → number of unchanged keys that can be written again.
        """

    def maintenance(self, key_counts: Mapping[SpaceKey, int]) -> IMaintenance | None:
        """Return the maintenance that is due after a checkpoint, or None if there is none.

        Args:
            key_counts: space → number of unchanged keys.
        """

    def compaction(self, copies: Collection[tuple[int, int]]) -> IMaintenance:
        """Return a task that deletes the outdated rows of these (shard, num) copies and shrinks the file."""

    def snapshot(self) -> ISnapshot:
        """Return a consistent read-only view, from which rows can be streamed while writes continue."""

    def close(self) -> None: ...


class ICheckpoint(Protocol):
    """A write transaction that may take many reactor iterations."""

    @property
    def replaced(self) -> Sequence[SpaceKey]:
        """The key spaces whose stored keys the commit deletes. Their unchanged keys must be written again."""

    def write(self, batches: Sequence[Batch], unchanged: bool = False) -> None:
        """Insert or replace rows; a row with the value None is deleted. Each key may be written once.

        If ``unchanged`` is true, these rows are written first, and a changed row with the same key overrides them.
        """

    def append(self, runs: Sequence[Run]) -> None:
        """Add sorted runs of rows that were copied from another data store, oldest first."""

    def drop(self, shard: int, num: int) -> None:
        """Delete all rows of a shard copy, except the rows that are written after this."""

    def commit(self, index: int, term: int) -> None:
        """Commit durably, as the state at (index, term)."""

    def abort(self) -> None:
        """Roll the transaction back."""


class IMaintenance(Protocol):
    """Incremental work on a data file, such as a merge, that does not change its logical contents."""

    def step(self) -> bool:
        """Do some of the work; return whether any is left."""

    def end_soon(self) -> None:
        """Stop as soon as some progress is stored, and leave the rest until after the next checkpoint."""

    def abort(self) -> None:
        """Roll back what is unfinished."""


class ISnapshot(Protocol):
    """A consistent view of all rows at (index, term)."""

    index: int
    term: int
    run_count: int

    def batches(self, after: RowKey | None, bytes_max: int) -> Sequence[Batch]:
        """Return the next rows in key order, about ``bytes_max`` but at least one; empty at the end."""

    def runs(self, first: int, bytes_max: int) -> Sequence[Run]:
        """Return about ``bytes_max`` of runs, oldest first, from number ``first``. Empty only at the end."""

    def close(self) -> None: ...


class IDisk(Protocol):
    """Runs blocking functions one after the other, in the order of the calls."""

    def run[T](self, work: Callable[[], T]) -> Deferred[T]:
        """Run ``work``. Fires with its result or its exception; an inline disk fires before it returns."""

    def close(self) -> Deferred[None]:
        """Accept no more work. Fires when everything accepted before has run."""


class INetwork(Protocol):
    """Sends messages to servers by their Twisted client endpoint strings."""

    def send(self, endpoint: str, verb: str, body: bytes) -> Deferred[None] | None:
        """Send a message without an answer. It may be lost; never raises.

        Returns:
            None, unless the message is sent in parts, so that later ones can overtake it. Then a Deferred that fires
            when it has arrived or is lost.
        """

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, seconds_max: float = inf) -> Deferred[bytes]:
        """Send a request. Fires with the reply; can be cancelled.

        Fails with NotSent if the request certainly did not reach the server, and with LostAnswer (lost connection,
        timeout) if it may have.

        Args:
            timeout: the number of seconds without progress after which the call fails. It restarts whenever a part of a
                large request or reply arrives.
            seconds_max: the time after which the call fails regardless of progress. Use it only for a user's timeout.
        """

    def watch(self, endpoint: str, lost: Callable[[], None]) -> None:
        """Call ``lost`` whenever an established connection to ``endpoint`` is closed by the other side or breaks.

        This is only a hint that the server died. A host that disappears without closing its connections is not
        reported.
        """

    def close(self) -> Deferred[None]:
        """Close every connection. Fires when all are closed."""


class IConnections(Protocol):
    """The optional ``connections`` attribute of a network that uses persistent connections."""

    def keep_open(self, endpoint: str) -> None:
        """Connect without sending a request, or keep an idle connection open for longer."""

    def busy_until(self) -> float:
        """Return the latest ``handshake_due`` of any endpoint. Until then, optional connections should wait."""

    def handshake_due(self, endpoint: str) -> float:
        """Return the time until which an endpoint's silence may be due to its last handshake, or minus infinity."""

    def ping_due(self, endpoint: str) -> float:
        """Return the time by which a connection in use is pinged unless it receives data, or infinity."""

    def transferred_at(self, endpoint: str) -> float:
        """Return when a part of a large request or answer last arrived, or minus infinity."""


class _NoConnections:
    def keep_open(self, endpoint: str) -> None:
        pass

    def busy_until(self) -> float:
        return float("-inf")

    def handshake_due(self, endpoint: str) -> float:
        return float("-inf")

    def ping_due(self, endpoint: str) -> float:
        return float("inf")

    def transferred_at(self, endpoint: str) -> float:
        return float("-inf")


def connections_of(network: INetwork) -> IConnections:
    """Return a network's IConnections, or a stand-in without connections if it delivers single messages."""
    return getattr(network, "connections", _NoConnections())
