"""The keys and ranges that an attempt has read, read again at one moment for the next attempt."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Any

from twisted_kv.entry import Entry
from twisted_kv.state_machine.commands import PageAt, ReadAt
from twisted_kv.state_machine.key_ranges import merge_ranges
from twisted_kv.state_machine.transactions import READ_STEP, STEPS_MAX, Step

_Range = tuple[str, str]


class Scans:
    """The ranges that an attempt has asked for.

    Attributes:
        counted, listed: those that it has only counted, and the others.
        has_values: whether it has needed the values of any.
        are_too_long: whether one has too many keys to read it whole.
    """

    def __init__(self) -> None:
        self.counted: dict[_Range, None] = {}
        self.listed: dict[_Range, None] = {}
        self.has_values = self.are_too_long = False

    def add(self, query: ReadAt, page: PageAt) -> None:
        """Note a query with its answer."""
        (self.listed if query.keys_max else self.counted)[query.start, query.end] = None
        if query.keys_max:
            self.has_values |= not query.lacks_values
            self.are_too_long |= page.count > STEPS_MAX


class ReadSnapshot:
    """The results of the steps that ``steps_for`` has returned.

    Attributes:
        entries: of the single keys.
    """

    def __init__(self, steps: Sequence[Step], results: Sequence[Any]) -> None:
        self.entries: dict[str, Entry | None] = {}
        self._counts: dict[_Range, int] = {}
        self._ranges: list[tuple[_Range, bool, list[Entry]]] = []
        for step, result in zip(steps, results, strict=True):
            if step.end is None:
                self.entries[step.key] = None if result is None else Entry(*result)
            elif step.keys_max == 0:
                self._counts[step.key, step.end] = result[0]
            else:
                self._ranges.append(((step.key, step.end), step.lacks_values, [Entry(*each) for each in result]))

    @staticmethod
    def steps_for(keys: Iterable[str], scans: Scans) -> tuple[Step, ...]:
        """Return the steps that read these keys and ranges."""
        lacks_values = not scans.has_values
        return (
            *[Step(READ_STEP, key) for key in keys],
            *[Step(READ_STEP, start, end=end, keys_max=0) for start, end in scans.counted],
            *[Step(READ_STEP, start, end=end, lacks_values=lacks_values) for start, end in merge_ranges(scans.listed)],
        )

    def page(self, query: ReadAt) -> PageAt | None:
        """Return the answer to a query at the moment of the snapshot; None if that lacks the range."""
        if not query.keys_max and (query.start, query.end) in self._counts:
            return PageAt((), self._counts[query.start, query.end], 0, 0)
        for (start, end), lacks_values, entries in self._ranges:
            if start <= query.start and query.end <= end and (query.lacks_values or not lacks_values):
                first, last = (bisect_left(entries, bound, key=attrgetter("key")) for bound in (query.start, query.end))
                places = range(first, last)[:: -1 if query.reverse else 1][: query.keys_max]
                return PageAt(tuple([entries[place] for place in places]), last - first, 0, 0)
        return None
