"""Handles the requests of ``twisted-kv backup``, which reads a group's rows as of one index, and of ``restore``.

The snapshot contains every write that was acknowledged before the request. A linearizable read determines the index,
and a checkpoint is written if the newest one is older.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, cast

from twisted.internet.defer import Deferred, ensureDeferred, succeed

from twisted_kv.consensus.types import NotLeader
from twisted_kv.errors import Overloaded, StartRefused
from twisted_kv.interfaces import Handler, SaveRefused
from twisted_kv.replica.handlers.base import NOT_READY_SECONDS, AnswerFunction, HandlerContext, Handlers
from twisted_kv.replica.log.checkpoints import Checkpoints
from twisted_kv.replica.log.pending import ReadAbandoned
from twisted_kv.replica.log.snapshots import Snapshots
from twisted_kv.state_machine.commands import Read
from twisted_kv.state_machine.keys.creation_order import keys_that_offer_jobs
from twisted_kv.state_machine.keys.key_table import KEY_SPACE
from twisted_kv.state_machine.keys.records import numbers_of, value_in
from twisted_kv.state_machine.revisions import RAISE_REVISIONS
from twisted_kv.state_machine.rows import Batch
from twisted_kv.transport.peer_messages import ROWS_REQUEST, RowsRequest
from twisted_kv.transport.protocol import (
    ADM_CUT,
    ADM_REVISIONS,
    ADM_ROWS,
    CUT_REQUEST,
    Busy,
    Cut,
    CutRows,
    ErrorAnswer,
    NotLeading,
)

BACKUP_SECONDS_MAX: Final = 600.0
"""Limits how long a backup can prevent the write-ahead log from being truncated."""
FULL_SECONDS: Final = 2.0
_NO_KEYS: Final = Read(())
"""A read of no keys, used only to obtain a read index."""


class BackupHandlers(Handlers):
    """The backup request handlers of one group member.

    Args:
        checkpoints: returns the member's checkpoints, or None until the group has formed.
        snapshots: the snapshots for backups. They are separate from those for peers, so that a backup never closes a
            snapshot that a peer is reading.
        update_clock: logs the time that has passed, by which the snapshot's times to live would otherwise be too long.
    """

    def __init__(
        self,
        context: HandlerContext,
        checkpoints: Callable[[], Checkpoints | None],
        snapshots: Snapshots,
        update_clock: Callable[[], Awaitable[None]] = lambda: succeed(None),
    ) -> None:
        super().__init__(context)
        self._checkpoints = checkpoints
        self._snapshots = snapshots
        self._update_clock = update_clock

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        answers: dict[str, AnswerFunction] = {
            ADM_CUT: self._checked(CUT_REQUEST, lambda _: ensureDeferred(self._cut())),
            ADM_ROWS: self.rows,
            ADM_REVISIONS: self._checked(RAISE_REVISIONS, self._submit_command),
        }
        return {verb: self._handler(verb, answering) for verb, answering in answers.items()}

    def rows(self, body: bytes) -> Deferred[Any]:
        """Handle ADM_ROWS: send rows of a snapshot."""
        request = ROWS_REQUEST.decode(body)
        if not request.snapshot:
            return self._reject("a cut is asked for first")
        return ensureDeferred(self._rows(request))

    def stop(self) -> None:
        """Close all snapshots."""
        self._snapshots.stop()

    def free_disk_space(self) -> None:
        """Close all snapshots. A running backup must then start again."""
        self._snapshots.close_all()

    async def _cut(self) -> Any:
        """Handle ADM_CUT: open a snapshot."""
        replica, checkpoints = self._replica(), self._checkpoints()
        if replica is None or checkpoints is None:
            return Busy(self._node, NOT_READY_SECONDS)
        try:
            await self._update_clock()
            await replica.read(_NO_KEYS)
            await checkpoints.write_up_to(replica.applied)
            opened = await self._snapshots.open()
        except NotLeader, ReadAbandoned:
            return NotLeading(self._node, replica.soft_state.leader)
        except SaveRefused:
            return Busy(self._node, FULL_SECONDS, leads=True)
        except Overloaded as error:
            return Busy(self._node, error.retry_after)
        except StartRefused as error:
            return ErrorAnswer(self._node, "Unavailable", str(error))
        return Cut(self._node, opened.snapshot, *opened.position)

    async def _rows(self, request: RowsRequest) -> Any:
        try:
            page = await self._snapshots.page(request, request.after)
        except StartRefused as error:  # the file is damaged, but another member may have an intact one
            return ErrorAnswer(self._node, "Unavailable", str(error))
        offers = [
            (batch.values, key)
            for batch in page.chunk
            if batch.space == KEY_SPACE
            for key in keys_that_offer_jobs(batch.values)
        ]
        created = {key: numbers_of(records[key])[1] for records, key in offers}
        batches = tuple(map(_without_revisions, page.chunk))
        if request.reads_batches:
            return CutRows(page.snapshot, *page.position, (), not batches, created=created, batches=batches)
        rows = tuple([row for batch in batches for row in batch.rows()])
        return CutRows(page.snapshot, *page.position, rows, not rows, created=created)


def _without_revisions(batch: Batch) -> Batch:
    """Return rows in their backup form, in which a key has only its value and no metadata."""
    if batch.space != KEY_SPACE:
        return batch
    records: dict[str, Any] = batch.values
    values = {key: each.partition("\n")[2] if type(each) is str else value_in(each) for key, each in records.items()}
    return batch._replace(values=cast("dict[str, Any]", values))
