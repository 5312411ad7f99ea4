"""Help section "Status": commands that show the state of clusters, servers and directories, and change nothing."""

import sys
import time
from contextlib import nullcontext
from functools import partial
from typing import Final

import click
from twisted.internet.defer import CancelledError

from twisted_kv.cli import render, top_view
from twisted_kv.cli.command_clients import CommandClients, pass_clients, run_with_clients
from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.command_runner import ExitStatus
from twisted_kv.cli.options import ConnectionOptions, NumberRange, pass_connection_options
from twisted_kv.client.batching.pending_calls import SECONDS_MAX
from twisted_kv.errors import Overloaded, Unavailable
from twisted_kv.operations.admin import explain_shard
from twisted_kv.operations.cluster_status import activity, collector, poll, top
from twisted_kv.operations.cluster_status.problems import Severity, worst_severity
from twisted_kv.operations.cluster_status.read_check import ReadKey
from twisted_kv.operations.cluster_status.report import ClusterReport

STATUS = cli.add_section("Status")

INTERVAL_SECONDS: Final = 2.0
INTERVAL = NumberRange(0.1, SECONDS_MAX)
"""The range of a polling interval. More frequent requests would slow the servers down."""


@STATUS.command()
@click.option(
    "--watch",
    "every",
    type=INTERVAL,
    is_flag=False,
    flag_value=INTERVAL_SECONDS,
    metavar="[SECONDS]",
    help=f"Repeat until Ctrl-C (default: every {INTERVAL_SECONDS:g} s).",
)
@click.option(
    "--check",
    is_flag=True,
    help="Exit with 4 if any keys or the controllers are unavailable, or 1 if another problem needs an administrator.",
)
@pass_connection_options
def status(options: ConnectionOptions, every: float | None, check: bool) -> int:
    """Show the status of every server, even without a quorum.

    Exits with 4 if no controller responds. With --check, also reads a key from every shard, and exits with 4 if a read
    fails, a group or the controllers have no leader or no working majority of voters, a group is full, or the
    controllers have lost a configuration. It exits with 1 if a repair is blocked. With --watch, the last update
    determines the exit status.

    \b
    twisted-kv status
    twisted-kv status --json
    twisted-kv status --watch 5
    twisted-kv status --check
    """

    def outcome(report: ClusterReport) -> ExitStatus:
        severity = worst_severity(report) if check else Severity.NOTICE
        if not report.controller or severity is Severity.OUTAGE:
            return ExitStatus.UNAVAILABLE
        return ExitStatus.NO if severity is Severity.BLOCKED else ExitStatus.DONE

    def reader(clients: CommandClients) -> ReadKey | None:
        return (lambda key: clients.clerk.get(key, timeout=options.timeout_seconds)) if check else None

    async def work(clients: CommandClients) -> int:
        report = await collector.cluster_status(
            clients.network, clients.reactor, clients.endpoints, options.timeout_seconds, reader(clients)
        )
        render.write_status(report, options.as_json)
        return outcome(report)

    async def work_on(clients: CommandClients) -> int:
        last = ExitStatus.DONE

        def show(sample: poll.StatusSample) -> None:
            nonlocal last
            render.write_next_status(sample.report, options.as_json)
            last = outcome(sample.report)

        try:
            statuses = collector.StatusCollector(clients.network, clients.endpoints, reader(clients))
            await poll.poll_status(statuses.collect, clients.reactor, every or 0, show)
        except CancelledError:
            if not check:
                raise
        return last

    return run_with_clients(options, work) if every is None else run_with_clients(options, work_on, endless=True)


@STATUS.command("top")
@click.option(
    "--sort", type=click.Choice(top.SORTS), default="group", show_default=True, help="Column to sort by, largest first."
)
@click.option(
    "--interval",
    type=INTERVAL,
    default=INTERVAL_SECONDS,
    show_default=True,
    metavar="SECONDS",
    help="Time between updates.",
)
@click.option("--once", is_flag=True, help="Print one frame and exit, after one interval to measure rates.")
@pass_connection_options
def top_command(options: ConnectionOptions, sort: str, interval: float, once: bool) -> int:
    """Show a live view of groups, hot keys, busy users and slow calls.

    Works without a quorum. Without a terminal, prints one frame per interval. "lag" is the number of committed entries
    not yet applied, "stall" is the longest unresponsive period in the last minute, and "pending" is the number of
    moving shards. Key and user rates are estimates for the last 10 seconds.

    \b
    twisted-kv top
    twisted-kv top --sort operations --interval 5
    twisted-kv top --once --json
    """

    latest: activity.Activity = {}

    async def work(clients: CommandClients) -> int:
        statuses = collector.StatusCollector(clients.network, clients.endpoints)

        async def collect() -> ClusterReport:
            report = await statuses.collect()
            latest.update(await activity.collect_activity(clients.network, report))
            return report

        if once:
            sample = await poll.poll_twice(collect, clients.reactor, interval)
            show_frame(sample, top_view.write_frame)
            found = sample.report.controller or any(sample.report.groups.values())
            return ExitStatus.DONE if found else ExitStatus.UNAVAILABLE
        with nullcontext(top_view.write_frame) if options.as_json else top_view.open_view() as show:
            await poll.poll_status(collect, clients.reactor, interval, lambda sample: show_frame(sample, show))
        return ExitStatus.DONE

    def show_frame(sample: poll.StatusSample, show: top_view.Show) -> None:
        frame = top.frame(sample, sort) | latest
        if options.as_json:
            render.write_json(frame)
            sys.stdout.flush()
        else:
            show(frame, render.lines_below_table(sample.report), time.strftime("%H:%M:%S"))

    return run_with_clients(options, work, endless=not once)


@STATUS.group()
def shard() -> None:
    """Show details of one shard.

    \b
    twisted-kv shard explain greeting
    """


@shard.command("explain")
@click.argument("key_or_num", metavar="KEY|NUM")
@click.option("--key", "is_key", is_flag=True, help="Treat the argument as a key, even if it is a number.")
@pass_clients
async def shard_explain(options: ConnectionOptions, clients: CommandClients, key_or_num: str, is_key: bool) -> int:
    """Show where a shard, or a key's shard, is stored.

    Lists its current and previous groups, and any pending steps.

    If the controllers have no quorum, shows what individual servers report.

    \b
    twisted-kv shard explain greeting
    twisted-kv shard explain 7
    twisted-kv shard explain --key 7 --json
    """
    try:
        newest = await clients.admin.query(-1, timeout=options.timeout_seconds)
    except Unavailable, Overloaded:
        newest = None
    report = await collector.StatusCollector(clients.network, clients.endpoints).collect()
    shards = len(newest.shards if newest is not None else report.config.shards)
    if not shards:
        raise Unavailable("no controller answered")
    about = explain_shard.parse_target(key_or_num, is_key, shards)
    past: list[explain_shard.Ownership] = []
    if newest is not None:
        query = partial(clients.admin.query, timeout=options.timeout_seconds)
        past = await explain_shard.find_owners(query, newest, about["shard"])
    num = None if newest is None else newest.num
    found = {**about, **explain_shard.explain_shard(about["shard"], num, past, report)}
    if options.as_json:
        render.write_json(found)
    else:
        for line in explain_shard.explanation_lines(found):
            render.write_line(line)
    return ExitStatus.DONE
