"""Replaces a replica's state with a peer's snapshot, when that peer's log no longer has the missing entries.

The data are replaced first, and then the log. A crash in between leaves the data ahead of the log, which the next start
repairs. The snapshot is written only to disk, and is loaded from there after the old state is freed.

With Paxos, the log keeps the slots beyond the snapshot: they may belong to a write that no other surviving member has.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger

from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import STREAM_CHUNK_BYTES
from twisted_kv.consensus.types import SnapshotFailed, SnapshotInstalled, SnapshotSource
from twisted_kv.interfaces import (
    ICheckpoint,
    LostAnswer,
    NotSent,
    SaveRefused,
)
from twisted_kv.replica.log.loading import load_state
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.log.snapshots import is_of_later_term
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.transport.peer_messages import ROWS_ANSWER, ROWS_REQUEST, RowsAnswer, RowsRequest
from twisted_kv.transport.protocol import PEER_ROWS

_log: Final = Logger(__name__)
ROWS_TIMEOUT_SECONDS: Final = 5.0
"""How long a request for a chunk may go without progress."""
CHUNK_SECONDS: Final = 1.0
"""The target duration of a chunk. The peer keeps its snapshot and log only while requests for chunks keep arriving."""
CHUNK_SIZES: Final = (STREAM_CHUNK_BYTES // 16, STREAM_CHUNK_BYTES // 4, STREAM_CHUNK_BYTES)
"""There are only a few sizes, because the peer reads each chunk in advance, using the size of the previous one."""
DISK_FULL_PAUSE_SECONDS: Final = 2.0
"""Pause before a snapshot that did not fit on the disk is requested again."""
NEEDED = "a save needs the room"
VOTERS_CHANGED = "the voters of the group were changed meanwhile"
MEMBERS_UNKNOWN = "the peer does not name the members of this epoch"


class SnapshotUnusable(Exception):
    """The snapshot of a peer is incomplete, or not newer than this replica's state."""


class SnapshotInstaller:
    """Installs one snapshot at a time, while no checkpoint is written.

    Args:
        installed: called with the snapshot's index and term once it has replaced the data and the log.
        abort: rolls back a transaction of the data file.

    Attributes:
        fetched_bytes: the bytes received so far of the snapshot that is being installed.
    """

    def __init__(
        self,
        parts: MemberParts,
        replica: Replica,
        installed: Callable[[int, int], None],
        abort: Callable[[ICheckpoint], None],
    ) -> None:
        self._gid = parts.gid
        self._replica = replica
        self._parts = parts
        self._log_store, self._log_disk = parts.directory.log, parts.log_disk
        self._data_store, self._data_disk = parts.directory.data, parts.data_disk
        self._network = parts.network
        self._clock = parts.clock
        self._stats = parts.stats
        self._log_fields = parts.log_fields
        self._installed = installed
        self._abort = abort
        # Whether a snapshot is being installed, whether its transaction is open, and whether it must be canceled.
        self._installing = self._transaction_open = self._cancelled = False
        self._reason = ""
        self._stopped = False
        self.fetched_bytes = 0

    @property
    def is_installing(self) -> bool:
        """Whether a snapshot is being installed."""
        return self._installing

    def give_way(self, reason: str) -> bool:
        """Abandon the installation, for this reason. Return whether the caller must now cancel ``install``."""
        self._reason = reason
        self._cancelled = self._installing
        return self._installing and self._transaction_open

    def stop(self) -> None:
        """Note that the replica is stopping, so that a canceled installation is not reported as a failure."""
        self._stopped = True

    async def install(self, source: SnapshotSource, endpoint: str) -> tuple[int, int] | None:
        """Fetch and install the snapshot of a peer, and report the result to the core. Return its index and term."""
        self._installing = True
        try:
            try:
                return await self._fetch_and_replace(source, endpoint)
            except SaveRefused as refused:
                await self._wait_for_room(source, refused)
        except (SnapshotUnusable, NotSent, LostAnswer, Malformed, CancelledError) as error:
            if self._stopped:
                raise
            reason = self._reason if isinstance(error, CancelledError) else str(error)
            self._stats.snapshots_failed += 1
            _log.info(
                "Rows of node {source} did not arrive: {error}",
                event="snapshot_failed",
                **self._log_fields,
                source=source.peer,
                error=reason,
            )
            self._replica.step(SnapshotFailed())
        finally:
            self._installing = self._transaction_open = self._cancelled = False
            self.fetched_bytes = 0
        return None

    async def _wait_for_room(self, source: SnapshotSource, refused: SaveRefused) -> None:
        """Handle a full disk: keep the old state and retry later, unless the data have already been replaced."""
        index, _ = await self._data_disk.run(self._data_store.position)
        if index > self._replica.applied:
            raise refused  # memory and log are not replaced yet: a restart completes that, in the reserved space
        _log.error(
            "The disk is full: the rows of node {source} wait for room",
            event="snapshot_waits",
            source=source.peer,
            **self._log_fields,
        )
        self._replica.end_replacing(self._replica.applied)
        await deferLater(self._clock, DISK_FULL_PAUSE_SECONDS)
        self._replica.step(SnapshotFailed())

    async def _fetch_and_replace(self, source: SnapshotSource, endpoint: str) -> tuple[int, int]:
        run = self._data_disk.run
        checkpoint = await run(partial(self._data_store.checkpoint, True))
        held = False
        self._transaction_open = True  # an earlier cancellation would leave the transaction open
        try:
            if self._cancelled:
                raise SnapshotUnusable(self._reason)
            answer = await self._receive(checkpoint, endpoint)
            if not await self._replica.learn_members(endpoint):
                raise SnapshotUnusable(MEMBERS_UNKNOWN)
            idle = self._replica.begin_replacing()
            held = True
            await idle
            if self._replica.has_epoch_ended:
                raise SnapshotUnusable(VOTERS_CHANGED)
            if answer.index <= self._replica.applied:
                raise SnapshotUnusable(f"they stand at {answer.index}, and {self._replica.applied} is applied here")
        except BaseException:
            self._abort(checkpoint)
            if held:
                self._replica.end_replacing(self._replica.applied)
            raise
        # No entry is applied until ``end_replacing``, so both files and the memory change together. Nothing may cancel
        # this.
        self._transaction_open = False
        await run(partial(checkpoint.commit, answer.index, answer.term))
        await self._log_disk.run(partial(self._log_store.reset, answer.index, answer.term))
        self._installed(answer.index, answer.term)
        await load_state(self._parts, self._data_disk)
        self._stats.snapshots_installed += 1
        _log.info(
            "Rows of node {source} installed at {index}",
            event="snapshot_installed",
            source=source.peer,
            index=answer.index,
            **self._log_fields,
        )
        self._replica.end_replacing(answer.index)
        self._replica.step(SnapshotInstalled(answer.index, answer.term))
        return answer.index, answer.term

    async def _receive(self, checkpoint: ICheckpoint, endpoint: str) -> RowsAnswer:
        """Receive the peer's snapshot; each chunk is checked and written while the peer sends the next one."""
        first_run = 0
        first = None
        asked_at = self._clock.seconds()
        request = self._request_rows(endpoint, 0, first_run, CHUNK_SIZES[0])
        written: Deferred[None] = succeed(None)
        try:
            while True:
                body = await request
                answer = ROWS_ANSWER.decode(body)
                first = first or answer
                self._check_term(answer)
                if answer.snapshot == 0 or (answer.index, answer.term) != (first.index, first.term):
                    raise SnapshotUnusable("the peer's snapshot has expired")
                if not answer.last:
                    first_run += len(answer.runs)
                    seconds, asked_at = self._clock.seconds() - asked_at, self._clock.seconds()
                    in_time = [size for size in CHUNK_SIZES if size * seconds <= len(body) * CHUNK_SECONDS]
                    request = self._request_rows(endpoint, answer.snapshot, first_run, max([CHUNK_SIZES[0], *in_time]))
                for each in answer.runs:
                    each.check()
                before, written = written, succeed(None)  # its error cannot be raised a second time
                await before
                if answer.runs:
                    written = self._data_disk.run(partial(checkpoint.append, answer.runs))
                self.fetched_bytes += len(body)
                if answer.last:
                    return answer
        except CancelledError:
            written.addErrback(lambda _: None)  # this write may be what was cancelled
            raise
        except Exception:
            await written  # if a write failed too, report that
            raise
        except GeneratorExit:
            # Python frees a simulated server that was killed. Canceling the request would resume this coroutine.
            request.addErrback(lambda _: None)
            request = succeed(b"")
            raise
        finally:
            request.addErrback(lambda _: None)
            request.cancel()

    def _request_rows(self, endpoint: str, snapshot: int, first_run: int, size: int) -> Deferred[bytes]:
        request = RowsRequest(self._gid, snapshot, None, size, self._replica.identity, first_run, self._parts.node)
        return self._network.call(endpoint, PEER_ROWS, ROWS_REQUEST.encode(request), ROWS_TIMEOUT_SECONDS)

    def _check_term(self, answer: RowsAnswer) -> None:
        known = self._replica.soft_state.term
        if is_of_later_term(known, answer.term, answer.sender_term):
            raise SnapshotUnusable(
                f"they are of term {max(answer.term, answer.sender_term)}, and {known} is known here"
            )
