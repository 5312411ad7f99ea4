"""Help section "Tests": the demo, the simulator, the model checker and the benchmark."""

import random
import time
from functools import partial
from pathlib import Path
from typing import Any

import click

from twisted_kv import Clerk, ControllerClerk
from twisted_kv._version import is_compiled
from twisted_kv.cli import bench, command_runner, render
from twisted_kv.cli import demo as tour
from twisted_kv.cli.command_clients import CommandClients, run_with_clients
from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.command_runner import ExitStatus, write_error
from twisted_kv.cli.options import ConnectionOptions, IntegerRange, NumberRange, PathParameter, pass_connection_options
from twisted_kv.common.constants import VALUE_BYTES_CEILING
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.local_cluster import MIXED
lazy from twisted_kv.cli import simulate
lazy from twisted_kv.simulation.cores.model_checker import run as explorer_run
lazy from twisted_kv.simulation.cores.model_checker.core_adapters import CORE_ADAPTERS

TESTS = cli.add_section("Tests")


@TESTS.command()
@click.option("--keep", is_flag=True, help="Leave the cluster running afterward, until Ctrl-C.")
@click.option(
    "--consensus",
    type=click.Choice(["raft", "paxos", MIXED]),
    default="raft",
    show_default=True,
    help="Consensus algorithm; mixed uses Raft for the controllers and one group, and Paxos for the rest.",
)
@click.option("--replicas", type=IntegerRange(2, 5), default=3, show_default=True, help="Servers per group, 2 to 5.")
def demo(keep: bool, consensus: str, replicas: int) -> int:
    """Start a local cluster and show what it can do.

    Creates a cluster on one host, loads sample texts, and adds more hosts. It then kills a host, which the cluster
    replaces automatically, and reads everything back. A client keeps writing throughout.

    \b
    twisted-kv demo
    twisted-kv demo --keep
    twisted-kv demo --consensus paxos
    twisted-kv demo --replicas 2
    """

    async def work(reactor: Any) -> int:
        await tour.demo(
            reactor,
            partial(Clerk, reactor=reactor),
            partial(ControllerClerk, reactor=reactor),
            render.write_line,
            render.progress_bar,
            keep,
            consensus,
            replicas,
        )
        return ExitStatus.DONE

    return command_runner.run(work)


@TESTS.command("simulate")
@click.option("--seeds", type=IntegerRange(1), help="Number of runs; 20 unless --minutes is given.")
@click.option("--from", "first", type=IntegerRange(0), metavar="SEED", help="First seed (default 1).")
@click.option("--new-seeds", is_flag=True, help="Start from a random seed, and print it.")
@click.option("--seed", type=IntegerRange(0), help="Run only this seed.")
@click.option(
    "--plan",
    metavar="NAME",
    help='Faults to simulate; "all" cycles through the plans. Append /paxos or /mixed for other consensus cores.  '
    "[default: everything]",
)
@click.option("--jobs", type=IntegerRange(1), help="Number of processes.  [default: one per CPU]")
@click.option("--minutes", type=NumberRange(0), help="Stop starting new runs after this long.")
@click.option("--trace", is_flag=True, help="Print every event of a single run.")
@click.option("--digests", is_flag=True, help="Print each run's digest, which is the same on all Python versions.")
@click.option(
    "--demand-rare",
    is_flag=True,
    help="Fail if a rare event never occurred; requires --plan all. Triples --seeds or --minutes if necessary.",
)
@click.option(
    "--campaign",
    type=PathParameter(dir_okay=False, path_type=Path),
    help="Record runs in this file, and resume from its last run.",
)
@click.option("--report", is_flag=True, help="Show the runs recorded in the campaign.")
def simulate_command(**options: Any) -> int:
    """Run one simulated cluster per seed, with random faults.

    Prints each violation with its seed and the command to replay it. Exits with 1 if there is a violation or the runs
    are inconclusive.

    \b
    twisted-kv simulate
    twisted-kv simulate --seeds 100 --plan all
    twisted-kv simulate --seeds 100 --plan crashes/paxos
    twisted-kv simulate --seed 7 --trace
    twisted-kv simulate --minutes 4 --new-seeds --plan all
    twisted-kv simulate --campaign runs.jsonl --seeds 10000 --plan all
    """
    return simulate.simulate(simulate.SimulateOptions(**options))


@TESTS.command("explore")
@click.option("--core", default="raft", show_default=True, help="Consensus core.")
@click.option("--plan", metavar="NAME", help="Run only this plan (default: all).")
@click.option("--budget", metavar="KIND=N,…", help="Limit for each kind of event, instead of a plan.")
@click.option("--depth", type=IntegerRange(0), help="Search breadth first, up to this many steps.")
@click.option("--minutes", type=NumberRange(0, min_open=True), help="Time limit for each plan.")
@click.option("--walks", type=IntegerRange(0), default=0, show_default=True, help="Number of random walks afterward.")
@click.option("--walk-depth", type=IntegerRange(1), default=100, show_default=True, help="Steps per random walk.")
@click.option("--seed", type=int, default=1, show_default=True, help="Seed for the random walks.")
def explore_command(
    core: str,
    plan: str | None,
    budget: str | None,
    depth: int | None,
    minutes: float | None,
    walks: int,
    walk_depth: int,
    seed: int,
) -> int:
    """Model-check Raft or Paxos on three simulated members.

    The network may drop, duplicate and delay messages. On a violation, prints the steps that lead to it and exits with
    1.

    \b
    twisted-kv explore --minutes 2
    twisted-kv explore --budget elections=2,crashes=1 --minutes 5
    """
    if is_compiled():
        raise CommandRefused("explore needs twisted-kv in pure Python: install it without TWISTED_KV_COMPILED")
    if core not in CORE_ADAPTERS:
        raise click.BadParameter(f"{core!r} is none of {', '.join(CORE_ADAPTERS)}", param_hint="--core")
    if plan is not None and plan not in explorer_run.PLANS:
        raise click.BadParameter(f"{plan!r} is none of {', '.join(explorer_run.PLANS)}", param_hint="--plan")
    plans = explorer_run.PLANS if plan is None else {plan: explorer_run.PLANS[plan]}
    if budget is not None:
        try:
            plans = {"budget": explorer_run.budgets_from(budget)}
        except ValueError as error:
            raise click.BadParameter(str(error), param_hint="--budget") from None
    seconds = None if minutes is None else minutes * 60
    clock = time.perf_counter
    return explorer_run.main(core, plans, depth, seconds, walks, walk_depth, seed, render.write_line, clock)


@TESTS.command("bench")
@click.option("--clients", type=IntegerRange(1, 100_000), default=64, show_default=True, help="Operations in flight.")
@click.option("--seconds", type=NumberRange(0, min_open=True), default=10.0, show_default=True, help="Duration.")
@click.option("--mix", default="50/50", show_default=True, metavar="GETS/PUTS", help="Ratio of operations.")
@click.option(
    "--value-bytes",
    type=IntegerRange(0, VALUE_BYTES_CEILING),
    default=256,
    show_default=True,
    help="Size of each value.",
)
@click.option(
    "--connections",
    type=IntegerRange(1, 10_000),
    default=1,
    show_default=True,
    help="Number of connections, shared by the clients.",
)
@pass_connection_options
def bench_command(
    options: ConnectionOptions, clients: int, seconds: float, mix: str, value_bytes: int, connections: int
) -> int:
    """Measure the throughput and latency of a running cluster.

    Each client waits for a response before sending its next request. The keys start with twisted-kv-bench/ and are
    deleted at the end, even after Ctrl-C. If some may remain, prints a warning and exits with 1.

    \b
    twisted-kv bench --clients 64 --seconds 10 --mix 90/10
    """
    try:
        load = bench.Workload(clients, seconds, bench.parse_mix(mix), value_bytes)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--mix") from None

    async def work(opened: CommandClients) -> int:
        clerks = [opened.new_clerk() for _ in range(connections)]
        warnings: list[str] = []
        try:
            result = await bench.bench(clerks, load, time.perf_counter, random.Random(), warnings.append)
        finally:
            for line in warnings:
                write_error(line)
        render.write_bench_result(result.as_json(), options.as_json)
        return ExitStatus.NO if warnings else ExitStatus.DONE

    return run_with_clients(options, work)
