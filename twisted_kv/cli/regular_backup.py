"""One regular backup, as a child of a controller: ``python -m twisted_kv.cli.regular_backup DIR TARGET CLUSTER KEEP``.

It runs the command ``backup`` on the host in DIR, and then deletes old backups. hosts/backup_process reads its output.
"""

from __future__ import annotations

import os
import sys
import tempfile
import threading
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from twisted_kv.admin.backup_targets import adding_backup, parse_target
from twisted_kv.cli import render
from twisted_kv.cli.command_runner import ExitStatus, error_line, write_error
from twisted_kv.cli.main import import_commands, main
from twisted_kv.errors import CommandRefused
from twisted_kv.hosts.backup_process import COMPLETE_PREFIX
from twisted_kv.hosts.host_directory import HostDirectory

CALL_SECONDS: Final = 60


def take(data: str, folder: str, cluster: str, keep: str) -> None:
    """Take the backup, and exit with the status of the command."""
    import_commands(["backup"])
    problem = ""
    try:
        with HostDirectory(Path(data)).staging_backup() as staging:
            # The usual place of temporary files may be in memory.
            tempfile.tempdir = str(staging)
            threading.Thread(target=_end_with_parent, args=(staging,), daemon=True).start()
            with adding_backup(parse_target(folder), cluster, datetime.now(UTC), int(keep)) as target:
                try:
                    main(["--data", data, "--timeout", str(CALL_SECONDS), "backup", target.location])
                except SystemExit as ending:
                    if ending.code:
                        raise
                render.write_line(COMPLETE_PREFIX + target.location)
                problem = "the backup is complete, but older ones cannot be deleted: "
    except (CommandRefused, OSError) as error:
        write_error(problem + error_line(error))
        sys.exit(ExitStatus.NO)


def _end_with_parent(staging: Path) -> None:
    os.read(0, 1)
    HostDirectory(staging.parent).delete_staged_backup(staging)
    os._exit(ExitStatus.INTERRUPTED)


if __name__ == "__main__":
    take(*sys.argv[1:])
