"""Where backups are kept: in a directory, or in object storage under a URL of fsspec, such as ``s3://bucket/kv``.

A backup is always written and read in a local directory. For object storage that is a temporary one, whose files are
uploaded afterwards or downloaded before. The manifest is uploaded last and deleted first, so a backup that has one is
complete. A folder of regular backups has a subdirectory for each, named after its time and its cluster.

All functions block, and raise CommandRefused if the storage fails. The libraries take their secrets from the
environment; these are removed from the text of errors.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from twisted_kv.errors import CommandRefused
from twisted_kv.storage.home_paths import expand_home

MANIFEST: Final = "manifest.json"
"""As in ``backup_directory``, whose imports the servers do not need."""
CLUSTER_CHARACTERS: Final = 8
_URL: Final = re.compile(r"([a-z][a-z0-9+]+)://([^/]*)(.*)", re.DOTALL)
_REGULAR_NAME: Final = re.compile(r"backup-[0-9]{8}T[0-9]{6}Z-([0-9a-z]+)")
_OWN_FILE: Final = re.compile(
    r"(manifest\.json|users\.json|shard-[0-9]{4}\.jsonl\.gz)(\.new)?|shard-[0-9]{4}\.[-\w]+\.new"
)
"""The files that ``backup_directory`` writes. No others are ever deleted."""
_SECRET_VARIABLE: Final = re.compile("SECRET|KEY|TOKEN|PASSWORD|CONNECTION_STRING|^FSSPEC_", re.IGNORECASE)
_SECRET_CHARACTERS_MIN: Final = 6


def parse_target(text: str) -> Target:
    """Return the target that a user has named. Nothing is contacted yet."""
    if (url := _URL.fullmatch(text)) is None or url[1] == "file":
        try:
            return Target(expand_home(text.removeprefix("file://")))
        except ValueError as error:
            raise CommandRefused(str(error)) from None
    # The text is not repeated, since it may contain a secret.
    if ":" in url[2] or "?" in text or "::" in text:
        raise CommandRefused(
            "the URL of a backup is like s3://BUCKET/FOLDER, without a password, a port or options: put these into the "
            "environment, such as AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL"
        )
    if not url[2]:
        raise CommandRefused(f"{text} names no bucket: write {url[1]}://BUCKET/FOLDER")
    return ObjectTarget(text.rstrip("/"))


class Target:
    """A local directory, which may not exist yet.

    Attributes:
        location: its path or URL.
    """

    def __init__(self, location: str) -> None:
        self.location = location

    def child(self, name: str) -> Target:
        """Return a subdirectory."""
        return type(self)(os.path.join(self.location, name))

    def names(self) -> list[str]:
        """Return the names of the files and subdirectories, in ascending order."""
        try:
            return sorted(os.listdir(self.location))
        except (FileNotFoundError, NotADirectoryError):
            return []

    @contextmanager
    def writing(self, call: Callable[[Callable[[], None]], None] = lambda function: function()) -> Iterator[Path]:
        """Yield a directory for a new backup, which is at this target when the block has ended without an error.

        Args:
            call: calls the function that uploads, so that the user can interrupt it.
        """
        yield Path(self.location)

    @contextmanager
    def reading(self) -> Iterator[Path]:
        """Yield a directory with the files of this target."""
        yield Path(self.location)

    def delete_backup(self) -> None:
        """Delete the files of a backup, also of an incomplete one. Other files stay."""
        for name in sorted(filter(_OWN_FILE.fullmatch, self.names()), key=lambda name: name != MANIFEST):
            self._delete_file(name)
        self._delete_if_empty()

    def _delete_file(self, name: str) -> None:
        Path(self.location, name).unlink(missing_ok=True)

    def _delete_if_empty(self) -> None:
        with suppress(OSError):
            os.rmdir(self.location)


class ObjectTarget(Target):
    """The objects whose names begin with a URL and a slash."""

    def names(self) -> list[str]:
        return sorted(self._listing())

    @contextmanager
    def writing(self, call: Callable[[Callable[[], None]], None] = lambda function: function()) -> Iterator[Path]:
        if self.names():
            raise CommandRefused(f"{self.location} is not empty: use another folder")
        with self._temporary_directory() as directory:
            yield directory
            try:
                call(lambda: self._upload(directory))
            except BaseException:
                with suppress(CommandRefused):
                    self.delete_backup()
                raise

    @contextmanager
    def reading(self) -> Iterator[Path]:
        files = [name for name, size in self._listing().items() if size is not None]
        with self._temporary_directory() as directory:
            # Without a manifest, the names alone tell the reader what is there.
            for name in files:
                (directory / name).touch(0o600)
                if MANIFEST in files:
                    with self._storage() as (storage, path):
                        storage.get_file(f"{path}/{name}", str(directory / name))
            yield directory

    def _upload(self, directory: Path) -> None:
        sizes = {file.name: file.stat().st_size for file in directory.iterdir() if file.name != MANIFEST}
        with self._storage() as (storage, path):
            for name in sorted(sizes):
                storage.put_file(str(directory / name), f"{path}/{name}")
        if self._listing() != sizes:
            raise CommandRefused(f"{self.location} does not contain the files that were uploaded: the backup failed")
        with self._storage() as (storage, path):
            storage.put_file(str(directory / MANIFEST), f"{path}/{MANIFEST}")

    def _listing(self) -> dict[str, int | None]:
        """Return name → size; None for a folder."""
        with self._storage() as (storage, path):
            storage.invalidate_cache()
            try:
                entries = storage.ls(path, detail=True)
            except FileNotFoundError:
                return {}
        # Some tools mark a folder by an object with its own name.
        sizes = {each["name"].strip("/"): each["size"] if each["type"] == "file" else None for each in entries}
        return {name.rpartition("/")[2]: size for name, size in sizes.items() if name != path.strip("/")}

    def _delete_file(self, name: str) -> None:
        with self._storage() as (storage, path), suppress(FileNotFoundError):
            storage.rm_file(f"{path}/{name}")

    def _delete_if_empty(self) -> None:
        """A folder ends with its last object."""

    @contextmanager
    def _storage(self) -> Iterator[tuple[Any, str]]:
        try:
            from fsspec import url_to_fs

            yield url_to_fs(self.location)
        except ImportError as error:
            is_s3 = self.location.startswith("s3")
            advice = "python -m pip install 'twisted-kv[s3]'" if is_s3 else f"fsspec, and its driver ({error})"
            raise CommandRefused(f"{self.location} needs further packages: {advice}") from None
        except Exception as error:  # each driver has its own errors
            raise CommandRefused(f"{self.location}: {without_secrets(str(error) or repr(error))}") from None

    @contextmanager
    def _temporary_directory(self) -> Iterator[Path]:
        """Errors of the block name this target in place of the directory, which the user does not know."""
        with TemporaryDirectory(prefix="twisted-kv-backup-") as directory:
            try:
                yield Path(directory)
            except CommandRefused as refusal:
                raise CommandRefused(str(refusal).replace(directory, self.location)) from None


def without_secrets(text: str) -> str:
    """Return a text without the values of the environment variables whose names suggest a secret."""
    values = [value for name, value in os.environ.items() if _SECRET_VARIABLE.search(name)]
    # An error may quote only a part of a value, or escape the end of its line.
    words = {word for value in values for word in re.split(r"[\s\"';,]+", value) if len(word) >= _SECRET_CHARACTERS_MIN}
    for word in sorted(words, key=len, reverse=True):
        text = text.replace(word, "***")
    return text


# ── folders of regular backups ─────────────────────────────────────────────────────────────────────


def find_backup(target: Target, note: Callable[[str], None]) -> Target:
    """Return the newest complete backup in a folder of regular backups; any other target is returned itself.

    Args:
        note: is told which one that is.
    Raises:
        CommandRefused: several clusters have backups there. The newest may be of a new one that is still empty.
    """
    names = target.names()
    if MANIFEST in names or not (regular := [*filter(_REGULAR_NAME.fullmatch, names)]):
        return target
    complete = [name for name in regular if MANIFEST in target.child(name).names()]
    newest = {name.rpartition("-")[2]: target.child(name).location for name in complete}
    if not newest:
        raise CommandRefused(f"{target.location} contains only interrupted backups")
    if len(newest) > 1:
        raise CommandRefused(
            f"{target.location} contains backups of {len(newest)} clusters, so name one of their newest: "
            + ", ".join(sorted(newest.values()))
        )
    found = target.child(complete[-1])
    before = f"; the one before it is {target.child(complete[-2]).location}" if complete[1:] else ""
    note(f"the newest complete backup is {found.location}{before}")
    return found


@contextmanager
def adding_backup(folder: Target, cluster: str, now: datetime, keep: int) -> Iterator[Target]:
    """Yield the target of a new regular backup. If that is complete after the block, keep only the newest few.

    Only earlier backups of the same cluster are deleted. So two runs at the same time cannot delete each other's.
    """
    if not isinstance(folder, ObjectTarget) and not os.path.isdir(folder.location):
        raise CommandRefused(f"{folder.location} is not a directory: create it, or mount it")
    owner = cluster[:CLUSTER_CHARACTERS]
    new = f"backup-{now.astimezone(UTC):%Y%m%dT%H%M%SZ}-{owner}"
    matches = filter(None, map(_REGULAR_NAME.fullmatch, folder.names()))
    earlier = [folder.child(match[0]) for match in matches if match[1] == owner and match[0] < new]
    # Runs that were killed must not fill the storage. The last one may still be running.
    for backup in earlier[:-1]:
        if MANIFEST not in backup.names():
            with suppress(CommandRefused, OSError):  # this is tried again, and reported, after the new backup
                backup.delete_backup()
    yield folder.child(new)
    if MANIFEST in folder.child(new).names():
        kept = [backup for backup in reversed(earlier) if MANIFEST in backup.names()][: keep - 1]
        for backup in earlier:
            if backup not in kept:
                backup.delete_backup()
