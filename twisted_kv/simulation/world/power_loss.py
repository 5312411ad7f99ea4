"""Simulates a power failure while a directory is being opened, which may undo unsynced file name changes.

A created, renamed or deleted file is durable under its new name once its directory has been synced, and its content
once the file itself has been synced; POSIX promises no more. This is applied to the files that SQLite creates too.

``fail_while_opening`` replaces the module ``os`` in ``storage.directory`` and fails right before one of its syncs.
Damage to a directory that is in use is in disk_corruption.py.
"""

import os
import shutil
import stat
from collections.abc import Callable, Mapping
from random import Random
from typing import Any, Final
from unittest.mock import patch

from twisted_kv.storage import directory

SYNCS_MAX: Final = 7
"""The number of syncs made while creating a directory. The power fails before one of them, or not at all."""

_SHARED_MEMORY: Final = "-shm"
"""Suffix of SQLite's shared memory file, which is never synced and always created anew."""


class PowerFailed(BaseException):
    """The simulated power failure. Derived from BaseException, so that the code under test does not catch it."""


def fail_while_opening(path: str, random: Random, opened: Callable[[], Any]) -> int:
    """Open a directory, and simulate a power failure meanwhile.

    Args:
        opened: opens the directory with the production code; its result is closed if there was no power failure.

    Returns:
        number of changed names that were undone.
    """
    watching = _RecordingOS(path, 1 + int(random.random() * SYNCS_MAX))
    try:
        with patch.object(directory, "os", watching):
            opened().close()
    except PowerFailed:
        return watching.undo_unsynced(random)
    return 0


class _RecordingOS:
    """Stands in for the module ``os``: records changes until the power fails."""

    def __init__(self, path: str, moment: int) -> None:
        self._path = path
        self._syncs_left = moment
        self._paths: dict[int, str] = {}
        self._unsynced: dict[str, None] = {}
        self._changes: list[tuple[str, Callable[[], None]]] = []
        self._synced_names: set[str] = set(os.listdir(path)) if os.path.isdir(path) else set()
        self._files_at_failure: Mapping[str, bytes] = {}

    def open(self, path: str, flags: int, mode: int = 0o777) -> int:
        is_new = flags & os.O_CREAT and not os.path.lexists(path)
        descriptor = os.open(path, flags, mode)
        self._paths[descriptor] = path
        if is_new:
            self._add_change(path, lambda: _remove(path))
        if flags & os.O_TRUNC:
            self._unsynced[path] = None
        return descriptor

    def mkdir(self, path: str, mode: int = 0o777) -> None:
        os.mkdir(path, mode)
        self._add_change(path, lambda: _remove(path))

    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)
        self._add_change(target, lambda: _rename(target, source))

    def unlink(self, path: str) -> None:
        content = _read(path)
        os.unlink(path)
        self._add_change(path, lambda: _write(path, content))

    def fsync(self, descriptor: int) -> None:
        self._syncs_left -= 1
        if not self._syncs_left:
            self._files_at_failure = {name: _read(os.path.join(self._path, name)) for name in self._file_names()}
            raise PowerFailed
        os.fsync(descriptor)
        path = self._paths[descriptor]
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            self._changes = [change for change in self._changes if os.path.dirname(change[0]) != path]
            if path == self._path:
                self._synced_names = set(self._file_names())
        else:
            self._unsynced.pop(path, None)

    def undo_unsynced(self, random: Random) -> int:
        """Restore the files as of the power failure, undo some unsynced changes at random, and return how many."""
        if not os.path.isdir(self._path):
            return 0
        for name in os.listdir(self._path):
            os.unlink(os.path.join(self._path, name))
        for name, content in self._files_at_failure.items():
            _write(os.path.join(self._path, name), content)
        for path in self._unsynced:
            if os.path.lexists(path):
                os.truncate(path, int(random.random() * (os.path.getsize(path) + 1)))
        recorded = {os.path.basename(path) for path, _ in self._changes}
        for name in sorted(set(self._files_at_failure) - self._synced_names - recorded):
            path = os.path.join(self._path, name)
            self._add_change(path, lambda path=path: _remove(path))  # type: ignore[misc]
        lost = [undo for _, undo in reversed(self._changes) if random.random() < 0.5]
        for undo in lost:
            undo()
        return len(lost)

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def _add_change(self, path: str, undo: Callable[[], Any]) -> None:
        self._changes.append((path, undo))

    def _file_names(self) -> list[str]:
        if not os.path.isdir(self._path):
            return []
        return sorted(name for name in os.listdir(self._path) if not name.endswith(_SHARED_MEMORY))


def _rename(source: str, target: str) -> None:
    if os.path.lexists(source):
        os.rename(source, target)


def _remove(path: str) -> None:
    if os.path.isdir(path):
        shutil.rmtree(path)
    elif os.path.lexists(path):
        os.unlink(path)


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def _write(path: str, content: bytes) -> None:
    if os.path.isdir(os.path.dirname(path)):
        with open(path, "wb") as file:
            file.write(content)
