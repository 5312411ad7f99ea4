"""Takes scheduled backups and archives changes in child processes, so that neither can block a server.

Each child (cli/regular_backup) inherits the environment. It exits when its standard input is closed, so it does not
outlive a parent that was killed.
"""

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.error import ProcessExitedAlready
from twisted.internet.protocol import ProcessProtocol
from twisted.python.failure import Failure

from twisted_kv.operations.admin.backup_targets import without_secrets
from twisted_kv.operations.archive.reports import ArchiverReport
from twisted_kv.operations.hosts.archiver_supervisor import IArchiverProcess
from twisted_kv.operations.hosts.backup_schedule import BackupOutcome
from twisted_kv.operations.hosts.processes import ERROR_CHARACTERS_MAX
from twisted_kv.state_machine.hosts import BackupSettings

COMPLETE_PREFIX: Final = "COMPLETE="
"""The prefix of the line in which a child reports the completed backup's location."""
REPORT_PREFIX: Final = "REPORT="
"""The prefix of the lines in which an archiver writes an ArchiverReport as JSON."""
_OUTPUT_BYTES_MAX: Final = 1 << 16


class BackupProcesses:
    """Starts the children of one schedule.

    Args:
        directory: where backups are staged before an upload.
        connection: the options with which a command connects to the cluster and may back it up.
    """

    def __init__(self, reactor: Any, directory: Path, connection: Sequence[str]) -> None:
        self._reactor = reactor
        self._directory = directory
        self._connection = connection

    def take(self, settings: BackupSettings, cluster: str) -> Deferred[BackupOutcome]:
        """Start a backup, and return a Deferred for its outcome. Implements ``TakeBackup``."""
        words = ["try", settings.target]
        if settings.keep:
            numbers = map(str, (settings.keep, settings.interval_seconds))
            words = ["take", settings.target, cluster, *numbers, str(self._directory)]
        return self._spawn(_JobProcess(), words).ended

    def start_archiver(
        self, target: str, cluster: str, on_report: Callable[[ArchiverReport], None], on_ended: Callable[[str], None]
    ) -> IArchiverProcess:
        """Implements ``IArchiverProcesses``."""
        child = _ArchiverProcess(on_report)
        child.ended.addCallback(lambda outcome: None if child.is_killed else on_ended(outcome.error or "interrupted"))
        self._spawn(child, ["archive", target, cluster])
        return child

    def end_line(self, line: str, cluster: str) -> Deferred[BackupOutcome]:
        """Implements ``IArchiverProcesses``."""
        return self._spawn(_JobProcess(), ["end", line, cluster]).ended

    def _spawn(self, child: _JobProcess, words: Sequence[str]) -> _JobProcess:
        job = msgspec.json.encode([self._connection, words]).decode()
        arguments = [sys.executable, "-P", "-m", "twisted_kv.cli.regular_backup", job]
        # These variables would give the command another cluster or another login.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("TWISTED_KV_")}
        try:
            self._reactor.spawnProcess(child, sys.executable, arguments, environment)
        except OSError as error:  # no memory, or too many processes
            self._reactor.callLater(0, child.end, BackupOutcome("", str(error)))
        return child


class _JobProcess(ProcessProtocol):
    transport: Any

    def __init__(self) -> None:
        self.ended: Deferred[BackupOutcome] = Deferred(lambda _: self.transport and self.transport.closeStdin())
        self._output = {1: b"", 2: b""}

    def childDataReceived(self, childFD: int, data: bytes) -> None:
        self._output[childFD] = (self._output[childFD] + data)[-_OUTPUT_BYTES_MAX:]

    def processEnded(self, reason: Failure) -> None:
        output, errors = (self._output[number].decode(errors="replace").strip() for number in (1, 2))
        ending: Any = reason.value
        error = errors.rpartition("\n")[2].removeprefix("twisted-kv: ") or f"exit status {ending.exitCode}"
        error = f"signal {ending.signal}" if ending.signal else error if ending.exitCode else ""
        self.end(BackupOutcome(output.partition(COMPLETE_PREFIX)[2], _shortened(error)))

    def end(self, outcome: BackupOutcome) -> None:
        if not self.ended.called:
            self.ended.callback(outcome)


class _ArchiverProcess(_JobProcess):
    def __init__(self, on_report: Callable[[ArchiverReport], None]) -> None:
        super().__init__()
        self._on_report = on_report
        self.is_killed = False

    def childDataReceived(self, childFD: int, data: bytes) -> None:
        super().childDataReceived(childFD, data)
        *lines, self._output[1] = self._output[1].split(b"\n")
        for line in lines:
            if (text := line.partition(REPORT_PREFIX.encode())[2]) and not self.is_killed:
                report = msgspec.json.decode(text, type=ArchiverReport)
                self._on_report(msgspec.structs.replace(report, problem=report.problem and _shortened(report.problem)))

    def backup_ended(self, count: int) -> None:
        if self.transport is not None:
            self.transport.write(b"%d\n" % count)

    def kill(self) -> None:
        self.is_killed = True
        if self.transport is not None:
            with suppress(ProcessExitedAlready):
                self.transport.signalProcess("KILL")


def _shortened(error: str) -> str:
    return without_secrets(error)[:ERROR_CHARACTERS_MAX]
