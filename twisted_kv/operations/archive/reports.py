"""What an archiver process reports to its parent, which needs no other part of this package."""

from msgspec import Struct

from twisted_kv.state_machine.hosts import LastBackup


class FolderCoverage(Struct, frozen=True):
    """What a folder has of one cluster. The times are Unix times.

    Attributes:
        line: the line that is being written, or "".
        since: the time from which that line can be restored without a gap, or None if it needs a full backup.
        earlier: in that case, the first and the last time of the latest range that can still be restored.
        last: the newest complete backup.
        base, newest: the name of the oldest backup that ``since`` relies on, and the line's newest SegmentName.
    """

    line: str = ""
    since: float | None = None
    earlier: tuple[float, float] | None = None
    last: LastBackup | None = None
    base: str = ""
    newest: tuple[int, int, float, float] | None = None


class ArchiverReport(Struct, frozen=True):
    """The state of an ArchiveRunner.

    Attributes:
        line, until, problem, is_refused, is_lost: as in ArchiveState.
        lag_seconds: the age of ``until``.
        coverage: the last survey of the folder, or None before the first.
        backups: the value of ``ArchiveRunner.backups`` when that survey started.
    """

    line: str = ""
    until: float | None = None
    lag_seconds: float | None = None
    problem: str = ""
    is_refused: bool = False
    coverage: FolderCoverage | None = None
    backups: int = 0
    is_lost: bool = False
