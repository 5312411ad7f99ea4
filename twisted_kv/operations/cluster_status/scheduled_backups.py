"""Describes the scheduled backups of a cluster of hosts, for the command line and the console."""

from collections.abc import Iterator
from typing import Final

from twisted_kv.operations.cluster_status.report import BackupStatus, ClusterReport, PlacementProblem

OVERDUE_INTERVALS: Final = 2
"""The TwistedKvBackupOld alert uses the same number."""


def backup_lines(report: ClusterReport) -> list[str]:
    """Return the line about the last successful backup, or no lines if no backups are scheduled."""
    if report.placement is None or (backups := report.placement.backups) is None:
        return []
    line = f"There is no good backup in {backups.target} yet."
    if backups.last:
        line = f"The last good backup, {backups.last}, is {format_age(backups.age_seconds)} old."
    return [line + " A backup is running." * backups.is_running]


def backup_problems(backups: BackupStatus | None, host: str) -> Iterator[PlacementProblem]:
    """Yield the problems with the scheduled backups. ``host`` is the host that takes them."""
    if backups is None:
        return
    if backups.error:
        yield PlacementProblem("degraded", f"the last regular backup, on {host}, has failed: {backups.error}")
    if backups.age_seconds > OVERDUE_INTERVALS * backups.interval_seconds:
        age, interval = format_age(backups.age_seconds), format_age(backups.interval_seconds)
        yield PlacementProblem("degraded", f"no backup has succeeded for {age}, although one is due every {interval}")


def format_age(seconds: float) -> str:
    """Format a duration in the largest unit that fits at least twice.

    >>> format_age(90), format_age(86400), format_age(1e6)
    ('90 s', '24 h', '11 days')
    """
    units = ((86400, "days"), (3600, "h"), (60, "min"))
    return next((f"{seconds // size:.0f} {unit}" for size, unit in units if seconds >= 2 * size), f"{seconds:.0f} s")
