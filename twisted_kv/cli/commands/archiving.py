"""Help section "Data": the command that backs up a manually managed cluster continuously."""

import os
import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Final

import click
import msgspec
from twisted.internet.defer import CancelledError, DeferredList
from twisted.internet.task import deferLater

from twisted_kv.cli import render
from twisted_kv.cli.command_clients import CommandClients, run_with_clients
from twisted_kv.cli.command_runner import ExitStatus, write_error
from twisted_kv.cli.commands.data import DATA
from twisted_kv.cli.options import ConnectionOptions, IntegerRange, pass_connection_options
from twisted_kv.common.constants import (
    BACKUP_SECONDS_DEFAULT,
    BACKUP_SECONDS_MAX,
    BACKUP_SECONDS_MIN,
    BACKUPS_KEPT_DEFAULT,
    BACKUPS_KEPT_MAX,
)
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.backup_folders import try_folder
from twisted_kv.operations.admin.backup_targets import Target, parse_target
from twisted_kv.operations.admin.change_feed import ChangeFeed
from twisted_kv.operations.archive.archive_runner import run_in_thread
from twisted_kv.operations.archive.archiver import end_lines
from twisted_kv.operations.archive.segments import find_lines
from twisted_kv.operations.cluster_status.query import QUERY_SECONDS, query_controllers
from twisted_kv.operations.cluster_status.report import BackupStatus
from twisted_kv.operations.cluster_status.reported_backups import REPORT_BACKUPS
from twisted_kv.operations.cluster_status.scheduled_backups import backup_problems, range_lines
from twisted_kv.operations.hosts.backup_process import BackupProcesses
from twisted_kv.operations.hosts.local_backups import LocalBackups, absolute_location
from twisted_kv.settings.connection import VARIABLES, option_name
from twisted_kv.state_machine.hosts import BackupSettings
from twisted_kv.storage.home_paths import expand_home

REPORT_SECONDS: Final = 1.0
REPEAT_SECONDS: Final = 60.0
"""A lasting problem is printed again after this long, and the controllers behind a host's port are looked up again."""


@DATA.command("archive")
@click.argument("location")
@click.option(
    "--every",
    type=IntegerRange(BACKUP_SECONDS_MIN, BACKUP_SECONDS_MAX),
    default=BACKUP_SECONDS_DEFAULT,
    show_default=True,
    metavar="SECONDS",
    help="Interval between full backups.",
)
@click.option(
    "--keep",
    type=IntegerRange(1, BACKUPS_KEPT_MAX),
    default=BACKUPS_KEPT_DEFAULT,
    show_default=True,
    metavar="N",
    help="Number of full backups to keep.",
)
@click.option("--end", "ends", is_flag=True, help="Make the groups stop keeping changes for LOCATION, and exit.")
@pass_connection_options
def archive_command(options: ConnectionOptions, location: str, every: int, keep: int, ends: bool) -> int:
    """Back up the cluster continuously to LOCATION, until stopped.

    Takes full backups on a schedule, and archives every change in between, as --backup-to does for hosts and a kv-node.
    LOCATION is an existing directory or an object storage URL. While the command is stopped, the groups keep their
    changes for up to an hour, so a restart leaves no gap. To stop for good, stop it and then run it with --end.

    \b
    twisted-kv archive s3://backups/kv --every 3600 --keep 48
    twisted-kv archive /mnt/backups --end
    """
    folder = parse_target(absolute_location(location))
    if options.secret_file and not os.path.isfile(expand_home(options.secret_file)):
        raise CommandRefused("--secret-file must be a regular file, because each backup reads it again")

    async def end(clients: CommandClients) -> int:
        lines = await run_in_thread(clients.reactor, folder.location, partial(find_lines, folder))
        feed = ChangeFeed(clients.network, clients.reactor, Random(), clients.endpoints, time.time)
        ended = await end_lines(feed, [line.name for line in lines], clients.reactor, options.timeout_seconds)
        await _report(clients, await query_controllers(clients.network, clients.endpoints), None)
        if options.as_json:
            render.write_json({"ended": ended})
        else:
            render.write_line(f"the groups {'no longer keep' if ended else 'keep no'} changes for {folder.location}")
        return ExitStatus.DONE

    async def work(clients: CommandClients) -> int:
        with suppress(CancelledError):
            await _archive(options, clients, folder, BackupSettings(folder.location, every, keep))
        return ExitStatus.DONE

    if ends:
        return run_with_clients(options, end)
    status = run_with_clients(options, work, endless=True)
    return ExitStatus.DONE if status == 128 + signal.SIGTERM else status  # that is how a service is stopped


async def _archive(
    options: ConnectionOptions, clients: CommandClients, folder: Target, settings: BackupSettings
) -> None:
    reactor, clerk = clients.reactor, clients.clerk
    await run_in_thread(reactor, folder.location, partial(try_folder, folder))
    await clerk.configuration(timeout=options.timeout_seconds)
    await clients.admin.users(timeout=options.timeout_seconds)  # fails now unless this is an administrator
    with TemporaryDirectory(prefix="twisted-kv-archive-", ignore_cleanup_errors=True) as staging:
        processes = BackupProcesses(reactor, Path(staging), _connection_words(options))
        backups = LocalBackups(settings, processes, lambda: clerk.cluster, reactor, time.time)
        try:
            shown, shown_at, found_at, controllers = None, 0.0, -inf, list[str]()
            while True:
                await deferLater(reactor, REPORT_SECONDS)
                status = backups.status()
                assert status is not None
                problems = [each.text for each in backup_problems(status)]
                news = status.last, bool(range_lines(status.archive)), len(problems)
                if news != shown or (problems and reactor.seconds() - shown_at >= REPEAT_SECONDS):
                    _write_status(status, problems, options.as_json)
                    shown, shown_at = news, reactor.seconds()
                if reactor.seconds() - found_at >= REPEAT_SECONDS:
                    found_at = reactor.seconds()
                    controllers = [*await query_controllers(clients.network, clients.endpoints)]
                await _report(clients, controllers, status)
        finally:
            await backups.close()


def _write_status(status: BackupStatus, problems: list[str], as_json: bool) -> None:
    if as_json:
        render.write_json(msgspec.to_builtins(status))
    elif status.last and not problems:
        render.write_line(" ".join([f"The last good backup is {status.last}.", *range_lines(status.archive)]))
    for problem in problems:
        write_error(problem)


async def _report(clients: CommandClients, controllers: Iterable[str], status: BackupStatus | None) -> None:
    """Send the state to each controller that answers, for ``status`` and the metrics."""
    text = msgspec.json.encode(status).decode()
    asked = [clients.network.ask(at, REPORT_BACKUPS, text, timeout=QUERY_SECONDS) for at in controllers]
    for succeeded, answer in await DeferredList(asked, consumeErrors=True):
        if not succeeded and answer.check(CancelledError):
            answer.raiseException()


def _connection_words(options: ConnectionOptions) -> list[str]:
    """Return the options with which another command connects in the same way, without any variables."""
    words = [f"--controller={endpoint}" for endpoint in options.endpoints]
    if options.credentials is None:
        return words
    given = {name: getattr(options, name) for name in VARIABLES if name != "controllers"}
    others = [f"{option_name(name)}={value}" for name, value in given.items() if value]
    # The addresses in a host's directory or in a credentials file can change, so each command reads them again.
    return [*words, *others] if options.controllers else others
