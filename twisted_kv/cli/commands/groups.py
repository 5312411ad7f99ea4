"""Help section "Groups": commands that show and change the configuration. Each creates at most one configuration."""

import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from random import Random

import click
import msgspec

from twisted_kv.cli import render
from twisted_kv.cli.command_clients import CommandClients, pass_clients, run_with_clients
from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.command_runner import ExitStatus, ask_for, write_error
from twisted_kv.cli.options import (
    ConnectionOptions,
    GroupsParameter,
    parse_group,
    parse_groups,
    pass_connection_options,
)
from twisted_kv.client.admin_arguments import join_command, leave_command, move_command
from twisted_kv.client.controller_clerk import abandon_group
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.common.constants import SHARDS_MAX
from twisted_kv.errors import CommandRefused, KVError
from twisted_kv.operations.admin import group_changes, lost_groups
from twisted_kv.operations.cluster_status import change_plan, collector
from twisted_kv.operations.cluster_status.number_ranges import counted
from twisted_kv.operations.cluster_status.query import QUERY_SECONDS
from twisted_kv.operations.hosts.host_admin import HostAdmin
from twisted_kv.state_machine.configuration import NO_GROUP, Configuration
from twisted_kv.state_machine.controller_commands import ConfigurationChange, Join, Leave
from twisted_kv.state_machine.hosts import GroupsSetting

GROUPS = cli.add_section("Groups")

unchecked_option = click.option("--unchecked", is_flag=True, help="Skip checking that the servers belong to the group.")


@GROUPS.command()
@click.argument("groups", nargs=-1, required=True, metavar="GID=EP,EP,EP ...")
@unchecked_option
@pass_connection_options
def join(options: ConnectionOptions, groups: tuple[str, ...], unchecked: bool) -> int:
    """Add groups, and assign them a share of the shards.

    All the groups join in one configuration change. Nothing changes unless a majority of each group's servers respond,
    and all that respond belong to that group and cluster. Unlisted servers are discovered automatically.

    \b
    twisted-kv join 100=tcp:127.0.0.1:7101,tcp:127.0.0.1:7102,tcp:127.0.0.1:7103
    """
    wanted = parse_groups(groups)

    async def work(clients: CommandClients) -> int:
        timeout = options.timeout_seconds
        if unchecked:
            after = await clients.admin.join(wanted, identities={}, timeout=timeout)
        else:
            before = await collector.StatusCollector(clients.network, clients.endpoints).collect()
            after = await group_changes.join(
                clients.admin, clients.network, clients.reactor, clients.endpoints, wanted, timeout, write_error
            )
            joined = join_command({gid: after.groups[gid] for gid in wanted if gid in after.groups}, {})
            for line in change_plan.change_warnings(before, joined):
                write_error(line)
        return _show_configuration(options, after)

    return run_with_clients(options, work)


@GROUPS.command()
@click.argument("gids", nargs=-1, required=True, type=int, metavar="GID ...")
@click.option("--yes", is_flag=True, help="Do not prompt before removing the last group.")
@pass_clients
async def leave(options: ConnectionOptions, clients: CommandClients, gids: tuple[int, ...], yes: bool) -> int:
    """Remove groups, and move their shards to the others.

    Do not shut down a group's servers until 'status' shows that it holds no data. Groups that have already left are
    skipped. Unfinished moves to the groups are cancelled. Removing the last group makes all keys unavailable, so the
    command prompts first; scripts must pass --yes.

    \b
    twisted-kv leave 100
    """
    newest = await clients.admin.query(-1, timeout=options.timeout_seconds)
    group_changes.check_leave(newest, gids)
    if newest.groups and newest.groups.keys() <= set(gids):
        text = "without a group, no key can be read or written until one joins"
        if not yes and (options.as_json or not sys.stdin.isatty()):
            raise CommandRefused(f"{text}; nothing was changed; --yes skips this check")
        write_error(f"warning: {text}")
        if not (yes or ask_for("leave", "to remove the last group")):
            raise CommandRefused("nothing was changed; --yes skips this prompt")
    await _warn_of_outages(clients, newest, leave_command(gids))
    after = await clients.admin.leave(list(gids), timeout=options.timeout_seconds)
    unknown = [str(gid) for gid in dict.fromkeys(gids) if gid not in newest.groups]
    if unknown:
        write_error(f"warning: skipped, because not in configuration {newest.num}: {', '.join(unknown)}")
    return _show_configuration(options, after)


@GROUPS.command()
@click.argument("shard", type=int)
@click.argument("gid", type=int)
@pass_clients
async def move(options: ConnectionOptions, clients: CommandClients, shard: int, gid: int) -> int:
    """Move SHARD to group GID.

    If the shard is still being copied to another group, that move is cancelled.

    \b
    twisted-kv move 3 100
    """
    newest = await clients.admin.query(-1, timeout=options.timeout_seconds)
    await _warn_of_outages(clients, newest, move_command(shard, gid))
    return _show_configuration(options, await clients.admin.move(shard, gid, timeout=options.timeout_seconds))


async def _warn_of_outages(clients: CommandClients, newest: Configuration, change: ConfigurationChange) -> None:
    """Warn of outages that a change may cause.

    The full status is collected only if necessary, because collecting it waits for failed servers.
    """
    gids = {gid for _, *owners in change_plan.moving_shards(newest, change) for gid in owners} - {NO_GROUP}
    with suppress(KVError, CommandRefused):
        if not await group_changes.are_groups_healthy(clients.admin, gids, QUERY_SECONDS):
            report = await collector.StatusCollector(clients.network, clients.endpoints).collect()
            for line in change_plan.change_warnings(report, change, newest):
                write_error(line)


@GROUPS.command(context_settings={"ignore_unknown_options": True})
@click.argument("num", type=int, default=-1)
@pass_clients
async def query(options: ConnectionOptions, clients: CommandClients, num: int) -> int:
    """Print configuration NUM, or the latest one.

    If NUM does not exist yet, prints the latest with a warning.

    \b
    twisted-kv query
    twisted-kv query 1 --json
    """
    found = await clients.admin.query(num, timeout=options.timeout_seconds)
    if num > found.num:
        write_error(f"warning: there is no configuration {num} yet; this is the newest, {found.num}")
    return _show_configuration(options, found)


@GROUPS.command()
@click.argument("group", metavar="GID=EP,EP,EP")
@unchecked_option
@click.option(
    "--newer-servers-lost",
    is_flag=True,
    help="Accept a recovered group that is missing writes, because the servers that had them are permanently lost. "
    "Also skips the check for configurations that the controllers have lost.",
)
@pass_connection_options
def readdress(options: ConnectionOptions, group: str, unchecked: bool, newer_servers_lost: bool) -> int:
    """Change a group's endpoints without moving shards.

    Nothing changes if any of the servers belongs to another group or cluster. If a new address does not respond, the
    command prompts on a terminal; scripts must pass --unchecked.

    If two groups have swapped addresses, first give one of them an unused address with --unchecked.

    If another cluster's group was joined under this gid by mistake, you can replace it with new servers: readdress
    first, then start them with empty directories.

    This command also returns a group to service after 'twisted-kv recover', unless the controllers know that other
    servers have newer writes.

    \b
    twisted-kv readdress 100=tcp:10.0.0.1:7101,tcp:10.0.0.2:7101,tcp:10.0.0.3:7101
    """
    gid, endpoints = parse_group(group)

    def accept_missing(missing: Sequence[str]) -> bool:
        text = f"no answer from {', '.join(missing)}: correct the address, or start the server"
        if options.as_json or not sys.stdin.isatty():
            raise CommandRefused(f"{text}; nothing was changed; --unchecked skips this check")
        write_error(f"warning: {text}")
        return ask_for("readdress", "to change the addresses all the same")

    async def work(clients: CommandClients) -> int:
        if unchecked:
            after = await clients.admin.readdress(gid, endpoints, timeout=options.timeout_seconds)
        else:
            after = await group_changes.readdress(
                clients.admin,
                clients.reactor,
                gid,
                endpoints,
                options.timeout_seconds,
                claim_seconds=options.timeout or group_changes.CLAIM_SECONDS,
                newer_servers_lost=newer_servers_lost,
                warn=write_error,
                on_wait=lambda line: write_error(line) if sys.stderr.isatty() else None,
                accept_missing=accept_missing,
            )
        return _show_configuration(options, after)

    return run_with_clients(options, work)


@GROUPS.command()
@click.argument("gid", type=int)
@click.option("--yes", is_flag=True, help="Accept the loss without a prompt.")
@pass_clients
async def abandon(options: ConnectionOptions, clients: CommandClients, gid: int, yes: bool) -> int:
    """Give up on a group whose servers and disks are all permanently lost.

    The group is removed, and its servers stop if they ever return. A shard that was frozen for it is served again from
    the source's copy, without any writes that the lost group acknowledged. Its other shards start empty.

    The command lists these shards and prompts first. With --json, it changes nothing unless you pass --yes. Try 'leave'
    for a group that had received nothing yet, and 'recover' if any of its directories is left.

    \b
    twisted-kv abandon 101
    """
    timeout = options.timeout_seconds
    loss = await lost_groups.find_loss(clients.admin, clients.network, clients.endpoints, gid, timeout)
    if not options.as_json:
        for line in loss.lines():
            render.write_line(line)
    call_leader = LeaderPool(clients.reactor, Random(), clients.network)
    if warning := await lost_groups.overflow_warning(clients.admin, call_leader, gid, timeout):
        write_error(warning)
    is_confirmed = yes or (not options.as_json and ask_for(str(gid), "to abandon this group"))
    if is_confirmed:
        await abandon_group(clients.admin, loss.group, options.timeout or group_changes.CLAIM_SECONDS)
    if options.as_json:
        render.write_json(loss.to_plain() | {"abandoned": is_confirmed})
    elif is_confirmed:
        render.write_line(f"group {gid} was abandoned; twisted-kv status lists it until its shards are available")
    else:
        raise CommandRefused("nothing was changed")
    return ExitStatus.DONE


@GROUPS.group()
def plan() -> None:
    """Preview a change to groups or servers.

    Shows which shards would move, or how many failures a group would survive. Warns if a single host failure could then
    stop a group.

    Changes nothing. Exits with 1 if the change would be rejected. Servers that could not join yet cause only a warning,
    so that you can plan before you start them.

    \b
    twisted-kv plan join 101=tcp:10.0.0.4:7101,tcp:10.0.0.5:7101,tcp:10.0.0.6:7101
    twisted-kv plan leave 100
    """


@plan.command("join")
@click.argument("groups", nargs=-1, required=True, metavar="GID=EP,EP,EP ...")
@pass_connection_options
def plan_join(options: ConnectionOptions, groups: tuple[str, ...]) -> int:
    """Show what would move if these groups joined.

    \b
    twisted-kv plan join 101=tcp:10.0.0.4:7101,tcp:10.0.0.5:7101,tcp:10.0.0.6:7101
    """
    wanted = parse_groups(groups)
    return show_plan(options, lambda: join_command(wanted, {}))


@plan.command("leave")
@click.argument("gids", nargs=-1, required=True, type=int, metavar="GID ...")
@pass_connection_options
def plan_leave(options: ConnectionOptions, gids: tuple[int, ...]) -> int:
    """Show what would move if these groups left.

    \b
    twisted-kv plan leave 100 101
    """
    return show_plan(options, lambda: leave_command(gids))


@plan.command("move")
@click.argument("shard", type=int)
@click.argument("gid", type=int)
@pass_connection_options
def plan_move(options: ConnectionOptions, shard: int, gid: int) -> int:
    """Preview moving SHARD to group GID.

    \b
    twisted-kv plan move 3 100
    """
    return show_plan(options, lambda: move_command(shard, gid))


@plan.command("groups")
@click.argument("groups", type=GroupsParameter(1, SHARDS_MAX), metavar="auto|max|N")
@pass_connection_options
def plan_groups(options: ConnectionOptions, groups: GroupsSetting) -> int:
    """Preview 'host set --groups'.

    \b
    twisted-kv plan groups 4
    """

    async def work(clients: CommandClients) -> int:
        admin = HostAdmin(clients.admin, clients.network, clients.reactor, options.timeout_seconds)
        found = await admin.plan_groups(groups)
        if options.as_json:
            render.write_json(msgspec.to_builtins(found))
            return ExitStatus.DONE
        change = f"the cluster would keep its {counted(found.before, 'group')}"
        if found.after != found.before:
            moves = f"{counted(found.shards, 'shard')} with about {found.bytes_about / 1e6:.1f} MB would move"
            change = f"the cluster would change from {found.before} to {counted(found.after, 'group')}; {moves}"
        for line in (change, *[f"warning: {each}" for each in found.warnings], "nothing was changed"):
            render.write_line(line)
        return ExitStatus.DONE

    return run_with_clients(options, work)


def show_plan(options: ConnectionOptions, change: Callable[[], ConfigurationChange]) -> int:
    """Print the effect of a change on the newest configuration."""

    async def work(clients: CommandClients) -> int:
        newest = await clients.admin.query(-1, timeout=options.timeout_seconds)
        report = await collector.StatusCollector(clients.network, clients.endpoints).collect()
        planned = change()
        found = change_plan.plan_change(newest, planned, report.groups)
        warnings = change_plan.change_warnings(report, planned, newest) + await _check(clients, newest, planned)
        found = change_plan.with_warnings(found, warnings)
        if options.as_json:
            render.write_json(found)
        else:
            for line in change_plan.plan_lines(found):
                render.write_line(line)
        return ExitStatus.DONE

    return run_with_clients(options, work)


async def _check(clients: CommandClients, newest: Configuration, change: ConfigurationChange) -> list[str]:
    """Run the same checks as the real change. Problems with the servers of new groups are only returned as warnings."""
    if isinstance(change, Leave):
        group_changes.check_leave(newest, change.gids)
    await group_changes.check_memory(LeaderPool(clients.reactor, Random(), clients.network), newest, change)
    warnings = []
    for gid, endpoints in change.groups if isinstance(change, Join) else ():
        try:
            await group_changes.check_join(
                clients.admin, clients.network, clients.reactor, clients.endpoints, {gid: endpoints}, QUERY_SECONDS
            )
        except CommandRefused as refused:
            warnings.append(f"warning: join would fail now: {str(refused).partition('; nothing was changed')[0]}")
    return warnings


def _show_configuration(options: ConnectionOptions, configuration: Configuration) -> int:
    render.write_configuration(configuration, options.as_json)
    return ExitStatus.DONE
