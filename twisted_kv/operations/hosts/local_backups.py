"""Drives a backup schedule that has no host table: that of a kv-node, or of ``twisted-kv archive``.

The last backup is found in the folder, so a restart does not cause another one.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, succeed

from twisted_kv.common.scheduling.tasks import Periodic
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.atomic_file import write_durably
from twisted_kv.operations.admin.backup_targets import ObjectTarget, parse_target
from twisted_kv.operations.cluster_status.report import BackupStatus
from twisted_kv.operations.hosts.archiver_supervisor import ArchiverSupervisor
from twisted_kv.operations.hosts.backup_process import BackupProcesses
from twisted_kv.operations.hosts.backup_schedule import BackupSchedule
from twisted_kv.state_machine.hosts import BackupSettings, HostsHeader

ROUND_SECONDS: Final = 0.5
LINE_FILE: Final = "archive.json"
"""The file in which a kv-node records its target and its line, to end that line if it starts with another target."""


def absolute_location(text: str) -> str:
    """Return a target's URL or absolute path. Raises CommandRefused if the text is neither."""
    if not text:
        raise CommandRefused("the location of the backups is empty")
    target = parse_target(text)
    return target.location if isinstance(target, ObjectTarget) else os.path.abspath(target.location)


class LocalBackups:
    """Takes backups and archives changes until it is closed.

    Args:
        settings: None if backups are turned off.
        cluster: returns the cluster's ID, or "" while it is unknown.
        wall: returns the Unix time.
        line_file: the path of LINE_FILE, or None to keep no record.
    """

    def __init__(
        self,
        settings: BackupSettings | None,
        processes: BackupProcesses,
        cluster: Callable[[], str],
        clock: Any,
        wall: Callable[[], float],
        line_file: Path | None = None,
    ) -> None:
        self._target = settings.target if settings else ""
        self._processes = processes
        self._cluster = cluster
        self._line_file = line_file
        self._archiver = ArchiverSupervisor(processes, clock.seconds)
        self._schedule = BackupSchedule(processes.take, wall, self._archiver)
        self._header = (
            HostsHeader(backups=msgspec.structs.replace(settings, since=wall())) if settings else HostsHeader()
        )
        self._recorded = self._read_record()
        self._rounds = Periodic(clock, ROUND_SECONDS, self._advance)
        if settings or self._recorded:
            self._rounds.start()

    def status(self) -> BackupStatus | None:
        """Return the state of the backups, or None if they are turned off."""
        return self._schedule.status(self._header)

    def close(self) -> Deferred[None]:
        """End the child processes. The groups keep their changes for the next start."""
        self._rounds.stop()
        self._schedule.stop()
        return succeed(None)

    def _advance(self) -> None:
        if not (cluster := self._cluster()):
            return
        if self._recorded and self._recorded[0] != self._target:
            self._processes.end_line(self._recorded[1], cluster)
            self._record(None)
        coverage = self._archiver.coverage
        if coverage and coverage.last and not self._header.last_backup:
            self._header = msgspec.structs.replace(self._header, last_backup=coverage.last)
        self._header = self._schedule.advance(self._header, cluster)
        if self._archiver.line and self._recorded != (self._target, self._archiver.line):
            self._record((self._target, self._archiver.line))
        if not self._target:
            self._rounds.stop()

    def _read_record(self) -> tuple[str, str] | None:
        with suppress(OSError, ValueError):
            if self._line_file is not None:
                return msgspec.json.decode(self._line_file.read_bytes(), type=tuple[str, str])
        return None

    def _record(self, record: tuple[str, str] | None) -> None:
        self._recorded = record
        # Without the file, the group ends the line by itself after an hour.
        with suppress(OSError):
            if self._line_file is not None and record is not None:
                write_durably(self._line_file, msgspec.json.encode(record))
            elif self._line_file is not None:
                self._line_file.unlink(missing_ok=True)
