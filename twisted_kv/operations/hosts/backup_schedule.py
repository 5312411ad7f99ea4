"""Decides on the controller leader when to take a scheduled backup, and records the successful ones.

The host table stores the settings and the last successful backup. A new leader therefore continues where the previous
one stopped, and immediately repeats an interrupted backup. Failures are kept only in the leader's memory.

A failed backup is retried after 10 s, with exponential backoff. A backup is cancelled once it has taken longer than
both an hour and the interval. Only this cluster's backups are ever deleted from the target.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from twisted_kv.operations.cluster_status.report import BackupStatus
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
    """The scheduled backups of one controller. It has no timer: the arranger calls ``advance`` every few seconds.

    Args:
        wall: returns the seconds since 1970.
    """

    log = Logger(__name__)

    def __init__(self, take: TakeBackup, wall: Callable[[], float]) -> None:
        self._take = take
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
        """Cancel the running backup, and discard all state that is not in the host table."""
        self._cancel()
        self._settings: BackupSettings | None = None
        self._taken: LastBackup | None = None
        self._error = ""
        self._changed_at = 0.0  # when the last attempt ended, or started if it is running
        self._pause_seconds = 0

    def advance(self, header: HostsHeader, cluster: str) -> HostsHeader:
        """Start a backup if one is due, or cancel an overdue one.

        Returns the host table's header, updated with the last successful backup, for the caller to store.
        """
        settings, last, now = header.backups or None, header.last_backup, self._wall()
        if settings != self._settings:
            self.stop()
            self._settings = settings
        if settings is None:
            return header
        if self._taken is not None and self._taken != last:
            return replace(header, last_backup=self._taken)
        self._taken = None
        if self._running is not None:
            if now - self._changed_at >= (limit := max(LIMIT_SECONDS_MIN, settings.interval_seconds)):
                self._cancel()
                self._on_ended(BackupOutcome("", f"it has not ended within {limit} s"), settings)
        # After the clock has been set back, these times are in the future.
        elif abs(now - self._changed_at) >= self._pause_seconds and (
            not last or abs(now - last.begun_at) >= settings.interval_seconds
        ):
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
        return BackupStatus(*facts, last.location if last else "", age_seconds, *attempt)

    def _cancel(self) -> None:
        if (running := self._running) is not None:
            self._running = None
            running.addErrback(lambda _: None).cancel()

    def _on_ended(self, outcome: BackupOutcome, settings: BackupSettings) -> None:
        begun_at, self._changed_at, self._running, self._error = self._changed_at, self._wall(), None, outcome.error
        if outcome.location:
            self._taken, self._pause_seconds = LastBackup(outcome.location, begun_at), 0
            self.log.info("The backup {path} is complete", event="backup_taken", path=outcome.location)
        else:
            doubled = max(RETRY_SECONDS_MIN, 2 * self._pause_seconds)
            self._pause_seconds = min(doubled, RETRY_SECONDS_MAX, settings.interval_seconds)
        if outcome.error:
            self.log.warn("A regular backup has failed: {error}", event="backup_failed", error=outcome.error)
