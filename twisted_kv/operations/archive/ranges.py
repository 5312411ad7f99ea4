"""Finds the times that can be restored from a folder of backups, and the changes that lead to one.

A state is restored from a *base*, which is a full backup that has the changes up to one stamp, and from the later
segments of a line. All functions block, and raise one of STORAGE_ERRORS.
"""

from collections.abc import Iterable, Iterator
from datetime import datetime
from itertools import groupby
from math import inf
from operator import attrgetter
from typing import NamedTuple

from twisted_kv.operations.admin.backup_directory import DamagedBackup
from twisted_kv.operations.admin.backup_folders import StoredBackup, list_backups
from twisted_kv.operations.admin.backup_targets import Target
from twisted_kv.operations.admin.change_feed import KeyChange
from twisted_kv.operations.archive.segments import Line, Segment, SegmentName, find_lines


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


def segments_after(line: Line, stamp: int, names: Iterable[SegmentName]) -> Iterator[tuple[SegmentName, Segment]]:
    """Yield those of the segments that continue a line after a stamp, without the changes that were seen before.

    Raises:
        DamagedBackup: a segment is damaged, or one is missing between the others.
    """
    ahead: SegmentName | None = None
    for name in names:
        if name.after > stamp:
            ahead = ahead or name  # a longer segment of another archiver may still cover it
        elif name.last > stamp:
            segment = line.read(name)
            if name.after < stamp:
                segment.changes[:] = [change for change in segment.changes if change.stamp > stamp]
            stamp, ahead = name.last, None
            yield name, segment
    if ahead is not None:
        raise DamagedBackup(f"the archive {line.name}", f"the segment before {ahead.file} is missing")


def changes_until(line: Line, base: Base, time: float = inf) -> Iterator[Segment]:
    """Yield the segments that turn a base into the last consistent state without a change after ``time``.

    The last one is shortened accordingly. Raises DamagedBackup.
    """
    for name, segment in segments_after(line, base.stamp, _names_after(line, base)):
        kept: list[KeyChange] = []
        for _, same in groupby(segment.changes, attrgetter("stamp")):
            some = [*same]
            if max([change.time for change in some]) > time:
                break
            kept += some
        is_last = len(kept) < len(segment.changes) or name.until > time
        segment.changes[:] = kept
        yield segment
        if is_last:
            return


def _names_after(line: Line, base: Base) -> Iterator[SegmentName]:
    """Yield at least the segments after a base. Its time only saves listing the earlier hours, so it may be wrong."""
    first = next(line.names(base.time), None)
    return line.names(base.time if first is not None and first.after <= base.stamp else -inf)
