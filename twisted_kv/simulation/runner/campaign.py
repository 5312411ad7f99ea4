"""Campaigns: thousands of runs, recorded in a file, so that they can be continued after an interruption.

The file has one JSON object per line, for several seeds of one plan. Runs count only for the program version that made
them (``program``: a digest of its source). A line is written after ``RUNS_PER_RECORD`` runs, or earlier at an
interruption. An incomplete last line is ignored.
"""

import hashlib
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec

import twisted_kv
from twisted_kv.simulation.runner.many_runs import merge_ranges, run_seeds, seed_ranges
from twisted_kv.simulation.runner.reports import Report
from twisted_kv.simulation.runner.summary import Tally
from twisted_kv.storage.path_checks import exists

_RECORD_START: Final = '{"program"'
RUNS_PER_RECORD: Final = 50
"""Runs per line of the file."""


class CampaignError(Exception):
    """The file is not a campaign, or cannot be read or written. The message gives the reason."""


class CampaignRecord(msgspec.Struct):
    """The result of several seeds.

    Attributes:
        program: the ``program_digest`` of the version that ran them.
        plan: name, or "all".
        seeds: (first, last) of each range without gaps.
        seconds: duration.
    """

    program: str
    plan: str
    seeds: list[tuple[int, int]]
    seconds: float
    tally: Tally


def program_digest() -> str:
    """Return 12 hex digits that identify the source code of this package."""
    root = Path(twisted_kv.__file__).parent
    sha = hashlib.sha256()
    for path in sorted(root.rglob("*.py")):
        sha.update(f"{path.relative_to(root).as_posix()}\n".encode())
        sha.update(path.read_bytes())
    return sha.hexdigest()[:12]


def read(file: Path) -> list[CampaignRecord]:
    """Return all records in a campaign file, or an empty list if it does not exist.

    Raises:
        CampaignError: a line is no record, or the file cannot be read.
    """
    try:
        if not exists(file):
            return []
        text = file.read_text(encoding="utf-8")
        complete_lines = text[: text.rfind("\n") + 1]
        # An incomplete line will be deleted, so it must be the beginning of a record.
        if not _RECORD_START.startswith(text[len(complete_lines) :][: len(_RECORD_START)]):
            raise CampaignError(f"{file} is no campaign: its last line is no record")
        return [msgspec.json.decode(line, type=CampaignRecord) for line in complete_lines.splitlines()]
    except (UnicodeDecodeError, msgspec.DecodeError) as error:
        raise CampaignError(f"{file} is no campaign: {error}") from None
    except OSError as error:
        raise CampaignError(f"{file}: {error.strerror}") from None


def remaining_seeds(
    records: Sequence[CampaignRecord], program: str, plan: str, first: int, count: int
) -> Iterator[int]:
    """Yield the seeds that this program version has not yet run with this plan."""
    recorded = [span for record in records if (record.program, record.plan) == (program, plan) for span in record.seeds]
    for seed in range(first, first + count):
        if not any(low <= seed <= high for low, high in recorded):
            yield seed


class Campaign:
    """Runs the seeds that the file does not contain yet, and records their results.

    Args:
        seconds: a monotonic clock.
    """

    def __init__(self, file: Path, plan: str, seconds: Callable[[], float]) -> None:
        self._file = file
        self._plan = plan
        self._seconds = seconds
        self._program = program_digest()

    def left(self, first: int, count: int) -> list[int]:
        """Return the remaining seeds, and create the file if it does not exist.

        Raises:
            CampaignError: see ``read``; also if the file cannot be written.
        """
        self._append(b"")
        return list(remaining_seeds(read(self._file), self._program, self._plan, first, count))

    def tally(self) -> Tally:
        """Return the summary of all runs of this program version and plan."""
        *_, tally = by_program(read(self._file)).get((self._program, self._plan), (Tally(),))
        return tally

    def run_seeds(self, seeds: Sequence[int], jobs: int, wanted: Callable[[], bool]) -> Generator[Report]:
        """Run the seeds and record their results.

        Args:
            seeds, jobs, wanted: see ``many_runs.run_seeds``.

        Raises:
            CampaignError: the results cannot be written.
        """
        # All records share one process pool, because starting one takes as long as several short runs.
        with closing(run_seeds(seeds, self._plan, jobs, wanted)) as reports:
            while True:
                tally, finished, began = Tally(), list[int](), self._seconds()
                try:
                    for report in islice(reports, RUNS_PER_RECORD):
                        tally.count(report)
                        finished.append(report.seed)
                        yield report
                finally:
                    if finished:
                        seconds = self._seconds() - began
                        self._write(
                            CampaignRecord(self._program, self._plan, list(seed_ranges(finished)), seconds, tally)
                        )
                if len(finished) < RUNS_PER_RECORD:
                    return

    def _write(self, record: CampaignRecord) -> None:
        self._remove_partial_line()
        self._append(msgspec.json.encode(record) + b"\n")

    def _append(self, line: bytes) -> None:
        try:
            with self._file.open("ab") as file:
                file.write(line)
        except OSError as error:
            raise CampaignError(f"{self._file}: {error.strerror}") from None

    def _remove_partial_line(self) -> None:
        """Remove an incomplete last line."""
        if exists(self._file):
            text = self._file.read_bytes()
            if not text.endswith(b"\n"):
                self._file.write_bytes(text[: text.rfind(b"\n") + 1])


def by_program(records: Sequence[CampaignRecord]) -> dict[tuple[str, str], tuple[list[tuple[int, int]], float, Tally]]:
    """Return the seeds, duration in seconds and tally for each (program, plan), most recently recorded last."""
    found: dict[tuple[str, str], tuple[list[tuple[int, int]], float, Tally]] = {}
    for record in records:
        seeds, seconds, tally = found.pop((record.program, record.plan), ([], 0.0, Tally()))
        tally.add(record.tally)
        found[record.program, record.plan] = ([*seeds, *record.seeds], seconds + record.seconds, tally)
    return {name: (merge_ranges(seeds), seconds, tally) for name, (seeds, seconds, tally) in found.items()}
