"""Help section "Quotas": the commands that limit the memory of applications and caches."""

from collections.abc import Awaitable, Callable
from functools import partial

import click
import msgspec

from twisted_kv.cli import render
from twisted_kv.cli.command_clients import CommandClients, pass_clients, run_with_clients
from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.command_runner import ExitStatus, ask_for, write_error
from twisted_kv.cli.options import ConnectionOptions, IntegerRange, pass_connection_options
from twisted_kv.client.controller_clerk import group_loads
from twisted_kv.common.constants import REDIS_PREFIXES
from twisted_kv.errors import BadRequest, CommandRefused
from twisted_kv.operations.admin import passwords
from twisted_kv.operations.admin.app_permissions import REDIS_CHANNELS, app_prefixes, redis_prefixes
from twisted_kv.operations.admin.prefix_usage import Size, measure_usage
from twisted_kv.operations.admin.quota_changes import predict_evictions
from twisted_kv.operations.cluster_status.quotas import format_size, quota_line
from twisted_kv.settings.option_values import read_size
from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.controller.quota_changes import apply_quota_change
from twisted_kv.state_machine.quotas import Quota, RemoveQuota, SetQuota

QUOTAS = cli.add_section("Quotas")
_YES = click.option("--yes", is_flag=True, help="Do not prompt before keys are evicted.")


@QUOTAS.group()
def quota() -> None:
    """Limit the memory of applications and caches.

    \b
    twisted-kv quota set shop --app shop --memory 2G
    twisted-kv quota list
    """


@quota.command("set")
@click.argument("name")
@click.option(
    "--app", "apps", multiple=True, metavar="APP", help="Count the keys under APP/, and its queues and locks."
)
@click.option("--prefix", "prefixes", multiple=True, metavar="PREFIX", help="Count the keys with this prefix.")
@click.option(
    "--redis-prefix", "redis_keys", multiple=True, metavar="PREFIX", help="Count these Redis keys in database 0."
)
@click.option(
    "--redis-db",
    "databases",
    multiple=True,
    type=IntegerRange(0, len(REDIS_PREFIXES) - 1),
    metavar="N",
    help="Count all keys in this Redis database.",
)
@click.option("--memory", required=True, metavar="SIZE", help="The limit for the whole cluster, such as 512M or 4G.")
@click.option("--evict", is_flag=True, help="Delete the least valuable keys instead of rejecting writes.")
@_YES
@pass_connection_options
def set_quota(
    options: ConnectionOptions,
    name: str,
    apps: tuple[str, ...],
    prefixes: tuple[str, ...],
    redis_keys: tuple[str, ...],
    databases: tuple[int, ...],
    memory: str,
    evict: bool,
    yes: bool,
) -> int:
    """Create or replace a quota, or change its size.

    If keys are named, the quota gets only the settings given here. Otherwise, an existing quota keeps its keys, and a
    cache stays a cache. A key counts against the quota with the longest matching prefix, with the memory that 'usage'
    shows. If the change would evict keys immediately, the command prompts first.

    With --evict, keys are also evicted when their group is short of memory or disk space. A Clerk's locks, jobs and
    keys with a lease are never evicted. Any Redis key can be, so give a Redis cache a prefix or database of its own.

    \b
    twisted-kv quota set shop --app shop --memory 2G
    twisted-kv quota set pages --prefix shop/cache/ --memory 500M --evict
    twisted-kv quota set pages --memory 1G
    twisted-kv quota set views --redis-prefix cache: --memory 1G --evict
    """
    try:
        size = read_size(memory)
    except ValueError as error:
        raise click.UsageError(f"--memory {error}") from None
    try:
        counted = [*prefixes, *[prefix for app in apps for prefix in app_prefixes(app)]]
    except BadRequest as error:
        raise click.UsageError(f"--app {error.text}") from None
    counted += [prefix for prefix in redis_prefixes(redis_keys, databases) if not prefix.startswith(REDIS_CHANNELS)]

    async def work(clients: CommandClients) -> int:
        admin, timeout = clients.admin, options.timeout_seconds
        new = Quota(name, (*sorted({*counted}),), size, evict)
        if not counted:
            old = next((each for each in (await admin.users(timeout=timeout)).quotas if each.name == name), None)
            if old is None:
                raise BadRequest("name the quota's keys with --app, --prefix, --redis-prefix or --redis-db")
            new = Quota(name, old.prefixes, size, evict or old.evict)
        send = partial(admin.set_quota, name, new.prefixes, memory=size, evict=new.evict, timeout=timeout)
        return await _change(options, clients, SetQuota(new), send, yes)

    return run_with_clients(options, work)


@quota.command("remove")
@click.argument("name")
@_YES
@pass_clients
async def remove_quota(options: ConnectionOptions, clients: CommandClients, name: str, yes: bool) -> int:
    """Remove a quota, and keep its keys.

    They then count against any quota with a shorter prefix. If that quota would evict keys immediately, the command
    prompts first.

    \b
    twisted-kv quota remove shop
    """
    send = partial(clients.admin.remove_quota, name, timeout=options.timeout_seconds)
    return await _change(options, clients, RemoveQuota(name), send, yes)


async def _change(
    options: ConnectionOptions,
    clients: CommandClients,
    change: SetQuota | RemoveQuota,
    send: Callable[[], Awaitable[object]],
    is_confirmed: bool,
) -> int:
    admin, timeout = clients.admin, options.timeout_seconds
    before = await admin.users(timeout=timeout)
    after = apply_quota_change(before, change)
    if isinstance(after, ErrorOutcome):
        raise BadRequest(after.text)
    if isinstance(change, RemoveQuota) and after is before:
        write_error(f"warning: there was no quota {change.name!r}")
        return ExitStatus.DONE

    async def measure(prefix: str) -> Size:
        return (await measure_usage(clients.clerk.router, prefix, 1, timeout, lambda *_: None)).total

    loads = await group_loads(admin, timeout) if any(each.evict for each in after.quotas) else []
    evictions = [each for each in await predict_evictions(before.quotas, after.quotas, loads, measure) if each[1].keys]
    for cache, size, evicted in evictions:
        keys = f"{size.keys:,} keys ({format_size(size.memory)}) under {', '.join(map(repr, cache.prefixes))}"
        now = f"this deletes about {format_size(evicted)} of them now" if evicted else "none is deleted now"
        write_error(f"quota {cache.name} may evict {keys}; {now}")
    if any(each.memory for each in evictions) and not (is_confirmed or ask_for("evict", "to continue")):
        raise CommandRefused("nothing was changed; --yes skips this prompt")
    await send()
    caches = {each.name for each in before.quotas if each.evict}
    for name in [each.name for each in after.quotas if each.name in caches and not each.evict]:
        write_error(
            f"warning: quota {name} is no longer a cache, and rejects writes at its limit; "
            "add --evict to evict keys instead"
        )
    if not await passwords.wait_for_servers(admin, clients.network, clients.reactor, timeout):
        write_error("warning: some servers may not know this change yet: check twisted-kv status")
    return ExitStatus.DONE


@quota.command("list")
@pass_clients
async def list_quotas(options: ConnectionOptions, clients: CommandClients) -> int:
    """List all quotas with their usage.

    The rejected writes and evicted keys are counted since the groups' leaders started.

    \b
    twisted-kv quota list --json
    """
    quotas = await clients.admin.quotas(timeout=options.timeout_seconds)
    if options.as_json:
        render.write_json({"quotas": msgspec.to_builtins(quotas)})
    for each in () if options.as_json else quotas:
        render.write_line(f"{quota_line(each)}; {'caches' if each.evict else 'counts'} {_listed(each.prefixes)}")
    return ExitStatus.DONE


def _listed(prefixes: tuple[str, ...]) -> str:
    return ", ".join(map(repr, prefixes))
