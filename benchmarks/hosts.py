"""Measures the idle supervisors of four hosts with TLS, then directs all load at four shards in one group."""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from typing import Final

import click

from benchmarks.shared.child_processes import Failed
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from benchmarks.shared.machine import cpu_seconds_of
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.our_hosts import Hosts
from benchmarks.shared.report import Table
from twisted_kv.blocking import Clerk
from twisted_kv.settings.host_access import read_access
from twisted_kv.state_machine.key_shards import shard_of

HOSTS: Final = 4
HOT_SHARDS: Final = 4
BALANCE_SECONDS: Final = 10
WINDOW_SECONDS: Final = 3.0
SECONDS_MAX: Final = 180.0


def writes(hosts: Hosts) -> Counter[str]:
    """Return gid → the writes that the group has executed; all members count them."""
    return Counter({gid: members[0]["writes"] for gid, members in hosts.run("status")["groups"].items()})


def busiest_share(hosts: Hosts, write: Callable[[], object]) -> float:
    """Write for a while. Return the writes of the busiest group as a multiple of the mean."""
    before, until = writes(hosts), time.monotonic() + WINDOW_SECONDS
    while time.monotonic() < until:
        write()
    executed = writes(hosts) - before
    return max(executed.values()) / (executed.total() / HOSTS)


def keys_in(shards: Sequence[int], number_of_shards: int) -> list[str]:
    """Return a key of each shard."""
    return [next(key for key in map(str, count()) if shard_of(key, number_of_shards) == shard) for shard in shards]


@click.command()
@click.option("--replicas", default=3, type=click.IntRange(1, HOSTS))
@click.option("--idle", default=15.0, type=click.FloatRange(1), help="Seconds for which the supervisors are measured.")
@out_option
def command(replicas: int, idle: float, out: Path | None) -> int:
    """Measure a cluster of four hosts with TLS; it needs Linux and the extra tls.

    Results go to a directory: hosts.txt, hosts.md, hosts.json, and the logs of all processes.
    """
    rows: list[tuple[str, str]] = []

    def measure(workspace: Workspace) -> None:
        begun, settings = time.monotonic(), [f"--replicas={replicas}", f"--balance-after={BALANCE_SECONDS}"]
        hosts = Hosts(workspace, HOSTS, replicas, settings)  # so there are as many groups as hosts
        rows.append(("from the first start until all servers are in place, s", f"{time.monotonic() - begun:.0f}"))

        pids = workspace.children.pids().values()
        before = [*map(cpu_seconds_of, pids)]
        time.sleep(idle)
        most = max(cpu_seconds_of(pid) - earlier for pid, earlier in zip(pids, before, strict=True))
        rows.append(("CPU time of the busiest idle supervisor, % of a core", f"{100 * most / idle:.1f}"))

        first = hosts.run("query")
        owners = first["shards"]
        hot = [shard for shard, gid in enumerate(owners) if gid == owners[0]][:HOT_SHARDS]
        values, (endpoints, credentials) = dict.fromkeys(keys_in(hot, len(owners)), "x"), read_access(hosts.data)
        with Clerk(endpoints, credentials=credentials, timeout=TIMEOUT_SECONDS) as clerk:
            begun = time.monotonic()
            shares: list[float] = []
            # Until the share has stayed the same for longer than the cluster waits before an exchange.
            while len(shares) < 5 or max(shares[-5:]) - min(shares[-5:]) > 0.05 or shares[-1] == shares[0]:
                if time.monotonic() > begun + SECONDS_MAX:
                    raise Failed(f"the load has not come to rest: {shares}")
                shares.append(busiest_share(hosts, lambda: clerk.put_many(values)))
        rows.append(("all load on four shards of one group: busiest group ÷ mean, at first", f"{shares[0]:.2f}"))
        rows.append(("the same at the end", f"{shares[-1]:.2f}"))
        rows.append(("exchanges of shards", str(hosts.run("query")["num"] - first["num"])))

    about = [f"{HOSTS} hosts with TLS run {HOSTS} groups with {replicas} replicas each"]
    return run_measurement("hosts", out, measure, lambda: Results(about, [Table(("", "hosts"), rows)], rows))
