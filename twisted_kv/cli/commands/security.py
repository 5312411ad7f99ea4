"""Help section "Users and certificates": certificates, users and their permissions, and the audit log.

Secrets are not accepted on the command line, where other users could read them, and only a generated one is printed.
"""

import shlex
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from twisted_kv.cli import render
from twisted_kv.cli.command_clients import CommandClients, pass_clients, run_with_clients
from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.command_runner import ExitStatus, write_error
from twisted_kv.cli.options import ConnectionOptions, IntegerRange, PathParameter, pass_connection_options, read_secret
from twisted_kv.cli.stdio import make_output_private
from twisted_kv.client.controller_clerk import find_user
from twisted_kv.common.constants import REDIS_PREFIXES
from twisted_kv.errors import BadRequest, CommandRefused, Unavailable
from twisted_kv.operations.admin import passwords
from twisted_kv.operations.admin.app_permissions import app_prefixes, redis_prefixes
from twisted_kv.operations.admin.credentials_files import make_file, read_replaced_file, replacing_file
from twisted_kv.operations.hosts.host_admin import HostAdmin
from twisted_kv.state_machine.audit import find_broken_record, parse_record
from twisted_kv.state_machine.controller_commands import RotateSecret
from twisted_kv.state_machine.users import GRACE_SECONDS_MAX, RATE_MAX, User, Users
from twisted_kv.storage.path_checks import exists
from twisted_kv.transport.endpoints import TLS_MISSING

ENDPOINTS_MAX: Final = 5

USERS = cli.add_section("Users and certificates")


@USERS.command()
@click.argument("names", nargs=-1, metavar="KIND/NAME ...")
@click.option(
    "--out",
    "directory",
    default="certs",
    show_default=True,
    type=PathParameter(path_type=Path),
    metavar="DIR",
    help="Output directory.",
)
@click.option("--label", default="twisted-kv", show_default=True, help="Cluster name; servers reject any other.")
@click.option(
    "--host", "hosts", multiple=True, metavar="HOST", help="Server name or address, in addition to localhost."
)
@click.option(
    "--days",
    default=365,
    show_default=True,
    type=IntegerRange(1, 36500),
    help="Validity of new certificates, in days.",
)
@click.option("--renew", is_flag=True, help="Replace existing certificates, keeping their hosts.")
@click.option("--new-authority", is_flag=True, help="Replace the CA; the old one stays trusted in DIR/ca.pem.")
@click.option("--drop-old-authority", is_flag=True, help="Remove the old CA from DIR/ca.pem.")
def certs(
    names: tuple[str, ...],
    directory: Path,
    label: str,
    hosts: tuple[str, ...],
    days: int,
    renew: bool,
    new_authority: bool,
    drop_old_authority: bool,
) -> int:
    """Create certificates for servers and users.

    Also creates a certificate authority (CA) if there is none. Existing certificates are kept unless you pass --renew.
    The files are DIR/KIND-NAME.pem and .key. The CA, DIR/ca.pem, is valid for ten years. Keep DIR/ca.key off the
    servers: it can certify any identity.

    \b
    twisted-kv certs controller/1 controller/2 controller/3 group/100/1 group/100/2 group/100/3 admin/alice
    twisted-kv certs --host kv1.example.org --host 10.0.0.1 node/1 client/web
    twisted-kv certs --renew node/1
    """
    if not (names or new_authority or drop_old_authority):
        raise click.UsageError("Missing argument 'KIND/NAME ...'.")
    if new_authority and drop_old_authority:
        raise click.UsageError("use --drop-old-authority later, when all certificates are renewed")
    try:
        from twisted_kv.operations.admin import certs as certificates
    except ImportError:
        write_error(TLS_MISSING)
        return ExitStatus.NO
    status = ExitStatus.DONE
    if renew and not exists(directory / f"{certificates.AUTHORITY}.pem"):
        write_error(f"there is no authority in {directory}, so nothing can be renewed: see --out")
        return ExitStatus.NO
    try:
        identities = certificates.parse_identities(names, label)
        certificates.check(directory, identities, hosts, renew)
        authority = certificates.Authority(directory, label, days, new_authority)
        for identity in identities:
            if authority.issue(identity, (*certificates.HOSTS, *hosts), renew):
                continue
            unusable, problem = authority.check_certificate(identity, hosts)
            if unusable:
                write_error(f"{identity.kind}/{identity.name} is there already, and {problem}: renew it with --renew")
                status = ExitStatus.NO
            else:
                advice = f", and {problem}: renew it with --renew" if problem else ""
                click.echo(f"{identity.kind}/{identity.name} is there already{advice}")
    except CommandRefused as error:
        write_error(str(error))
        return ExitStatus.NO
    try:
        if drop_old_authority:
            authority.drop_old()
    except CommandRefused as error:
        write_error(str(error))
        status = ExitStatus.NO
    for path in authority.written_files:
        click.echo(str(path))
    if warning := authority.warning():
        write_error(f"warning: {warning}")
    return status


@USERS.group()
def user() -> None:
    """Manage users and their permissions.

    \b
    twisted-kv user set bob --reads shared/ --writes bob/ --new-secret
    twisted-kv user edit bob --rate 1000
    twisted-kv user rotate bob --out bob.toml
    twisted-kv user list
    """


def _application_options(command: Callable[..., int]) -> Callable[..., int]:
    """Add the options that grant both read and write permissions."""
    apps = click.option(
        "--app",
        "apps",
        multiple=True,
        metavar="APP",
        help="Allow using the keys under APP/, and the locks, queues and other objects called APP or APP/ANYTHING.",
    )
    prefixes = click.option(
        "--redis-prefix",
        "redis_keys",
        multiple=True,
        metavar="PREFIX",
        help="Allow using the Redis keys with this prefix in database 0, and the channels with this prefix.",
    )
    databases = click.option(
        "--redis-db",
        "databases",
        multiple=True,
        type=IntegerRange(0, len(REDIS_PREFIXES) - 1),
        metavar="N",
        help="Allow using all keys in this Redis database.",
    )
    return apps(prefixes(databases(command)))


def _prefixes_of(option: str, apps: tuple[str, ...]) -> tuple[str, ...]:
    try:
        return tuple(prefix for app in dict.fromkeys(apps) for prefix in app_prefixes(app))
    except BadRequest as error:
        raise click.UsageError(f"{option} {error.text}") from None


@user.command("set")
@click.argument("name")
@_application_options
@click.option(
    "--reads", multiple=True, metavar="PREFIX", help='Allow reading keys with this prefix; "" matches all keys.'
)
@click.option(
    "--writes", multiple=True, metavar="PREFIX", help='Allow writing keys with this prefix; "" matches all keys.'
)
@click.option("--admin", "everything", is_flag=True, help="Grant all permissions.")
@click.option("--new-secret", is_flag=True, help="Generate a password, and print it once.")
@click.option("--secret-from", metavar="FILE", help="Read the password from a file; '-' reads standard input.")
@click.option("--no-secret", is_flag=True, help="Allow only certificates; delete any existing password.")
@click.option(
    "--out",
    type=PathParameter(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Write a credentials file, with a new password unless you pass --secret-from. Applications find it through "
    "TWISTED_KV_CREDENTIALS.",
)
@pass_connection_options
def set_user(
    options: ConnectionOptions,
    name: str,
    apps: tuple[str, ...],
    redis_keys: tuple[str, ...],
    databases: tuple[int, ...],
    reads: tuple[str, ...],
    writes: tuple[str, ...],
    everything: bool,
    new_secret: bool,
    secret_from: str | None,
    no_secret: bool,
    out: Path | None,
) -> int:
    """Create a user, or replace a user's permissions.

    The user gets only the permissions given here. A rate limit is kept. So is an existing password, unless an option
    replaces or deletes it, which revokes it immediately. To avoid an outage, use 'user rotate'.

    \b
    twisted-kv user set shop --app shop --out shop.toml
    twisted-kv user set site --app site --redis-prefix site: --new-secret
    twisted-kv user set web --reads "" --writes web/ --new-secret
    twisted-kv user set bob --reads shared/ --secret-from - < secret.txt
    twisted-kv user set carol --admin --no-secret
    """
    if sum((new_secret, secret_from is not None, no_secret)) > 1:
        raise click.UsageError("--new-secret, --secret-from and --no-secret exclude each other")
    if everything and (reads or writes or apps):
        raise click.UsageError("--admin grants all rights: it excludes --reads and --writes, and --app")
    if everything and (redis_keys or databases):
        raise click.UsageError("--admin grants all rights: it excludes --redis-prefix and --redis-db")
    if out is not None and no_secret:
        raise click.UsageError("--out writes a password into the file: it excludes --no-secret")
    owned = _prefixes_of("--app", apps) + redis_prefixes(redis_keys, databases)
    if out is not None:
        read_replaced_file(out)
    given = None if secret_from is None else read_secret(secret_from)
    generates = given is None and (new_secret or out is not None)

    async def work(clients: CommandClients) -> int:
        admin, timeout = clients.admin, options.timeout_seconds
        before = await find_user(admin, name, timeout)
        secret, verifier = given, None
        if given is not None:
            known = before if options.credentials else None  # without TLS, there are no logins to preserve
            verifier = await passwords.verifier_for(given, known, clients.network, clients.endpoints)
        if generates:
            secret, verifier = passwords.generate_secret(before)
        writing: AbstractContextManager[None] = nullcontext()
        if out is not None:
            assert secret is not None and verifier is not None
            file = make_file(options.credentials, await _endpoints(options, clients), name, secret, verifier)
            writing = replacing_file(out, file, False, _warn)
        keep = secret is None and not no_secret
        rights: dict[str, Any] = {"reads": owned + reads, "writes": owned + writes, "admin": everything}
        with writing:
            await admin.set_user(name, **rights, verifier=verifier, keep_secret=keep, timeout=timeout)
        if before is not None and (lost := _lost_permissions(before, User(name, **rights))):
            _warn(f"{name} has only the rights given here, and no longer {shlex.join(lost)}")
        _print_secret(options, name, out, secret if generates else None)
        if not await passwords.wait_for_servers(admin, clients.network, clients.reactor, timeout):
            _warn("some servers may not know this change yet: check twisted-kv status")
        return ExitStatus.DONE

    return run_with_clients(options, work)


@user.command("edit")
@click.argument("name")
@click.option(
    "--rate",
    type=IntegerRange(0, RATE_MAX),
    metavar="N",
    help="Limit the user to N keys per second in each group; 4 KiB count as one more key. 0 removes the limit.",
)
@_application_options
@click.option("--reads", multiple=True, metavar="PREFIX", help="Allow reading keys with this prefix.")
@click.option("--writes", multiple=True, metavar="PREFIX", help="Allow writing keys with this prefix.")
@click.option("--remove-app", "removed_apps", multiple=True, metavar="APP", help="Revoke what --app grants.")
@click.option("--remove-reads", multiple=True, metavar="PREFIX", help="Revoke all read permissions under this prefix.")
@click.option(
    "--remove-writes", multiple=True, metavar="PREFIX", help="Revoke all write permissions under this prefix."
)
@pass_connection_options
def edit_user(
    options: ConnectionOptions,
    name: str,
    rate: int | None,
    apps: tuple[str, ...],
    redis_keys: tuple[str, ...],
    databases: tuple[int, ...],
    reads: tuple[str, ...],
    writes: tuple[str, ...],
    removed_apps: tuple[str, ...],
    remove_reads: tuple[str, ...],
    remove_writes: tuple[str, ...],
) -> int:
    """Change a user's rate limit or single permissions.

    The password and all other permissions are kept. Permissions are removed before others are added. The change also
    applies to running clients.

    \b
    twisted-kv user edit shop --rate 1000
    twisted-kv user edit shop --reads shared/ --remove-writes old/
    twisted-kv user edit shop --redis-db 2
    """
    added = _prefixes_of("--app", apps) + redis_prefixes(redis_keys, databases)
    removed = _prefixes_of("--remove-app", removed_apps)
    changes: dict[str, Any] = {"add_reads": added + reads, "add_writes": added + writes}
    changes |= {"remove_reads": removed + remove_reads, "remove_writes": removed + remove_writes}
    if rate is None and not any(changes.values()):
        raise click.UsageError("nothing to change: give --rate, or a permission to add or remove")

    async def work(clients: CommandClients) -> int:
        admin, timeout = clients.admin, options.timeout_seconds
        before = await find_user(admin, name, timeout)
        await admin.edit_user(name, **changes, rate=rate, timeout=timeout)
        if before is not None:
            for option, given, granted in (
                ("--remove-reads", remove_reads, before.reads),
                ("--remove-writes", remove_writes, before.writes),
            ):
                for prefix in [each for each in given if not any(had.startswith(each) for had in granted)]:
                    _warn(f"{shlex.join([option, prefix])}: {name} had no such permission")
        if not await passwords.wait_for_servers(admin, clients.network, clients.reactor, timeout):
            _warn("some servers may not know this change yet: check twisted-kv status")
        return ExitStatus.DONE

    return run_with_clients(options, work)


@user.command("rotate")
@click.argument("name")
@click.option(
    "--out",
    type=PathParameter(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Write a credentials file instead of printing the password. An existing file keeps its addresses, owner and "
    "mode.",
)
@click.option(
    "--grace",
    default=passwords.GRACE_SECONDS_DEFAULT,
    show_default=True,
    type=IntegerRange(0, GRACE_SECONDS_MAX),
    metavar="SECONDS",
    help="How long the old password stays valid.",
)
@pass_connection_options
def rotate_user(options: ConnectionOptions, name: str, out: Path | None, grace: int) -> int:
    """Change a user's password without an outage.

    Generates a new password, and keeps the permissions. The old password stays valid for the grace period. Running
    Clerks switch to the new one if you replace their credentials file before that ends.

    \b
    twisted-kv user rotate shop --out shop.toml
    twisted-kv user rotate web --grace 600 > web.secret
    """
    endpoints, replaced = ((), None) if out is None else read_replaced_file(out)

    async def work(clients: CommandClients) -> int:
        admin, timeout = clients.admin, options.timeout_seconds
        secret, verifier = passwords.generate_secret(await find_user(admin, name, timeout))
        writing: AbstractContextManager[None] = nullcontext()
        if out is not None:
            file = make_file(
                options.credentials, endpoints or await _endpoints(options, clients), name, secret, verifier
            )
            if replaced is not None and (replaced.user, replaced.label or file.label) != (file.user, file.label):
                raise CommandRefused(f"--out {out} belongs to another user or cluster; nothing was changed")
            writing = replacing_file(out, file, True, _warn)
        with writing:
            await passwords.rotate(admin, RotateSecret(name, verifier, grace), clients.reactor, timeout)
            # Without a grace period, running programs need the file immediately.
            if grace and not await passwords.wait_for_servers(admin, clients.network, clients.reactor, timeout):
                _warn("some servers may not know the new password yet: check twisted-kv status")
        _print_secret(options, name, out, secret)
        return ExitStatus.DONE

    return run_with_clients(options, work)


async def _endpoints(options: ConnectionOptions, clients: CommandClients) -> list[str]:
    """Return the endpoints of some hosts, or the controllers' endpoints if the cluster has no hosts."""
    return (await _hosts(options, clients))[:ENDPOINTS_MAX] or [*clients.admin.controllers]


async def _hosts(options: ConnectionOptions, clients: CommandClients) -> list[str]:
    """Return the endpoints of the active hosts, if the cluster has any."""
    admin = HostAdmin(clients.admin, clients.network, clients.reactor, options.timeout_seconds)
    with suppress(Unavailable):
        return [host.endpoint for host in (await admin.overview()).hosts if host.state == "active"]
    return []


def _print_secret(options: ConnectionOptions, name: str, out: Path | None, generated: str | None) -> None:
    if generated is not None and out is None:
        make_output_private()
    if options.as_json:
        render.write_json({"user": name, "secret": None if out else generated})
    elif out is not None or generated is not None:
        click.echo(out or generated)


def _warn(text: str) -> None:
    write_error(f"warning: {text}")


def _lost_permissions(before: User, after: User) -> list[str]:
    """Return the options for the permissions that a user has lost, fully or partly."""
    if after.admin or before.admin:
        return [] if after.admin else ["--admin"]
    kinds = ("--reads", before.reads, after.reads), ("--writes", before.writes, after.writes)
    return [word for option, old, new in kinds for each in old if not each.startswith(new) for word in (option, each)]


@user.command("remove")
@click.argument("name")
@pass_clients
async def remove_user(options: ConnectionOptions, clients: CommandClients, name: str) -> int:
    """Remove a user.

    \b
    twisted-kv user remove bob
    """
    before = await clients.admin.users(timeout=options.timeout_seconds)
    await clients.admin.remove_user(name, timeout=options.timeout_seconds)
    if all(each.name != name for each in before.users):
        write_error(f"warning: there was no user {name!r}")
    return ExitStatus.DONE


@user.command("list")
@pass_clients
async def list_users(options: ConnectionOptions, clients: CommandClients) -> int:
    """List all users and their permissions.

    Also shows rate limits and running grace periods. A server remembers the last use of an old password only until it
    restarts.

    \b
    twisted-kv user list --json
    """
    table = await clients.admin.users(timeout=options.timeout_seconds)
    ends = dict(sorted([(each.name, each.until) for each in table.previous if each.until > time.time()]))
    uses: dict[str, float] = {}
    if ends and options.credentials is not None:
        endpoints = await passwords.server_endpoints(clients.admin, options.timeout_seconds)
        endpoints = [*dict.fromkeys(endpoints + await _hosts(options, clients))]
        uses, silent = await passwords.find_old_password_uses(clients.network, endpoints)
        if silent:
            _warn(f"these servers did not report the use of old passwords: {', '.join(silent)}")
    rows = [_user_fields(each, table, ends, uses) for each in table.users]
    if options.as_json:
        render.write_json({"version": table.version, "users": rows})
    else:
        for each, row in zip(table.users, rows, strict=True):
            click.echo(f"{each.name}: {_permissions_text(each)}{_settings_text(row)}")
    return ExitStatus.DONE


@USERS.command()
@click.option(
    "--last", default=20, show_default=True, type=IntegerRange(1, 1000), help="Number of records, up to 1000."
)
@pass_clients
async def audit(options: ConnectionOptions, clients: CommandClients, last: int) -> int:
    """Show the changes made by administrators.

    Each record has the time, user, change, result, and the previous record's hash. Exits with 1 if a hash does not
    match.

    \b
    twisted-kv audit --last 100
    """
    answer = await clients.admin.audit(-last, last, timeout=options.timeout_seconds)
    broken = find_broken_record(answer.records)
    records = [parse_record(text) for text in answer.records]
    if options.as_json:
        render.write_json({"records": [msgspec.to_builtins(record) for record in records], "broken_at": broken})
    for record in () if options.as_json else records:
        click.echo(f"{record.number} {_time_text(record.at)} {record.caller or '-'}: {record.change}: {record.outcome}")
    if broken is not None:
        write_error(f"record {broken} does not have the hash of the one before it: the audit log was altered")
    return ExitStatus.DONE if broken is None else ExitStatus.NO


def _user_fields(user: User, table: Users, ends: Mapping[str, float], uses: Mapping[str, float]) -> dict[str, Any]:
    """Return a user's JSON. ``ends`` and ``uses`` have the end and the last use of each running grace period."""
    fields = {"name": user.name, "admin": user.admin, "reads": list(user.reads), "writes": list(user.writes)}
    if rate := table.rate_of(user.name):
        fields["rate"] = rate
    if user.name in ends:
        fields |= {"grace_until": ends[user.name], "old_password_used_at": uses.get(user.name)}
    return fields


def _settings_text(row: Mapping[str, Any]) -> str:
    text = f"; at most {row['rate']:,} keys per second in each group" if "rate" in row else ""
    if "grace_until" in row:
        used_at = row["old_password_used_at"]
        use = "no use recorded" if used_at is None else f"last used {_time_text(used_at)}"
        text += f"; old password valid until {_time_text(row['grace_until'])} ({use})"
    return text


def _time_text(unix_time: float) -> str:
    return datetime.fromtimestamp(unix_time, UTC).isoformat(" ", "seconds")


def _permissions_text(user: User) -> str:
    if user.admin:
        return "all rights"
    shown = [", ".join(map(repr, prefixes)) or "nothing" for prefixes in (user.reads, user.writes)]
    return f"reads {shown[0]}; writes {shown[1]}"
