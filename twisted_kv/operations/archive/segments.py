"""Stores archived changes in a folder of backups, as ``changes/LINE/HOUR/AFTER-LAST-SINCE-UNTIL.gz``.

A *line* is an unbroken sequence of one cluster's changes. After a gap, a recovery or a loss, a new line begins. A
*segment* has all changes whose stamps are above AFTER and at most LAST. None of them is older than SINCE or newer than
UNTIL, which are Unix times in ms, and the line is complete up to UNTIL. HOUR is the hour of UNTIL in UTC.

A segment is gzip-compressed MessagePack, whose checksum reveals damage. Segments overlap if two archivers have run at
once, and then agree on the stamps that they share.

All functions block, and raise one of STORAGE_ERRORS.
"""

import re
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import tee
from math import inf
from typing import Final, NamedTuple

import msgspec
from isal import isal_zlib

from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.atomic_file import TEMPORARY_SUFFIX
from twisted_kv.operations.admin.backup_directory import DamagedBackup
from twisted_kv.operations.admin.backup_folders import CLUSTER_CHARACTERS
from twisted_kv.operations.admin.backup_targets import ObjectTarget, Target
from twisted_kv.operations.admin.change_feed import KeyChange
from twisted_kv.state_machine.quotas import Quota

FORMAT: Final = 1
CHANGES: Final = "changes"
FETCHES_AT_ONCE: Final = 16
_GZIP: Final = 16 + isal_zlib.MAX_WBITS
_LINE: Final = re.compile(rf"[0-9]{{8}}T[0-9]{{6}}Z-([0-9a-z]{{{CLUSTER_CHARACTERS}}})[0-9a-f]{{8}}")
_HOUR: Final = re.compile(r"[0-9]{8}T[0-9]{2}")
_SEGMENT: Final = re.compile(r"([0-9]+)-([0-9]+)-([0-9]+)-([0-9]+)\.gz")
_UNFINISHED: Final = re.compile(rf"{_SEGMENT.pattern}\.[0-9a-f]+{re.escape(TEMPORARY_SUFFIX)}")


class SegmentName(NamedTuple):
    """What the name of a segment says. ``since`` and ``until`` are in seconds."""

    after: int
    last: int
    since: float
    until: float

    @property
    def file(self) -> str:
        """The name of its file."""
        return f"{self.after}-{self.last}-{round(1000 * self.since)}-{round(1000 * self.until)}.gz"


class Segment(msgspec.Struct, frozen=True, array_like=True):
    """The content of a segment.

    Attributes:
        line, file: where it was written, so that a renamed file is not trusted.
        caches: as in SealedChanges.
        changes: in ascending order of stamp. The changes of each key are in the order in which they were made.
    """

    format: int
    line: str
    file: str
    caches: tuple[tuple[Quota, ...], ...]
    changes: list[KeyChange]


class _Format(msgspec.Struct, array_like=True):
    format: int


def line_name(cluster: str, now: float, number: int) -> str:
    """Return the name of a new line. ``number`` is random, so that the name is unique even if clocks are wrong."""
    return f"{datetime.fromtimestamp(now, UTC):%Y%m%dT%H%M%SZ}-{cluster[:CLUSTER_CHARACTERS]}{number:08x}"


def find_lines(folder: Target) -> list[Line]:
    """Return the lines in a folder of backups, of any cluster."""
    return [Line(folder, name) for name in folder.child(CHANGES).folders() if _LINE.fullmatch(name)]


def encode_segment(
    line: str, name: SegmentName, caches: tuple[tuple[Quota, ...], ...], changes: list[KeyChange]
) -> bytes:
    """Return the content of a segment's file."""
    return isal_zlib.compress(msgspec.msgpack.encode(Segment(FORMAT, line, name.file, caches, changes)), 1, _GZIP)


class Line:
    """The segments of one line."""

    def __init__(self, folder: Target, name: str) -> None:
        self.name = name
        self._folder = folder
        self._target = folder.child(CHANGES).child(name)

    def belongs_to(self, cluster: str) -> bool:
        """Return whether this is a line of the cluster with this ID."""
        return self.owner == cluster[:CLUSTER_CHARACTERS]

    @property
    def owner(self) -> str:
        """The first characters of its cluster's ID."""
        return match[1] if (match := _LINE.fullmatch(self.name)) else ""

    def add(self, name: SegmentName, content: bytes) -> None:
        """Store a segment durably. It is never visible in part."""
        self._folder.store(f"{CHANGES}/{self.name}/{_hour_of(name.until)}/{name.file}", content)

    def has(self, name: SegmentName) -> bool:
        """Return whether a segment is listed."""
        return name in self._names_in(_hour_of(name.until))

    def newest(self) -> SegmentName | None:
        """Return the segment with the last stamp, or None if there is none."""
        names = next(filter(None, map(self._names_in, reversed(self._hours()))), None)
        return None if names is None else names[-1]

    def names(self, since: float = -inf) -> Iterator[SegmentName]:
        """Yield the segments that end at this time or later, by ascending stamps. Later hours are listed on demand."""
        first = "" if since <= 0 else _hour_of(since)
        for hour in self._hours():
            if hour >= first:
                yield from [name for name in self._names_in(hour) if name.until >= since]

    def read(self, name: SegmentName) -> Segment:
        """Return a segment. Raises DamagedBackup if it is missing or not as it was written."""
        return self._decode(name, self._fetch(name))

    def read_all(self, names: Iterable[SegmentName]) -> Iterator[Segment]:
        """Like ``read`` for each name, in order. Further files are fetched meanwhile, since S3 answers slowly."""
        fetching, fetched = tee(names)
        pool = ThreadPoolExecutor(FETCHES_AT_ONCE)
        try:
            contents = pool.map(self._fetch, fetching, buffersize=FETCHES_AT_ONCE)
            yield from map(self._decode, fetched, contents, strict=True)
        finally:
            pool.shutdown(wait=False, cancel_futures=True)

    def _fetch(self, name: SegmentName) -> bytes | None:
        return self._target.child(_hour_of(name.until)).read(name.file)

    def _decode(self, name: SegmentName, content: bytes | None) -> Segment:
        path = f"{self._target.location}/{_hour_of(name.until)}/{name.file}"
        if content is None:
            raise DamagedBackup(path, "it is missing")
        try:
            packed = isal_zlib.decompress(content, _GZIP)
            if (found := msgspec.msgpack.decode(packed, type=_Format).format) > FORMAT:
                raise CommandRefused(
                    f"{path} has format {found}, this version reads up to {FORMAT}: use a newer version"
                )
            segment = msgspec.msgpack.decode(packed, type=Segment)
        except (OSError, EOFError, isal_zlib.error, ValueError, RecursionError) as error:  # type: ignore[misc]
            raise DamagedBackup(path, str(error)) from None
        if (segment.line, segment.file) != (self.name, name.file):
            raise DamagedBackup(path, f"it was written as {segment.file!r} of {segment.line!r}")
        return segment

    def delete_up_to(self, stamp: float) -> None:
        """Delete the segments without a later stamp, including unfinished ones."""
        self.delete_unfinished(stamp)
        for hour in self._hours():
            names, target = self._names_in(hour), self._target.child(hour)
            for name in names:
                if name.last > stamp:
                    return
                target.delete(name.file)
            target.delete_if_empty()
        self._target.delete_if_empty()

    def delete_unfinished(self, stamp: float) -> None:
        """Delete the remains of interrupted writes of segments without a later stamp."""

        def is_stale(pattern: re.Pattern[str], name: str) -> bool:
            return (match := pattern.fullmatch(name)) is not None and int(match[2]) <= stamp

        self._target.abort_uploads(lambda path: is_stale(_SEGMENT, path.partition("/")[2]))
        # Object storage has no temporary files, and listing it is expensive.
        for hour in () if isinstance(self._target, ObjectTarget) else map(self._target.child, self._hours()):
            for name in hour.listing() or ():
                if is_stale(_UNFINISHED, name):
                    hour.delete(name)

    def _hours(self) -> list[str]:
        return [*filter(_HOUR.fullmatch, self._target.folders())]

    def _names_in(self, hour: str) -> list[SegmentName]:
        matches = filter(None, map(_SEGMENT.fullmatch, self._target.child(hour).listing() or ()))
        names = [SegmentName(int(each[1]), int(each[2]), int(each[3]) / 1000, int(each[4]) / 1000) for each in matches]
        return sorted(names, key=lambda name: (name.last, name.until, name.after))


def _hour_of(unix_time: float) -> str:
    return f"{datetime.fromtimestamp(round(unix_time, 3), UTC):%Y%m%dT%H}"
