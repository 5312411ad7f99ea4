"""Manages folders of scheduled backups: finds the newest backup, and decides which backups may be deleted.

A folder has a subdirectory for each backup. The time in a subdirectory's name is only informational, since clocks can
be wrong. Backups are ordered by the revisions of their shards, which never decrease in a cluster.

A missing file is never a reason to delete anything. A complete backup is deleted once enough later backups are
confirmed to have all their files. A gap in the archive causes an additional backup. So that these do not displace the
older ones early, as many again from before a gap are also kept until they have reached their usual age.

A backup without a manifest may still be in progress on another host. It is therefore first marked by writing the file
GIVEN_UP, and is deleted only if a later listing shows that file and still no manifest. A marked backup never counts
toward the number of backups to keep.

All functions block, and raise one of STORAGE_ERRORS.
"""

import os
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from heapq import nlargest
from typing import Final, NamedTuple

from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.backup_directory import USERS, DamagedBackup, Manifest, parse_manifest
from twisted_kv.operations.admin.backup_targets import (
    MANIFEST,
    STORAGE_ERRORS,
    Listing,
    ObjectTarget,
    Target,
    own_files,
)

CLUSTER_CHARACTERS: Final = 8
ATTEMPTS_MAX: Final = 3
"""The maximum number of times that a folder is read if it keeps changing."""
_SEARCHED_MAX: Final = 20
"""The number of subdirectories that are searched for a manual backup. Each can cost a request."""
GIVEN_UP: Final = "unfinished"
_NAME: Final = re.compile(rf"backup-[0-9]{{8}}T[0-9]{{6}}Z-([0-9a-z]{{{CLUSTER_CHARACTERS}}})[0-9a-z]*")


class StoredBackup(NamedTuple):
    """A backup that has a manifest.

    Attributes:
        revisions: the last revision of each shard that has ever changed.
        progress: the configuration number and the sum of the shards' log indexes, which order backups with equal
            revisions. The configuration number comes first because a shard move can lower the sum.
        is_whole: whether every file that the manifest names exists, and each shard file has the expected size.
    """

    target: Target
    cluster: str
    begun: str
    keys: int
    revisions: dict[int, int]
    progress: tuple[int, int]
    is_whole: bool
    is_given_up: bool
    manifest: Manifest

    @property
    def rank(self) -> tuple[int, int, int, str]:
        """A sort key that is higher for backups with later changes. All hosts get the same order from it."""
        return sum(self.revisions.values()), *self.progress, os.path.basename(self.target.location)

    @property
    def text(self) -> str:
        """Its name for messages, with its date and size."""
        location = self.target.location
        name = location if is_scheduled(self.target) else os.path.join(location, MANIFEST)
        return f"{name} ({self.begun}, {self.keys} keys{'' if self.is_whole else ', lacks files'})"

    @property
    def lines(self) -> list[str]:
        """The archives that have all later changes (operations/archive/segments)."""
        return [*self.manifest.configuration.get("lines", ())]

    def includes(self, other: StoredBackup) -> bool:
        """Return whether this backup has every change that another one has."""
        is_later = all(self.revisions.get(shard, 0) >= revision for shard, revision in other.revisions.items())
        return is_later and self.cluster == other.cluster


def is_scheduled(target: Target) -> bool:
    """Return whether a backup has the name of a scheduled one, by which it is found in its folder."""
    return _NAME.fullmatch(os.path.basename(target.location)) is not None


def find_backups(folder: Target) -> list[StoredBackup]:
    """Return the backups in a folder of scheduled backups, newest first, or an empty list for any other folder.

    The result also includes a backup that was written directly into the folder. Users refer to that backup by the path
    of its manifest.

    Raises:
        CommandRefused: it is unclear which backup is the newest, the newest one lacks files, or the folder contains
            only manual backups.
    """
    listing = folder.listing() or {}
    if not _scheduled_backups(folder, listing):
        if not own_files(listing) and (manual := _find_manual_backup(folder, listing)) is not None:
            raise CommandRefused(
                f"{folder.location} contains manual backups, and only scheduled ones are selected automatically: "
                f"name one, such as {manual.location}"
            )
        return []
    for _ in range(ATTEMPTS_MAX):
        found, doubts = list[StoredBackup](), list[str]()
        for target in [*_scheduled_backups(folder, listing), *[folder] * (MANIFEST in listing)]:
            with _noting(doubts):
                found += filter(None, [_examine(target)])
        before, listing = listing, folder.listing() or {}
        if listing == before:
            break
    else:
        doubts.append("backups are being added or deleted")
    found.sort(key=lambda backup: backup.rank, reverse=True)
    if not found:
        raise CommandRefused("; ".join(doubts) or f"{folder.location} contains only interrupted backups")
    # The candidates are each cluster's newest whole backup, and any backups with changes that it lacks.
    whole = {backup.cluster: backup for backup in reversed(found) if backup.is_whole}
    rivals = [each for each in found if (best := whole.get(each.cluster)) in (None, each) or not best.includes(each)]
    if (clusters := len({backup.cluster for backup in found})) > 1:
        doubts.append(f"it contains backups of {clusters} clusters, and a new one may still be empty")
    if doubts or rivals[1:] or not rivals[0].is_whole:
        reasons = f" ({'; '.join(doubts)})" if doubts else ""
        raise CommandRefused(
            f"it is not certain which backup in {folder.location} is the newest good one{reasons}; name one, such as "
            + " or ".join([backup.text for backup in rivals])
        )
    return [rivals[0], *[backup for backup in found if backup is not rivals[0]]]


def list_backups(folder: Target) -> list[StoredBackup]:
    """Return the scheduled backups in a folder whose manifests can be read, in no particular order."""
    found: list[StoredBackup] = []
    for target in _scheduled_backups(folder, folder.listing() or {}):
        with suppress(DamagedBackup):
            found += filter(None, [_examine(target)])
    return found


def try_folder(folder: Target) -> None:
    """Test a folder by writing, listing, reading and deleting a small file, as scheduled backups do."""
    _require_directory(folder)
    content = secrets.token_hex(4).encode()
    name = f".twisted-kv-{content.decode()}"
    folder.write(name, content)
    try:
        listing = folder.listing() or {}
        if listing.get(name) != len(content) or folder.read(name) != content:
            raise CommandRefused(f"{folder.location} does not keep a file that was written to it")
    finally:
        folder.delete(name)


class ScheduledBackup:
    """Adds one backup of a cluster to a folder. Other clusters' backups are never deleted.

    Attributes:
        target: where to write the backup. The name has a random suffix, so it is unique even if clocks are wrong.
        problems: messages about files that could not be read or deleted. These errors do not stop the remaining work.
    """

    def __init__(self, folder: Target, cluster: str, now: datetime) -> None:
        self._folder = folder
        self._owner = cluster[:CLUSTER_CHARACTERS]
        self.target = folder.child(f"backup-{now.astimezone(UTC):%Y%m%dT%H%M%SZ}-{self._owner}{secrets.token_hex(3)}")
        self.problems: list[str] = []

    def prepare(self) -> None:
        """Delete the remains of interrupted backups, so that they do not fill the storage."""
        _require_directory(self._folder)
        self._folder.abort_uploads(lambda path: self._is_ours(path.partition("/")[0]))
        for target in self._others():
            with _noting(self.problems):
                self._delete_if_unfinished(target)

    def confirm(self) -> StoredBackup:
        """Return the backup that was written. Raises CommandRefused if it lacks files or was marked as given up."""
        new = _examine(self.target)
        if new is None or new.is_given_up or not new.is_whole:
            raise CommandRefused(f"{self.target.location} lacks files, or another host has given it up")
        return new

    def delete_older(self, new: StoredBackup, keep: int, interval_seconds: int = 0) -> list[StoredBackup]:
        """Delete each backup that has at least ``keep`` good later ones.

        Args:
            interval_seconds: the time between two scheduled backups.
        Returns:
            the remaining backups, or none if there are fewer than ``keep`` good ones or if there was any problem.
        """
        found = [new]
        for target in self._others():
            with _noting(self.problems):
                if (other := _examine(target)) is not None:
                    if not new.includes(other):
                        raise CommandRefused(f"{other.text} has changes that the new backup lacks")
                    found.append(other)
        found.sort(key=lambda backup: backup.rank, reverse=True)
        kept = [backup for backup in found if backup.is_whole and not backup.is_given_up][:keep]
        if len(kept) < keep:
            return []
        spared, remaining = [new, *_displaced_early(found, kept, interval_seconds)], []
        for old in found:
            if old not in spared and old.rank < kept[-1].rank and all(backup.includes(old) for backup in kept):
                with _noting(self.problems):
                    self._delete(old.target, _listing_of(old.target))
            else:
                remaining.append(old)
        return [] if self.problems else remaining

    def _is_ours(self, name: str) -> bool:
        return (match := _NAME.fullmatch(name)) is not None and match[1] == self._owner

    def _others(self) -> list[Target]:
        listing: Listing = {}
        with _noting(self.problems):
            listing = self._folder.listing() or {}
        ours = _scheduled_backups(self._folder, {name: size for name, size in listing.items() if self._is_ours(name)})
        return [target for target in ours if target.location != self.target.location]

    def _delete_if_unfinished(self, target: Target) -> None:
        files = _listing_of(target)
        if MANIFEST in files:
            return
        if not (own_files(files) or GIVEN_UP in files):
            target.delete_if_empty()
        elif target.read(MANIFEST) is None:
            target.write(GIVEN_UP, b"")
            if GIVEN_UP in (files := _listing_of(target)) and MANIFEST not in files:
                self._delete(target, files)

    def _delete(self, target: Target, files: Listing) -> None:
        """Delete a backup's files.

        The manifest is deleted first, so that the remaining files are not mistaken for a backup. The GIVEN_UP marker is
        deleted last.
        """
        failures = len(self.problems)
        if MANIFEST in files:
            target.delete(MANIFEST)
        for name in own_files(files.keys() - {MANIFEST}):
            with _noting(self.problems):
                target.delete(name)
        if GIVEN_UP in files and len(self.problems) == failures:
            target.delete(GIVEN_UP)
        target.delete_if_empty()


def _displaced_early(found: list[StoredBackup], kept: list[StoredBackup], interval_seconds: int) -> list[StoredBackup]:
    """Return the recent good backups from before a gap, up to as many as ``kept``. Both lists have the newest first.

    If there are more, the ones that were soonest followed by another are left out, since they restore the fewest times.
    """
    now, spans = _begun_at(kept[0]), list[tuple[float, int]]()
    for index, old in enumerate(found):
        is_recent = abs(now - _begun_at(old)) < len(kept) * interval_seconds
        is_displaced = old.is_whole and not old.is_given_up and old not in kept
        if is_recent and is_displaced and any(each.lines != old.lines for each in found[:index]):
            spans.append((_begun_at(found[index - 1]) - _begun_at(old), index))
    return [found[index] for _, index in nlargest(len(kept), spans)]


def _begun_at(backup: StoredBackup) -> float:
    return datetime.fromisoformat(backup.begun).timestamp()


def _require_directory(folder: Target) -> None:
    if not isinstance(folder, ObjectTarget):
        folder.require_mount()
        if not os.path.isdir(folder.location):
            raise CommandRefused(f"{folder.location} is not a directory: create it, or mount it")


def _scheduled_backups(folder: Target, listing: Listing) -> list[Target]:
    return [folder.child(name) for name in sorted(listing) if listing[name] is None and _NAME.fullmatch(name)]


def _find_manual_backup(folder: Target, listing: Listing) -> Target | None:
    """Return a subdirectory that has a manifest, trying the last names first."""
    for name in sorted([name for name in listing if listing[name] is None], reverse=True)[:_SEARCHED_MAX]:
        with suppress(*STORAGE_ERRORS):
            if folder.child(name).read(MANIFEST) is not None:
                return folder.child(name)
    return None


def _listing_of(target: Target) -> Listing:
    if (files := target.listing()) is None:
        raise CommandRefused(f"{target.location} is listed, but its files are not found")
    return files


def _examine(target: Target) -> StoredBackup | None:
    """Read the backup at a target, or return None if it has no manifest.

    Raises CommandRefused if the listing and a direct read disagree on whether the manifest exists.
    """
    files, text, path = _listing_of(target), target.read(MANIFEST), f"{target.location}/{MANIFEST}"
    if (text is None) == (MANIFEST in files):
        raise CommandRefused(f"{path} is found by only one of two requests")
    if text is None:
        return None
    manifest = parse_manifest(text, path)
    is_whole = all(files.get(each.file) == each.file_bytes for each in manifest.shards if each.file)
    return StoredBackup(
        target,
        manifest.cluster,
        manifest.begun,
        manifest.keys,
        {each.shard: each.revision for each in manifest.shards if each.revision},
        (manifest.configuration.get("num", 0), sum(each.index for each in manifest.shards)),
        is_whole and (USERS in files or "users" not in manifest.configuration),
        GIVEN_UP in files,
        manifest,
    )


@contextmanager
def _noting(problems: list[str]) -> Iterator[None]:
    """Suppress a storage error, and add its message to ``problems``."""
    try:
        yield
    except DamagedBackup as error:
        problems.append(f"{error.path} is damaged ({error.reason})")
    except STORAGE_ERRORS as error:
        problems.append(str(error))
