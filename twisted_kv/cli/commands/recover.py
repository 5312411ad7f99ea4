"""Help section "Servers", second part: the command that recovers a group which has lost its majority."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import click

from twisted_kv.admin.group_changes import find_majority
from twisted_kv.admin.recover import LostGroup
from twisted_kv.cli import render
from twisted_kv.cli.command_runner import ExitStatus, ask_for, write_error
from twisted_kv.cli.commands.members import SERVERS
from twisted_kv.cli.options import ConnectionOptions, PathParameter, pass_connection_options, with_reactor
from twisted_kv.errors import CommandRefused, KVError, StartRefused
from twisted_kv.interfaces import SaveRefused

NOT_ASKED: Final = "warning: this command has not checked whether the other servers still run"
HANDED_OVER: Final = (
    "If the group has served since an earlier recovery, first move back the shards that have left it since: else they "
    "keep their present data, and those in these directories are deleted."
)
ONLY_ONE: Final = "If the controllers were recovered before, stop these servers, and delete their directories."


@SERVERS.command("recover")
@click.argument(
    "directories",
    nargs=-1,
    required=True,
    type=PathParameter(exists=True, file_okay=False, path_type=Path),
    metavar="DIR…",
)
@click.option(
    "--again",
    is_flag=True,
    help="Replace an earlier recovery that used an older directory. Also needed for a first recovery if the "
    "directories are a majority but are older copies, such as snapshots of machines.",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@pass_connection_options
def recover_command(options: ConnectionOptions, directories: tuple[Path, ...], again: bool, yes: bool) -> int:
    """Recover a group that has lost a majority of its directories.

    Use it only if those directories are lost permanently. The recovered group has one server; add others afterwards.

    Give all directories that are left of one group, or of the controllers, while their servers are stopped, and run it
    as the user of the servers. The most advanced directory is used. Shows what it holds, and what may be missing,
    before it asks; with --json, only --yes changes anything. The lost servers can never come back: make sure that they
    stay off. If controllers are named, it is refused while a majority of the group answers.

    \b
    twisted-kv recover /var/lib/kv/group-100-3
    twisted-kv recover --yes /var/lib/kv/group-100-3
    """

    as_json = options.as_json

    async def work(reactor: Any) -> int:
        with ExitStack() as resources:
            try:
                # A directory can be named twice, also in other words.
                paths = {os.path.realpath(path): str(path) for path in reversed(directories)}
                group = LostGroup([*paths.values()][::-1], resources, again)
                await refuse_if_running(options, reactor, group)
                report = group.report()
                is_confirmed = yes
                if not as_json:
                    write_report(report)
                    if again:
                        render.write_line(ONLY_ONE if group.name == "controller" else HANDED_OVER)
                    is_confirmed = yes or ask_for(str(group.name), "to recover this group")
                if is_confirmed:
                    group.recover()
            except StartRefused as refused:
                # A damaged directory can only be replaced by a copy while the others are a majority.
                reason, damaged, _ = str(refused).partition(": move the whole directory away")
                advice = ": leave this directory out, or restore a backup" if damaged else ""
                raise CommandRefused(f"{reason}{advice}; nothing was changed") from None
            except SaveRefused as refused:
                raise CommandRefused(f"{refused}: make room on the disk, then repeat the command") from None
        if as_json:
            render.write_json({**report, "recovered": is_confirmed})
        elif is_confirmed:
            for line in next_steps(report):
                render.write_line(line)
        else:
            write_error("nothing was changed")
        return ExitStatus.DONE if is_confirmed or as_json else ExitStatus.NO

    return with_reactor(work)


async def refuse_if_running(options: ConnectionOptions, reactor: Any, group: LostGroup) -> None:
    """Raise StartRefused if a majority of the group answers. A recovery must not depend on being able to ask."""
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
    """Return what is lost, and what a recovery would do."""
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
        lines.append(f"{report['empty_slots']} entries before the last one are in none of the directories.")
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
