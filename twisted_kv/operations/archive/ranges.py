"""Finds the times that can be restored from a folder of backups, and the changes that lead to one.

A state is restored from a *base*, which is a full backup that has the changes up to one stamp, and from the later
segments of a line. All functions block, and raise one of STORAGE_ERRORS.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from math import ceil, inf
from operator import attrgetter
from typing import Final, NamedTuple

from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.backup_directory import DamagedBackup
from twisted_kv.operations.admin.backup_folders import CLUSTER_CHARACTERS, StoredBackup, list_backups
from twisted_kv.operations.admin.backup_targets import Target
from twisted_kv.operations.admin.cluster_time import time_text
from twisted_kv.operations.archive.segments import Line, Segment, SegmentName, find_lines
from twisted_kv.operations.archive.times import exact_text
from twisted_kv.state_machine.quoting import quote

OVERLAP_SECONDS: Final = 120.0
"""The names of segments that end up to this long after a time are examined too, since they may begin before it."""


class Base(NamedTuple):
    """A backup that has exactly the changes up to ``stamp``. None of them is later than the Unix time ``time``."""

    backup: StoredBackup
    stamp: int
    time: float


class RestorableRange(NamedTuple):
    """A line and its bases, oldest first. Every time from ``since`` to ``until`` can be restored."""

    line: Line
    bases: list[Base]
    until: float

    @property
    def since(self) -> float:
        """The time of the oldest base."""
        return self.bases[0].time

    @property
    def text(self) -> str:
        """Its first and last time for messages, both of which can be restored."""
        if ceil(self.since) <= self.until:
            return f"{time_text(ceil(self.since))} to {time_text(self.until)}"
        return f"{exact_text(self.since)} to {exact_text(self.until)}"

    def base_for(self, time: float) -> Base:
        """Return the newest base that is not later than a time in this range."""
        return next(base for base in reversed(self.bases) if base.time <= time)


def find_ranges(folder: Target) -> list[RestorableRange]:
    """Return the ranges of a folder, oldest first. Ranges of several clusters can overlap."""
    ranges, backups = [], [each for each in list_backups(folder) if each.is_whole and not each.is_given_up]
    for line in find_lines(folder):
        bases = [_base_of(each) for each in backups if line.name in each.manifest.configuration.get("lines", ())]
        if bases and (newest := line.newest()) is not None:
            bases.sort(key=attrgetter("stamp"))
            ranges.append(RestorableRange(line, bases, max(newest.until, bases[-1].time)))
    return sorted(ranges, key=attrgetter("until"))


def _base_of(backup: StoredBackup) -> Base:
    manifest = backup.manifest
    ended = datetime.fromisoformat(manifest.ended).timestamp() + 1  # it was rounded down
    return Base(backup, manifest.configuration["stamp"], manifest.configuration["stamp_time"] or ended)


def require_lines(folder: Target, lines: Sequence[Line]) -> None:
    """Raise CommandRefused if a folder has no lines."""
    if not lines:
        raise CommandRefused(f"{folder.location} has no archived changes: name the folder that --backup-to names")


def choose_lines(folder: Target, lines: Sequence[Line], cluster: str = "") -> list[Line]:
    """Return the lines of one cluster. ``cluster`` is the start of its ID or the name of a line, if the user gave one.

    Raises:
        CommandRefused: there is no such line, or there are lines of several clusters.
    """
    chosen = [line for line in lines if cluster == line.name or line.owner.startswith(cluster[:CLUSTER_CHARACTERS])]
    owners = ", ".join(sorted({line.owner for line in lines}))
    require_lines(folder, lines)
    if not chosen:
        raise CommandRefused(f"{folder.location} has no changes of the cluster {quote(cluster)}, only of {owners}")
    if len({line.owner for line in chosen}) > 1:
        raise CommandRefused(f"{folder.location} has changes of the clusters {owners}: choose one with --cluster ID")
    return chosen


def describe_ranges(ranges: Iterable[RestorableRange]) -> str:
    """Return a phrase that lists the times that can be restored."""
    listed = ", and ".join([each.text for each in ranges])
    return f"the times from {listed} can be restored" if listed else "no full backup was taken while they were archived"


def choose_range(ranges: Sequence[RestorableRange], time: float) -> RestorableRange:
    """Return the range that has a time, or for ``inf``, the latest range. All must be of one cluster.

    Raises:
        CommandRefused: no range has the time, or several have it.
    """
    if time == inf and ranges:
        return max(ranges, key=lambda each: each.bases[-1].backup.rank)  # unlike times, ranks never go back
    found = [each for each in ranges if each.since <= time <= each.until]
    if found[1:]:
        choices = " or ".join([f"--cluster {each.line.name} ({each.text})" for each in found])
        raise CommandRefused(f"the cluster's clock has shown {exact_text(time)} more than once: choose {choices}")
    if not found:
        is_later = ranges and time > max([each.until for each in ranges])
        advice = "; --at latest selects the last of them" if is_later else ""
        raise CommandRefused(f"the changes do not lead to {exact_text(time)}: {describe_ranges(ranges)}{advice}")
    return found[0]


def in_sequence(names: Iterable[SegmentName], stamp: int) -> Iterator[tuple[int, SegmentName]]:
    """Yield the segments that are needed after a stamp, each with the last stamp before it.

    That stamp is lower than the segment's ``after`` if a segment is missing, and higher if two segments overlap.
    """
    for name in sorted(names, key=lambda name: (name.after, -name.last)):
        if name.last > stamp:
            yield stamp, name
            stamp = name.last


def read_sequence(line: Line, sequence: Sequence[tuple[int, SegmentName]]) -> Iterator[Segment]:
    """Yield the segments of a sequence, so that each change occurs once. Raises DamagedBackup."""
    for (stamp, name), segment in zip(sequence, line.read_all([name for _, name in sequence]), strict=True):
        if name.after < stamp:
            segment.changes[:] = [change for change in segment.changes if change.stamp > stamp]
        yield segment


class Replay:
    """The segments that turn a base into the last consistent state without a change after ``time``.

    Iterating over it yields them, with the last one shortened accordingly, and raises DamagedBackup.

    Attributes:
        complete_until: after the iteration, the time before which the state has every change.
    """

    def __init__(self, line: Line, base: Base, time: float) -> None:
        self._line, self._time, self._base = line, time, base
        names: list[SegmentName] = []
        for name in _names_after(line, base):
            if name.until > time + OVERLAP_SECONDS and names and names[-1].until > time:
                break
            names.append(name)
        self._sequence: list[tuple[int, SegmentName]] = []
        self.complete_until = base.time
        for stamp, name in in_sequence(names, base.stamp):
            if name.after > stamp:
                raise DamagedBackup(f"the archive {line.name}", f"the segment before {name.file} is missing")
            self._sequence.append((stamp, name))
            self.complete_until = max(base.time, min(time, name.until))
            if name.until > time:
                break

    def __len__(self) -> int:
        return len(self._sequence)

    def __iter__(self) -> Iterator[Segment]:
        for segment in read_sequence(self._line, self._sequence):
            changes = segment.changes
            if (late := next((change for change in changes if change.time > self._time), None)) is not None:
                count = bisect_left(changes, late.stamp, key=attrgetter("stamp"))
                first_omitted = min([change.earliest or change.time for change in changes[count:]])
                self.complete_until = max(self._base.time, min(self.complete_until, first_omitted))
                del changes[count:]
            yield segment
            if late is not None:
                return


def changes_until(line: Line, base: Base, time: float = inf) -> Replay:
    """Return the segments that lead from a base to a time. Raises DamagedBackup if one is missing."""
    return Replay(line, base, time)


def _names_after(line: Line, base: Base) -> Iterator[SegmentName]:
    """Yield at least the segments after a base. Its time only saves listing the earlier hours, so it may be wrong."""
    first = next(line.names(base.time), None)
    return line.names(base.time if first is not None and first.after <= base.stamp else -inf)
