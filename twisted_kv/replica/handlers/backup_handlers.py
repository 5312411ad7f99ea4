"""Handles the requests of ``twisted-kv backup``, for all rows of a group as of one index, and of ``restore``.

The snapshot contains every write that was acknowledged before the request: a linearizable read returns the index, and a
checkpoint is written if the newest one is older.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.consensus.types import NotLeader
from twisted_kv.errors import Overloaded, StartRefused
from twisted_kv.interfaces import Handler, SaveRefused
from twisted_kv.replica.handlers.base import NOT_READY_SECONDS, Handlers, unchanged
from twisted_kv.replica.log.checkpoints import Checkpoints
from twisted_kv.replica.log.pending import ReadAbandoned
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.log.snapshots import Snapshots
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Read
from twisted_kv.state_machine.keys.key_table import KEY_SPACE
from twisted_kv.state_machine.keys.records import value_in
from twisted_kv.state_machine.revisions import RAISE_REVISIONS
from twisted_kv.state_machine.rows import Row
from twisted_kv.transport.protocol import (
    ADM_CUT,
    ADM_REVISIONS,
    ADM_ROWS,
    CUT_REQUEST,
    ROWS_REQUEST,
    Busy,
    Cut,
    CutRows,
    NotLeading,
    Rejected,
    RowsRequest,
)

BACKUP_SECONDS_MAX: Final = 600.0
"""Limits how long a backup prevents that the write-ahead log is truncated."""
FULL_SECONDS: Final = 2.0
_NO_KEYS: Final = Read(())
"""A read without keys, for its index alone."""


class BackupHandlers(Handlers):
    """Request handlers for backups of one member of a group.

    Args:
        replica, checkpoints: return None until the group has formed.
        snapshots: not those for peers, so that a backup never closes a snapshot that a peer reads.
    """

    def __init__(
        self,
        node: int,
        gid: int,
        replica: Callable[[], Replica | None],
        checkpoints: Callable[[], Checkpoints | None],
        snapshots: Snapshots,
        counts: Stats | None = None,
        cluster: Callable[[], str] = str,
    ) -> None:
        super().__init__(node, replica, counts, cluster)
        self._gid = gid
        self._checkpoints = checkpoints
        self._snapshots = snapshots

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """Verb → request handler."""
        answering = {ADM_CUT: self.cut, ADM_ROWS: self.rows, ADM_REVISIONS: self.raise_revisions}
        return {verb: self._handler(verb, answer) for verb, answer in answering.items()}

    def cut(self, body: bytes) -> Deferred[Any]:
        """Handle ADM_CUT: open a snapshot."""
        request = CUT_REQUEST.decode(body)
        wrong = self._wrong_server(self._gid, request.gid) or self._wrong_cluster(request.cluster)
        return wrong or ensureDeferred(self._cut())

    def rows(self, body: bytes) -> Deferred[Any]:
        """Handle ADM_ROWS: send rows of a snapshot."""
        request = ROWS_REQUEST.decode(body)
        if not request.snapshot:
            return self._reject("a cut is asked for first")
        return ensureDeferred(self._rows(request))

    def raise_revisions(self, body: bytes) -> Deferred[Any]:
        """Handle ADM_REVISIONS."""
        command = RAISE_REVISIONS.decode(body)
        return self._wrong_cluster(command.cluster) or self._submit(GROUP_COMMANDS.encode(command), unchanged)

    def stop(self) -> None:
        """Close all snapshots."""
        self._snapshots.stop()

    def free_disk_space(self) -> None:
        """Close all snapshots; a backup has to begin again."""
        self._snapshots.close_all()

    async def _cut(self) -> Any:
        replica, checkpoints = self._replica(), self._checkpoints()
        if replica is None or checkpoints is None:
            return Busy(self._node, NOT_READY_SECONDS)
        try:
            await replica.read(_NO_KEYS)
            await checkpoints.write_up_to(replica.applied)
            opened = await self._snapshots.open()
        except (NotLeader, ReadAbandoned):
            return NotLeading(self._node, replica.standing.leader)
        except SaveRefused:
            return Busy(self._node, FULL_SECONDS, leads=True)
        except Overloaded as error:
            return Busy(self._node, error.retry_after)
        except StartRefused as error:
            return Rejected(self._node, "Unavailable", str(error))
        return Cut(self._node, opened.snapshot, *opened.position)

    async def _rows(self, request: RowsRequest) -> Any:
        try:
            page = await self._snapshots.page(request, request.after)
        except StartRefused as error:  # the file is damaged: another member may have an intact one
            return Rejected(self._node, "Unavailable", str(error))
        return CutRows(page.snapshot, *page.position, tuple(map(_without_revision, page.chunk)), not page.chunk)


def _without_revision(row: Row) -> Row:
    """Return a row as a backup gets it: a key with its value alone."""
    if row.space != KEY_SPACE or row.value is None:
        return row
    return Row(row.shard, row.num, row.space, row.name, value_in(row.value))
