"""The changes that a watch returns, and the positions from which another watch can resume."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from twisted_kv.client.coordination.watch_permissions import UNREPORTED, Readable
from twisted_kv.client.coordination.watch_requests import Positions
from twisted_kv.common.entry import Entry
from twisted_kv.errors import BadRequest, WrongType
from twisted_kv.state_machine.commands import ShardChange, ShardPosition


class _Positions(msgspec.Struct, frozen=True, array_like=True):
    """A watch's progress in each shard.

    ``Change.position`` is this structure encoded as JSON. ``readable`` is omitted if it has its default value.
    """

    cluster: str
    shards: tuple[ShardPosition, ...]
    readable: Readable = UNREPORTED


class _Page:
    """A batch of changes that arrived together. It computes the resume position after any of them on demand.

    Args:
        known: the watch's positions before these changes, as returned by ``KeyWatch._known_positions``.
        readable: the permissions to record in each position, as in ``WatchPermissions.readable``.
    """

    def __init__(
        self, cluster: str, known: Sequence[Positions], changes: Sequence[ShardChange], readable: Readable
    ) -> None:
        self._readable = readable
        self._cluster = cluster
        self._known = known
        self._changes = changes
        # Caches the last result of position_after as (count, positions). It is one tuple because several threads can
        # use it.
        self._reached: tuple[int, Mapping[int, ShardPosition]] | None = None

    def position_after(self, count: int) -> str:
        """Return the position after the first ``count`` changes."""
        latest = self._reached
        known, positions = (0, highest(self._known)) if latest is None or latest[0] > count else latest
        reached = dict(positions)
        for change in self._changes[known:count]:
            reached[change.shard] = ShardPosition(change.shard, change.revision, change.key)
        self._reached = count, reached
        return encode_position(self._cluster, reached.values(), self._readable)


class _PresentState:
    """Takes the place of a _Page for the last change of a resync.

    A resync has only one position from which another watch can resume: the one after its last change.
    """

    def __init__(self, position: str) -> None:
        self._position = position

    def position_after(self, count: int) -> str:
        """Return the final position if ``count`` is 1, which marks the last change, or "" if it is 0."""
        return self._position if count else ""


@dataclass(frozen=True, slots=True)
class Change:
    """A change to a watched key.

    Attributes:
        value: the new value as a str or bytes, or None if the key was deleted.
        revision: the revision of the change, as in Entry.
        previous: the previous value, or None if there was none.
        resync: whether changes may have been missed, so that any cached state must be discarded. A resync starts with a
            change that has no key, followed by one change for each existing key.
        complete: whether this is the last change of a resync, so that all existing keys have been returned.
    """

    key: str
    value: Any
    revision: int
    previous: Any = None
    resync: bool = False
    complete: bool = False
    _page: _Page | _PresentState | None = field(default=None, repr=False, compare=False)
    _count: int = field(default=0, repr=False, compare=False)

    @property
    def position(self) -> str:
        """The position of this change. To resume after it, even in another process, use ``watch(after=position)``.

        It is "" if this watch has not yet returned the whole current state. The new watch then starts with that state.
        """
        return "" if self._page is None else self._page.position_after(self._count)


def convert(
    cluster: str, known: Sequence[Positions], changes: Sequence[ShardChange], readable: Readable = UNREPORTED
) -> Sequence[Change]:
    """Convert a page of ShardChanges to the Change objects that the program receives."""
    page = _Page(cluster, known, changes, readable)
    return [
        Change(change.key, _value(change.new), change.revision, _value(change.old), False, False, page, count)
        for count, change in enumerate(changes, 1)
    ]


def convert_last(present: Iterable[Change], changes: Iterable[ShardChange], position: str) -> Sequence[Change]:
    """Return the last changes of a resync, followed by the changes that were made while it ran.

    Only the final change gets a resume position, which is ``position``.
    """
    *found, last = (
        *present,
        *(Change(change.key, _value(change.new), change.revision, _value(change.old)) for change in changes),
    )
    return [*found, replace(last, _page=_PresentState(position), _count=1)]


def highest(known: Iterable[Positions]) -> dict[int, ShardPosition]:
    """Return the highest position for each shard."""
    highest: dict[int, ShardPosition] = {}
    for positions in known:
        for shard, position in positions.items():
            if shard not in highest or _order(position) > _order(highest[shard]):
                highest[shard] = position
    return highest


def _order(position: ShardPosition) -> tuple[int, str]:
    return position.revision, position.key


def encode_position(cluster: str, shards: Iterable[ShardPosition], readable: Readable = UNREPORTED) -> str:
    """Return a position string for ``watch(after=)``."""
    fields = cluster, tuple(shards)
    return msgspec.json.encode(fields if readable == UNREPORTED else _Positions(*fields, readable)).decode()


def parse_position(after: Any) -> tuple[str, dict[int, ShardPosition], Readable]:
    """Return the cluster, shard positions and permissions in a ``watch(after=)`` string, which may be empty."""
    if after in (None, ""):
        return "", {}, UNREPORTED
    if not isinstance(after, str):
        raise WrongType(f"a position is text, not {type(after).__name__}")
    try:
        position = msgspec.json.decode(str.__str__(after), type=_Positions)
    except msgspec.DecodeError, UnicodeEncodeError:
        raise BadRequest("this is not the position of a change: give the position that a watch has returned") from None
    return position.cluster, {each.shard: each for each in position.shards}, position.readable


def _value(entry: Entry | None) -> Any:
    return None if entry is None else entry.value
