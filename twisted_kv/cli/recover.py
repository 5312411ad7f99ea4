"""``twisted-kv recover``: makes a group of one voter from the directories that are left of it (membership/recovery).

The directories are opened as by a server, so none of them can be in use, and one transaction in the log of the chosen
one makes the recovery.
"""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import click

from twisted_kv.cli import render
from twisted_kv.cli.check_joining_servers import find_majority
from twisted_kv.cli.command_runner import CommandRefused, Status, ask_for, write_error
from twisted_kv.cli.options import ConnectionOptions, PathParameter, pass_connection_options, with_reactor
from twisted_kv.errors import KVError, StartRefused
from twisted_kv.interfaces import SaveRefused
from twisted_kv.replica.membership.member_record import EXCLUDED
from twisted_kv.replica.membership.recovery import Survivor, check_survivors, read_survivor, recover, save_recovery
from twisted_kv.storage.directory import ReplicaDirectory, open_directory
from twisted_kv.storage.schema import DATA, LOG

Report = dict[str, Any]
NOT_ASKED: Final = "warning: it is not checked whether the other servers still run"
HANDED_OVER: Final = (
    "If the group has served since an earlier recovery, first move back the shards that have left it since: else they "
    "keep their present data, and those in these directories are deleted."
)
ONLY_ONE: Final = "If the controllers were recovered before, stop these servers, and delete their directories."


class LostGroup:
    """The directories that are left of a group, which are open and locked.

    Args:
        paths: of the directories.
        again: the group was recovered from another directory before.
    Raises:
        StartRefused: one of them is in use or damaged, they belong to different groups, or the group has a majority.
    """

    def __init__(self, paths: Sequence[str], resources: ExitStack, again: bool = False) -> None:
        written_at = {path: _written_at(path) for path in paths}
        self._directories: dict[str, ReplicaDirectory] = {}
        self._is_changed = False
        for path in paths:
            self._directories[path] = open_directory(path, create=False)
            resources.callback(self._keep_age, path, written_at[path])
            resources.callback(self._directories[path].close)
        self._survivors = [read_survivor(path, each.log, each.data) for path, each in self._directories.items()]
        check_survivors(self._survivors, again)
        self._recovery = recover(self._survivors, secrets.token_hex(16), secrets.token_hex(16))
        self._written_at = written_at

    def _keep_age(self, path: str, written_at: float) -> None:
        """Opening the files changes their times: the next attempt would show an old directory as just written."""
        for kind in () if self._is_changed else (LOG, DATA):
            with suppress(OSError):
                os.utime(os.path.join(path, kind.file), (written_at, written_at))

    @property
    def name(self) -> int | str:
        """The number of the group, or "controller"."""
        facts = self._recovery.survivor.facts
        return "controller" if facts["kind"] == "controller" else int(facts["gid"])

    @property
    def identities(self) -> Sequence[str]:
        """Of the group, and of those from which it was recovered before."""
        members = self._recovery.survivor.members
        return (members.identity, *members.former_identities)

    def report(self) -> Report:
        """Describe the directories, and what would be done with them."""
        recovery = self._recovery
        voters = recovery.survivor.members.incarnations
        found = {each.node for each in self._survivors}
        return {
            "group": self.name,
            "directories": [self._describe(survivor) for survivor in self._survivors],
            "chosen": recovery.survivor.path,
            "lost": sorted(node for node in voters if node not in found),
            "index": recovery.entries[-1].index - 1,
            "empty_slots": len(recovery.empty_slots),
        }

    def _describe(self, survivor: Survivor) -> Report:
        return {
            "directory": survivor.path,
            "group": self.name,
            "node": survivor.node,
            "epoch": survivor.epoch,
            "index": survivor.last.index,
            "term": survivor.last.term,
            "applied": survivor.position.index,
            "written_at": round(self._written_at[survivor.path], 3),
        }

    def recover(self) -> None:
        """Make the group of one voter; no server can use the other directories any more.

        Raises:
            SaveRefused: the disk of the chosen directory is full; nothing was changed.
        """
        self._is_changed = True
        save_recovery(self._directories[self._recovery.survivor.path].log, self._recovery)
        for path, directory in self._directories.items():
            if path != self._recovery.survivor.path:
                with suppress(SaveRefused):  # its server would learn that from the recovered one
                    directory.log.bind({EXCLUDED: self._recovery.identity})


def _written_at(path: str) -> float:
    """Return when the files were last changed, in seconds since 1970."""
    files = [os.path.join(path, f"{kind.file}{ending}") for kind in (LOG, DATA) for ending in ("", "-wal")]
    return max([os.path.getmtime(file) for file in files if os.path.exists(file)], default=0.0)


# ── the command ────────────────────────────────────────────────────────────────────────────────────


@click.command("recover")
@click.argument(
    "directories",
    nargs=-1,
    required=True,
    type=PathParameter(exists=True, file_okay=False, path_type=Path),
    metavar="DIR…",
)
@click.option("--again", is_flag=True, help="The group was recovered from a worse directory before.")
@click.option("--yes", is_flag=True, help="Recover the group without a question.")
@pass_connection_options
def recover_command(options: ConnectionOptions, directories: tuple[Path, ...], again: bool, yes: bool) -> int:
    """Make a group of one server from what is left, if a majority of its directories is lost for good.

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
        return Status.DONE if is_confirmed or as_json else Status.NO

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
