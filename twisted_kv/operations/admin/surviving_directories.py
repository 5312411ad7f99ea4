"""Combines a backup with the surviving directories of its cluster into a temporary backup, for ``restore --directory``.

Each shard comes whole from its newest complete copy, so that deletions stay in effect. A shard's revision grows through
moves and recoveries, and therefore orders its copies. Among the members of one group the logs decide instead, as in a
recovery, because a deposed leader can have entries that were never committed. For the same reason, a group is not
used if its journal contradicts the archive.

A lock whose transaction has committed is executed, if some directory has the decision. Other locks are dropped.

Only one group's data is in memory at a time. Each group is loaded once to find its copies and decisions, and again to
write the chosen copies.
"""

import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from itertools import starmap
from pathlib import Path
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.backup_directory import Archive, ArchiveWriter, Manifest, ShardEntry, make_manifest
from twisted_kv.operations.admin.directory_keys import complete_copies, load_machine, pages_of, read_member
from twisted_kv.operations.admin.key_pages import KeyPage, Progress
from twisted_kv.operations.admin.recover import last_written
from twisted_kv.operations.admin.restore_marks import find_unfinished_restore
from twisted_kv.replica.membership.recovery import SurvivingLog, Survivor, surviving_log
from twisted_kv.state_machine.commit_commands import Branch, Decided, DecidedBatch, TransactionId
from twisted_kv.state_machine.configuration import is_other_cluster
from twisted_kv.state_machine.keys.journal import Journal
from twisted_kv.state_machine.keys.records import value_in
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.shards.shard_table import LocalShard
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.users import Users
from twisted_kv.storage.path_checks import exists
from twisted_kv.storage.schema import DATA, LOG

_TTL_MIN: Final = 0.001


class LastChange(NamedTuple):
    """The last change of a shard that a line of the archive has. ``checksum`` is from ``checksum_of``."""

    shard: int
    line: str
    stamp: int
    revision: int
    checksum: int

    def is_missing_from(self, journal: Journal) -> bool:
        """Return whether a journal lacks this change, although the archiver has not yet acknowledged it there."""
        if (reader := journal.readers.get(self.line)) is None or reader.stored >= self.stamp:
            return False
        return not any(
            checksum_of(entry.key, None if entry.new is None else value_in(entry.new)) == self.checksum
            for entry in journal.entries.values()
            if entry.revision == self.revision
        )


def checksum_of(key: str, value: Value | None) -> int:
    """Return a checksum of a key and its new value."""
    return zlib.crc32(repr((key, value)).encode())


class CombinedState(NamedTuple):
    """A backup that includes surviving directories.

    Attributes:
        sources: the shards that came from each directory that was named.
        from_backup: the other shards.
        users_from: the directory that had the users and quotas, or "" for the backup.
        undecided: the keys that were locked for writing by transactions whose decision was not found.
    """

    archive: Archive
    sources: dict[str, list[int]]
    from_backup: list[int]
    users_from: str
    undecided: list[str]


@dataclass
class _SurvivingGroup:
    """What the directories of one group contain.

    Attributes:
        copies: the manifest's record of each complete shard copy, without a file.
        has_diverged: whether it has uncommitted changes in place of some that were archived.
    """

    log: SurvivingLog
    written_at: float
    users: Users
    copies: dict[int, ShardEntry] = field(default_factory=dict)
    decisions: dict[TransactionId, Decided | DecidedBatch] = field(default_factory=dict)
    has_diverged: bool = False

    def is_current(self, shard: int, saved: ShardEntry | None) -> bool:
        """Return whether this group's copy of a shard has every change that the backup's copy has."""
        own, survivor = self.copies[shard], self.log.survivor
        if saved is None:
            return True
        if self.has_diverged:
            return False
        if not saved.revision:  # backups of format 1 have no revisions
            return (own.num, own.index) >= (saved.num, saved.index)
        has_same_terms = survivor.facts["consensus"] == "raft" and not survivor.members.former_identities
        if has_same_terms and (own.gid, own.num) == (saved.gid, saved.num) and own.term < saved.term:
            return False  # its last entries may have been replaced
        return own.revision >= saved.revision

    def is_later_than(self, saved: Mapping[int, ShardEntry]) -> bool:
        """Return whether the group was still running when the backup was taken."""
        return any(
            self.is_current(shard, old := saved.get(shard))
            and (old is None or own.revision > old.revision or (own.num, own.index) >= (old.num, old.index))
            for shard, own in self.copies.items()
        )


def find_members(paths: Iterable[str]) -> list[str]:
    """Return the members' directories among these paths, and directly below any path of a host or node.

    A host's ``.kept`` directories have diverged from their groups, so they are used only if they are named.
    """
    found: dict[Path, str] = {}
    for path in map(Path, paths):
        is_member = exists(path / LOG.file) or exists(path / DATA.file)
        members = [path] if is_member else [each for each in sorted(path.glob("group*/")) if not each.suffix]
        if not members:
            raise CommandRefused(f"{path} has no group member's data: name the --data directory of a server")
        found |= {each.resolve(): str(each) for each in members}
    return [*found.values()]


def combine(base: Archive, paths: Sequence[str], directory: Path, on_progress: Progress) -> CombinedState:
    """Write the newest copy of each shard into an empty directory.

    Raises:
        CommandRefused: a directory is in use, damaged or of another cluster, or the backup is damaged.
    """
    members: dict[tuple[str, str], list[Survivor]] = {}
    for member in map(read_member, listed := find_members(paths)):
        members.setdefault((member.facts["gid"], member.members.identity), []).append(member)
    groups = [_read_group(surviving_log(each), base.manifest) for each in members.values()]
    return _Combiner(base, groups, ArchiveWriter(directory), on_progress).write(listed)


def _read_group(log: SurvivingLog, manifest: Manifest) -> _SurvivingGroup:
    machine, path, cluster = load_machine(log.survivor, log.entries), log.survivor.path, manifest.cluster
    if is_other_cluster(cluster, machine.cluster):
        raise CommandRefused(
            f"{path} belongs to cluster {machine.cluster}, but the backup to {cluster}; nothing was written"
        )
    group, gid = _SurvivingGroup(log, last_written(path), machine.users), int(log.survivor.facts["gid"])
    last = log.entries[-1] if log.entries else log.survivor.position
    archived = {each.shard: each for each in starmap(LastChange, manifest.configuration.get("last_changes", ()))}
    for shard, copy in complete_copies(machine).items():
        keys = copy.contents.keys
        if (change := archived.get(shard)) and keys.revision >= change.revision:
            group.has_diverged |= change.is_missing_from(keys.journal)
        group.copies[shard] = ShardEntry(shard, gid, copy.num, last.index, last.term, revision=keys.revision)
        rows = keys.coordinated.rows.items()
        group.decisions |= {id_: row for id_, row in rows if isinstance(row, Decided | DecidedBatch)}
    return group


class _Combiner:
    """Chooses the source of each shard, and writes the result. All TTLs count from the time of the latest source."""

    def __init__(
        self, base: Archive, groups: Sequence[_SurvivingGroup], writer: ArchiveWriter, on_progress: Progress
    ) -> None:
        self._base, self._groups, self._writer, self._on_progress = base, groups, writer, on_progress
        self._saved = {entry.shard: entry for entry in base.manifest.shards}
        self._decisions = {id_: row for group in groups for id_, row in group.decisions.items()}
        copies = [(own, group) for group in groups for own in group.copies.values()]
        self._chosen = {
            own.shard: group
            for own, group in sorted(copies, key=lambda each: (each[0].revision, each[0].num))
            if group.is_current(own.shard, self._saved.get(own.shard))
        }
        self._base_time = base.manifest.ttl_from or datetime.fromisoformat(base.manifest.begun).timestamp()
        self._time = max([self._base_time, *[group.written_at for group in self._chosen.values()]])
        self._shards: list[ShardEntry] = []
        self._undecided: list[str] = []
        self._keys = 0
        self._has_marks = False

    def write(self, paths: Sequence[str]) -> CombinedState:
        """Write the backup. ``paths`` are all the directories that were read."""
        old, sources = self._base.manifest, {path: list[int]() for path in paths}
        for group in self._groups:
            if shards := [shard for shard in group.copies if self._chosen.get(shard) is group]:
                self._write_group(group, shards)
                sources[group.log.survivor.path] = shards
        for shard in (from_backup := sorted(self._saved.keys() - self._chosen.keys())):
            self._write_shard(self._saved[shard], self._base.read_pages(self._saved[shard]), self._base_time)
        plain: dict[str, Any] = {
            name: each for name, each in old.configuration.items() if name in {"num", "shards", "groups"}
        }
        plain["ttl_from"] = None if old.ttl_from is None else self._time
        flags = {"unfinished_restore": self._has_marks, "unordered_jobs": from_backup and not old.has_order_of_jobs}
        plain |= {name: True for name, is_set in flags.items() if is_set}
        later = [group for group in self._groups if group.users.version and group.is_later_than(self._saved)]
        newest = max(later, key=lambda group: group.users.version, default=None)
        plain |= self._writer.add_users(newest.users) if newest else self._writer.copy_users(self._base)
        manifest = make_manifest(old.begun, old.ended, old.cluster, plain, self._shards)
        self._writer.finish(manifest := replace(manifest, revision=max(manifest.revision, old.revision)).with_digest())
        users_from = newest.log.survivor.path if newest else ""
        archive = Archive(self._writer.directory, manifest)
        return CombinedState(archive, sources, from_backup, users_from, sorted({*self._undecided}))

    def _write_group(self, group: _SurvivingGroup, shards: Sequence[int]) -> None:
        machine = load_machine(group.log.survivor, group.log.entries)
        copies = complete_copies(machine)
        for shard in shards:
            self._finish_locks(copies[shard], machine.configuration.value_bytes_max)
            keys = copies[shard].contents.keys
            self._write_shard(replace(group.copies[shard], revision=keys.revision), pages_of(keys), group.written_at)

    def _finish_locks(self, copy: LocalShard, value_bytes_max: int) -> None:
        locks = copy.contents.keys.locks
        for id_, lock in [*locks.rows.items()]:
            if (row := self._decisions.get(id_)) is None:
                transactions = [part.transaction for part in locks.parts_of(id_)]
                keys = [step.key for each in transactions for step in (*each.then, *each.otherwise)]
                self._undecided += [key for key in keys if key in locks.written]
            elif (copy.shard, lock.token) in row.tokens:  # otherwise, a delayed request has taken the lock again
                branches: Mapping[int, Branch] = row.branches if isinstance(row, DecidedBatch) else {0: row.branch}
                finish(copy.contents.finish(id_, branches, value_bytes_max, row.stamp))

    def _write_shard(self, entry: ShardEntry, pages: Iterator[KeyPage], ttl_from: float) -> None:
        file, age = self._writer.create_file(entry.shard, "combined"), self._time - ttl_from
        try:
            for page in pages:
                self._has_marks = self._has_marks or bool(find_unfinished_restore(page.values))
                ttls = {key: max(_TTL_MIN, round(ttl - age, 3)) for key, ttl in page.ttls.items()}
                file.add_page(page._replace(ttls=ttls))
                self._keys += len(page.values)
                self._on_progress(self._keys, len(self._shards) / len(self._saved.keys() | self._chosen.keys()))
            file.finish()
        except BaseException:
            file.discard()
            raise
        self._shards.append(self._writer.commit_file(file, entry))
