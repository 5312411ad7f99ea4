"""Interfaces between the packages, as Protocol classes: consensus, state machine, storage, disk and network.

The simulator replaces network, disk and clock by implementing them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from math import inf
from random import Random
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from twisted_kv.consensus.types import Entry, HardState, Ready, Restored, Ticket
    from twisted_kv.state_machine.parted_dict import UnchangedRows
    from twisted_kv.state_machine.rows import Batch, Changes, Row, RowKey, SpaceKey
    from twisted_kv.state_machine.runs import Run
    from twisted_kv.state_machine.slices import Work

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

T = TypeVar("T")


class SaveRefused(Exception):
    """The disk is full, and certainly nothing of this save was written. After other errors that is unknown."""


class NotSent(Exception):
    """The request certainly did not reach the server.

    Attributes:
        is_connected: whether there was a connection, so that the server has refused the request or was too slow.
    """

    def __init__(self, *args: object, is_connected: bool = False) -> None:
        super().__init__(*args)
        self.is_connected = is_connected


class CallNotAuthorized(NotSent):
    """The server does not permit this request to this client; the other servers of the group would not, either."""


class LostAnswer(Exception):
    """The request may have reached the server, but no answer arrived (lost connection, timeout)."""


Handler = Callable[[bytes], "Deferred[bytes]"]
"""Handles one kind of request: encoded request in, Deferred of the encoded reply out. Expected errors are values in the
reply; a failure of the Deferred means a bug or a server that is stopping."""

LeaderCall = Callable[[Sequence[str], str, bytes, float], "Deferred[Any]"]
"""(endpoints, verb, body, timeout in seconds) → the answer of the server that leads, as a value of transport/protocol.
Redirects are followed and other servers are tried until the timeout, then it fails with a KVError."""


class IConsensus(Protocol):
    """A consensus core: decides the order of commands. Implemented by Raft and Paxos.

    It uses no clock, disk or network; a ``Random`` is passed in. The owner calls the methods below as events arrive,
    then takes a Ready, saves, sends, applies and answers what it contains, in that order, and calls ``advance``. At
    most one Ready is outstanding.
    """

    def tick(self) -> None:
        """Count one tick (``constants.TICK_SECONDS``)."""

    def step(self, message: Any) -> None:
        """Handle a message of a peer, or a local event (SaveStalled, SnapshotInstalled and others in consensus/types).

        Never raises. A message that is outdated, from an unknown node or for another node is ignored.
        """

    def propose(self, command: bytes) -> Ticket:
        """Append a command to the log; commands of one reactor iteration share entries.

        Returns:
            the (term, index, position) of the command if it is committed.
        Raises:
            NotLeader: this replica does not lead; with the leader's id if it is known.
        """

    def read(self, token: int) -> None:
        """Request a linearizable read. A later Ready returns the token, with the index that must be applied first.

        Raises:
            NotLeader: as for ``propose``. If leadership is lost later, the token is dropped without notice: the owner
                fails the read when a Ready reports the new role.
        """

    def lone_read_index(self) -> int | None:
        """Return the index for a linearizable read if this leader is the only voter; None if ``read`` must be used."""

    def ready(self) -> Ready | None:
        """Return what must be saved, sent and applied, or None. Must not be called again before ``advance``."""

    def advance(self, ready: Ready) -> None:
        """Confirm that everything in this Ready was saved durably, sent and applied."""

    def apply_later(self) -> None:
        """Call before ``advance`` if the committed entries are not applied yet. Further Readys contain none."""

    def finish_applying(self, index: int) -> None:
        """Confirm after ``apply_later`` that the entries up to this index are applied."""

    def compact(self, index: int) -> None:
        """Delete the entries up to this applied index, which a checkpoint on disk covers."""

    def restored(self, index: int) -> Restored:
        """Return what another core needs to continue with the entries up to this index.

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
        """Answer a query without any change of state, sessions included."""

    def apply_in_slices(self, index: int, command: bytes) -> Work[Any]:
        """As ``apply``. Until the work has ended, nothing else may change the state, query it or take its changes."""

    def query_in_slices(self, query: Any) -> Work[Any]:
        """As ``query``. Until the work has ended, nothing may change the state."""

    def tasks(self) -> Sequence[Any]:
        """Return the tasks for the leader, derived from the state alone; each is a frozen, hashable value."""

    def take_changes(self) -> Changes:
        """Return the rows changed and the shard copies dropped since the last call."""

    def load(self, batches: Iterable[Batch]) -> None:
        """Add the next rows after ``clear``. They come in key order, each once, and none is a deletion."""

    def unchanged_keys(self) -> Mapping[SpaceKey, UnchangedRows]:
        """Return the keys that ``take_changes`` would not return, by (shard, num, space) of their rows."""

    def clear(self) -> None:
        """Delete the whole state before ``load``."""

    def free_memory(self) -> bool:
        """Free some memory of deleted data; return whether any is left. All at once would block the reactor.

        It is called at every tick.
        """

    def digest(self) -> int:
        """Return a 32-bit hash of the whole state, equal on all replicas that applied the same index."""

    @property
    def level(self) -> int:
        """The feature level of the group (state_machine/feature_level)."""

    def status(self) -> Mapping[str, Any]:
        """Return numbers for people: keys, bytes, shards, migrations."""


class ILogStore(Protocol):
    """The log file of one replica: hard state and entries. All methods block, so an IDisk runs them.

    ``save`` raises SaveRefused if the disk is full and nothing was saved. After any other error it is unknown what was
    saved, and the process must stop without answering.
    """

    def identity(self) -> Mapping[str, str]:
        """Return the owner of this directory: cluster, kind, gid, node, incarnation, consensus, voters and others."""

    def bind(self, identity: Mapping[str, str]) -> None:
        """Add or replace fields of the identity, durably, in one transaction."""

    def begin_epoch(
        self, identity: Mapping[str, str], hard_state: HardState, first: int, entries: Sequence[Entry] = ()
    ) -> None:
        """Begin an epoch (state_machine/members), durably, in one transaction.

        Saves identity and hard state, and replaces the entries from ``first`` on by others.
        """

    def restore(self) -> Any:
        """Return a ``consensus/types.Restored``: hard state, boundary and the entries above it."""

    def save(self, ready: Ready) -> None:
        """Save hard state, cut and entries of a Ready in one transaction, which is durable on return.

        First all entries from the cut on are deleted, then the new entries are inserted or replaced by index. Indexes
        may have gaps.
        """

    def trim(self, index: int, term: int, rows_max: int) -> bool:
        """Delete at most ``rows_max`` entries up to ``index`` and move the boundary; return True when all are deleted.

        ``term`` is the term of the entry at ``index``.
        """

    def reset(self, index: int, term: int) -> None:
        """Start a new log after (index, term), since a snapshot replaced the state. Term and vote are kept.

        In Raft no earlier entry counts any more. In Paxos those after ``index`` do: a later slot may hold the last copy
        of an accepted value.
        """

    def shrink(self) -> None:
        """Give the free space of the file back to the file system, if it has few entries."""

    def close(self) -> None: ...


class IDataStore(Protocol):
    """The data file of one replica: the rows of its state at the last checkpoint.

    Attributes:
        opened_bytes: the size of the file at the start.
    """

    opened_bytes: int

    def position(self) -> tuple[int, int]:
        """Return (index, term) of the last checkpoint; (0, 0) in a new file."""

    def batches(self) -> Iterator[Batch]:
        """Yield the present rows in key order, to load them. Outdated and deleted ones are left out."""

    def checkpoint(self, fresh: bool = False, key_counts: Mapping[SpaceKey, int] = {}) -> ICheckpoint:
        """Begin the only write transaction.

        Args:
            fresh: delete every row first, to install a snapshot.
            key_counts: space → number of unchanged keys that can be written again.
        """

    def maintenance(self, key_counts: Mapping[SpaceKey, int]) -> IMaintenance | None:
        """Return what has to be done after a checkpoint; None if nothing.

        Args:
            key_counts: space → number of unchanged keys.
        """

    def compaction(self, copies: Collection[tuple[int, int]]) -> IMaintenance:
        """Return the work that deletes all outdated rows of these copies (shard, num), and then shrinks the file."""

    def snapshot(self) -> ISnapshot:
        """Return a consistent read-only view, from which rows can be streamed while writes continue."""

    def close(self) -> None: ...


class ICheckpoint(Protocol):
    """A write transaction that may take many reactor iterations."""

    @property
    def replaced(self) -> Sequence[SpaceKey]:
        """The spaces whose stored keys the commit deletes, so that the unchanged ones must be written again."""

    def write(self, batches: Sequence[Batch], unchanged: bool = False) -> None:
        """Insert or replace rows; a row with the value None is deleted. Each key may be written once.

        ``unchanged``: these rows, which are written first, count only if they are not written as changed ones too.
        """

    def append(self, runs: Sequence[Run]) -> None:
        """Add runs of another store, oldest first."""

    def drop(self, shard: int, num: int) -> None:
        """Delete all rows of a shard copy, except those that are written after this."""

    def commit(self, index: int, term: int) -> None:
        """Commit durably, as the state at (index, term)."""

    def abort(self) -> None:
        """Roll the transaction back."""


class IMaintenance(Protocol):
    """Work on a data file that changes no rows."""

    def step(self) -> bool:
        """Do some of the work; return whether any is left."""

    def end_soon(self) -> None:
        """Leave the rest to the maintenance after the next checkpoint, once some progress is stored."""

    def abort(self) -> None:
        """Roll back what is unfinished."""


class ISnapshot(Protocol):
    """A consistent view of all rows at (index, term)."""

    index: int
    term: int
    run_count: int

    def rows(self, after: RowKey | None, bytes_max: int) -> Sequence[Row]:
        """Return the next rows in key order, about ``bytes_max`` but at least one; empty at the end."""

    def runs(self, first: int, bytes_max: int) -> Sequence[Run]:
        """Return runs from number ``first`` on, oldest first, about ``bytes_max`` but at least one; none at the end."""

    def close(self) -> None: ...


class IDisk(Protocol):
    """Runs blocking functions one after the other, in the order of the calls."""

    def run(self, work: Callable[[], T]) -> Deferred[T]:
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
            timeout: seconds without progress after which the call fails. It begins anew with each part of a large
                request or reply that arrives.
            seconds_max: after so long the call fails whatever its progress; only for the timeout that a user has set.
        """

    def watch(self, endpoint: str, lost: Callable[[], None]) -> None:
        """Call ``lost`` whenever an established connection to ``endpoint`` is closed by the other side or breaks.

        This is only a hint that the server died. A host that disappears without closing its connections is not
        reported.
        """

    def close(self) -> Deferred[None]:
        """Close every connection. Fires when all are closed."""


class IConnections(Protocol):
    """The connections of a network that has any, in its optional attribute ``connections``."""

    def keep_open(self, endpoint: str) -> None:
        """Connect without sending a request, or keep an idle connection open for longer."""

    def busy_until(self) -> float:
        """Return the latest ``handshake_due`` of any endpoint. Until then, optional connections should wait."""

    def handshake_due(self, endpoint: str) -> float:
        """Return the time until which the last handshake with this endpoint explains silence, or minus infinity."""

    def ping_due(self, endpoint: str) -> float:
        """Return the time by which a connection in use is pinged unless it receives data, or infinity."""

    def transferred_at(self, endpoint: str) -> float:
        """Return when a part of a large request or answer has last arrived, or minus infinity."""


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
    """Return the connections of a network. One that delivers single messages has none."""
    return getattr(network, "connections", _NoConnections())
