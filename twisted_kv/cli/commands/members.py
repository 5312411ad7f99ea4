"""Help section "Servers": commands that change the servers of a group."""

import re
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any, Final

import click
from twisted.internet.defer import CancelledError

from twisted_kv.cli import render
from twisted_kv.cli.command_clients import CommandClients, run_with_clients
from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.command_runner import ExitStatus, write_error
from twisted_kv.cli.commands.groups import plan
from twisted_kv.cli.options import ConnectionOptions, IntegerRange, pass_connection_options
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.interfaces import LeaderCall
from twisted_kv.operations.admin.group_servers import GroupServers, open_group
from twisted_kv.operations.cluster_status.change_plan import with_warnings
from twisted_kv.operations.cluster_status.collector import StatusCollector
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.operations.cluster_status.server_plan import plan_servers, server_plan_lines, server_warnings
from twisted_kv.operations.hosts.host_admin import HostAdmin
from twisted_kv.settings.option_values import split_numbered
from twisted_kv.state_machine.members import CONTROLLERS, PAIR, MembersReport, ServerChange
from twisted_kv.transport.endpoints import check_endpoint

SERVERS = cli.add_section("Servers")
_GID: Final = re.compile(r"0{0,99}[1-9][0-9]{0,18}")
_NUMBERED: Final = re.compile(r"[^:]*=")


class GroupParameter(click.ParamType):  # type: ignore[type-arg]  # of a later click than the oldest allowed
    """A gid, or the word "controller"."""

    name = "group"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if value == "controller":
            return CONTROLLERS
        if not _GID.fullmatch(str(value)):
            self.fail(f"{value!r} is neither the number of a group nor 'controller'", param, ctx)
        return int(value)


class ServerParameter(click.ParamType):  # type: ignore[type-arg]
    """``N=ENDPOINT``. If it follows a ``node`` argument, the number defaults to that node."""

    name = "server"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[int, str]:
        if isinstance(value, tuple):
            return value
        try:
            replaced = None if ctx is None or _NUMBERED.match(value) else ctx.params.get("node")
            node, endpoint = split_numbered(value) if replaced is None else (replaced, value)
            check_endpoint(endpoint)
            return node, endpoint
        except ValueError as error:
            self.fail(str(error), param, ctx)


group_argument = click.argument("group", type=GroupParameter(), metavar="GID|controller")


@SERVERS.group("member")
def member() -> None:
    """Manage the servers of a group or the controllers.

    \b
    twisted-kv member list 100
    twisted-kv member replace 100 2 4=tcp:10.0.0.4:7101
    """


async def open_servers(
    options: ConnectionOptions, clients: CommandClients, gid: int, report: ClusterReport | None = None
) -> GroupServers:
    """Return the object that changes a group's servers. If ``report`` shows hosts, it respects their maintenance."""
    call_leader: LeaderCall = LeaderPool(clients.reactor, Random(), clients.network)
    if report is not None and report.placement is not None:
        call_leader = HostAdmin(clients.admin, clients.network, clients.reactor, options.timeout_seconds).call_leader
    servers = await open_group(
        clients.admin, gid, clients.endpoints, call_leader, clients.reactor, options.timeout_seconds, write_error
    )
    servers.admin.catch_up_seconds = options.timeout or servers.admin.catch_up_seconds
    return servers


async def _collect(options: ConnectionOptions, clients: CommandClients) -> ClusterReport:
    """Return the status once the controllers have a leader, since only the leader reports the hosts."""
    await clients.admin.owner(CONTROLLERS, timeout=options.timeout_seconds)
    return await StatusCollector(clients.network, clients.endpoints).collect()


def run_member_command(
    options: ConnectionOptions, gid: int, work: Callable[[GroupServers], Awaitable[MembersReport]], sets: bool = False
) -> int:
    """Run ``work`` on a group's servers, and print them. ``sets`` is true if it changes the target number of voters."""

    async def command(clients: CommandClients) -> int:
        report = await _collect(options, clients) if sets else None
        write_members(await work(await open_servers(options, clients, gid, report)), options.as_json)
        return ExitStatus.DONE

    return run_with_clients(options, command)


def change_servers(options: ConnectionOptions, change: ServerChange) -> int:
    """Add, remove or replace a server, and print the servers."""

    async def command(clients: CommandClients) -> int:
        before = await _collect(options, clients)
        servers = await open_servers(options, clients, change.gid, before)
        try:
            members = await servers.complete(change)
        except CancelledError:
            write_error("interrupted: the change may be made in part; give the same command again to complete it")
            raise
        # Only now is it known whether a new server is a spare.
        for line in server_warnings(before, members, change):
            write_error(line)
        write_members(members, options.as_json)
        return ExitStatus.DONE

    return run_with_clients(options, command)


def write_members(report: MembersReport, as_json: bool) -> None:
    """Print a line for each server, with its number, its endpoint, whether it votes and, if known, its progress."""
    progress = {each.node: each for each in report.progress}
    rows = []
    for server in (*report.voters, *report.learners):
        found = progress.get(server.node)
        kind = "learner" if server in report.learners or (found is not None and found.is_copy) else "voter"
        row = {"node": server.node, "endpoint": server.endpoint, "voter": kind == "voter"}
        if server.is_spare:
            kind, row["spare"] = "spare", True
        columns = [str(server.node), server.endpoint, kind]
        if server.node == report.leader:
            row |= {"leader": True, "answers": True, "behind": 0}
            columns.append("leader")
        elif found is not None:
            row |= {"leader": False, "answers": found.answers, "behind": found.behind}
            row |= {"fetched_bytes": found.fetched_bytes, "total_bytes": found.total_bytes}
            columns.append(found.text)
        rows.append(row)
        if not as_json:
            render.write_line("\t".join(columns))
    if as_json:
        render.write_json({"members": rows} | ({"replicas": report.replicas} if report.replicas else {}))
    elif report.replicas:
        write_error(f"replicas = {report.replicas}: {_replicas_text(report)}")


def _replicas_text(members: MembersReport) -> str:
    if members.replicas != PAIR or len(members.voters) > PAIR:
        return "the group needs a majority of its voters"
    return "either voter can go on alone" if len(members.voters) == PAIR else "the group is degraded"


@member.command("list")
@group_argument
@pass_connection_options
def list_members(options: ConnectionOptions, group: int) -> int:
    """List a group's servers.

    Shows each server's number and endpoint, whether it votes, and how far it lags behind the leader.

    \b
    twisted-kv member list 100
    twisted-kv member list controller
    """
    return run_member_command(options, group, lambda servers: servers.admin.members())


@member.command("add")
@group_argument
@click.argument("server", type=ServerParameter(), metavar="N=ENDPOINT")
@pass_connection_options
def add_member(options: ConnectionOptions, group: int, server: tuple[int, str]) -> int:
    """Add a server to a group.

    First start the server with an empty directory and either --join or --spare.

    The server copies the data and then becomes a voter; a spare waits until a voter fails. N must be higher than any
    number ever used in this group. If the command is interrupted, run it again.

    \b
    twisted-kv member add 100 4=tcp:10.0.0.4:7101
    """
    return change_servers(options, ServerChange(group, server))


@member.command("remove")
@group_argument
@click.argument("node", type=IntegerRange(1), metavar="N")
@pass_connection_options
def remove_member(options: ConnectionOptions, group: int, node: int) -> int:
    """Remove server N from a group.

    The server stops, and its directory cannot be reused. The request is rejected if the group would be unavailable
    without it.

    \b
    twisted-kv member remove 100 2
    """
    return change_servers(options, ServerChange(group, None, node))


@member.command("replace")
@group_argument
@click.argument("node", type=IntegerRange(1), metavar="N")
@click.argument("server", type=ServerParameter(), metavar="[NEW=]ENDPOINT")
@pass_connection_options
def replace_member(options: ConnectionOptions, group: int, node: int, server: tuple[int, str]) -> int:
    """Replace server N with a new server.

    Server N may be down. First start the new server with an empty directory and --join.

    If the new server reuses the number N, it replaces the old one immediately, and votes once it has the data. If it
    has the number NEW, it is added as with 'add', and N votes until that finishes. NEW can be an existing spare. If N
    is a spare, so is its replacement.

    \b
    twisted-kv member replace 100 2 tcp:10.0.0.4:7101
    twisted-kv member replace 100 2 4=tcp:10.0.0.4:7101
    """
    return change_servers(options, ServerChange(group, server, node))


@member.command("lead")
@group_argument
@click.argument("node", type=IntegerRange(1), metavar="N")
@pass_connection_options
def let_lead(options: ConnectionOptions, group: int, node: int) -> int:
    """Transfer leadership to server N.

    \b
    twisted-kv member lead 100 2
    """
    return run_member_command(options, group, lambda servers: servers.admin.lead(node))


@member.command("set")
@group_argument
@click.option("--replicas", type=IntegerRange(1, 999), required=True, help="Target number of voters.")
@pass_connection_options
def set_replicas(options: ConnectionOptions, group: int, replicas: int) -> int:
    """Set a group's target number of voters.

    Spares are promoted to replace missing voters. Voters are never removed.

    With a target of 2, either voter continues alone if the other fails. With any other target, a group with two voters
    needs both.

    \b
    twisted-kv member set 100 --replicas 2
    """
    return run_member_command(options, group, lambda servers: servers.admin.set_replicas(replicas), sets=True)


@plan.group("member")
def plan_member() -> None:
    """Show how many failures a group would survive after a membership change.

    \b
    twisted-kv plan member remove 100 2
    """


def show_server_plan(options: ConnectionOptions, change: ServerChange, is_spare: bool = False) -> int:
    """Print the effect of a change."""

    async def command(clients: CommandClients) -> int:
        servers = await open_servers(options, clients, change.gid)
        members = await servers.admin.members()
        found = plan_servers(members, change, is_spare)
        found = with_warnings(
            found,
            server_warnings(
                await StatusCollector(clients.network, clients.endpoints).collect(), members, change, is_spare
            ),
        )
        if options.as_json:
            render.write_json(found)
        else:
            for line in [*server_plan_lines(found), "nothing was changed"][: None if found["changes"] else 1]:
                render.write_line(line)
        return ExitStatus.NO if found["changes"] and found["after"]["survives_now"] < 0 else ExitStatus.DONE

    return run_with_clients(options, command)


@plan_member.command("add")
@group_argument
@click.argument("server", type=ServerParameter(), metavar="N=ENDPOINT")
@click.option("--spare", is_flag=True, help="The server will be started with --spare.")
@pass_connection_options
def plan_add(options: ConnectionOptions, group: int, server: tuple[int, str], spare: bool) -> int:
    """Preview adding a server, which need not be running yet.

    \b
    twisted-kv plan member add 100 4=tcp:10.0.0.4:7101
    """
    return show_server_plan(options, ServerChange(group, server), spare)


@plan_member.command("remove")
@group_argument
@click.argument("node", type=IntegerRange(1), metavar="N")
@pass_connection_options
def plan_remove(options: ConnectionOptions, group: int, node: int) -> int:
    """Preview removing server N.

    \b
    twisted-kv plan member remove 100 2
    """
    return show_server_plan(options, ServerChange(group, None, node))


@plan_member.command("replace")
@group_argument
@click.argument("node", type=IntegerRange(1), metavar="N")
@click.argument("server", type=ServerParameter(), metavar="[NEW=]ENDPOINT")
@pass_connection_options
def plan_replace(options: ConnectionOptions, group: int, node: int, server: tuple[int, str]) -> int:
    """Preview replacing server N with NEW, which need not be running yet.

    \b
    twisted-kv plan member replace 100 2 4=tcp:10.0.0.4:7101
    """
    return show_server_plan(options, ServerChange(group, server, node))
