"""What the controllers record so that other groups can replace a lost one (docs/internals/moving-shards.md).

The *revision floor* is the number from which a shard's revisions continue after a loss. It must exceed every revision
that the lost servers may have used.

Let the base be the larger of the current floor and ``(newest configuration + 1) << COPY_BITS``. No revision exceeds the
base by more than half a REVISION_GAP, because a restore raises the floor before it raises any revision, and groups
report revisions that an older version has raised. Each loss therefore sets the floor to the base plus one REVISION_GAP.

A move is *finished* once its source group has deleted its copy of the shard. From then on, nothing may wait for the
source.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.revisions import REVISION_GAP
from twisted_kv.state_machine.rows import COPY_BITS

LOSS_SPACE: Final = "loss"
"""_FLOOR_ROW → the floor; shard → the number of its newest copy whose move is finished."""
_FLOOR_ROW: Final = "revision"


class LossRecords:
    """The revision floor and the finished moves. They change only from feature level 5 on.

    Args:
        store: called with space, name and text of each changed row.
    """

    def __init__(self, store: Callable[[str, str, str | None], None]) -> None:
        self._store = store
        self._rows: dict[str, int] = {}

    @property
    def revision_floor(self) -> int:
        """A revision above all that lost servers have used; at least 1."""
        return self._rows.get(_FLOOR_ROW, 1)

    def add_revision(self, revision: int) -> None:
        """Record that a shard has reached this revision, or is about to."""
        self._raise(_FLOOR_ROW, revision)

    def add_loss(self, newest: Configuration) -> None:
        """Raise the floor above every revision so far, because a group was abandoned or recovered."""
        self._raise(_FLOOR_ROW, max(self.revision_floor, (newest.num + 1) << COPY_BITS) + REVISION_GAP)

    def add_finished(self, copies: Iterable[tuple[int, int]]) -> None:
        """Record that these moves are finished. Each is given as (shard, the configuration number of the move)."""
        for shard, num in copies:
            self._raise(str(shard), num)

    def finished(self, configuration: Configuration, gid: int) -> tuple[int, ...]:
        """Return the shards that a group holds in a configuration, and whose moves to it are finished."""
        holders = [(shard, each) for shard, each in enumerate(configuration.holders) if each and each.gid == gid]
        return tuple([shard for shard, holder in holders if holder.num <= self._rows.get(str(shard), 0)])

    def rows(self) -> Iterator[tuple[str, str, str]]:
        """Yield space, name and text of all rows."""
        for name in sorted(self._rows):
            yield LOSS_SPACE, name, str(self._rows[name])

    def load(self, name: str, text: str) -> None:
        """Restore a stored row."""
        self._rows[name] = int(text)

    def _raise(self, name: str, number: int) -> None:
        if number > self._rows.get(name, 0):
            self._rows[name] = number
            self._store(LOSS_SPACE, name, str(number))
