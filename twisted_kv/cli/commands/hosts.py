"""Help section "Hosts": creating a cluster of hosts, adding and removing hosts, and balancing the load."""

import re
import secrets
import shlex
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from twisted_kv.cli import render
from twisted_kv.cli.command_clients import run_with_clients
from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.command_runner import ExitStatus, write_error
from twisted_kv.cli.options import (
    ConnectionOptions,
    GroupsParameter,
    IntegerRange,
    NumberRange,
    PathParameter,
    pass_connection_options,
)
from twisted_kv.cli.stdio import make_output_private
from twisted_kv.common.constants import (
    BACKUP_SECONDS_MIN,
    BACKUPS_KEPT_MAX,
    SHARDS_DEFAULT,
    SHARDS_MAX,
    VALUE_BYTES_CEILING,
)
from twisted_kv.errors import CommandRefused, NotAuthorized, Unavailable
from twisted_kv.operations.cluster_status.group_count import group_count_lines
from twisted_kv.operations.cluster_status.number_ranges import counted
from twisted_kv.operations.cluster_status.problems import Severity, problems, warning_lines, worst_severity
from twisted_kv.operations.cluster_status.redundancy import survival_text
from twisted_kv.operations.cluster_status.report import NO_REPORT
from twisted_kv.operations.cluster_status.scheduled_backups import backup_lines
from twisted_kv.operations.hosts.backup_schedule import TRIAL_SECONDS
from twisted_kv.operations.hosts.host_admin import HostAdmin
from twisted_kv.operations.hosts.host_directory import START_ADVICE, HostDirectory, InitRequest
from twisted_kv.operations.hosts.messages import (
    MAINTENANCE_SECONDS_DEFAULT,
    MAINTENANCE_SECONDS_MAX,
    REPLICAS_MAX,
    TOKEN_ID_CHARACTERS,
    HostSummary,
    Overview,
    check_backups,
    check_groups,
    check_settings,
    hash_of,
    is_named,
    token_id,
)
from twisted_kv.operations.hosts.tokens import VALID_SECONDS_DEFAULT, parse_token
from twisted_kv.operations.placement.layout import Action, group_text
from twisted_kv.settings.credentials import load_security
from twisted_kv.settings.process_list import hide_argument
from twisted_kv.state_machine.hosts import BackupSettings, PlacementSettings
from twisted_kv.state_machine.members import CONTROLLERS
from twisted_kv.state_machine.users import NAME_PATTERN
from twisted_kv.storage.home_paths import expand_home
from twisted_kv.storage.path_checks import is_file
lazy from twisted_kv.operations.hosts.certificates import fingerprint_of

SECRET_BYTES: Final = 15
INIT_SECONDS: Final = 60.0
"""The default timeout of ``host init``, during which several processes start."""
POLL_SECONDS: Final = 0.05
DELETION_SECONDS: Final = 10.0
"""How long a wait continues for hosts to delete their unneeded servers."""
PROGRESS_SECONDS: Final = 2.0
AFTER_SECONDS_MAX: Final = 2**64 - 1
"""The largest integer that a message can carry."""
_COLUMNS: Final = ["host", "zone", "state", "places", "free MB", "version", "servers"]
_DEFAULTS: Final = PlacementSettings()
_BACKUP_DEFAULTS: Final = BackupSettings("")

HOSTS = cli.add_section("Hosts")


@HOSTS.group()
def host() -> None:
    """Create a cluster of hosts, and add or remove machines.

    \b
    twistd -n kv-host --data /var/lib/kv --address 10.0.0.1
    twisted-kv host init --data /var/lib/kv
    TWISTED_KV_JOIN=TOKEN twistd -n kv-host --data /var/lib/kv --address 10.0.0.2
    twisted-kv host list
    """


def placement_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that ``host init`` and ``host set`` share."""
    for verb, purpose in (
        ("balance", "Swap shards when the load has been uneven"),
        ("replace", "Replace a host's servers when it has been unresponsive"),
    ):
        name = f"{verb}_seconds"
        text = f"{purpose} this long; -1 means never (initially {getattr(_DEFAULTS, name)})."
        seconds = IntegerRange(-1, AFTER_SECONDS_MAX)
        function = click.option(f"--{verb}-after", name, type=seconds, metavar="SECONDS", help=text)(function)
    text = (
        "Number of groups: 'auto' adds groups as load and data grow, and 'max' fills all replica slots "
        "(initially auto, or max if the first host has --servers or existing data)."
    )
    function = click.option("--groups", type=GroupsParameter(1, SHARDS_MAX), metavar="auto|max|N", help=text)(function)
    text = f"Number of hosts that store each key (initially {_DEFAULTS.replicas})."
    return click.option("--replicas", type=IntegerRange(1, REPLICAS_MAX), help=text)(function)


@host.command("init")
@placement_options
@click.option(
    "--shards",
    type=IntegerRange(1, SHARDS_MAX),
    help=f"Number of shards; cannot be changed (default {SHARDS_DEFAULT}).",
)
@click.option(
    "--value-bytes-max", type=IntegerRange(1, VALUE_BYTES_CEILING), help="Maximum value size; cannot be changed."
)
@click.option(
    "--consensus", type=click.Choice(["raft", "paxos"]), default="raft", show_default=True, help="Consensus algorithm."
)
@click.option("--label", default="twisted-kv", show_default=True, help="Cluster name used in certificates.")
@click.option(
    "--authority",
    type=PathParameter(exists=True, file_okay=False, path_type=Path),
    metavar="DIR",
    help="Directory with the ca.pem and ca.key of a cluster being migrated. The host must be able to read them.",
)
@pass_connection_options
def init_cluster(
    options: ConnectionOptions,
    shards: int | None,
    value_bytes_max: int | None,
    consensus: str,
    label: str,
    authority: Path | None,
    **given: int | str | None,
) -> int:
    """Create a cluster on the running host specified by --data, and print a join token.

    Run this once, on the first machine. If the directory contains servers from an existing cluster, such as a kv-node,
    the host adopts them and their data.

    \b
    twisted-kv host init --data /var/lib/kv
    """
    if options.data is None:
        raise click.UsageError("Missing option '--data': name the directory of the host on this machine.")
    if NAME_PATTERN.fullmatch(label) is None:
        raise click.BadParameter("use at most 64 letters, digits and . _ @ -", param_hint="--label")
    if authority is not None and not all(is_file(authority / name) for name in ("ca.pem", "ca.key")):
        raise click.BadParameter(f"{authority} does not contain both ca.pem and ca.key", param_hint="--authority")
    chosen: Any = {name: value for name, value in given.items() if value is not None}
    settings = check_settings(PlacementSettings(consensus=consensus, **chosen))
    check_groups(settings.groups, shards or SHARDS_DEFAULT)
    first = {name: value for name, value in {"shards": shards, "value-bytes-max": value_bytes_max}.items() if value}
    limit, options = options.timeout, replace(options, timeout=options.timeout or INIT_SECONDS)
    request = InitRequest(settings, label, first, str(authority.absolute()) if authority else "")
    _ask_to_found(HostDirectory(Path(expand_home(options.data or ""))), request, options.timeout_seconds)

    async def work(admin: HostAdmin) -> int:
        overview = await admin.wait(lambda overview: overview.is_at_rest, _Progress().show, limit)
        if not overview.is_at_rest:
            raise _timed_out(options, overview, "the cluster is founded, but not ready")
        token = await _make_token(admin, options, VALID_SECONDS_DEFAULT)
        if options.as_json:
            render.write_json({"cluster": overview.cluster, "token": token})
        else:
            for line in _lines_of(overview):
                render.write_line(line)
            render.write_line(
                "The cluster is founded. Within an hour, further hosts can join with this token in TWISTED_KV_JOIN:"
            )
            render.write_line(token)
        return ExitStatus.NO if _blocked_steps(overview) else ExitStatus.DONE

    return _with_admin(options, work)


def _ask_to_found(directory: HostDirectory, request: InitRequest, seconds: float) -> None:
    """Ask the host to create a cluster, and wait until it has joined it. The host may still be starting."""
    if directory.load() is not None:
        raise CommandRefused(f"the host of {directory.path} belongs to a cluster already; host token prints a token")
    started_by, deadline = time.monotonic() + min(seconds, 10), time.monotonic() + seconds
    while not directory.is_in_use:
        if time.monotonic() >= started_by:
            raise CommandRefused(f"no host runs on {directory.path}: {START_ADVICE}")
        time.sleep(POLL_SECONDS)
    directory.request_init(request)
    try:
        while (record := directory.load()) is None or record.initial_settings is not None:
            if not directory.is_in_use:
                raise CommandRefused("the host has stopped before the cluster was founded: its log says why")
            if time.monotonic() >= deadline:
                raise CommandRefused(f"the host has not founded the cluster within {seconds:g} s: its log says why")
            time.sleep(POLL_SECONDS)
    finally:
        directory.take_init_request()


@host.command("token")
@click.option(
    "--valid-for",
    "seconds",
    type=NumberRange(1, 10 * 366 * 86400),
    default=VALID_SECONDS_DEFAULT,
    show_default=True,
    metavar="SECONDS",
    help="How long the token is valid.",
)
@click.option("--list", "lists", is_flag=True, help="List the IDs of valid tokens; do not create one.")
@click.option("--revoke", metavar="TOKEN", help="Revoke a token, given as the token itself, its ID, or 'all'.")
@pass_connection_options
def token_command(options: ConnectionOptions, seconds: float, lists: bool, revoke: str | None) -> int:
    """Create, list or revoke join tokens.

    Any number of hosts can join with one token. Protect it like a password, because a host can read all data. Revoking
    a token does not remove hosts that have already joined.

    \b
    twisted-kv host token --data /var/lib/kv
    twisted-kv host token --list
    twisted-kv host token --revoke all
    """
    if lists or revoke is not None:
        return _with_admin(options, partial(_list_tokens, options, None if revoke is None else _token_id_in(revoke)))

    async def work(admin: HostAdmin) -> int:
        token = await _make_token(admin, options, seconds)
        render.write_json({"token": token}) if options.as_json else render.write_line(token)
        return ExitStatus.DONE

    return _with_admin(options, work)


def _token_id_in(text: str) -> str:
    """Return the token ID that the value of ``--revoke`` refers to, or "" for all tokens."""
    if (word := text.strip().lower()) == "all":
        return ""
    if re.fullmatch("[0-9a-f]" * TOKEN_ID_CHARACTERS, word):
        return word
    hide_argument(text)
    try:
        return token_id(hash_of(parse_token(text).secret))
    except ValueError as error:
        advice = f"give a token, an id from --list, or 'all' ({error})"
        raise click.BadParameter(advice, param_hint="--revoke") from None


async def _list_tokens(options: ConnectionOptions, revoked: str | None, admin: HostAdmin) -> int:
    """Revoke the token with the ID ``revoked``, if given, and show the valid tokens."""
    tokens = (await admin.overview()).tokens
    if revoked and all(token.id != revoked for token in tokens):
        raise CommandRefused(f"no valid token has the id {revoked}; host token --list shows the valid ones")
    if revoked is not None:
        tokens = (await admin.revoke_token(revoked)).tokens
        write_error(f"The token {revoked} is revoked." if revoked else "All tokens are revoked.")
    if options.as_json:
        render.write_json({"tokens": msgspec.to_builtins(tokens)})
    elif tokens:
        render.write_table(["id", "valid until"], [[token.id, _local_time(token.ends_at)] for token in tokens])
    else:
        render.write_line("No token is valid.")
    return ExitStatus.DONE


def _local_time(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))


async def _make_token(admin: HostAdmin, options: ConnectionOptions, seconds: float) -> str:
    make_output_private()
    fingerprint = b""
    if (security := load_security(options.credentials)) is not None:
        fingerprint = fingerprint_of(security.authorities().encode())
    return (await admin.make_token(secrets.token_urlsafe(SECRET_BYTES), seconds, fingerprint)).text


@host.command("list")
@click.option("--wait", "waits", is_flag=True, help="Show progress until placement is complete, then the list.")
@click.option(
    "--hosts", "count", type=IntegerRange(1), metavar="N", help="Like --wait, but also wait until N hosts have joined."
)
@click.option("--history", is_flag=True, help="Also show recent changes.")
@pass_connection_options
def list_hosts(options: ConnectionOptions, waits: bool, count: int | None, history: bool) -> int:
    """List the hosts, their servers, and any pending placement changes.

    A * marks a leader. Exits with 1 if a problem needs an administrator (as in 'status --check'), or 4 if --timeout
    expires while waiting.

    \b
    twisted-kv host list --wait
    twisted-kv host list --hosts 3
    """

    def has_ended(overview: Overview) -> bool:
        return not (waits or count) or (overview.is_at_rest and overview.count_hosts() >= (count or 0))

    async def work(admin: HostAdmin) -> int:
        overview = await admin.wait(has_ended, _Progress(count or 0).show, options.timeout)
        if (waits or count) and has_ended(overview) and _is_deleting(overview):
            # Until then, the report would advise shutting down a group that the hosts are already deleting.
            later = await admin.wait(lambda each: not _is_deleting(each), lambda _: None, DELETION_SECONDS)
            overview = later if has_ended(later) else overview
        report = await admin.report(overview) if overview.hosts else NO_REPORT
        if options.as_json:
            found = [{"severity": each.severity.name.lower(), "text": each.details} for each in problems(report)]
            fields = msgspec.to_builtins(overview) | {"at_rest": overview.is_at_rest, "problems": found}
            del fields["groups_plan"]  # only 'plan groups' asks for one
            render.write_json(fields)
        elif not overview.hosts:
            render.write_line("This cluster has no hosts: its servers were not started by twistd kv-host.")
        else:
            for event in overview.history if history else ():
                render.write_line(f"{_local_time(event.at)} {event.text}")
            shown = [each for each in overview.hosts if each.state != "removed"]
            render.write_table(_COLUMNS, [*map(_cells, shown)])
            facts = [*group_count_lines(report), *backup_lines(report)]
            for line in dict.fromkeys([*_lines_of(overview), *facts, *warning_lines(report)]):
                render.write_line(line)
            if overview.is_at_rest and (idle := [each.name for each in shown if _is_in_reserve(each)]):
                render.write_line(f"In reserve for a failure: {', '.join(idle)}.{_next_group_text(overview.settings)}")
            render.write_line(survival_text(report))
        if not has_ended(overview):
            raise _timed_out(options, overview, f"the cluster is not complete ({overview.count_hosts()} hosts)")
        return ExitStatus.NO if worst_severity(report) >= Severity.BLOCKED else ExitStatus.DONE

    return _with_admin(options, work)


@host.command("remove")
@click.argument("names", nargs=-1, required=True, metavar="HOST…")
@click.option("--cancel", is_flag=True, help="Cancel a removal in progress.")
@pass_connection_options
def remove_host(options: ConnectionOptions, names: tuple[str, ...], cancel: bool) -> int:
    """Move all servers off a host, and wait until it is safe to shut down.

    HOST is the address shown by 'host list'. The host may be down. The removal continues if this command is interrupted
    or times out. No host is removed if the remaining hosts cannot take all the data.

    \b
    twisted-kv host remove 10.0.0.2
    """

    async def work(admin: HostAdmin) -> int:
        name, named = ", ".join(names), set[str]()
        before = await (admin.keep(*names) if cancel else admin.remove(*names))
        for each_name in names:
            for each in [each for each in before.hosts if is_named(each_name, each.id, each.name, each.endpoint)]:
                named.add(each.id)
                if not cancel:
                    write_error(f"{each_name} {'is leaving' if each.state == 'leaving' else 'was removed before'}")
        if not cancel and (warning := before.zone_warning(named)):
            write_error(f"{warning} To keep the host, repeat this command with --cancel.")

        def hosts_in(overview: Overview, state: str) -> list[HostSummary]:
            return [each for each in overview.hosts if each.id in named and each.state == state]

        def has_ended(overview: Overview) -> bool:
            if hosts_in(overview, "leaving"):
                return overview.is_at_rest and bool(_blocked_steps(overview))
            return all(each.silent_seconds or not each.servers for each in hosts_in(overview, "removed"))

        try:
            overview = before if cancel else await admin.wait(has_ended, _Progress().show, options.timeout)
        except NotAuthorized as error:
            # If this command runs on the removed host, the error names that host's certificate as revoked.
            if not any(id in error.text for id in named):
                raise
            if len(named) > 1:
                raise CommandRefused(
                    "this host was removed, so it cannot see the others: repeat this on another one"
                ) from None
            overview = msgspec.structs.replace(before, hosts=())
        if not (cancel or has_ended(overview)):
            raise _timed_out(options, overview, f"the removal of {name} continues, so do not switch anything off yet")
        kept, leaving = hosts_in(overview, "active"), hosts_in(overview, "leaving")
        if options.as_json:
            render.write_json({"hosts": names, "removed": not (kept or leaving)})
        elif cancel:
            render.write_line(f"Kept in the cluster: {name}")
        elif not (kept or leaving):
            render.write_line(f"Removed, and safe to switch off: {name}")
        if cancel or not (kept or leaving):
            return ExitStatus.DONE
        if kept:
            write_error(f"the removal of {', '.join([each.name for each in kept])} was cancelled")
        if leaving:
            blocked = "; ".join(_blocked_steps(overview))
            if removed := hosts_in(overview, "removed"):
                write_error(f"removed so far: {', '.join([each.name for each in removed])}")
            name = ", ".join([each.name for each in leaving])
            write_error(f"the removal of {name} continues as soon as this is resolved: {blocked}")
        return ExitStatus.NO

    return _with_admin(options, work)


@host.command("replace")
@click.argument("name", metavar="SERVER")
@pass_connection_options
def replace_server(options: ConnectionOptions, name: str) -> int:
    """Replace a server, such as one with damaged files, and wait until the new one has the data.

    SERVER is the name shown by 'host list'. Its directory is deleted, and its group gets a new server, on the same host
    unless another is better. The request is rejected if the group would be unavailable without this server and the
    hosts in maintenance.

    \b
    twisted-kv host replace group-1-2
    """

    async def work(admin: HostAdmin) -> int:
        old, voters = await admin.replace_server(name)

        def find_blocked(overview: Overview) -> str:
            return "; ".join([text for text in _blocked_steps(overview) if text.startswith(f"{group_text(old.gid)} ")])

        def has_ended(overview: Overview) -> bool:
            """Check only this server's group, since other groups may have unrelated problems."""
            roles = {each.node: each.role for host in overview.hosts for each in host.servers if each.gid == old.gid}
            is_complete = sum(role in ("leader", "voter") for role in roles.values()) >= voters
            is_gone = roles.get(old.node, "unneeded") == "unneeded"
            return is_gone and bool(is_complete or overview.is_at_rest or find_blocked(overview))

        overview = await admin.wait(has_ended, _Progress().show, options.timeout)
        if not has_ended(overview):
            raise _timed_out(options, overview, f"{old.name} is removed, and its replacement continues")
        blocked = find_blocked(overview)
        if options.as_json:
            render.write_json({"server": old.name, "replaced": not blocked})
        elif blocked:
            write_error(f"{old.name} is removed, and the cluster goes on as soon as this is resolved: {blocked}")
        else:
            render.write_line(f"{old.name} is replaced.")
        return ExitStatus.NO if blocked else ExitStatus.DONE

    return _with_admin(options, work)


@host.command("maintain")
@click.argument("name", metavar="HOST")
@click.option(
    "--for",
    "seconds",
    type=NumberRange(1, MAINTENANCE_SECONDS_MAX),
    default=MAINTENANCE_SECONDS_DEFAULT,
    show_default=True,
    metavar="SECONDS",
    help="End maintenance automatically after this long.",
)
@click.option("--end", "ends", is_flag=True, help="End maintenance now.")
@pass_connection_options
def maintain_host(options: ConnectionOptions, name: str, seconds: float, ends: bool) -> int:
    """Put a host into maintenance mode, and report whether it is safe to stop.

    The cluster moves leaders off the host, and does not replace it during maintenance. If a group would be unavailable
    without the host, the command waits, and exits with 1 if --timeout expires.

    \b
    twisted-kv host maintain 10.0.0.2
    twisted-kv host maintain 10.0.0.2 --end
    """

    async def work(admin: HostAdmin) -> int:
        found = await admin.maintain(name, 0 if ends else seconds)
        left, obstacle = found.maintenance_seconds, found.stop_obstacle
        if options.as_json:
            facts = {"may_stop": not obstacle, "stop_obstacle": obstacle, "maintenance_seconds": left}
            render.write_json({"host": found.name} | facts)
        elif ends:
            render.write_line(f"{found.name} is not in maintenance any more.")
        elif obstacle:
            state = "Its maintenance is announced; --end ends it" if left else "Nothing was changed"
            write_error(f"{found.name} may not stop now: {obstacle}. {state}.")
        else:
            if leading := [each.name for each in found.servers if each.role == "leader"]:
                write_error(f"still leading, until the host stops: {', '.join(leading)}")
            until = _local_time(time.time() + left)
            render.write_line(f"{found.name} may stop now. It is in maintenance until {until}, or until --end.")
        return ExitStatus.NO if obstacle and not ends else ExitStatus.DONE

    return _with_admin(options, work)


@host.command("set")
@placement_options
@click.option("--leader-zone", metavar="ZONE", help="Prefer leaders in this zone; '' means any zone.")
@click.option(
    "--no-leaders", multiple=True, metavar="HOST", help="Keep leaders off this host, unless no other can lead."
)
@click.option("--allow-leaders", multiple=True, metavar="HOST", help="Undo --no-leaders for this host.")
@click.option(
    "--backup-to",
    "backup_target",
    metavar="TARGET",
    help="Destination for continuous backups, such as s3://BUCKET/kv or /mnt/backups; '' disables them.",
)
@click.option(
    "--backup-every",
    "backup_seconds",
    type=IntegerRange(BACKUP_SECONDS_MIN, AFTER_SECONDS_MAX),
    metavar="SECONDS",
    help=f"Interval between full backups (initially {_BACKUP_DEFAULTS.interval_seconds}).",
)
@click.option(
    "--backup-keep",
    type=IntegerRange(1, BACKUPS_KEPT_MAX),
    metavar="N",
    help=f"Number of full backups to keep (initially {_BACKUP_DEFAULTS.keep}).",
)
@pass_connection_options
def set_command(
    options: ConnectionOptions, no_leaders: tuple[str, ...], allow_leaders: tuple[str, ...], **given: int | str | None
) -> int:
    """Change and show the cluster settings.

    The controller leader's host tests the --backup-to destination. If it cannot store a file there, nothing changes.

    \b
    twisted-kv host set --replicas 5
    twisted-kv host set --groups auto
    twisted-kv host set --no-leaders 10.0.0.3
    twisted-kv host set --backup-to s3://backups/kv --backup-every 3600 --backup-keep 48
    """
    if target := given["backup_target"]:  # check it locally, since a target that contains a secret must not be sent
        check_backups(BackupSettings(str(target)))
        options = replace(options, timeout=options.timeout or 2 * TRIAL_SECONDS)

    async def work(admin: HostAdmin) -> int:
        hosts = {"no_leaders": " ".join(no_leaders), "allow_leaders": " ".join(allow_leaders)}
        overview = await admin.change_settings(**given, **hosts)
        settings, backups = overview.settings, overview.backups
        kept_off = [each.name for each in overview.hosts if each.no_leaders and each.state != "removed"]
        if options.as_json:
            further = {name: value for name, value in {"no_leaders": kept_off, "backups": backups}.items() if value}
            render.write_json(msgspec.to_builtins(settings) | msgspec.to_builtins(further))
        else:
            times = f"--replace-after {settings.replace_seconds} --balance-after {settings.balance_seconds}"
            words = [f"--groups {settings.groups}"] if settings.groups else []
            words += [f"--leader-zone {settings.leader_zone}"] if settings.leader_zone else []
            words += [f"--no-leaders {name}" for name in kept_off]
            if backups:
                words += [f"--backup-to {shlex.quote(backups.target)} --backup-every {backups.interval_seconds}"]
                words += [f"--backup-keep {backups.keep}"]
            render.write_line(" ".join([f"--replicas {settings.replicas} {times}", *words]))
            if isinstance(settings.groups, int) and overview.groups and overview.groups.allowed < settings.groups:
                write_error(f"the replica slots allow only {counted(overview.groups.allowed, 'group')}: add hosts")
            if target and backups and not backups.last:
                write_error("the first backup begins now: twisted-kv status shows whether it has succeeded")
        return ExitStatus.DONE

    return _with_admin(options, work)


@HOSTS.command()
@click.option(
    "--seconds", type=NumberRange(0, 3600, min_open=True), default=10, show_default=True, help="How long to measure."
)
@click.option("--apply", "applies", is_flag=True, help="Perform the swap instead of only showing it.")
@pass_connection_options
def balance(options: ConnectionOptions, seconds: float, applies: bool) -> int:
    """Measure the load on each group, and find two shards to swap for a better balance.

    A cluster of hosts does this automatically. In other clusters, repeat the command until it finds no swap. Shards
    placed with 'move' stay where they are.

    \b
    twisted-kv balance
    twisted-kv balance --seconds 60 --apply
    """

    async def work(admin: HostAdmin) -> int:
        newest, found = await admin.find_imbalance(seconds)
        after = await admin.exchange(newest, found) if applies and found and found.shards else None
        if options.as_json:
            render.write_json({"imbalance": found and found._asdict(), "configuration": after and after.num})
        elif found is None:
            render.write_line("The load is even, or too low to matter.")
        else:
            prefix = f"Configuration {after.num}: " if after else "With --apply: " if found.shards else ""
            render.write_line(prefix + found.text)
        return ExitStatus.DONE

    return _with_admin(options, work)


def _with_admin(options: ConnectionOptions, work: Callable[[HostAdmin], Awaitable[int]]) -> int:
    return run_with_clients(
        options,
        lambda clients: work(HostAdmin(clients.admin, clients.network, clients.reactor, options.timeout_seconds)),
    )


def _blocked_steps(overview: Overview) -> list[str]:
    return [step.text for step in overview.steps if step.action is Action.BLOCKED]


def _timed_out(options: ConnectionOptions, overview: Overview, state: str) -> Unavailable:
    advice = "run twisted-kv host list --wait to wait again"
    return Unavailable("; ".join([f"after --timeout {options.timeout:g}, {state}", *_lines_of(overview)[:1], advice]))


def _next_group_text(settings: PlacementSettings) -> str:
    if isinstance(settings.groups, int):
        return ""
    if settings.groups == "auto":
        return f" The cluster adds a group when it needs one, or when {settings.replicas} hosts are in reserve."
    return f" The cluster makes a further group when {settings.replicas} places are free."


def _is_in_reserve(host: HostSummary) -> bool:
    has_members = any(each.gid != CONTROLLERS for each in host.servers)
    return host.state == "active" and host.places > 0 and not (host.silent_seconds or has_members or host.too_old_for)


def _cells(host: HostSummary) -> list[str]:
    marks = {"leader": "*", "voter": ""}
    servers = [each.name + marks.get(each.role, f" ({each.role})") for each in host.servers]
    state = f"{host.state}, silent for {host.silent_seconds:.0f} s" if host.silent_seconds else host.state
    notes = {"maintenance": host.maintenance_seconds, "no leaders": host.no_leaders}
    notes |= {"slow disk": host.slow_disk, "far": host.far_ms}
    state = ", ".join([state, *[note for note, applies in notes.items() if applies]])
    free = "-" if host.silent_seconds else f"{host.memory_bytes // 10**6}"
    return [host.name, host.zone or "-", state, str(host.places), free, host.version or "-", " ".join(servers) or "-"]


def _is_deleting(overview: Overview) -> bool:
    """Return whether a responsive host still has a server that it is about to delete."""
    hosts = [host for host in overview.hosts if host.state != "removed" and not host.silent_seconds]
    return any(server.role == "unneeded" for host in hosts for server in host.servers)


def _lines_of(overview: Overview) -> list[str]:
    """Return lines that explain why servers are not running, and what is being done."""
    titles = {Action.WAIT: "waiting", Action.BLOCKED: "blocked", Action.NOTE: "note"}
    servers = [(host, each) for host in overview.hosts for each in host.servers if each.role != "unneeded"]
    return [f"{each.name} on {host.name} does not run: {each.error}" for host, each in servers if each.error] + [
        f"{titles.get(step.action, 'next')}: {step.text}{step.error and f' ({step.error})'}" for step in overview.steps
    ]


class _Progress:
    """Writes events to standard error and, if a wait takes a while, what it is waiting for.

    Args:
        hosts_min: the number of hosts to wait for.
    """

    def __init__(self, hosts_min: int = 0) -> None:
        self._hosts_min = hosts_min
        self._events: set[Any] | None = None
        self._lines: list[str] = []
        self._written_at = time.monotonic()

    def show(self, overview: Overview) -> None:
        seen, self._events = self._events, {*overview.history}
        lines = [] if seen is None else [event.text for event in overview.history if event not in seen]
        if not lines and time.monotonic() - self._written_at >= PROGRESS_SECONDS:
            before, self._lines = self._lines, _lines_of(overview)
            if overview.count_hosts() < self._hosts_min:
                self._lines.append(
                    f"waiting: {overview.count_hosts()} of {self._hosts_min} hosts have joined and answer"
                )
            lines = [line for line in self._lines if line not in before]
        for line in lines:
            self._written_at = time.monotonic()
            write_error(line)
