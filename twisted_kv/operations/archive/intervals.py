"""Reads the changes between two times, which needs no full backup. The cost does not depend on the rest of the archive.

All functions block, and raise one of STORAGE_ERRORS.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import ceil, floor, inf
from typing import Final, NamedTuple

from twisted_kv.operations.admin.change_feed import KeyChange
from twisted_kv.operations.archive.ranges import OVERLAP_SECONDS, in_sequence, read_sequence
from twisted_kv.operations.archive.segments import Line, SegmentName
from twisted_kv.operations.archive.times import exact_text
from twisted_kv.operations.cluster_status.number_ranges import counted

SOURCES_MAX: Final = 10_000
"""A summary counts this many pairs of a user and a prefix. Further changes are counted under the prefix ""."""
_FIRST_PART: Final = re.compile(r"(?:queue/\{[^{}/]*[}/]|(?:redis:|\{redis:[0-9]+\})?[^/:]*[/:])?")


class ChangeFilter(NamedTuple):
    """Selects the changes in an interval that have any of the prefixes, and any of the users.

    Attributes:
        users: names such as "shop", or callers such as "user:shop". Without any, all users are selected.
    """

    since: float
    until: float
    prefixes: tuple[str, ...] = ()
    users: tuple[str, ...] = ()

    def matches(self, change: KeyChange) -> bool:
        """Return whether a change is selected."""
        return self.since <= change.time <= self.until and self._matches_source(change)

    def is_uncertain(self, change: KeyChange) -> bool:
        """Return whether a change's time decides if it is selected, and is not known well enough."""
        first, last = change.earliest or change.time, change.time
        return (first < self.since <= last or first <= self.until < last) and self._matches_source(change)

    def _matches_source(self, change: KeyChange) -> bool:
        if not change.key.startswith(self.prefixes or ""):
            return False
        user = change.user
        return not self.users or (user is not None and (user in self.users or user.partition(":")[2] in self.users))


@dataclass
class Uncertainty:
    """The number of changes that may or may not belong to a selection, and the whole seconds that enclose them."""

    changes: int = 0
    since: float = inf
    until: float = -inf

    def __bool__(self) -> bool:
        return self.changes > 0

    def add(self, selection: ChangeFilter, changes: Iterable[KeyChange]) -> None:
        """Count the uncertain changes of a segment."""
        for change in changes:
            if (earliest := change.earliest) is not None and selection.is_uncertain(change):
                self.changes += 1
                self.since, self.until = min(self.since, ceil(earliest) - 1), max(self.until, floor(change.time) + 1)

    @property
    def text(self) -> str:
        """A sentence that names the period, and says what to do."""
        return (
            f"the times of {counted(self.changes, 'change')} between {exact_text(self.since)} and "
            f"{exact_text(self.until)} are uncertain, because a leader was replaced or a shard moved before they were "
            "archived: choose an interval with all of that period or none of it"
        )


class Interval:
    """The segments of one cluster that may have changes between two times. Iterating yields the changes of each.

    Args:
        read: ``stamps`` of an earlier Interval, whose changes are then omitted.

    Attributes:
        gaps: the first and last time of each part of the interval that is before ``end``, but not archived.
        end: the time up to which the archive goes, or any later time than ``until`` if it goes further.
        stamps: the last stamp that is covered in each line.
    """

    def __init__(self, lines: Iterable[Line], since: float, until: float, read: Mapping[str, int] = {}) -> None:
        self._sequences: list[tuple[Line, list[tuple[int, SegmentName]]]] = []
        self.gaps: list[tuple[float, float]] = []
        self.stamps = dict(read)
        self.end = -inf
        spans = []
        for line in lines:
            if names := [*_names_until(line.names(since), until)]:
                spans.append((min([name.since for name in names]), max([name.until for name in names])))
                self._add(line, names, since, until)
            elif (newest := line.newest()) is not None:
                self.end = max(self.end, newest.until)
        covered = since
        for first, last in sorted(spans):
            if covered < min(first, until):
                self.gaps.append((covered, min(first, until)))
            covered, self.end = max(covered, last), max(self.end, last)
        self.gaps.sort()

    def _add(self, line: Line, names: list[SegmentName], since: float, until: float) -> None:
        sequence = [*in_sequence(names, self.stamps.get(line.name, min([name.after for name in names])))]
        ended = since
        for stamp, name in sequence:
            if name.after > stamp and min(ended, name.since) < until:
                self.gaps.append((min(ended, name.since), min(max(ended, name.since), until)))
            ended, self.stamps[line.name] = name.until, name.last
        self._sequences.append((line, [(stamp, name) for stamp, name in sequence if name.since <= until]))

    def __len__(self) -> int:
        return sum([len(sequence) for _, sequence in self._sequences])

    def __iter__(self) -> Iterator[list[KeyChange]]:
        """A transaction's changes are in one list. Some changes are outside the interval. Raises DamagedBackup."""
        for line, sequence in sorted(
            [each for each in self._sequences if each[1]], key=lambda each: each[1][0][1].since
        ):
            for segment in read_sequence(line, sequence):
                yield segment.changes


def _names_until(names: Iterable[SegmentName], until: float) -> Iterator[SegmentName]:
    for name in names:
        yield name
        if name.since > until + OVERLAP_SECONDS:
            return


def in_order_of_time(changes: Sequence[KeyChange]) -> list[KeyChange]:
    """Sort the changes of a segment. Each key's changes keep their order, even if a new leader has other times."""
    latest: dict[str, float] = {}
    times = []
    for change in changes:
        latest[change.key] = max(change.time, latest.get(change.key, -inf))
        times.append(latest[change.key])
    return [changes[index] for index in sorted(range(len(changes)), key=times.__getitem__)]


@dataclass
class Source:
    """The changes that one user has made under one prefix, and the times of the first and the last."""

    user: str | None
    prefix: str
    changes: int = 0
    first: float = inf
    last: float = -inf


class Summary:
    """Counts changes.

    Attributes:
        kinds: how many have created, updated or deleted a key, and how many keys have expired.
    """

    def __init__(self) -> None:
        self.kinds = Counter(dict.fromkeys(("created", "updated", "deleted", "expired"), 0))
        self._sources: dict[tuple[str | None, str], Source] = {}

    def add(self, change: KeyChange) -> None:
        """Count a change."""
        if change.new is None:
            self.kinds["expired" if change.user is None else "deleted"] += 1
        else:
            self.kinds["created" if change.old is None else "updated"] += 1
        name = change.user, found[0] if (found := _FIRST_PART.match(change.key)) else ""
        if name not in self._sources and len(self._sources) >= SOURCES_MAX:
            name = change.user, ""
        if (source := self._sources.get(name)) is None:
            source = self._sources[name] = Source(*name)
        source.changes += 1
        source.first, source.last = min(source.first, change.time), max(source.last, change.time)

    @property
    def sources(self) -> list[Source]:
        """Each user's changes under each top-level prefix, with the most numerous first."""
        return sorted(self._sources.values(), key=lambda source: -source.changes)
