"""Remembers what has been watched at a leader, so that the histories can stop recording everything else."""

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from twisted_kv.state_machine.commands import KeepHistory, KeyRange
from twisted_kv.state_machine.key_ranges import merge_ranges
from twisted_kv.state_machine.keys.history import History
from twisted_kv.state_machine.keys.recorded_ranges import ALL_KEYS, EXACT_RANGES_MAX

_NO_KEYS: Final[KeyRange] = ("", "")
"""Stands for a watch that has no keys in a shard. It still needs the shard's history, to continue from its position."""


class WatchedRanges:
    """When each range of each shard was last watched.

    A new leader, or a shard's new group, does not know what was watched before, so it starts with all keys.

    Args:
        kept_seconds: how long a shard's history continues after its last watch.
        history_seconds: how long changes are kept. A range stays recorded at least this long, so that a watch on it can
            still resume.
    """

    def __init__(self, kept_seconds: float, history_seconds: float) -> None:
        self._kept_seconds = kept_seconds
        self._range_seconds = max(history_seconds, kept_seconds)
        self._shards: dict[int, dict[KeyRange, float]] = {}

    def clear(self) -> None:
        """Forget everything."""
        self._shards.clear()

    def add(self, shards: Mapping[int, Collection[KeyRange]], now: float) -> None:
        """Record a watch, given its ranges in each shard. A shard with many ranges counts as watched in full."""
        for shard, ranges in shards.items():
            watched = self._shards.get(shard) or {ALL_KEYS: now}
            for bounds in (ranges or [_NO_KEYS]) if len(ranges) <= EXACT_RANGES_MAX else [ALL_KEYS]:
                watched[bounds] = now
            self._shards[shard] = watched if len(watched) <= EXACT_RANGES_MAX else {ALL_KEYS: now}

    def find_unused(self, histories: Mapping[int, History], now: float) -> Iterator[KeepHistory]:
        """Yield the commands that end or restrict these histories, as far as they are no longer watched."""
        self._shards = {shard: self._shards.get(shard) or {ALL_KEYS: now} for shard in histories}
        shards_of: dict[tuple[KeyRange, ...] | None, list[int]] = {}
        for shard, watched in self._shards.items():
            if now - max(watched.values()) >= self._kept_seconds:
                shards_of.setdefault(None, []).append(shard)
                continue
            self._shards[shard] = {bounds: at for bounds, at in watched.items() if now - at < self._range_seconds}
            needed = merge_ranges([bounds for bounds in self._shards[shard] if bounds != _NO_KEYS])
            if histories[shard].restricted(needed) is not None:
                shards_of.setdefault(needed, []).append(shard)
        for ranges, shards in shards_of.items():
            yield KeepHistory(tuple(shards), False, ranges)
