"""Keeps the state that ``twisted-kv archive`` reports to a controller, for its status and its metrics.

The ages keep growing after the last report, so a command that has stopped shows as a lag.
"""

from collections.abc import Callable, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from twisted_kv.errors import BadRequest
from twisted_kv.operations.cluster_status.report import BackupStatus

REPORT_BACKUPS: Final = "report_backups"
"""The plain name of the call. Its argument is a BackupStatus as JSON, or ``null`` once backups are turned off."""
REPORT_CHARACTERS_MAX: Final = 16384


class ReportedBackups:
    """The last report, which is kept only in memory.

    Args:
        steady: returns the seconds of a clock that is never set.
    """

    def __init__(self, steady: Callable[[], float]) -> None:
        self._steady = steady
        self._reported: BackupStatus | None = None
        self._reported_at = 0.0

    @property
    def functions(self) -> Mapping[str, Callable[[str], None]]:
        """The function that takes a report, by name."""
        return {REPORT_BACKUPS: self._take}

    def status(self) -> BackupStatus | None:
        """Return the reported state as of now, or None if there is none."""
        if (found := self._reported) is None:
            return None
        age = self._steady() - self._reported_at
        archive = found.archive and replace(found.archive, lag_seconds=round(found.archive.lag_seconds + age, 1))
        return replace(found, age_seconds=round(found.age_seconds + age, 1), archive=archive)

    def _take(self, text: str) -> None:
        if not isinstance(text, str) or len(text) > REPORT_CHARACTERS_MAX:
            raise BadRequest(f"the state of backups is JSON of at most {REPORT_CHARACTERS_MAX} characters")
        try:
            self._reported = msgspec.json.decode(text, type=BackupStatus | None)
        except ValueError as error:
            raise BadRequest(f"this is not the state of backups: {error}") from None
        self._reported_at = self._steady()
