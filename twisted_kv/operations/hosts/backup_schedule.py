"""Decides when to take a scheduled backup, records the successful ones, and keeps the archiver running.

On hosts, it runs on the controller leader. The host table stores the settings and the last successful backup. A new
leader therefore continues where the previous one stopped, and immediately repeats an interrupted backup. Failures and
the state of the archive are kept only in the leader's memory. Without hosts, local_backups drives it.

A backup is due after the interval, and whenever the archive's line has no base. If that keeps happening, the additional
backups are spaced like failed ones.

A failed backup is retried after 10 s, with exponential backoff. A backup is cancelled once it has taken longer than
both an hour and the interval. Only this cluster's backups are ever deleted from the target.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from twisted_kv.operations.cluster_status.report import BackupStatus
from twisted_kv.operations.hosts.archiver_supervisor import ArchiverSupervisor
from twisted_kv.state_machine.hosts import BackupSettings, HostsHeader, LastBackup

RETRY_SECONDS_MIN: Final = 10
RETRY_SECONDS_MAX: Final = 3600
"""The delay after a failure doubles up to this limit, or up to the interval if that is shorter."""
LIMIT_SECONDS_MIN: Final = 3600
"""A backup is cancelled after this long, or after the interval if that is longer."""
TRIAL_SECONDS: Final = 30
"""The test of a target fails if the storage does not respond for this long."""
TRIAL_KEPT_SECONDS: Final = 3
"""An uncollected test result is discarded after this long, since the cause of a failure may have been fixed."""


class BackupOutcome(NamedTuple):
    """The result of a backup.

    ``location`` is "" if the backup failed. If both fields are set, the backup succeeded, and the error concerns older
    backups.
    """

    location: str
    error: str = ""


type TakeBackup = Callable[[BackupSettings, str], Deferred[BackupOutcome]]
"""Backs up the cluster with this ID, or only tests the target if ``keep`` is 0. It can be cancelled."""


class BackupSchedule:
    """The scheduled backups of one cluster. It has no timer: its owner calls ``advance`` every few seconds.

    Args:
        wall: returns the seconds since 1970.
        archiver: None to take only full backups.
    """

    log = Logger(__name__)

    def __init__(self, take: TakeBackup, wall: Callable[[], float], archiver: ArchiverSupervisor | None = None) -> None:
        self._take = take
        self._archiver = archiver
        self._wall = wall
        self._running: Deferred[BackupOutcome] | None = None
        # Each target's test end time and error, or None while the test is running.
        self._trials: dict[str, tuple[float, str] | None] = {}
        self.stop()

    def try_target(self, target: str, cluster: str) -> str | None:
        """Test a backup target. Return "" if this host can use it, the error if not, or None while the test runs."""
        trials, now = self._trials, self._wall()
        for old in [old for old, ended in trials.items() if ended and abs(now - ended[0]) > TRIAL_KEPT_SECONDS]:
            del trials[old]
        if target not in trials:
            trials[target] = None
            trying = self._take(BackupSettings(target, keep=0), cluster)
            trying.addCallback(lambda outcome: trials.update({target: (self._wall(), outcome.error)}))
        if (ended := trials[target]) is None:
            return None
        del trials[target]
        return ended[1]

    def stop(self) -> None:
        """Cancel the running backup, stop the archiver, and discard all state that is not in the host table."""
        if self._archiver is not None:
            self._archiver.stop()
        self._reset()

    def _reset(self) -> None:
        self._cancel()
        self._settings: BackupSettings | None = None
        self._taken: LastBackup | None = None
        self._error = ""
        self._changed_at = 0.0  # when the last attempt ended, or started if it is running
        self._pause_seconds = 0
        self._base_pause_seconds = 0  # the same before a backup that is needed only as a base

    def advance(self, header: HostsHeader, cluster: str) -> HostsHeader:
        """Start a backup if one is due, or cancel an overdue one.

        Returns the host table's header, updated with the last successful backup, for the caller to store.
        """
        settings, last, now = header.backups or None, header.last_backup, self._wall()
        if settings != self._settings:
            self._reset()
            self._settings = settings
        if self._archiver is not None:
            self._archiver.advance(settings.target if settings else "", cluster)
        if settings is None:
            return header
        if self._taken is not None and self._taken != last:
            return replace(header, last_backup=self._taken)
        self._taken = None
        if self._running is not None:
            if now - self._changed_at >= (limit := max(LIMIT_SECONDS_MIN, settings.interval_seconds)):
                self._cancel()
                self._on_ended(BackupOutcome("", f"it has not ended within {limit} s"), settings)
        elif self._is_due(settings, last or None, now):
            self._changed_at = now
            self._running = self._take(settings, cluster)
            self._running.addCallback(self._on_ended, settings)
        return header

    def status(self, header: HostsHeader) -> BackupStatus | None:
        """Return the backup status, or None if no backups are scheduled."""
        settings, last = header.backups, header.last_backup
        if not settings:
            return None
        age_seconds = round(abs(self._wall() - (last.begun_at if last else settings.since)), 1)
        attempt = (self._running is not None, self._error) if settings == self._settings else (False, "")
        facts = settings.target, settings.interval_seconds, settings.keep
        is_current = self._settings is not None and self._settings.target == settings.target
        archive = self._archiver.status() if self._archiver is not None and is_current else None
        return BackupStatus(*facts, last.location if last else "", age_seconds, *attempt, archive)

    def _is_due(self, settings: BackupSettings, last: LastBackup | None, now: float) -> bool:
        # After the clock has been set back, these times are in the future.
        idle_seconds, archiver = abs(now - self._changed_at), self._archiver
        if idle_seconds < self._pause_seconds or (archiver is not None and archiver.is_starting):
            return False
        if last is None or abs(now - last.begun_at) >= settings.interval_seconds:
            return True
        if archiver is None or not archiver.needs_base:
            if idle_seconds > 2 * self._base_pause_seconds:
                self._base_pause_seconds = 0
            return False
        if is_due := idle_seconds >= self._base_pause_seconds:
            self._base_pause_seconds = _longer_pause(self._base_pause_seconds, settings)
        return is_due

    def _cancel(self) -> None:
        if (running := self._running) is not None:
            self._running = None
            running.addErrback(lambda _: None).cancel()

    def _on_ended(self, outcome: BackupOutcome, settings: BackupSettings) -> None:
        begun_at, self._changed_at, self._running, self._error = self._changed_at, self._wall(), None, outcome.error
        if outcome.location:
            if self._archiver is not None:
                self._archiver.backup_ended()
            self._taken, self._pause_seconds = LastBackup(outcome.location, begun_at), 0
            self.log.info("The backup {path} is complete", event="backup_taken", path=outcome.location)
        else:
            self._pause_seconds = _longer_pause(self._pause_seconds, settings)
        if outcome.error:
            self.log.warn("A regular backup has failed: {error}", event="backup_failed", error=outcome.error)


def _longer_pause(seconds: int, settings: BackupSettings) -> int:
    return min(max(RETRY_SECONDS_MIN, 2 * seconds), RETRY_SECONDS_MAX, settings.interval_seconds)
