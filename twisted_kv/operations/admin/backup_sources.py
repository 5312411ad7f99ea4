"""Selects, for each shard, the copy that contains every write acknowledged before the backup began.

A *copy* is one group's data for a shard. Each group's snapshot is from a different moment, and shards may be moving, so
the snapshots may contain two copies of a shard, or none. The newest complete copy is selected, but only if no later
copy can have accepted writes:

- A copy that its group is serving, or is keeping while the shard has no owner, is safe. No other group had taken over
  the shard.
- A copy that is frozen for a move is safe if the destination's snapshot shows that it was still fetching the shard.

Any other frozen copy is rejected, because its destination may already serve the shard and have newer writes.
"""

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from twisted_kv.state_machine.shards.migration import COPY_ROWS, Handing, Leaving, Parked, Pulling, Serving, State

COMPLETE_STATES: Final = (Serving, Handing, Leaving, Parked)
"""States in which a copy has all rows."""


class FoundCopy(NamedTuple):
    """One group's data for a shard, as found in that group's snapshot.

    Attributes:
        num: the configuration number that distinguishes this copy from other copies of the shard.
        snapshot: the number that the caller gave the snapshot.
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
