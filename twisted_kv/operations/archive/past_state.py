"""Builds the state at a point in time as an ordinary backup, which ``restore`` and ``dump`` then read.

The last change of each key is collected in a temporary table, and merged into the base shard by shard. Every file is
thereby verified before the result is used. All functions block, and raise one of STORAGE_ERRORS.
"""

from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import batched
from math import inf
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from twisted_kv.operations.admin.backup_directory import (
    Archive,
    ArchiveWriter,
    DamagedBackup,
    ShardEntry,
    make_manifest,
    open_archive,
)
from twisted_kv.operations.admin.change_feed import KeyChange
from twisted_kv.operations.admin.cluster_time import time_text
from twisted_kv.operations.admin.key_pages import TemporaryTable
from twisted_kv.operations.admin.restore_marks import MARK_PREFIX
from twisted_kv.operations.admin.surviving_directories import LastChange, checksum_of
from twisted_kv.operations.archive.ranges import Replay, RestorableRange
from twisted_kv.state_machine.quota_index import QuotaIndex
from twisted_kv.state_machine.quotas import Quota
from twisted_kv.state_machine.rows import Value

_PAGE_KEYS: Final = 500
_PAGE_BYTES: Final = 1 << 20
_BEFORE_REVISIONS: Final = -(1 << 62)
"""Added to a key's position in the base, it stands for the key's creation revision, which a backup does not have."""
_TTL_MIN: Final = 0.001

OnProgress = Callable[[int, float], None]
"""Called with the number of changes and keys that were read, and their estimated fraction of the total."""


class PastState(NamedTuple):
    """A backup that has every change before the Unix time ``time``, and lacks ``cached`` keys of caches."""

    archive: Archive
    time: float
    changes: int
    cached: int


class _Key(NamedTuple):
    """A key and its value, which is None if it was deleted.

    Attributes:
        expires: the Unix time of its expiry, or ``inf``.
        keeps_ttl: whether all its changes have kept the expiry that it has in the base.
        created: orders the jobs. It is 0 if the key was created before the base.
    """

    key: str
    value: Value | None
    expires: float
    keeps_ttl: bool
    created: int


class _LastChanges(TemporaryTable):
    """The result of the changes of each key."""

    _COLUMNS = "shard, key, value, expires, keeps_ttl, created, PRIMARY KEY (shard, key)"

    def add(self, changes: list[KeyChange]) -> None:
        # A kept expiry is overestimated, so the earliest estimate is the best.
        rows = [
            (
                each.shard,
                each.key.encode(),
                each.new,
                inf if each.ttl is None else each.time + each.ttl,
                each.keeps_ttl,
                each.created if each.created == each.revision or each.old is None else 0,
            )
            for each in changes
        ]
        with self._opened() as database:
            database.executemany(
                """INSERT INTO rows VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (shard, key) DO UPDATE SET
                value = excluded.value,
                expires = iif(excluded.keeps_ttl, min(expires, excluded.expires), excluded.expires),
                keeps_ttl = keeps_ttl AND excluded.keeps_ttl,
                created = max(created, excluded.created)""",
                rows,
            )

    def take(self, shard: int, keys: list[str]) -> dict[str, _Key]:
        """Remove and return those of these keys that have changed."""
        found: list[Any] = []
        with self._opened() as database:
            for some in batched(map(str.encode, keys), _PAGE_KEYS, strict=False):
                query = f"DELETE FROM rows WHERE shard = ? AND key IN ({','.join('?' * len(some))}) RETURNING *"
                found += database.execute(query, (shard, *some))
        return {(name := key.decode()): _Key(name, *rest) for _, key, *rest in found}

    def remaining(self, shard: int) -> Iterator[list[_Key]]:
        """Yield the keys that were not taken, in pages."""
        page, size = list[_Key](), 0
        with self._opened() as database:
            for _, key, *rest in database.execute("SELECT * FROM rows WHERE shard = ? AND value NOT NULL", (shard,)):
                page.append(_Key(key.decode(), *rest))
                size += len(rest[0])
                if len(page) >= _PAGE_KEYS or size >= _PAGE_BYTES:
                    yield page
                    page, size = [], 0
        yield page


def build_state(found: RestorableRange, time: float, directory: Path, on_progress: OnProgress) -> PastState:
    """Write the state at a time in a range into an empty directory. With ``inf``, write the latest state."""
    base = found.base_for(time)
    replay = Replay(found.line, base, time)
    with base.backup.target.reading() as source, closing(_LastChanges()) as changed:
        merger = _Merger(open_archive(source), changed, ArchiveWriter(directory), base.time, found.line.name)
        for number, segment in enumerate(replay, 1):
            merger.add(segment.changes, segment.caches)
            on_progress(merger.changes, number / len(replay) / 2)
        return merger.write(replay.complete_until, _later_revision(found, time), on_progress)


def _later_revision(found: RestorableRange, time: float) -> int:
    """Return a revision from the end of a range.

    A restore adds the time that has passed (admin/restore), which covers ordinary writes. But an earlier restore may
    have raised the revisions of all shards after ``time``, which any later change reveals.
    """
    newest = found.bases[-1]
    names = [] if time == inf else [*found.line.names(max(time, newest.time))]
    with suppress(DamagedBackup):  # the state itself does not need these segments
        for segment in found.line.read_all(reversed(names)):
            if segment.changes:
                return max(newest.backup.manifest.revision, *[change.revision for change in segment.changes])
    return newest.backup.manifest.revision


class _Merger:
    """Applies changes to a base, and writes the result."""

    def __init__(
        self, base: Archive, changed: _LastChanges, writer: ArchiveWriter, base_time: float, line: str
    ) -> None:
        self._base = base
        self._line = line
        self._changed = changed
        self._writer = writer
        self._ttl_from = base.manifest.ttl_from or base_time
        self._last: dict[int, LastChange] = {}
        self._caches: dict[tuple[Quota, ...], QuotaIndex] = {}
        self._cached = 0
        self._has_marks = False
        self.changes = 0

    def add(self, changes: list[KeyChange], caches: tuple[tuple[Quota, ...], ...]) -> None:
        """Add the content of the next segment."""
        self.changes += len(changes)
        self._changed.add(changes)
        for shard, change in {each.shard: each for each in sorted(changes, key=attrgetter("revision"))}.items():
            if shard not in self._last or change.revision > self._last[shard].revision:
                checksum = checksum_of(change.key, change.new)
                self._last[shard] = LastChange(shard, self._line, change.stamp, change.revision, checksum)
        self._caches |= {quotas: QuotaIndex(quotas) for quotas in caches if quotas not in self._caches}

    def write(self, time: float, revision: int, on_progress: OnProgress) -> PastState:
        """Write the backup. Its TTLs count from ``time``, and its revision is at least ``revision``."""
        old, shards, keys = self._base.manifest, list[ShardEntry](), 0
        for entry in old.shards:
            shards.append(self._write_shard(entry, time))
            keys += shards[-1].keys
            on_progress(self.changes + keys, (1 + len(shards) / len(old.shards)) / 2)
        of_base = ("stamp", "stamp_time", "lines", "unfinished_restore")
        configuration = {name: each for name, each in old.configuration.items() if name not in of_base}
        configuration |= {"ttl_from": time} | ({"unfinished_restore": True} if self._has_marks else {})
        configuration["last_changes"] = [[*each] for each in self._last.values()]
        configuration |= self._writer.copy_users(self._base)
        manifest = make_manifest(time_text(time), time_text(time), old.cluster, configuration, shards)
        self._writer.finish(manifest := replace(manifest, revision=max(manifest.revision, revision)).with_digest())
        return PastState(Archive(self._writer.directory, manifest), time, self.changes, self._cached)

    def _write_shard(self, entry: ShardEntry, time: float) -> ShardEntry:
        file = self._writer.create_file(entry.shard, "merged")
        try:
            for page in self._read_shard(entry):
                values = {each.key: each.value for each in page if each.value is not None}
                # The changes of caches were not archived, so their values may be stale.
                for key in {key for index in self._caches.values() for key in values if index.may_evict(key)}:
                    del values[key]
                    self._cached += 1
                self._has_marks = self._has_marks or any(key.startswith(MARK_PREFIX) for key in values)
                ttls = {each.key: max(_TTL_MIN, round(each.expires - time, 3)) for each in page if each.expires != inf}
                file.add(values, {each.key: each.created for each in page}, ttls)
            file.finish()
        except BaseException:
            file.discard()
            raise
        revision = max(entry.revision, last.revision if (last := self._last.get(entry.shard)) else 0)
        return self._writer.commit_file(file, replace(entry, revision=revision))

    def _read_shard(self, entry: ShardEntry) -> Iterator[list[_Key]]:
        """Yield the keys of the base with their changes, and then the new keys."""
        position = _BEFORE_REVISIONS
        for page in self._base.read_pages(entry):
            changed = self._changed.take(entry.shard, [*page.values]) if entry.shard in self._last else {}
            merged = []
            for key, value in page.values.items():
                expires, position = self._ttl_from + page.ttls.get(key, inf), position + 1
                if (last := changed.get(key)) is None:
                    merged.append(_Key(key, value, expires, True, position))
                else:
                    expires = min(expires, last.expires) if last.keeps_ttl else last.expires
                    merged.append(last._replace(expires=expires, created=last.created or position))
            yield merged
        yield from self._changed.remaining(entry.shard)
