"""Keeps one archiver process running for a backup schedule, and turns its reports into a status.

Restarting an archiver loses nothing, because the groups keep each change until it is stored.
"""

from collections.abc import Callable
from math import ceil
from typing import Final, Protocol

from twisted.logger import Logger

from twisted_kv.operations.admin.cluster_time import time_text
from twisted_kv.operations.archive.reports import ArchiverReport, FolderCoverage
from twisted_kv.operations.cluster_status.report import ArchiveStatus

RESTART_SECONDS_MAX: Final = 30.0
"""The delay before an archiver is restarted doubles up to this limit, until one makes progress."""
SILENT_SECONDS: Final = 30.0
"""An archiver is restarted if it has not reported for this long."""
STALLED_SECONDS: Final = 600.0
"""An archiver that has stored nothing for this long is restarted, to renew its addresses, threads and connections."""
START_SECONDS: Final = 30.0
"""The first backup waits at most this long for a line."""


class IArchiverProcess(Protocol):
    """A running archiver."""

    def backup_ended(self, count: int) -> None:
        """Make it survey the folder again, and report this number with the result."""

    def kill(self) -> None:
        """End it. It calls back no more."""


class IArchiverProcesses(Protocol):
    """Starts the processes that archive changes."""

    def start_archiver(
        self, target: str, cluster: str, on_report: Callable[[ArchiverReport], None], on_ended: Callable[[str], None]
    ) -> IArchiverProcess:
        """Start an archiver. ``on_ended`` receives the reason, at the earliest after this has returned."""

    def end_line(self, line: str, cluster: str) -> object:
        """Try to make the groups stop keeping changes for a line. Otherwise, they stop after an hour."""


class ArchiverSupervisor:
    """The archiver of one schedule. It has no timer: the schedule calls ``advance`` every few seconds.

    Args:
        steady: returns the seconds of a clock that is never set.

    Attributes:
        line: the line that was last reported, or "".
    """

    log = Logger(__name__)

    def __init__(self, processes: IArchiverProcesses, steady: Callable[[], float]) -> None:
        self._processes = processes
        self._steady = steady
        self._process: IArchiverProcess | None = None
        self.stop()

    @property
    def coverage(self) -> FolderCoverage | None:
        """What the folder has after all backups so far, or None if that is not known yet."""
        report = self._report
        is_current = report.coverage and report.coverage.line == report.line and report.backups == self._backups
        return report.coverage if is_current and self._process is not None else None

    @property
    def is_starting(self) -> bool:
        """Whether a backup should still wait, so that it becomes the base of the line."""
        report = self._report
        is_ready = self.coverage is not None and (report.line or report.is_refused)
        return not is_ready and self._steady() - self._started_at < START_SECONDS

    @property
    def needs_base(self) -> bool:
        """Whether the line is known to be restorable only after another full backup."""
        return (coverage := self.coverage) is not None and bool(coverage.line) and coverage.since is None

    def stop(self) -> None:
        """End the archiver, and forget it. The groups keep their changes for the next one."""
        self._kill()
        self._target = self.line = self._error = self._logged = ""
        self._report = ArchiverReport()
        self._backups, self._restart_seconds = 0, 0.0
        self._started_at = self._heard_at = self._progress_at = self._stored_at = self._steady()

    def advance(self, target: str, cluster: str) -> None:
        """Start, restart or stop the archiver. If the target has changed or is "", the previous line ends."""
        now = self._steady()
        if target != self._target:
            line = self.line
            self.stop()
            self._target = target
            if line:
                self._processes.end_line(line, cluster)
        if self._process is not None and now - self._heard_at >= SILENT_SECONDS:
            self._kill()
            self._on_ended(f"it has not reported for {SILENT_SECONDS:g} s")
        elif self._process is not None and now - self._progress_at >= STALLED_SECONDS:
            self._kill()
        if target and self._process is None and self._steady() - self._heard_at >= self._restart_seconds:
            self._heard_at = self._progress_at = now
            self._process = self._processes.start_archiver(target, cluster, self._on_report, self._on_ended)
            self._process.backup_ended(self._backups)

    def backup_ended(self) -> None:
        """Note that a backup was added to the folder."""
        self._backups += 1
        if self._process is not None:
            self._process.backup_ended(self._backups)

    def status(self) -> ArchiveStatus:
        """Return the state of the archive."""
        report, coverage = self._report, self._report.coverage or FolderCoverage()
        since, until = coverage.earlier or (None, None)
        if coverage.since is not None and coverage.line == report.line:
            since, until = coverage.since, max(coverage.since, report.until or 0.0)
        lag = round(self._steady() - self._stored_at, 1)
        needs_base = bool(coverage.line) and coverage.since is None and report.backups == self._backups
        times = f"{time_text(ceil(since))} to {time_text(until)}" if since and until and ceil(since) <= until else ""
        error = self._error or report.problem
        return ArchiveStatus(since, until, lag, needs_base or report.is_lost, error, report.is_refused, times)

    def _kill(self) -> None:
        if self._process is not None:
            self._process.kill()
        self._process = None

    def _on_report(self, report: ArchiverReport) -> None:
        now, before = self._steady(), self._report
        self._report, self._heard_at, self.line = report, now, report.line or self.line
        if report.lag_seconds is not None:
            self._stored_at = now - report.lag_seconds
        if report.line == before.line and report.until != before.until:
            self._progress_at, self._restart_seconds = now, 0.0
        if report.line or report.problem:
            self._error = ""
        if report.line and before.line not in ("", report.line):
            self.log.warn("The archive has a gap, which the next full backup closes", event="archive_gap")
        if report.problem and not self._logged:
            self.log.warn("Changes are not being archived: {error}", event="archive_failed", error=report.problem)
        elif report.line and not report.problem and (self._logged or not before.line):
            self.log.info("Changes are being archived to {path}", event="archiving", path=self._target)
        self._logged = report.problem or ("" if report.line else self._logged)

    def _on_ended(self, reason: str) -> None:
        self._process, self._heard_at, self._error = None, self._steady(), f"the archiver has stopped: {reason}"
        self._restart_seconds = min(RESTART_SECONDS_MAX, max(1.0, 2 * self._restart_seconds))
        self._logged = self._error
        self.log.warn("Changes are not being archived: {error}", event="archive_failed", error=self._error)
