"""Takes a scheduled backup in a child process, so that neither its work nor the storage can block the controller.

The child (cli/regular_backup) inherits the host's environment, and connects with the host's administrator certificate.
It exits when its standard input is closed, so it does not outlive a controller that was killed.
"""

import os
import sys
from pathlib import Path
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.protocol import ProcessProtocol
from twisted.python.failure import Failure

from twisted_kv.operations.admin.backup_targets import without_secrets
from twisted_kv.operations.hosts.backup_schedule import BackupOutcome
from twisted_kv.operations.hosts.processes import ERROR_CHARACTERS_MAX
from twisted_kv.state_machine.hosts import BackupSettings

COMPLETE_PREFIX: Final = "COMPLETE="
"""The prefix of the line in which the child reports the completed backup's location."""
_OUTPUT_BYTES_MAX: Final = 1 << 16


def take_backup(reactor: Any, host_directory: Path, settings: BackupSettings, cluster: str) -> Deferred[BackupOutcome]:
    """Start a backup in a child process, and return a Deferred for its outcome. Implements ``TakeBackup``."""
    child = _BackupProcess()
    words = [str(host_directory), settings.target, cluster, str(settings.keep)]
    arguments = [sys.executable, "-P", "-m", "twisted_kv.cli.regular_backup", *words]
    # These variables would give the command another cluster or another login.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("TWISTED_KV_")}
    try:
        reactor.spawnProcess(child, sys.executable, arguments, environment)
    except OSError as error:  # no memory, or too many processes
        child.ended.callback(BackupOutcome("", str(error)))
    return child.ended


class _BackupProcess(ProcessProtocol):
    transport: Any

    def __init__(self) -> None:
        self.ended: Deferred[BackupOutcome] = Deferred(lambda _: self.transport.closeStdin())
        self._output = {1: b"", 2: b""}

    def childDataReceived(self, childFD: int, data: bytes) -> None:
        self._output[childFD] = (self._output[childFD] + data)[-_OUTPUT_BYTES_MAX:]

    def processEnded(self, reason: Failure) -> None:
        if self.ended.called:
            return
        output, errors = (self._output[number].decode(errors="replace").strip() for number in (1, 2))
        ending: Any = reason.value
        error = errors.rpartition("\n")[2].removeprefix("twisted-kv: ") or f"exit status {ending.exitCode}"
        error = f"signal {ending.signal}" if ending.signal else error if ending.exitCode else ""
        location = output.partition(COMPLETE_PREFIX)[2]
        self.ended.callback(BackupOutcome(location, without_secrets(error)[:ERROR_CHARACTERS_MAX]))
