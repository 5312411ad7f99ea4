"""Help section "Servers", second part: the command that recovers a group which has lost its majority."""

import os
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
from twisted.internet.defer import succeed

from twisted_kv.cli import command_runner, render
from twisted_kv.cli.command_clients import CommandClients, run_with_clients
from twisted_kv.cli.command_runner import ExitStatus, ask_for, write_error
from twisted_kv.cli.commands.members import SERVERS
from twisted_kv.cli.options import ConnectionOptions, PathParameter, pass_connection_options
from twisted_kv.errors import (
    LEAVE_OUT_ADVICE,
    MOVE_AWAY_ADVICE,
    CommandRefused,
    KVError,
    StartRefused,
    UnusableDirectory,
)
from twisted_kv.interfaces import SaveRefused
from twisted_kv.operations.admin.group_changes import find_majority
from twisted_kv.operations.admin.recover import LostGroup
from twisted_kv.operations.hosts.host_admin import HostAdmin
from twisted_kv.operations.hosts.host_directory import HostDirectory
from twisted_kv.operations.hosts.host_recovery import HostRecovery
from twisted_kv.storage.home_paths import expand_home

NOT_ASKED: Final = "warning: this command has not checked whether the other servers still run"
HANDED_OVER: Final = (
    "If the group has served since an earlier recovery, first move back the shards that have left it since: else they "
    "keep their present data, and those in these directories are deleted."
)
AFTER_HOST: Final = (
    "Recovered. Remove the lost hosts with twisted-kv host remove, and add new ones. twisted-kv host list shows groups "
    "that still have no leader: recover those on a host that has a server of them."
)
ONLY_ONE: Final = "If the controllers were recovered before, stop these servers, and delete their directories."


@SERVERS.command("recover")
@click.argument(
    "directories",
    nargs=-1,
    type=PathParameter(exists=True, file_okay=False, path_type=Path),
    metavar="[DIR]…",
)
@click.option(
    "--again",
    is_flag=True,
    help="Replace an earlier recovery that used an older directory. Also required for a first recovery from a "
    "majority of directories that are outdated copies, such as machine snapshots.",
)
@click.option(
    "--newer-servers-lost",
    is_flag=True,
    help="With --data only: let a group serve even if the controllers know that its directory is missing writes. "
    "Also skips the check for configurations that the controllers have lost.",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@pass_connection_options
def recover_command(
    options: ConnectionOptions, directories: tuple[Path, ...], again: bool, newer_servers_lost: bool, yes: bool
) -> int:
    """Recover a group that has lost a majority of its data directories.

    Use this only if the loss is permanent. The recovered group has one server; add more afterward.

    Stop the servers, then run the command as their user, with all surviving directories of one group or of the
    controllers. It picks the most up-to-date directory, shows what it contains and what may be missing, and prompts.
    With --json, nothing changes without --yes. The lost servers must never return, so make sure that they stay off. If
    controller endpoints are given, recovery is rejected while a majority of the group responds.

    Directories are ranked by the epoch of their last log entry, which increases whenever the voters change, then by
    term and index (with Paxos, by the "applied" and "index" columns). The "epoch" column is higher if a server has only
    been notified of a change. Do not rely on the "written" column, which also changes whenever a server starts.

    On a kv-host, leave the host running and pass --data instead of directories. The command recovers each local server
    whose group has no majority, and returns the group to service.

    \b
    twisted-kv recover --data /var/lib/kv
    twisted-kv recover /var/lib/kv/group-100-3
    twisted-kv recover --yes /var/lib/kv/group-100-3
    """

    if not directories and options.data is None:
        raise click.UsageError("Missing argument 'DIR…': name the directories that are left, or a host with --data.")

    async def of_directories(reactor: Any) -> int:
        report = await recover_group(options, directories, again, yes, partial(refuse_if_running, options, reactor))
        if options.as_json:
            render.write_json(report)
        elif report["recovered"]:
            for line in next_steps(report):
                render.write_line(line)
        else:
            write_error("nothing was changed")
        return ExitStatus.DONE if report["recovered"] or options.as_json else ExitStatus.NO

    async def of_host(clients: CommandClients) -> int:
        directory = HostDirectory(Path(expand_home(options.data or "")))
        host = HostRecovery(directory, clients.admin, clients.reactor, options.timeout_seconds, write_error)
        reports = await host.recover(lambda path: recover_group(options, [path], again, yes), newer_servers_lost, again)
        if host.serving_again:
            # Until the controllers have seen these groups' new members, they refuse to remove the lost hosts.
            admin = HostAdmin(clients.admin, clients.network, clients.reactor, options.timeout_seconds)
            await admin.wait_for_leaders(host.serving_again)
        if options.as_json:
            render.write_json({"groups": reports})
        elif not reports:
            render.write_line("All servers of this host have a majority, so none had to be recovered.")
        elif all(report["recovered"] for report in reports):
            render.write_line(AFTER_HOST)
        else:
            declined = ", ".join([str(report["group"]) for report in reports if not report["recovered"]])
            write_error(f"not recovered: {declined}. Run this command on the hosts that have the newest replicas")
        return ExitStatus.DONE if options.as_json or all(each["recovered"] for each in reports) else ExitStatus.NO

    return command_runner.run(of_directories) if directories else run_with_clients(options, of_host)


async def recover_group(
    options: ConnectionOptions,
    directories: Sequence[Path],
    again: bool,
    yes: bool,
    check: Callable[[LostGroup], Awaitable[None]] = lambda group: succeed(None),
) -> dict[str, Any]:
    """Show a group's surviving directories, and recover the group if the user confirms.

    Returns the report, with the additional field ``recovered``.
    """
    with ExitStack() as resources:
        try:
            # A directory may be given twice, possibly by different paths.
            paths = {os.path.realpath(path): str(path) for path in reversed(directories)}
            group = LostGroup([*paths.values()][::-1], resources, again)
            await check(group)
            report = group.report()
            is_confirmed = yes
            if not options.as_json:
                write_report(report)
                if again:
                    render.write_line(ONLY_ONE if group.name == "controller" else HANDED_OVER)
                is_confirmed = yes or ask_for(str(group.name), "to recover this group")
            if is_confirmed:
                group.recover()
        except StartRefused as refused:
            raise _refusal_of(refused) from None
        except SaveRefused as refused:
            raise CommandRefused(f"{refused}: make room on the disk, then repeat the command") from None
    return {**report, "recovered": is_confirmed}


def _refusal_of(refused: StartRefused) -> CommandRefused:
    """Return the command's error for a directory that could not be read or recovered."""
    problem, is_damaged, _ = refused.text.partition(f": {MOVE_AWAY_ADVICE}")
    if is_damaged:  # replacing it with a copy only works while the others form a majority
        return UnusableDirectory(problem, "leave this directory out, or restore a backup")
    if problem.endswith(f": {LEAVE_OUT_ADVICE}"):
        return UnusableDirectory(problem.removesuffix(f": {LEAVE_OUT_ADVICE}"), LEAVE_OUT_ADVICE)
    return CommandRefused(f"{problem}; nothing was changed")


async def refuse_if_running(options: ConnectionOptions, reactor: Any, group: LostGroup) -> None:
    """Raise StartRefused if a majority of the group answers. If the check itself fails, only warn."""
    if not options.names_controllers:
        write_error(f"{NOT_ASKED}: no controller is named")
        return
    try:
        network = options.network(reactor)
        try:
            running = await find_majority(network, options.endpoints, group.name, group.identities)
        finally:
            await network.close()
    except (CommandRefused, KVError, click.BadParameter) as error:
        write_error(f"{NOT_ASKED}: {error}")
        return
    if running:
        raise StartRefused(
            f"the group has not lost its majority: {', '.join(running)} still run. Start this server again, with an "
            "empty directory if its own is damaged or old. To give up the writes of the others, stop these first"
        )


def write_report(report: Mapping[str, Any]) -> None:
    """Print the directories as a table, then what may be missing."""
    columns = ["directory", "group", "node", "epoch", "index", "term", "applied", "written"]
    now = time.time()
    render.write_table(
        columns,
        [
            [*[str(each[name]) for name in columns[:-1]], format_age(now - each["written_at"])]
            for each in report["directories"]
        ],
    )
    for line in warnings(report):
        render.write_line(line)


def format_age(seconds: float) -> str:
    """Return how long ago something was, in the largest fitting unit.

    >>> format_age(59), format_age(7300), format_age(3 * 86400)
    ('59 s ago', '2 h ago', '3 days ago')
    """
    for unit, size in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit} ago"
    return f"{max(0.0, seconds):.0f} s ago"


def warnings(report: Mapping[str, Any]) -> list[str]:
    """Return the lines that say what data has been lost, and what a recovery would do."""
    name = "the controllers" if report["group"] == "controller" else f"group {report['group']}"
    lost = report["lost"]
    is_combined = any(
        each["directory"] == report["chosen"] and each["index"] < report["index"] for each in report["directories"]
    )
    lines = [
        *([f"Lost: node{'s' if len(lost) > 1 else ''} {', '.join(map(str, lost))} of {name}."] if lost else []),
        f"The group would continue with {report['chosen']}.",
        *([f"It gets the entries up to {report['index']} from the other directories."] if is_combined else []),
        "Writes that only the lost servers have received are missing, although they were acknowledged."
        if lost
        else "If these directories are older copies, all later writes are missing, although they were acknowledged.",
    ]
    if report["group"] != "controller":
        lines.append("So are all keys of shards that have moved to this group since the directory was written.")
    if report["empty_slots"]:
        lines.append(f"Entry {report['index'] + 1} is in none of the directories, so all later ones are discarded.")
    return [
        *lines,
        "The lost servers can never come back: make sure that they stay off.",
        "Do not use the directory of a server that was replaced: all writes since then would be lost.",
    ]


def next_steps(report: Mapping[str, Any]) -> list[str]:
    """Return what the administrator has to do after a recovery."""
    gid = report["group"]
    lines = [f"Recovered. Start the server of {report['chosen']} with its old options."]
    if gid != "controller":
        lines.append(f"When it answers, let it serve: twisted-kv readdress {gid}=ENDPOINT")
    return [*lines, f"Add servers: twisted-kv member add {gid} N=ENDPOINT"]
