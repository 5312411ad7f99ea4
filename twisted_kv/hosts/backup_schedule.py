"""Decides at the leader of the controllers when a scheduled backup is taken, and records the good ones.

The table of hosts has the setting and the last good backup. So a new leader goes on where the last one stopped, and
takes a backup at once if that one was interrupted. Failures are only in the memory of the leader.

A failed backup is repeated after 10 s, and then ever more slowly. One that takes longer than an hour and than the
interval is ended. Only the backups of this cluster are ever deleted from the target.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from twisted_kv.cluster_status.report import BackupStatus
from twisted_kv.state_machine.hosts import BackupSettings, HostsHeader, LastBackup

RETRY_SECONDS_MIN: Final = 10
RETRY_SECONDS_MAX: Final = 3600
"""The pause after a failure is doubled up to this time, or up to the interval if that is shorter."""
LIMIT_SECONDS_MIN: Final = 3600
"""A backup is ended when it has taken this long, and also as long as the interval."""
TRIAL_SECONDS: Final = 30
"""The trial of a target fails if the storage is silent for so long."""
TRIAL_KEPT_SECONDS: Final = 3
"""The outcome of a trial is forgotten if nobody asks for it, since the cause of a failure may have been corrected."""


class BackupOutcome(NamedTuple):
    """Where the complete backup is; "" if there is none. With a complete one, an error concerns older backups."""

    location: str
    error: str = ""


TakeBackup = Callable[[BackupSettings, str], "Deferred[BackupOutcome]"]
"""Takes a backup of the cluster with this id; with ``keep`` 0, it only tries the target. A cancellation ends it."""


class BackupSchedule:
    """The scheduled backups of one controller. It has no timer: the arranger calls ``advance`` every few seconds.

    Args:
        wall: returns the seconds since 1970.
    """

    log = Logger()

    def __init__(self, take: TakeBackup, wall: Callable[[], float]) -> None:
        self._take = take
        self._wall = wall
        self._running: Deferred[BackupOutcome] | None = None
        # Target → when its trial has ended, and its error; None while it runs.
        self._trials: dict[str, tuple[float, str] | None] = {}
        self.stop()

    def try_target(self, target: str, cluster: str) -> str | None:
        """Return why this host cannot use a target, or "" if it can. None: the trial runs, so ask again."""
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
        """End the running backup, and forget what the table lacks."""
        self._cancel()
        self._settings: BackupSettings | None = None
        self._taken: LastBackup | None = None
        self._error = ""
        self._changed_at = 0.0  # when the last attempt began, or ended if it has
        self._pause_seconds = 0

    def advance(self, header: HostsHeader, cluster: str) -> HostsHeader:
        """Begin or end a backup if that is due. Return the header with the last good backup, which is to be stored."""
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
        # After a clock was set back, these times lie in the future.
        elif abs(now - self._changed_at) >= self._pause_seconds and (
            not last or abs(now - last.begun_at) >= settings.interval_seconds
        ):
            self._changed_at = now
            self._running = self._take(settings, cluster)
            self._running.addCallback(self._on_ended, settings)
        return header

    def status(self, header: HostsHeader) -> BackupStatus | None:
        """Return the state of the backups; None if there are no scheduled ones."""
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
