"""A scheduled backup, run by a controller: ``python -m twisted_kv.cli.regular_backup DIR TARGET CLUSTER KEEP``.

It runs the ``backup`` command on the host in DIR, and then deletes old backups. If KEEP is 0, it only tests the target.
operations/hosts/backup_process reads its output.
"""

import os
import select
import sys
import tempfile
import threading
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from twisted_kv.cli import render
from twisted_kv.cli.command_runner import ExitStatus, error_line, write_error
from twisted_kv.cli.main import import_commands, main
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.backup_folders import ScheduledBackup, try_folder
from twisted_kv.operations.admin.backup_targets import STORAGE_ERRORS, Target, parse_target
from twisted_kv.operations.hosts.backup_process import COMPLETE_PREFIX
from twisted_kv.operations.hosts.backup_schedule import TRIAL_SECONDS
from twisted_kv.operations.hosts.host_directory import HostDirectory

CALL_SECONDS: Final = 60


def run(data: str, folder: str, cluster: str, keep: str) -> None:
    """Take the backup or test the target, and exit with a status as a command would."""
    try:
        if int(keep):
            _take(data, parse_target(folder), cluster, int(keep))
        else:
            threading.Thread(target=_end_trial, args=(folder,), daemon=True).start()
            try_folder(parse_target(folder))
    except STORAGE_ERRORS as error:
        write_error(error_line(error))
        sys.exit(ExitStatus.NO)


def _take(data: str, folder: Target, cluster: str, keep: int) -> None:
    import_commands(["backup"])
    with HostDirectory(Path(data)).staging_backup() as staging:
        # The default temporary directory may be in memory.
        tempfile.tempdir = str(staging)
        threading.Thread(target=_end_with_parent, args=(staging,), daemon=True).start()
        backup = ScheduledBackup(folder, cluster, datetime.now(UTC))
        backup.prepare()
        try:
            main(["--data", data, "--timeout", str(CALL_SECONDS), "backup", backup.target.location])
        except SystemExit as ending:
            if ending.code:
                raise
        new = backup.confirm()
        render.write_line(COMPLETE_PREFIX + backup.target.location)
        backup.delete_older(new, keep)
    if problems := "; ".join(dict.fromkeys(backup.problems)):
        raise CommandRefused(f"the backup is complete, but older ones cannot be read or deleted: {problems}")


def _end_with_parent(staging: Path) -> None:
    os.read(0, 1)
    HostDirectory(staging.parent).delete_staged_backup(staging)
    os._exit(ExitStatus.INTERRUPTED)


def _end_trial(folder: str) -> None:
    select.select([0], [], [], TRIAL_SECONDS)
    write_error(f"{folder} does not answer within {TRIAL_SECONDS} s")
    os._exit(ExitStatus.NO)


if __name__ == "__main__":
    run(*sys.argv[1:])
