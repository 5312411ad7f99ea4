"""Describes the scheduled backups of a cluster and its archive of changes, for the command line and the console."""

from collections.abc import Iterator
from typing import Final

from twisted_kv.operations.cluster_status.report import (
    ArchiveStatus,
    BackupStatus,
    ClusterReport,
    Members,
    PlacementProblem,
    leader_of,
)

OVERDUE_INTERVALS: Final = 2
"""The TwistedKvBackupOld alert uses the same number."""
LAG_SECONDS_MAX: Final = 60
"""The TwistedKvArchiveBehind alert uses the same number."""


def find_backups(controllers: Members) -> BackupStatus | None:
    """Return the state of the backups, as the controllers report it."""
    placement, reported = leader_of(controllers).placement, [each.backups for each in controllers if each.backups]
    freshest = min(reported, key=lambda each: each.archive.lag_seconds if each.archive else 0, default=None)
    return (placement and placement.backups) or freshest


def backup_lines(report: ClusterReport) -> list[str]:
    """Return the lines about the last backup and the restorable times, or none if no backups are scheduled."""
    if (backups := (report.placement and report.placement.backups) or report.backups) is None:
        return []
    line = f"There is no good backup in {backups.target} yet."
    if backups.last:
        line = f"The last good backup, {backups.last}, is {format_age(backups.age_seconds)} old."
    return [line + " A backup is running." * backups.is_running, *range_lines(backups.archive)]


def range_lines(archive: ArchiveStatus | None) -> list[str]:
    """Return the line about the restorable times, or no lines if there are none."""
    if archive is None or not archive.times:
        return []
    lag = "" if archive.needs_backup else f" ({format_age(archive.lag_seconds)} ago)"
    return [f"Any time from {archive.times}{lag} can be restored."]


def backup_problems(backups: BackupStatus | None, host: str = "") -> Iterator[PlacementProblem]:
    """Yield the problems with the scheduled backups. ``host`` is the host that takes them, if there are hosts."""
    if backups is None:
        return
    where = host and f", on {host},"
    if backups.error:
        yield PlacementProblem("degraded", f"the last regular backup{where} has failed: {backups.error}")
    if backups.age_seconds > OVERDUE_INTERVALS * backups.interval_seconds:
        age, interval = format_age(backups.age_seconds), format_age(backups.interval_seconds)
        yield PlacementProblem("degraded", f"no backup has succeeded for {age}, although one is due every {interval}")
    if (archive := backups.archive) is None:
        return
    if archive.awaits_upgrade:
        yield PlacementProblem("notice", f"only full backups are taken, because {archive.error}")
    elif archive.error or archive.lag_seconds > LAG_SECONDS_MAX:
        text = f"no changes have been archived{host and f' on {host}'} for {format_age(archive.lag_seconds)}"
        yield PlacementProblem("degraded", f"{text}: {archive.error}" if archive.error else text)
    if archive.needs_backup and backups.last:
        text = "the archive has a gap: new changes can be restored only after the next full backup"
        yield PlacementProblem("degraded", text)


def format_age(seconds: float) -> str:
    """Format a duration in the largest unit that fits at least twice.

    >>> format_age(90), format_age(86400), format_age(1e6)
    ('90 s', '24 h', '11 days')
    """
    units = ((86400, "days"), (3600, "h"), (60, "min"))
    return next((f"{seconds // size:.0f} {unit}" for size, unit in units if seconds >= 2 * size), f"{seconds:.0f} s")
