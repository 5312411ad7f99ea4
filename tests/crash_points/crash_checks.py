"""Opens a directory with the production code, and compares its contents with the model.

After a crash a directory must open. Term, vote, entries, rows and position must be those acknowledged or in flight, and
the log must start at the end of the data or earlier. Further writes must succeed and be found again. The result depends
only on the files, so equal directories are opened once.
"""

import shutil
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from twisted.logger import globalLogPublisher

from tests.crash_points.crash_boot import DirectoryState, MemberConfig, boot
from tests.crash_points.crash_disk import DiskState
from tests.crash_points.crash_expected_contents import Data, Expected, Log, Model, digest
from tests.support.row_helpers import load_rows, read_rows, write_rows
from twisted_kv.consensus.types import Entry, HardState, Ready, Restored
from twisted_kv.errors import StartRefused
from twisted_kv.state_machine.rows import Row
from twisted_kv.storage.directory import ReplicaDirectory, open_directory

REPLICA: Final = "replica"
"""Name of the replica's directory below the recorded one."""

BALLAST_BYTES: Final = 16 * 1024
"""Small, because tens of thousands of directories are written."""

_MORE: Final = (b"one more save",)


class Inspection(NamedTuple):
    """The result of opening a directory.

    Attributes:
        refused: message of StartRefused, or "".
        error_text: any other error, or "".
        completed: whether opening completed the installation of a snapshot.
        rows_digest, applied: digest of the state machine with the rows, and with all entries of the log as well; None
            without a state machine, or if it is not known which entries are committed.
    """

    refused: str = ""
    error_text: str = ""
    log: Log = Log()
    data: Data = Data()
    completed: bool = False
    rows_digest: int | None = None
    applied: int | None = None


Machine = Callable[[], Any]


class DirectoryChecker:
    """Checks possible directories in a scratch directory.

    Args:
        machine: creates the state machine of the workload's member, if it has one.
        member_config: the member that can be started on the directory, if any.
    """

    def __init__(self, scratch: Path, machine: Machine | None, member_config: MemberConfig | None) -> None:
        self._path = Path(tempfile.mkdtemp(dir=scratch))
        self._machine = machine
        self._member_config = member_config
        self._inspections: dict[bytes, Inspection] = {}
        self._digests: list[int] = []
        self._reference: Any = machine() if machine is not None else None
        self.checked = 0
        self.booted = 0

    @property
    def opened(self) -> int:
        """Number of different directories that were opened."""
        return len(self._inspections)

    @property
    def completed(self) -> int:
        """Number of directories whose opening completed the installation of a snapshot."""
        return sum(inspection.completed for inspection in self._inspections.values())

    def check(self, disk_state: DiskState, model: Model) -> str:
        """Return how a directory contradicts the model, or ""."""
        self.checked += 1
        name = disk_state.digest()
        if name not in self._inspections:
            self._inspections[name] = self._inspect(disk_state)
        inspection = self._inspections[name]
        if inspection.refused:
            return f"refused: {inspection.refused}"
        if inspection.error_text:
            return inspection.error_text
        return _mismatch(inspection, model.expected()) or self._check_applied(inspection, model)

    def forget_commands(self) -> None:
        """Prepare for the model of another run, whose commands may have another order."""
        self._digests.clear()
        if self._machine is not None:
            self._reference = self._machine()

    def _inspect(self, disk_state: DiskState) -> Inspection:
        member_config = self._member_config
        make = self._machine or (member_config.machine if member_config is not None else None)
        inspection = self._in_scratch(disk_state, lambda path: inspect_directory(path, make, self._machine is not None))
        if member_config is None or inspection.refused or inspection.error_text:
            return inspection
        assert inspection.rows_digest is not None
        self.booted += 1
        state = DirectoryState(inspection.log, inspection.data, inspection.rows_digest, inspection.applied)
        return inspection._replace(
            error_text=self._in_scratch(disk_state, lambda path: boot(path, member_config, state))
        )

    def _in_scratch[Result](self, disk_state: DiskState, function: Callable[[str], Result]) -> Result:
        disk_state.put(self._path)
        try:
            return function(str(self._path / REPLICA))
        finally:
            shutil.rmtree(self._path)
            self._path.mkdir()

    def _check_applied(self, inspection: Inspection, model: Model) -> str:
        """The state must be that after some number of commands, at least the answered ones."""
        if inspection.applied is None:
            return ""
        expected = model.expected()
        allowed = [self._after(model, count) for count in range(expected.answered, expected.submitted + 1)]
        if inspection.applied in allowed:
            return ""
        earlier = [count for count in range(expected.answered) if self._after(model, count) == inspection.applied]
        found = f"the state after {earlier[-1]} commands" if earlier else "another state"
        return f"{expected.answered} of {expected.submitted} commands were answered, found {found}"

    def _after(self, model: Model, count: int) -> int:
        if not self._digests:
            self._digests.append(self._reference.digest())
        while len(self._digests) <= count:
            self._reference.apply(len(self._digests), model.commands[len(self._digests) - 1])
            self._digests.append(self._reference.digest())
        return self._digests[count]


def inspect_directory(path: str, machine: Machine | None, all_committed: bool) -> Inspection:
    """Open a directory, read everything, write more, and open it again."""
    events: list[Any] = []
    observer: Any = events.append
    globalLogPublisher.addObserver(observer)
    try:
        directory = open_directory(path, ballast_bytes=BALLAST_BYTES)
    except StartRefused as error:
        return Inspection(refused=str(error))
    except Exception as error:
        return Inspection(error_text=f"opening raised {error!r}")
    finally:
        globalLogPublisher.removeObserver(observer)
    try:
        completed = any(event.get("event") == "log_begun_anew" for event in events)
        restored, rows = directory.log.restore(), all_rows(directory)
        log, data = Log.found(restored, directory.log.identity().items()), Data.found(directory.data.position(), rows)
        rows_digest, applied = (
            _digests(machine, restored, rows, data, all_committed) if machine is not None else (None, None)
        )
        error_text = _write_more(directory, log, data)
    except Exception as error:
        return Inspection(error_text=f"further writes raised {error!r}")
    finally:
        directory.close()
    return Inspection(
        "", error_text or _check_after_reopen(path, log, data), log, data, completed, rows_digest, applied
    )


def all_rows(directory: ReplicaDirectory) -> list[Row]:
    """Return all rows of the data file."""
    return read_rows(directory.data)


def _digests(
    make: Machine, restored: Restored, rows: Sequence[Row], data: Data, all_committed: bool
) -> tuple[int, int | None]:
    machine = make()
    machine.clear()
    load_rows(machine, rows)
    rows_digest = int(machine.digest())
    if not all_committed:
        return rows_digest, None
    for entry in restored.entries:
        if entry.index > data.at:
            for command in entry.commands:
                machine.apply(entry.index, command)
    return rows_digest, int(machine.digest())


def _next(log: Log, data: Data) -> Entry:
    last = max([log.boundary[0], data.at, *(entry[0] for entry in log.entries)])
    return Entry(last + 1, log.term + 1, _MORE)


def _write_more(directory: ReplicaDirectory, log: Log, data: Data) -> str:
    """Save one more entry, and write one more checkpoint."""
    entry = _next(log, data)
    directory.log.save(Ready(hard_state=HardState(entry.term, 1), entries=(entry,)))
    checkpoint = directory.data.checkpoint()
    write_rows(checkpoint, [Row(0, 1, "key", "more", "2 2 1\n1")])
    checkpoint.commit(entry.index, entry.term)
    if log.entries:
        directory.log.trim(log.entries[0][0], log.entries[0][1], 500)
    return ""


def _check_after_reopen(path: str, log: Log, data: Data) -> str:
    entry = _next(log, data)
    try:
        directory = open_directory(path, ballast_bytes=BALLAST_BYTES)
    except Exception as error:
        return f"opened once, but not again: {error!r}"
    try:
        restored = directory.log.restore()
        again = Data.found(directory.data.position(), all_rows(directory))
    finally:
        directory.close()
    if restored.entries[-1:] != (entry,) or restored.hard_state != HardState(entry.term, 1):
        return "an entry saved after the crash is missing at the next start"
    rows = dict(data.rows) | {(0, 1, "key", "more"): dict(again.rows).get((0, 1, "key", "more"))}
    if (again.at, again.term) != (entry.index, entry.term) or dict(again.rows) != rows:
        return "a checkpoint written after the crash is missing at the next start"
    return ""


def _mismatch(inspection: Inspection, expected: Expected) -> str:
    """Return how the contents differ from the expected ones; acknowledgments first, because they say more."""
    log = inspection.log
    term, candidate = expected.vote
    if log.term < term or (log.term == term and log.vote != candidate):
        return f"a vote in term {term} for {candidate} was sent, found ({log.term}, {log.vote})"
    rows_digest = set(log.entries)
    for entry in expected.acked:
        if entry[0] > log.boundary[0] and entry not in rows_digest:
            return f"entry {entry[0]} of term {entry[1]} was acknowledged to a leader, and is missing"
    if (log, inspection.data) in expected.pairs:
        return ""
    logs = {each for each, _ in expected.pairs}
    data = {each for _, each in expected.pairs}
    if log in logs and inspection.data in data:
        return "log and data are each possible, but not together"
    if log not in logs:
        return f"the log is {_describe_log(log)}; it may be {' or '.join(sorted(map(_describe_log, logs)))}"
    return (
        f"the data are {_describe_data(inspection.data)}; they may be {' or '.join(sorted(map(_describe_data, data)))}"
    )


def _describe_log(log: Log) -> str:
    entries = f"{log.entries[0][0]}-{log.entries[-1][0]}" if log.entries else "none"
    return (
        f"(term {log.term}, vote {log.vote}, behind {log.boundary}, {len(log.entries)} entries: {entries}, "
        f"{digest(log) & 0xFFFF:04x}, identity {len(log.identity)})"
    )


def _describe_data(data: Data) -> str:
    return f"(at {data.at}, term {data.term}, {len(data.rows)} rows, {digest(data) & 0xFFFF:04x})"
