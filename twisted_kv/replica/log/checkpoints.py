"""Writes checkpoints of the state machine and compacts the log behind them.

A checkpoint atomically stores the rows that have changed up to one log index. It is written in slices, so that it never
blocks the reactor for long. After it commits, the log is compacted, but only up to the previous checkpoint, so that a
follower that is slightly behind needs no snapshot. More of the log is kept for a follower that has fetched a snapshot
(retention). Finally, the store may merge the rows of earlier checkpoints.

The log keeps growing in memory during this work. To keep up, the slices get larger as the log grows. Once another
``log_bytes_max`` bytes have been applied, a merge is suspended until after the next checkpoint.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sized
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.common.constants import MIB
from twisted_kv.consensus.types import Entry, SnapshotSource
from twisted_kv.errors import Overloaded
from twisted_kv.interfaces import (
    ICheckpoint,
    IMaintenance,
    SaveRefused,
)
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.log.retention import LogRetention
from twisted_kv.replica.log.snapshot_installation import NEEDED, VOTERS_CHANGED, SnapshotInstaller
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.state_machine.rows import BATCH_BYTES, BATCH_ROWS, Batch, ChangedRows, Changes

_log: Final = Logger(__name__)
ENTRY_OVERHEAD_BYTES: Final = 32
TRIMMED_AT_ONCE: Final = 500
LOG_KEPT_TIMES_MAX: Final = 4
"""Up to this many times ``log_bytes_max`` of the log are kept for followers that are slightly behind."""
NEVER: Final = -1
STOPPING_SECONDS: Final = 1.0
PACE_PER_LOG: Final = 8
"""A slice grows by this multiple of its size for each ``log_bytes_max`` applied since the checkpoint began."""
PACE_MAX: Final = 16
FOLLOWERS_SECONDS: Final = 1.0
"""How long followers are given to fetch the last entries before the log is emptied."""


class Checkpoints:
    """Runs checkpoints, compactions and snapshot installations on ``data.sqlite3``, one operation at a time.

    Args:
        compact: deletes the log up to an index.
        failed: called after a write of unknown outcome: the replica must stop.
        first_bytes: the initial count of applied bytes, which staggers the checkpoints of a group's members.

    Attributes:
        has_unfinished_merge: whether the last merge or compaction was interrupted by a checkpoint or by a full disk.
    """

    def __init__(
        self,
        parts: MemberParts,
        replica: Replica,
        retention: LogRetention,
        compact: Callable[[int], None],
        failed: Callable[[Failure], None],
        first_bytes: int = 0,
    ) -> None:
        self._slice_rows = parts.settings.checkpoint_rows
        self._log_fields = parts.log_fields
        self._stats = parts.stats
        self._replica = replica
        self._retention = retention
        self._machine = parts.machine
        self._log_store, self._log_disk = parts.directory.log, parts.log_disk
        self._data_store, self._data_disk = parts.directory.data, parts.data_disk
        self._clock = parts.clock
        self._configured_bytes_max = parts.log_bytes_max
        self._disk_space = parts.disk_space
        self._compact = compact
        self._failed = failed
        self._bytes = first_bytes
        self._last: tuple[int, int] = (0, 0)
        self._unwritten = Changes([], ChangedRows())
        self._checkpoint_positions: deque[tuple[int, int]] = deque()
        self._kept_bytes = self._writing_bytes = 0
        self._busy: Deferred[None] | None = None
        self._is_maintaining = self.has_unfinished_merge = False
        self._next_snapshot: tuple[SnapshotSource, str] | None = None
        self._stopped = False
        self._disk_full_logged = False
        self._written = 0
        self._written_rows = 0
        self._written_seconds = 0.0
        self._installer = SnapshotInstaller(parts, replica, self._on_installed, self._abort)

    @property
    def busy(self) -> bool:
        """Whether a checkpoint, compaction or snapshot installation is in progress."""
        return self._busy is not None

    @property
    def log_bytes_max(self) -> int:
        """The number of applied bytes after which a checkpoint is due, or NEVER."""
        return self._disk_space.fit_log(self._configured_bytes_max)

    @property
    def unwritten_bytes(self) -> int:
        """The size of the applied entries that no finished checkpoint contains."""
        return self._bytes + self._writing_bytes

    @property
    def fetched_bytes(self) -> int:
        """Bytes received of a snapshot that is being installed."""
        return self._installer.fetched_bytes

    def status(self) -> ReplicaStatus:
        """Return the status fields about checkpoints, and about a snapshot that is being installed."""
        return ReplicaStatus(
            checkpoints=self._written,
            checkpoint_rows=self._written_rows,
            checkpoint_ms=round(1000 * self._written_seconds, 1),
            fetched_bytes=self.fetched_bytes,
        )

    def on_applied(self, entries: tuple[Entry, ...]) -> None:
        """Count the size of applied entries, and start a checkpoint when it is due."""
        self._last = (entries[-1].index, entries[-1].term)
        if self.log_bytes_max == NEVER:
            return
        size = 0
        for entry in entries:
            size += ENTRY_OVERHEAD_BYTES + sum(map(len, entry.commands))
        self._bytes += size
        self._retention.applied_bytes += size
        self._disk_space.on_logged(size)
        self.begin_if_due()

    def begin_if_due(self) -> None:
        """Start a checkpoint if the log has outgrown its limit, which shrinks with the free disk space."""
        if NEVER < self.log_bytes_max < self._bytes and self._last != (0, 0):
            self._begin_checkpoint()

    def install_snapshot(self, source: SnapshotSource, endpoint: str) -> None:
        """Install the snapshot of a peer, as soon as no checkpoint is being written."""
        if self._busy is None:
            self._run(self._install(source, endpoint))
        else:
            self._next_snapshot = (source, endpoint)

    def free_disk_space(self) -> Deferred[None]:
        """Write a checkpoint and compact the log up to it, because the disk is full. Fire when that has ended.

        A snapshot installation in progress is canceled, because it would wait for the log write that is itself waiting
        for space. File maintenance is canceled because it needs space. A snapshot that is still queued starts
        afterward.
        """
        waiting, self._next_snapshot = self._next_snapshot, None
        self._retention.give_up()
        must_cancel = self._installer.give_way(NEEDED)
        if self._busy is not None and (self._is_maintaining or must_cancel):
            self._busy.cancel()
        if self._busy is None and self._last != (0, 0):
            self._checkpoint_positions.clear()
            self._checkpoint_positions.append(self._last)
            self._begin_checkpoint()
        idle = self._wait_until_idle()
        if waiting is not None and not self._stopped:
            self.install_snapshot(*waiting)
        return idle

    def cancel_snapshot(self) -> Deferred[None]:
        """Cancel any snapshot installation, because the voters are changing. Fire when it has ended."""
        self._next_snapshot = None
        if self._installer.give_way(VOTERS_CHANGED) and self._busy is not None:
            self._busy.cancel()
        return self._wait_until_idle() if self._installer.is_installing else succeed(None)

    async def write_up_to(self, index: int) -> None:
        """Wait until a checkpoint on disk includes this applied index, starting a checkpoint if necessary.

        Raises:
            SaveRefused: the disk is full.
            Overloaded: this replica is stopping.
        """
        begun = False
        while not self._stopped:
            stored, _ = await self._data_disk.run(self._data_store.position)
            if stored >= index:
                return
            if self._busy is None:
                if begun:
                    raise SaveRefused("the checkpoint found no room")
                begun = True
                self._begin_checkpoint()
            await self._wait_until_idle()
        raise Overloaded("this replica stops", STOPPING_SECONDS)

    def compact_files(self, copies: Collection[tuple[int, int]], data_bytes: int) -> Deferred[bool]:
        """Write a checkpoint, and reclaim the space of deleted rows. Do not call this while ``busy``.

        Args:
            copies: the locally stored shards that have shrunk considerably, as (shard, configuration number) pairs.
            data_bytes: the size of all remaining data.

        Returns:
            a Deferred that fires with True on success, or False if the disk is full or the replica is stopping. The
            caller must then retry later.
        """
        if self._stopped or self.log_bytes_max == NEVER:
            return succeed(not self._stopped)
        compacted: list[bool] = []

        async def compact() -> None:
            # Nothing may have been applied since the start.
            if self._last == (0, 0) or await self._write():
                with suppress(SaveRefused):
                    await self._compact_files(copies, data_bytes)
                    compacted.append(True)

        self._run(compact())
        return self._wait_until_idle().addCallback(lambda _: bool(compacted))

    def stop(self) -> Deferred[None]:
        """Cancel the running operation; fires when it has ended."""
        self._stopped = True
        self._installer.stop()
        done = self._wait_until_idle()
        if self._busy is not None:
            self._busy.cancel()
        return done

    # ── checkpoints ────────────────────────────────────────────────────────────────────────────────

    def _begin_checkpoint(self) -> None:
        if self._busy is not None or self._stopped:
            return
        self._run(self._write())

    async def _write(self) -> bool:
        """Write a checkpoint and compact the log. If the disk is full, return False and keep the changes."""
        self._kept_bytes += self._bytes
        self._writing_bytes, self._bytes = self._bytes, 0
        begun = self._clock.seconds()
        try:
            try:
                index, term = await self._write_all()
            finally:
                self._writing_bytes = 0
            self._disk_full_logged = False
            self._written += 1
            self._written_rows, self._written_seconds = len(self._unwritten.rows), self._clock.seconds() - begun
            self._unwritten = Changes([], ChangedRows())
            self._stats.checkpoints.observe(self._written_seconds)
            self._stats.checkpoint_rows += self._written_rows
            _log.debug(
                "Checkpoint at {index}: {rows} rows",
                event="checkpoint_written",
                index=index,
                rows=self._written_rows,
                seconds=round(self._written_seconds, 3),
                **self._log_fields,
            )
            await self._compact_log(index, term)
            await self._maintain()
        except SaveRefused:
            if not self._disk_full_logged:  # logged once: it is tried again twice a second
                _log.error(
                    "The disk is full: the checkpoint at {index} waits for room",
                    event="checkpoint_waits",
                    index=self._last[0],
                    **self._log_fields,
                )
            self._disk_full_logged = True
            self._bytes += self.log_bytes_max // 2
            return False
        return True

    async def _write_all(self) -> tuple[int, int]:
        """Write a checkpoint; return its index and term."""
        run, keys = self._data_disk.run, self._machine.unchanged_keys()
        checkpoint = await run(partial(self._data_store.checkpoint, key_counts=count_keys(keys)))
        try:
            # The state may change meanwhile. Every row that changes is written again below, with its new value.
            unchanged = (
                Batch(*space_key, rows).parts() for space_key in checkpoint.replaced for rows in keys[space_key]
            )
            for batches in slices(chain.from_iterable(unchanged), self._pace, self._slice_rows):
                await run(partial(checkpoint.write, batches, unchanged=True))
                await self._next_iteration()
            if not await self._replica.between_jobs():
                self._stopped = True  # the replica has stopped, perhaps in the middle of an entry
                raise CancelledError
            changes = self._unwritten = merge(self._unwritten, self._machine.take_changes())
            index, term = self._last
            self._retention.on_checkpoint(index)
            for shard, num in changes.dropped:
                await run(partial(checkpoint.drop, shard, num))
            for _ in changes.rows.sort_in_steps():
                await self._next_iteration()
            for batches in slices(changes.rows.batches(), self._pace, self._slice_rows):
                await run(partial(checkpoint.write, batches))
                await self._next_iteration()
            await self._replica.wait_for_members()
        except BaseException:
            self._abort(checkpoint)
            raise
        await run(partial(checkpoint.commit, index, term))
        return index, term

    async def _maintain(self) -> None:
        """Let the store merge what it has written. If the disk is full, the next checkpoint tries again."""
        run, key_counts = self._data_disk.run, count_keys(self._machine.unchanged_keys())
        work = await run(partial(self._data_store.maintenance, key_counts))
        if work is not None:
            await self._carry_out(work)

    async def _compact_files(self, copies: Collection[tuple[int, int]], data_bytes: int) -> None:
        await self._carry_out(await self._data_disk.run(partial(self._data_store.compaction, copies)))
        # Otherwise a snapshot would cost a follower more than the entries that are kept for it.
        if data_bytes < 2 * self.log_bytes_max:
            await deferLater(self._clock, FOLLOWERS_SECONDS)
            await self._drop_entries(spared=0)
            await self._log_disk.run(self._log_store.shrink)

    async def _carry_out(self, work: IMaintenance) -> None:
        self._is_maintaining, self.has_unfinished_merge = True, False
        bytes_max = self._bytes + max(0, self.log_bytes_max)
        try:
            while await self._data_disk.run(work.step):
                if self._bytes > bytes_max:
                    work.end_soon()
                    self.has_unfinished_merge = True
                await self._next_iteration()
        except SaveRefused, CancelledError:
            self.has_unfinished_merge = True
            self._abort(work)
            if self._stopped:
                raise
        except BaseException:
            self._abort(work)
            raise
        finally:
            self._is_maintaining = False

    def _pace(self) -> int:
        """Return the size of the next slice, as a multiple of the usual size."""
        return min(PACE_MAX, 1 + PACE_PER_LOG * self._bytes // max(self.log_bytes_max, MIB))

    async def _compact_log(self, index: int, term: int) -> None:
        """Compact the log up to the previous checkpoint, or up to this one if too much log would otherwise be kept."""
        if self.log_bytes_max == NEVER and not self._checkpoint_positions:
            return  # the checkpoint was for a backup: the log is never compacted
        self._checkpoint_positions.append((index, term))
        if self._kept_bytes > LOG_KEPT_TIMES_MAX * self.log_bytes_max:
            await self._next_iteration()  # with an inline disk, the core has not yet advanced to this index
            await self._drop_entries(spared=0)
        elif len(self._checkpoint_positions) > 1:
            await self._drop_entries(spared=1)

    async def _drop_entries(self, spared: int) -> None:
        """Compact the log up to the latest checkpoint whose entries no member still needs.

        The entries covered by the last ``spared`` checkpoints are always kept.
        """
        self._kept_bytes = 0
        self._retention.update()
        positions, needed_after, dropped = self._checkpoint_positions, self._retention.needed_after(), None
        while len(positions) > spared and positions[0][0] <= needed_after:
            dropped = positions.popleft()
        if dropped is not None:
            self._compact(dropped[0])
            self._retention.on_compacted(dropped[0])
            await self._trim_log(*dropped)

    async def _trim_log(self, index: int, term: int) -> None:
        while not await self._log_disk.run(partial(self._log_store.trim, index, term, TRIMMED_AT_ONCE)):
            await self._next_iteration()

    async def _install(self, source: SnapshotSource, endpoint: str) -> None:
        """Install a snapshot, and delete the log entries that it replaces.

        They are deleted now because an idle group would never write the checkpoint that normally deletes them.
        """
        if (installed := await self._installer.install(source, endpoint)) is not None:
            with suppress(SaveRefused):
                await self._trim_log(*installed)

    def _on_installed(self, index: int, term: int) -> None:
        """Reset the bookkeeping after a snapshot has replaced the data and the log."""
        self._bytes = 0
        self._unwritten = Changes([], ChangedRows())
        self._checkpoint_positions = deque([(index, term)])
        self._last = (index, term)

    # ── one operation at a time ────────────────────────────────────────────────────────────────────

    def _run(self, work: object) -> None:
        assert self._busy is None
        running: Deferred[None] = ensureDeferred(work)  # type: ignore[arg-type]
        self._busy = running
        running.addErrback(self._on_error)
        running.addCallback(self._on_ended)

    def _on_error(self, failure: Failure) -> None:
        if not self._stopped:
            self._failed(failure)

    def _on_ended(self, _: None) -> None:
        self._busy = None
        if self._stopped:
            return
        if self._next_snapshot is not None:
            (source, endpoint), self._next_snapshot = self._next_snapshot, None
            self._run(self._install(source, endpoint))
        elif self.log_bytes_max != NEVER and self._bytes > self.log_bytes_max:
            self._begin_checkpoint()

    def _wait_until_idle(self) -> Deferred[None]:
        """Return a Deferred that fires when the running operation has ended."""
        done: Deferred[None] = Deferred()
        if self._busy is None:
            done.callback(None)
        else:
            self._busy.addBoth(lambda _: done.callback(None))
        return done

    def _abort(self, transaction: ICheckpoint | IMaintenance) -> None:
        """Roll back, after all writes that are already queued on this disk."""
        aborted = self._data_disk.run(transaction.abort)
        aborted.addErrback(
            lambda failure: _log.failure("A transaction could not be rolled back", failure, event="rollback_failed")
        )

    def _next_iteration(self) -> Deferred[None]:
        return deferLater(self._clock, 0)


def merge(older: Changes, newer: Changes) -> Changes:
    """Combine two sets of changes: newer rows replace older ones, and a dropped shard removes its older rows."""
    return Changes(older.dropped + newer.dropped, newer.rows.add_older(older.rows, set(newer.dropped)))


def count_keys(tables: Mapping[tuple[int, int, str], Sized]) -> Mapping[tuple[int, int, str], int]:
    """Return the number of rows of each table."""
    return {space_key: len(rows) for space_key, rows in tables.items()}


def slices(
    source: Iterable[Batch], pace: Callable[[], int] = lambda: 1, rows_max: int = BATCH_ROWS
) -> Iterator[list[Batch]]:
    """Group batches into slices of about ``rows_max`` rows or BATCH_BYTES, or ``pace`` times as much."""
    batches: list[Batch] = []
    rows = size = 0
    for batch in source:
        batches.append(batch)
        rows += len(batch.values)
        size += batch.size
        if rows >= pace() * rows_max or size >= pace() * BATCH_BYTES:
            yield batches
            batches, rows, size = [], 0, 0
    if batches:
        yield batches
