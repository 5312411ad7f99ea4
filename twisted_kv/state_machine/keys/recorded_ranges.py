"""The key ranges whose changes a shard's history records (state_machine/keys/history).

A range is added when a watch first asks for it, and remembers since when it has been recorded. A watch from an earlier
position must resync. The number of ranges is bounded: once there are many, a new one is widened to cover its neighbors.
A shard skips the ranges whose keys all have another shard's tag.

Only watched ranges are recorded because recording a change costs about as much as the write itself.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from twisted_kv.state_machine.commands import KeyRange
from twisted_kv.state_machine.key_prefixes import whole_levels
from twisted_kv.state_machine.key_ranges import common_prefix, end_of_prefix, merge_ranges, range_of
from twisted_kv.state_machine.key_shards import has_whole_tag, shard_of

ALL_KEYS: Final[KeyRange] = ("", None)
EXACT_RANGES_MAX: Final = 16
"""Further ranges are widened to a prefix. After as many again, all keys are recorded. This is a rule of the log."""
_CHARACTERS_MAX: Final = 200


class RecordedRange(NamedTuple):
    """A key range whose changes after the revision ``since`` are recorded."""

    start: str
    end: str | None
    since: int


class RecordedRanges:
    """An immutable set of recorded ranges, which may overlap.

    >>> ranges = RecordedRanges(()).extended([("a", "c")], 5).extended([("b", "d")], 9)
    >>> ranges.covers([("a", "b")], 6), ranges.covers([("a", "d")], 6), ranges.covers([("a", "d")], 10)
    (True, False, True)
    """

    def __init__(self, entries: Iterable[RecordedRange]) -> None:
        self.entries: Final = tuple(entries)
        self._merged: Final = merge_ranges([(start, end) for start, end, _ in self.entries])
        self._newest: Final = max([each.since for each in self.entries], default=0)

    def __contains__(self, key: str) -> bool:
        return range_of(self._merged, key) is not None

    def covers(self, ranges: Iterable[KeyRange], revision: int | None = None) -> bool:
        """Return whether all changes to these ranges are recorded from a revision on, or by default from now on."""
        merged = self._merged
        if revision is not None and revision <= self._newest:
            merged = merge_ranges([(start, end) for start, end, since in self.entries if since < revision])
        return all(_is_within(each, merged) for each in ranges)

    def since(self, bounds: KeyRange) -> int | None:
        """Return the revision after which all changes to a range are recorded, or None if they are not."""
        return min([each.since for each in self.entries if self.covers([bounds], each.since + 1)], default=None)

    def extended(self, ranges: Iterable[KeyRange], since: int) -> RecordedRanges:
        """Return a set that also records these ranges after the revision ``since``."""
        extended = self
        for bounds in ranges:
            if not extended.covers([bounds]):
                extended = RecordedRanges([*extended.entries, RecordedRange(*extended._widen(bounds), since)])
        return extended

    def restricted(self, ranges: Sequence[KeyRange]) -> RecordedRanges:
        """Return a set that records only within these ranges, or this set if the result would be too fragmented."""
        parts: dict[KeyRange, int] = {}
        for start, end, since in self.entries:
            for low, high in ranges:
                part = max(start, low), min([each for each in (end, high) if each is not None], default=None)
                if part[1] is None or part[0] < part[1]:
                    parts.setdefault(part, since)  # the entries are in the order of their revisions
        entries = [RecordedRange(*bounds, since) for bounds, since in parts.items()]
        return RecordedRanges(entries) if len(entries) <= EXACT_RANGES_MAX else self

    def _widen(self, bounds: KeyRange) -> KeyRange:
        if len(self.entries) < EXACT_RANGES_MAX:
            return bounds
        if len(self.entries) >= 2 * EXACT_RANGES_MAX:
            return ALL_KEYS
        own = common_prefix(*bounds)
        shared = max(
            [common_prefix(min(own, each.start), max(own, each.start) + "\0") for each in self.entries], key=len
        )
        return _range_of_prefix(whole_levels(shared) or whole_levels(own) or shared or own)


def range_to_record(bounds: KeyRange) -> KeyRange:
    """Return the range that is recorded for a watch on ``bounds``.

    Keys with a tag are recorded together, because locks, queues and etcd clients watch ever-changing parts of them.

    >>> range_to_record(("lock/{a}/7", "lock/{a}/8")), range_to_record(("a", "b"))
    (('lock/{a}', 'lock/{a~'), ('a', 'b'))
    """
    start, end = bounds
    if end is not None and end <= start:
        start, end = bounds = start, start + "\0"
    if head := _tagged_prefix(start[:_CHARACTERS_MAX], end):
        return head, head[:-1] + "~"
    if max(len(start), len(end or "")) <= _CHARACTERS_MAX:
        return bounds
    return _range_of_prefix(common_prefix(start[:_CHARACTERS_MAX], None if end is None else _shortened(end)))


def ranges_by_shard(ranges: Iterable[KeyRange], shards: Iterable[int], count: int) -> dict[int, tuple[KeyRange, ...]]:
    """Return the ranges that can contain keys of each shard, out of ``count`` shards. This is a rule of the log.

    >>> ranges_by_shard([("{a}/", "{a}0"), ("{a}", "{b}")], [0, 1], 2)
    {0: (('{a}', '{b}'),), 1: (('{a}', '{b}'), ('{a}/', '{a}0'))}
    """
    shared: list[KeyRange] = []
    tagged: dict[int, list[KeyRange]] = {}
    for start, end in ranges:
        if head := _tagged_prefix(start, end):
            tagged.setdefault(shard_of(head, count), []).append((start, end))
        else:
            shared.append((start, end))
    everywhere = tuple(shared)
    return {shard: (*everywhere, *tagged[shard]) if shard in tagged else everywhere for shard in shards}


def _tagged_prefix(start: str, end: str | None) -> str:
    """Return the prefix up to the end of the tag that all keys in a range share, or "" if they share no tag."""
    head = start[: start.find("}", start.find("{") + 1) + 1]
    return head if end is not None and has_whole_tag(head) and end <= head[:-1] + "~" else ""


def _shortened(end: str) -> str | None:
    """Return a short end of a range that is not below ``end``."""
    return end if len(end) <= _CHARACTERS_MAX else end_of_prefix(end[:_CHARACTERS_MAX])


def _range_of_prefix(prefix: str) -> KeyRange:
    return prefix, end_of_prefix(prefix)


def _is_within(bounds: KeyRange, merged: Sequence[KeyRange]) -> bool:
    start, end = bounds
    if (found := range_of(merged, start)) is None:
        return False
    return found[1] is None or (end is not None and end <= found[1])
