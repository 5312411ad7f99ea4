"""Sends the newest checkpoint in chunks, to a peer that is too far behind for the log, or to a backup.

A peer receives encoded batches of rows (state_machine/runs) as they are stored on disk, and a backup receives
the newest value of each row, in key order.

A snapshot is a read-only SQLite transaction, which prevents the write-ahead log from being truncated. It is therefore
closed when it is idle, or when the disk is full.

The next chunk is read while the previous one is being sent. While the replica is serving clients, each chunk is delayed
for as long as it took to read, which leaves at least half of the time for the clients.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger

from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import STREAM_CHUNK_BYTES
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.errors import Overloaded
from twisted_kv.interfaces import IDataStore, IDisk, ISnapshot
from twisted_kv.replica.log.retention import SentChunk
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.rows import Batch, RowKey
from twisted_kv.state_machine.runs import Run
from twisted_kv.transport.peer_messages import ROWS_ANSWER, ROWS_REQUEST, RowsAnswer, RowsRequest

_log: Final = Logger(__name__)
SNAPSHOT_SECONDS_MAX: Final = 120.0
"""A snapshot that is not read for this long is closed, and the follower requests a new one."""
SNAPSHOTS_MAX: Final = 4
"""If more are opened, the least recently used snapshot is closed."""
PAUSE_SECONDS_MAX: Final = 0.5

At = RowKey | int | None
"""Where a chunk begins: after the row with this key, at the run with this number, or at the first row (None)."""
Chunk = Sequence[Batch] | Sequence[Run]


class Page(NamedTuple):
    """A chunk of a snapshot's batches or runs, which is empty at the end. See RowsAnswer for the other fields."""

    snapshot: int
    position: tuple[int, int] = (0, 0)
    sender_term: int = 0
    chunk: tuple[Any, ...] = ()


EXPIRED = Page(0)


def is_of_later_term(known: int, rows_term: int, sender_term: int) -> bool:
    """Return whether a snapshot is from a later term than the replica's (``known``), and must not be installed yet.

    The replica's current leader may lack entries that were committed in a later term. After the installation, that
    leader would wrongly consider the two logs equal. Raft's InstallSnapshot carries its sender's term for this reason
    (Figure 13). Here, the replica waits until it has learned of the later term.
    """
    return max(rows_term, sender_term) > known


class Snapshots:
    """The open snapshots of one replica, and the handler of PEER_ROWS.

    Args:
        seconds_max: how long a snapshot stays open without a request.
        identity: returns the identity of the group; only its members get rows.
        term: returns the current term, which is sent along.
        stats: the member's counters, which show whether it is serving clients.
        on_sent: called with each chunk for a peer.
    """

    def __init__(
        self,
        gid: int,
        data_store: IDataStore,
        disk: IDisk,
        clock: IReactorTime,
        seconds_max: float = SNAPSHOT_SECONDS_MAX,
        identity: Callable[[], str] = lambda: "",
        term: Callable[[], int] = lambda: 0,
        stats: Stats | None = None,
        on_sent: Callable[[SentChunk], None] = lambda chunk: None,
    ) -> None:
        self._gid = gid
        self._seconds_max = seconds_max
        self._data_store = data_store
        self._disk = disk
        self._clock = clock
        self._identity = identity
        self._term = term
        self._stats = stats or Stats()
        self._served = 0
        self._on_sent = on_sent
        self._count = 0
        # The most recently used ones are at the end: the first is closed when there are too many.
        self._open: dict[int, _OpenSnapshot] = {}
        self._stopped = False

    def handle_rows(self, body: bytes) -> Deferred[bytes]:
        """Handle PEER_ROWS: send one chunk. If the request names no snapshot, open one."""
        try:
            request = ROWS_REQUEST.decode(body)
        except Malformed:
            return succeed(_encode_runs(EXPIRED))
        return ensureDeferred(self.page(request, request.first_run)).addCallback(_encode_runs)

    async def open(self) -> Page:
        """Open a snapshot and return its number, index and term, without rows."""
        number = await self._begin()
        snapshot = self._open[number].snapshot
        return Page(number, (snapshot.index, snapshot.term))

    def stop(self) -> None:
        """Close all snapshots, including one that is being opened."""
        self._stopped = True
        self.close_all()

    def close_all(self) -> None:
        """Close all snapshots. Their readers have to start again."""
        for number in list(self._open):
            self._close(number)

    async def page(self, request: RowsRequest, at: At) -> Page:
        """Return the next rows or runs; EXPIRED if the request is not valid or the snapshot is closed."""
        if request.gid != self._gid or request.identity not in ("", self._identity()):
            return EXPIRED
        if not _is_valid(at):
            return EXPIRED
        try:
            number = request.snapshot or await self._begin()
        except Overloaded:  # the replica has stopped
            return EXPIRED
        opened = self._open.get(number)
        if opened is None:
            return EXPIRED
        self._open[number] = self._open.pop(number)
        opened.expiry.start(self._seconds_max, self._close, number)
        snapshot = opened.snapshot
        size = min(request.bytes_max, STREAM_CHUNK_BYTES)
        chunk: Any = await (opened.take(at, size) or self._read(opened, at, size))
        if number in self._open and isinstance(at, int):
            share = at / snapshot.run_count if chunk else 1.0
            self._on_sent(SentChunk(request.node, number, snapshot.index, sum([len(run.rows) for run in chunk]), share))
        if chunk and number in self._open:
            await self._yield_to_clients(opened)
        if not chunk:
            self._close(number)
        elif number in self._open:
            # Read the next chunk while this one is being sent.
            following = at + len(chunk) if isinstance(at, int) else chunk[-1].last_key
            opened.next_read.start(0, self._read_ahead, opened, following, size)
        return Page(number, (snapshot.index, snapshot.term), opened.sender_term, tuple(chunk))

    async def _yield_to_clients(self, opened: _OpenSnapshot) -> None:
        before, self._served = self._served, self._stats.proposed + self._stats.reads
        if self._served > before and opened.read_seconds:
            opened.pause = deferLater(self._clock, min(opened.read_seconds, PAUSE_SECONDS_MAX))
            with suppress(CancelledError):
                await opened.pause

    def _read(self, opened: _OpenSnapshot, at: At, size: int) -> Deferred[Chunk]:
        read: Callable[[Any, int], Chunk] = opened.snapshot.runs if isinstance(at, int) else opened.snapshot.batches
        began = self._clock.seconds()

        def on_read(chunk: Chunk) -> Chunk:
            opened.read_seconds = self._clock.seconds() - began
            return chunk

        return self._disk.run(partial(read, at, size)).addCallback(on_read)

    def _read_ahead(self, opened: _OpenSnapshot, at: At, size: int) -> None:
        opened.next_chunk = (at, size, self._read(opened, at, size))

    async def _begin(self) -> int:
        while len(self._open) >= SNAPSHOTS_MAX:
            self._close(next(iter(self._open)))
        snapshot = await self._disk.run(self._data_store.snapshot)
        if self._stopped:
            snapshot.close()
            raise Overloaded("this replica stops")
        self._count += 1
        number = self._count
        opened = self._open[number] = _OpenSnapshot(snapshot, self._clock, self._term())
        opened.expiry.start(self._seconds_max, self._close, number)
        return number

    def _close(self, number: int) -> None:
        opened = self._open.pop(number, None)
        if opened is not None:
            opened.discard()
            # Close it after the reads that are already queued on this disk. Otherwise they would fail as if the file
            # were damaged.
            closed = self._disk.run(opened.snapshot.close)
            closed.addErrback(
                lambda failure: _log.failure("A snapshot could not be closed", failure, event="snapshot_close_failed")
            )


class _OpenSnapshot:
    """An open snapshot with its next chunk, read in advance.

    Attributes:
        sender_term: term of this replica when it was opened.
        next_read: the scheduled start of reading in advance.
        next_chunk: where the chunk begins, its maximum size, and its content.
        read_seconds, pause: how long the last chunk took to read, and the delay before it is sent.
    """

    def __init__(self, snapshot: ISnapshot, clock: IReactorTime, sender_term: int) -> None:
        self.snapshot = snapshot
        self.expiry = Timer(clock)
        self.sender_term = sender_term
        self.next_read = Timer(clock)
        self.next_chunk: tuple[At, int, Deferred[Chunk]] | None = None
        self.read_seconds = 0.0
        self.pause: Deferred[None] = succeed(None)

    def take(self, at: At, size: int) -> Deferred[Chunk] | None:
        """Return the prefetched chunk if it is the requested one. Otherwise discard it and return None."""
        ahead = self.next_chunk
        if ahead is not None and ahead[:2] == (at, size):
            self.next_chunk = None
            return ahead[2]
        self._discard_next()
        return None

    def discard(self) -> None:
        """Cancel all timers and discard what was read in advance."""
        self.expiry.stop()
        self.pause.cancel()
        self._discard_next()

    def _discard_next(self) -> None:
        self.next_read.stop()
        if self.next_chunk is not None:
            _, _, chunk = self.next_chunk
            chunk.addErrback(lambda _: None)  # the error comes again when the chunk is requested
            self.next_chunk = None


def _encode_runs(page: Page) -> bytes:
    return ROWS_ANSWER.encode(RowsAnswer(page.snapshot, *page.position, not page.chunk, page.chunk, page.sender_term))


def _is_valid(at: At) -> bool:
    """Return False if a chunk starts at a negative run number, or at a key whose integers SQLite cannot store."""
    if isinstance(at, int):
        return at >= 0
    return at is None or max(at.shard, at.num) < 1 << 63
