"""Selects for a backup the copy of each shard that contains every write acknowledged before the backup began.

Each group's snapshot is from a different moment and shards may be moving, so a shard may be found twice or not at all.
The newest complete copy is selected, unless a later copy may have accepted writes before the snapshots:

- a copy that is served or parked is safe: no other group had taken the shard over;
- a frozen copy is safe if its destination was found still pulling.

Any other frozen copy is rejected: its destination may already serve the shard and have newer writes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

import msgspec

from twisted_kv.state_machine.shards.migration import COPY_ROWS, Handing, Leaving, Parked, Pulling, Serving, State

COMPLETE_STATES: Final = (Serving, Handing, Leaving, Parked)
"""States in which a copy has all rows."""


class FoundCopy(NamedTuple):
    """A copy of a shard in the snapshot of a group.

    Attributes:
        shard, num: identify the copy.
        snapshot: the snapshot, numbered by the caller.
        revision: the copy's last revision, or 0 if it has none.
    """

    shard: int
    num: int
    state: State
    snapshot: int
    revision: int = 0


def parse_copy(shard: int, row_value: str | bytes, snapshot: int) -> FoundCopy:
    """Parse the value of a row in the space "copy" (state_machine/shards/shard_table).

    Raises:
        ValueError: the value is not the state of a copy.
    """
    copy = COPY_ROWS.decode(row_value)
    return FoundCopy(shard, copy.num, copy.state, snapshot, copy.revision)


def is_of_old_server(row_value: str | bytes) -> bool:
    """Return whether a copy's row is from a version that restores only format 1, which omits a field."""
    return not msgspec.json.decode(row_value).keys() >= {"state", "revision"}


def is_complete(state: State) -> bool:
    """Return whether a copy in this state has all rows."""
    return isinstance(state, COMPLETE_STATES)


def select_copies(copies: Iterable[FoundCopy], shards: Collection[int]) -> dict[int, FoundCopy]:
    """Return each shard's copy that has every acknowledged write. Shards without a safe choice are omitted.

    Args:
        copies: all copies found, in snapshots taken after the backup began.
        shards: the shards to select copies for.
    """
    newest: dict[int, FoundCopy] = {}
    pulling: set[tuple[int, int]] = set()
    for copy in copies:
        if isinstance(copy.state, Pulling):
            pulling.add((copy.shard, copy.num))
        elif is_complete(copy.state) and (copy.shard not in newest or copy.num > newest[copy.shard].num):
            newest[copy.shard] = copy
    return {
        shard: copy
        for shard, copy in newest.items()
        if shard in shards and (not isinstance(copy.state, Leaving) or (shard, copy.state.destination.num) in pulling)
    }
