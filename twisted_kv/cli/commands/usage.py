"""Help section "Data": the command that shows which prefixes and keys use the most memory."""

import re
from contextlib import suppress
from typing import Any, Final

import click
import msgspec

from twisted_kv.cli import render
from twisted_kv.cli.command_clients import CommandClients, pass_clients
from twisted_kv.cli.command_runner import ExitStatus, write_error
from twisted_kv.cli.commands.data import DATA
from twisted_kv.cli.options import ConnectionOptions, IntegerRange
from twisted_kv.client.quota_usage import QuotaStatus
from twisted_kv.errors import KVError
from twisted_kv.operations.admin.prefix_usage import Size, UsageReport, measure_usage
from twisted_kv.operations.cluster_status.collector import StatusCollector
from twisted_kv.operations.cluster_status.quotas import format_size, quota_line
from twisted_kv.operations.cluster_status.throttled_users import ThrottledUser, throttled_users

_OWNERS: Final = {
    r"redis:": "Redis database 0",
    r"\{redis:([0-9]+)\}": r"Redis database \1",
    r"\{redis:[a-z]+\}": "Redis listeners",
    r"\{etcd:[^}]*\}": "etcd space",
    r"\{etcd-listeners\}.*": "etcd listeners",
}
"""Descriptions of the prefixes that the store adds to keys, by pattern."""


@DATA.command()
@click.argument("prefix", default="")
@click.option("--limit", type=IntegerRange(1, 1000), default=10, help="Number of prefixes and keys (default 10).")
@pass_clients
async def usage(options: ConnectionOptions, clients: CommandClients, prefix: str, limit: int) -> int:
    """Show the largest prefixes and keys, like du.

    Groups the keys that start with PREFIX by the next / or :. Pass one of the listed prefixes to look inside it.
    'bytes' is the size of the names and values, and 'memory' adds the estimated overhead of each key. A large Redis
    collection is stored as many keys, but appears once among the largest keys.

    Only keys that you may read are counted, and no values are transferred. The result is not a point-in-time snapshot.
    Administrators also see the quotas, and which users are throttled.

    \b
    twisted-kv usage
    twisted-kv usage queue/
    twisted-kv usage --limit 50 redis:cache:
    """
    with render.progress_bar("measuring keys", None) as on_progress:
        report = await measure_usage(clients.clerk.router, prefix, limit, options.timeout_seconds, on_progress)
    if report.is_restricted:
        write_error("only the keys that this user may read are counted")
    throttled = [] if report.is_restricted else await _find_throttled(options, clients)
    quotas = [] if report.is_restricted else await _find_quotas(options, clients)
    if options.as_json:
        users = {"throttled": [each._asdict() for each in throttled]} if throttled else {}
        render.write_json(
            _json_report(prefix, report) | users | ({"quotas": msgspec.to_builtins(quotas)} if quotas else {})
        )
    else:
        render.write_line("\n".join(_report_lines(report)))
        if quotas or throttled:
            render.write_line("\n".join(["", *map(quota_line, quotas), *map(ThrottledUser.describe, throttled)]))
    return ExitStatus.DONE


async def _find_quotas(options: ConnectionOptions, clients: CommandClients) -> list[QuotaStatus]:
    """Return the quotas, or an empty list if the caller is not an administrator."""
    with suppress(KVError):
        return await clients.admin.quotas(timeout=options.timeout_seconds)
    return []


async def _find_throttled(options: ConnectionOptions, clients: CommandClients) -> list[ThrottledUser]:
    """Return the throttled users, or an empty list if the caller is not an administrator."""
    with suppress(KVError):
        if options.credentials is not None and (await clients.admin.users(timeout=options.timeout_seconds)).rates:
            return throttled_users(await StatusCollector(clients.network, clients.endpoints).collect())
    return []


def _json_report(prefix: str, report: UsageReport) -> dict[str, Any]:
    def fields(name: str, size: Size) -> dict[str, Any]:
        return {"prefix": name, **size._asdict(), "memory": size.memory}

    return fields(prefix, report.total) | {
        "prefix_count": report.prefix_count,
        "prefixes": [fields(*each) for each in report.prefixes.items()],
        "largest_keys": [{"key": key, "bytes": size} for key, size in report.largest_keys.items()],
    }


def _report_lines(report: UsageReport) -> list[str]:
    """Return plain lines rather than a drawn table, which would truncate the names that the user has to copy."""
    rows = [(_describe(prefix), size) for prefix, size in report.prefixes.items()]
    if rows and report.other.keys:
        cut = f"; showing {len(rows)} of {report.prefix_count:,} prefixes" if report.prefix_count > len(rows) else ""
        rows.append((f"(other keys{cut})", report.other))
    lines = [f"{'memory':>10}  {'bytes':>10}  {'keys':>11}  prefix"]
    for name, size in [*rows, ("(total)", report.total)]:
        lines.append(f"{format_size(size.memory):>10}  {format_size(size.bytes):>10}  {size.keys:>11,}  {name}")
    if report.largest_keys:
        lines += ["", f"{'bytes':>10}  largest keys"]
        lines += [f"{format_size(size):>10}  {render.one_line(key)}" for key, size in report.largest_keys.items()]
    return lines


def _describe(prefix: str) -> str:
    notes = [f"  ({found.expand(text)})" for form, text in _OWNERS.items() if (found := re.fullmatch(form, prefix))]
    return render.one_line(prefix) + "".join(notes)
