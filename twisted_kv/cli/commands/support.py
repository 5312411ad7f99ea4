"""Help section "Support": archives for bug reports, and shell completion."""

import json
import os
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import click
import msgspec
from click.shell_completion import get_completion_class

from twisted_kv.cli import render
from twisted_kv.cli.command_clients import CommandClients, pass_clients
from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.command_runner import ExitStatus
from twisted_kv.cli.options import ConnectionOptions, PathParameter
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.common.status_fields import to_plain
from twisted_kv.errors import KVError, Overloaded, Unavailable
from twisted_kv.operations.admin import debug_bundle
from twisted_kv.operations.cluster_status import collector
from twisted_kv.operations.cluster_status import query as asking
from twisted_kv.operations.hosts.host_admin import HostAdmin

SUPPORT = cli.add_section("Support")


@SUPPORT.group()
def debug() -> None:
    """Collect information for a bug report.

    \b
    twisted-kv debug bundle report.tar.gz
    """


@debug.command("bundle")
@click.argument("file", type=PathParameter(dir_okay=False, path_type=Path), metavar="FILE.tar.gz")
@pass_clients
async def bundle_command(options: ConnectionOptions, clients: CommandClients, file: Path) -> int:
    """Create a debug bundle in a new FILE, for a bug report.

    The bundle contains the status, hosts, recent events, configurations and versions, but no keys, values or secrets.

    Its manifest lists what was included and omitted. The bundle is written even if no server responds.

    \b
    twisted-kv debug bundle report.tar.gz
    """
    report = await collector.StatusCollector(clients.network, clients.endpoints).collect()
    try:
        newest = await clients.admin.query(-1, timeout=options.timeout_seconds)
        first = max(0, newest.num + 1 - debug_bundle.CONFIGURATIONS_MAX)
        query = partial(clients.admin.query, timeout=options.timeout_seconds)
        history = [*await wait_for_all([query(num) for num in range(first, newest.num)]), newest]
    except Unavailable, Overloaded:
        history = None
    hosts = None
    if history is not None:
        with suppress(KVError):  # the bundle is useful without the hosts
            overview = await HostAdmin(
                clients.admin, clients.network, clients.reactor, options.timeout_seconds
            ).overview()
            hosts = msgspec.to_builtins(overview) if overview.hosts else None
    endpoints = dict.fromkeys(member.endpoint for members in report.all_groups.values() for member in members)
    events = await asking.query_events(clients.network, list(endpoints))
    taken_at = datetime.now(UTC).isoformat(timespec="seconds")
    given = {"controllers": list(options.controllers), "timeout": options.timeout}
    contents = debug_bundle.make_bundle(to_plain(report), history, events, given, os.environ, taken_at, hosts)
    debug_bundle.write(file, contents)
    if options.as_json:
        render.write_json(json.loads(contents["manifest.json"]))
    else:
        for line in debug_bundle.summary_lines(file, contents):
            render.write_line(line)
    return ExitStatus.DONE


@SUPPORT.command()
@click.argument("shell", type=click.Choice(("bash", "zsh", "fish")))
def completion(shell: str) -> int:
    """Print a shell completion script.

    \b
    twisted-kv completion bash > ~/.local/share/bash-completion/completions/twisted-kv
    twisted-kv completion zsh > ~/.zfunc/_twisted-kv
    twisted-kv completion fish > ~/.config/fish/completions/twisted-kv.fish
    """
    kind = get_completion_class(shell)
    assert kind is not None, "click supports these shells"
    script = kind(cli, {}, "twisted-kv", "_TWISTED_KV_COMPLETE")
    # Avoid source(), which starts bash to find out its version.
    render.write_line(script.source_template % script.source_vars())
    return ExitStatus.DONE
