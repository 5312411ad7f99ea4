"""Opens a server's directories, and checks periodically that they still exist.

Existing directories are opened before the port is bound, so that other servers never connect to a server that then
fails to start. New ones are created afterwards, so that a start whose port is in use leaves no empty store behind. If a
directory is deleted or replaced, writes still succeed but a restart would not find them, so the server must stop.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import IDisk
from twisted_kv.settings.server_settings import Settings
from twisted_kv.storage.directory import ReplicaDirectory, open_directory, refuse_world_writable
from twisted_kv.storage.nested_stores import NODE_PARTS, holds_replica, refuse_nested

CHECK_SECONDS: Final = 1.0

_events = Logger(__name__)


@dataclass(frozen=True)
class ReplicaLocation:
    """Path of a replica, and the identity that its directory must have."""

    path: Path
    identity: Mapping[str, str]


def replica_locations(settings: Settings) -> Sequence[ReplicaLocation]:
    """Return the replicas of a server: two for a kv-node, none for a host, otherwise one."""

    def location(path: Path, kind: str, gid: int) -> ReplicaLocation:
        identity = {"kind": kind, "gid": str(gid), "node": str(settings.node), "consensus": settings.consensus}
        return ReplicaLocation(path, identity)

    if settings.kind == "host":
        return ()
    if settings.kind != "node":
        return (location(settings.data, settings.kind, settings.gid),)
    return tuple(location(settings.data / part, part, int(part == "group")) for part in NODE_PARTS)


class Directories:
    """The directories of one server.

    Args:
        settings: the server's settings.
        clock: schedules the checks.
        disk: runs the checks, since a disk that hangs must not block the reactor.
        failed: called if a directory was deleted or replaced.
    """

    def __init__(self, settings: Settings, clock: Any, disk: IDisk, failed: Callable[[Failure], None]) -> None:
        self._store = settings.data
        self._locations = replica_locations(settings)
        self._clock = clock
        self._disk = disk
        self._failed = failed
        self._open: dict[Path, ReplicaDirectory] = {}
        self._next_check = Timer(clock)
        self._closing = False

    def open_existing(self) -> None:
        """Open the directories that exist.

        Raises:
            StartRefused: one cannot be used or belongs to another replica, or a new store would be made inside another.
        """
        if not self._locations:
            return
        refuse_world_writable(os.path.abspath(self._store))  # a kv-node has its replicas in subdirectories
        is_node = len(self._locations) > 1
        refuse_nested(str(self._store), NODE_PARTS if is_node else ())
        try:
            for location in self._locations:
                if holds_replica(str(location.path)):
                    self._open[location.path] = directory = open_directory(str(location.path))
                    directory.check(location.identity)
        except StartRefused:
            self._close_all()
            raise
        path = os.path.abspath(self._store)
        if self._open:
            _events.info("Opening the store in {path}", event="store_opened", path=path)
        else:
            _events.info("No store in {path}: making a new one", event="store_begun", path=path)

    def open_or_create(self) -> Mapping[Path, ReplicaDirectory]:
        """Make the directories that are missing, and start the checks. Return path → directory.

        Raises:
            StartRefused: one cannot be made.
        """
        for location in self._locations:
            if location.path not in self._open:
                self._open[location.path] = open_directory(str(location.path))
        self._next_check.start(CHECK_SECONDS, self._check)
        return self._open

    def close(self) -> Deferred[None]:
        """Stop the checks and close the directories."""
        self._closing = True
        self._next_check.stop()
        self._close_all()
        return self._disk.close()

    def _check(self) -> None:
        looking = self._disk.run(self._find_loss)
        looking.addCallback(self._on_checked).addErrback(self._failed)

    def _find_loss(self) -> str | None:
        # A copy of the list: this may run in a thread.
        return next(filter(None, [directory.find_loss() for directory in tuple(self._open.values())]), None)

    def _on_checked(self, lost: str | None) -> None:
        if self._closing:
            return
        if lost is None:
            self._next_check.start(CHECK_SECONDS, self._check)
        else:
            text = f"{lost}: it stops, since a restart would not find what it acknowledges from now on"
            self._failed(Failure(StartRefused(text)))

    def _close_all(self) -> None:
        for directory in self._open.values():
            directory.close()
        self._open.clear()
