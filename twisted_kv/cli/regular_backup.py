"""The child processes of a backup schedule: ``python -m twisted_kv.cli.regular_backup JOB``.

JOB is a JSON array of the connection options, and of a job's name and arguments. operations/hosts/backup_process starts
the jobs and reads their output. Each job ends when its standard input is closed.
"""

import json
import os
import select
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

import click
import msgspec

from twisted_kv.cli import render
from twisted_kv.cli.command_clients import CommandClients, run_with_clients
from twisted_kv.cli.command_runner import ExitStatus, error_line, exit_status, write_error
from twisted_kv.cli.main import import_commands, main
from twisted_kv.cli.options import ConnectionOptions, pass_connection_options
from twisted_kv.errors import CommandRefused, KVError
from twisted_kv.operations.admin.backup_folders import ScheduledBackup, try_folder
from twisted_kv.operations.admin.backup_targets import STORAGE_ERRORS, parse_target
from twisted_kv.operations.admin.change_feed import ChangeFeed
from twisted_kv.operations.admin.cluster_time import read_cluster_time
from twisted_kv.operations.archive.archive_runner import ArchiveRunner, run_in_thread
from twisted_kv.operations.archive.archiver import end_lines
from twisted_kv.operations.archive.reports import ArchiverReport
from twisted_kv.operations.archive.retention import delete_old_changes
from twisted_kv.operations.hosts.backup_process import COMPLETE_PREFIX, REPORT_PREFIX
from twisted_kv.operations.hosts.backup_schedule import TRIAL_SECONDS
from twisted_kv.operations.hosts.host_directory import HostDirectory

CALL_SECONDS: Final = 60
TIME_SECONDS: Final = 5.0
"""How long an archiver waits for the configuration when it reads the cluster's time."""


def run(job: str) -> None:
    """Run a job, and exit with a status as a command would."""
    connection, (name, *arguments) = json.loads(job)
    jobs: dict[str, Callable[..., int]] = {"try": _try, "take": _take, "archive": _archive, "end": _end}
    try:
        sys.exit(jobs[name](connection, *arguments))
    except (*STORAGE_ERRORS, KVError, click.ClickException) as error:
        write_error(error_line(error))
        sys.exit(exit_status(error))


def _try(_: list[str], location: str) -> int:
    """Test whether backups can be kept at a location."""

    def give_up() -> None:
        select.select([0], [], [], TRIAL_SECONDS)
        write_error(f"{location} does not answer within {TRIAL_SECONDS} s")
        os._exit(ExitStatus.NO)

    threading.Thread(target=give_up, daemon=True).start()
    try_folder(parse_target(location))
    return ExitStatus.DONE


def _take(connection: list[str], location: str, cluster: str, keep: str, interval: str, directory: str) -> int:
    """Run the ``backup`` command, and then delete old backups and changes."""
    import_commands(["backup"])
    folder, host = parse_target(location), HostDirectory(Path(directory))
    with host.staging_backup() as staging:
        # The default temporary directory may be in memory.
        tempfile.tempdir = str(staging)
        _end_with_parent(clean_up=partial(host.delete_staged_backup, staging))
        backup = ScheduledBackup(folder, cluster, datetime.now(UTC))
        backup.prepare()
        try:
            main([*connection, "--timeout", str(CALL_SECONDS), "backup", backup.target.location])
        except SystemExit as ending:
            if ending.code:
                raise
        new = backup.confirm()
        render.write_line(COMPLETE_PREFIX + backup.target.location)
        kept = backup.delete_older(new, int(keep), int(interval))
        try:
            delete_old_changes(folder, cluster, kept)
        except STORAGE_ERRORS as error:
            backup.problems.append(str(error))
    if problems := "; ".join(dict.fromkeys(backup.problems)):
        raise CommandRefused(f"the backup is complete, but older ones cannot be read or deleted: {problems}")
    return ExitStatus.DONE


def _archive(connection: list[str], location: str, cluster: str) -> int:
    """Archive changes. Each line of standard input is the number of full backups that were added."""
    folder = parse_target(location)

    def report(found: ArchiverReport) -> None:
        render.write_line(REPORT_PREFIX + msgspec.json.encode(found).decode())

    async def work(clients: CommandClients) -> int:
        reactor = clients.reactor

        async def read_time() -> float | None:
            groups = (await clients.admin.query(-1, timeout=TIME_SECONDS)).groups
            endpoints = [endpoint for each in groups.values() for endpoint in each]
            return (await read_cluster_time(clients.network, reactor, endpoints, time.time)).now()

        feeds, in_thread = partial(_feed, clients, cluster), partial(run_in_thread, reactor, location)
        runner = ArchiveRunner(feeds, folder, cluster, reactor, Random(), read_time, time.time, in_thread, report)
        _end_with_parent(on_line=lambda line: setattr(runner, "backups", int(line)))
        await runner.run()
        return ExitStatus.DONE

    return run_with_clients(_parse(connection), work)


def _end(connection: list[str], line: str, cluster: str) -> int:
    """Make the groups stop keeping changes for a line."""

    async def work(clients: CommandClients) -> int:
        await end_lines(_feed(clients, cluster, time.time), [line], clients.reactor, CALL_SECONDS)
        return ExitStatus.DONE

    _end_with_parent()
    return run_with_clients(_parse(connection), work)


def _feed(clients: CommandClients, cluster: str, wall: Callable[[], float]) -> ChangeFeed:
    return ChangeFeed(clients.network, clients.reactor, Random(), clients.endpoints, wall, cluster)


def _parse(connection: list[str]) -> ConnectionOptions:
    command = click.command("job")(pass_connection_options(lambda options: options))
    options: ConnectionOptions = command.main(connection, standalone_mode=False, obj=ConnectionOptions())
    return options


def _end_with_parent(on_line: Callable[[bytes], object] = bytes, clean_up: Callable[[], object] = bytes) -> None:
    def read() -> None:
        with open(0, "rb", buffering=0, closefd=False) as lines:
            for line in lines:
                on_line(line)
        clean_up()
        os._exit(ExitStatus.INTERRUPTED)

    threading.Thread(target=read, daemon=True).start()


if __name__ == "__main__":
    run(*sys.argv[1:])
