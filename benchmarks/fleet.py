"""Measures hundreds of client processes that start together, or keep running while hosts fail or restart.

The cluster has three hosts, two groups, TLS and authentication. A running process holds a lock, watches a prefix and
writes once a second (loads/fleet).
"""

import json
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any, Final

import click

from benchmarks.peers.measured_system import python
from benchmarks.shared.command_line import list_of
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from benchmarks.shared.machine import cpu_seconds_with_children
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.our_hosts import Hosts
from benchmarks.shared.report import Table
from benchmarks.shared.sample_statistics import Spread
from benchmarks.shared.trees import Tree, against_option, trees_of

OURS: Final = "twisted-kv"
LONE_STARTS: Final = 7
MEASURES: Final = {
    "started": ("successful first puts", 0),
    "start_seconds": ("time until the last one finishes, s", 1),
    "start_cpu_ms": ("client CPU time for the first put, ms", 0),
    "start_connections": ("connections for the first put", 1),
    "cores": ("server CPU, cores", 2),
    "lost_locks": ("lost locks", 0),
    "failed_calls": ("failed calls", 0),
    "unserved": ("processes that did not recover", 0),
    "longest_wait": ("longest wait, s", 1),
    "connections": ("connection attempts", 0),
    "requests": ("requests per second per process", 1),
}
"""Name → title and decimal places."""

Figures = dict[str, float]
Samples = Mapping[str, Mapping[str, Sequence[Figures]]]
"""Scenario → version → the rounds."""


@dataclass(frozen=True)
class Sizes:
    """The options of the same names."""

    running: int
    starting: int
    retrying: int
    seconds: float


class Round:
    """A cluster and its client processes, which the scenarios use one after the other."""

    def __init__(self, workspace: Workspace, tree: Tree, sizes: Sizes) -> None:
        self._children, self._sizes, self._load = workspace.children, sizes, f"{tree.prefix}fleet"
        self._hosts = Hosts(workspace, count=3, places=2, tree=tree)
        words = tree.command("env", self._hosts.add_user(), *python("benchmarks.loads.fleet"))
        self._children.start_dialogue(self._load, words)
        self._ask("begin", 1)  # until all groups know the user

    def idle(self) -> Figures:
        """Measure the servers without clients."""
        self._ask("begin", 0)
        return self._server_cpu(self._sizes.seconds / 4)

    def first_put(self) -> Figures:
        """Start processes one at a time."""
        self._ask("begin", 0)
        starts = [self._ask("start", 1, True) for _ in range(LONE_STARTS)]
        return {name: median(each[name] for each in starts) for name in ("start_cpu_ms", "start_connections")}

    def start(self) -> Figures:
        """Start processes together. Each makes one put with the default timeout."""
        self._ask("begin", 0)
        return self._ask("start", self._sizes.starting, False)

    def steady(self) -> Figures:
        """Measure the servers under the running processes."""
        self._ask("begin", self._sizes.running)
        return self._server_cpu(self._sizes.seconds) | self._ask("rate")

    def kill(self) -> Figures:
        """Kill the host with the most leaders."""
        name, figures = self._fail_host(signal.SIGKILL)
        self._start_again(name)
        return figures

    def freeze(self) -> Figures:
        """Freeze the host with the most leaders."""
        name, figures = self._fail_host(signal.SIGSTOP)
        self._children.signal(name, signal.SIGCONT)
        self._hosts.wait_until_serving(name)
        return figures

    def restart(self) -> Figures:
        """Restart one host after the other, as docs/operate/upgrade.md describes."""
        self._ask("begin", self._sizes.running)
        for address, name in self._hosts.addresses.items():
            self._hosts.run("host", "maintain", address)
            self._children.terminate(name)
            self._start_again(name)
            self._hosts.run("host", "maintain", address, "--end")
        return self._ask("end")

    def burst(self) -> Figures:
        """Start processes that retry their first put, beside the running ones."""
        self._ask("begin", self._sizes.running)
        return self._ask("start", self._sizes.retrying, True) | self._ask("end")

    def outage(self) -> Figures:
        """Kill two hosts for good. Only one process runs, so that a lack of CPU time does not limit its retries."""
        self._ask("begin", 1)
        for name in self._hosts.names[:2]:
            self._children.signal(name, signal.SIGKILL)
        time.sleep(self._sizes.seconds / 2)
        figures = self._ask("rate")
        self._children.signal(self._hosts.names[2], signal.SIGKILL)  # it would wait for the others when it stops
        return figures

    def _fail_host(self, signum: int) -> tuple[str, Figures]:
        def leaders(host: Any) -> tuple[int, int]:
            gids = [server["gid"] for server in host["servers"] if server["role"] == "leader"]
            return sum(gid != 0 for gid in gids), len(gids)

        self._ask("begin", self._sizes.running)
        host = max(self._hosts.run("host", "list")["hosts"], key=leaders)
        name = self._hosts.addresses[host["name"].partition(":")[0]]
        self._ask("begin", self._sizes.running)
        self._children.signal(name, signum)
        time.sleep(self._sizes.seconds)
        return name, self._ask("end")

    def _start_again(self, name: str) -> None:
        self._children.wait(name, TIMEOUT_SECONDS)
        self._children.start(name, self._hosts.commands[name])
        self._hosts.wait_until_serving(name)

    def _server_cpu(self, seconds: float) -> Figures:
        pids = [pid for name, pid in self._children.pids().items() if name in self._hosts.names]
        used, began = cpu_seconds_with_children(pids), time.monotonic()
        time.sleep(seconds)
        return {"cores": (cpu_seconds_with_children(pids) - used) / (time.monotonic() - began)}

    def _ask(self, *words: object) -> Figures:
        self._children.write_line(self._load, json.dumps(words))
        figures: Figures = json.loads(self._children.read_line(self._load))
        return figures


SCENARIOS: Final[dict[str, tuple[str, Callable[[Round], Figures]]]] = {
    "first-put": ("one process starts", Round.first_put),
    "idle": ("no clients", Round.idle),
    "start": ("{starting} start together", Round.start),
    "steady": ("{running} running", Round.steady),
    "kill": ("{running} running, a host is killed", Round.kill),
    "freeze": ("{running} running, a host is frozen", Round.freeze),
    "restart": ("{running} running, rolling restart", Round.restart),
    "burst": ("{running} running, {retrying} more start (with retries)", Round.burst),
    "outage": ("1 running, no group has a leader", Round.outage),
}
"""Name → title and method. They always run in this order, in which the running processes have to start only once."""


def table_of(samples: Samples, sizes: Sizes) -> Table:
    """Return a line for each measure and a column for each version: the median, and the range if the rounds differ."""

    def cell(values: Sequence[float], places: int) -> str:
        return f"{Spread.of(values):,.{places}f}" if values else ""

    versions, lines = [*next(iter(samples.values()), {})], []
    for (scenario, rounds), (name, (title, places)) in product(samples.items(), MEASURES.items()):
        columns = [[each[name] for each in rounds.get(version, ()) if name in each] for version in versions]
        if any(map(any, columns)) if name == "unserved" else any(columns):
            heading = SCENARIOS[scenario][0].format_map(vars(sizes))
            lines.append((f"{heading}: {title}", *[cell(values, places) for values in columns]))
    return Table(("client processes", *versions), lines)


@click.command()
@click.option("--scenarios", default=",".join(SCENARIOS), callback=list_of([*SCENARIOS]), help="What to measure.")
@click.option("--running", default=150, type=click.IntRange(1), help="Processes that hold a lock, watch and write.")
@click.option("--starting", default=100, type=click.IntRange(1), help="New processes in the scenario start.")
@click.option("--retrying", default=300, type=click.IntRange(1), help="New processes in the scenario burst.")
@click.option(
    "--seconds", default=12.0, type=click.FloatRange(0), help="Duration of a host failure. Locks expire after 10 s."
)
@click.option("--rounds", default=1, type=click.IntRange(1), help="Interleaved runs of each version.")
@against_option
@out_option
def command(
    scenarios: Sequence[str],
    running: int,
    starting: int,
    retrying: int,
    seconds: float,
    rounds: int,
    against: Sequence[str],
    out: Path | None,
) -> int:
    """Measure many forked client processes: their start, their cost to the servers, and host failures.

    Each version gets a new cluster in each round. Results go to a directory: fleet.txt, fleet.md, fleet.json, and the
    logs of all processes.
    """
    sizes = Sizes(running, starting, retrying, seconds)
    samples: dict[str, dict[str, list[Figures]]] = defaultdict(lambda: defaultdict(list))

    def measure(workspace: Workspace) -> None:
        for number, tree in product(range(1, rounds + 1), trees_of(against, workspace.servers)):
            current = Round(workspace, replace(tree, prefix=f"round-{number}-{tree.prefix}"), sizes)
            for name, (_, run) in SCENARIOS.items():
                if name in scenarios:
                    figures = run(current)
                    samples[name][tree.name or OURS].append(figures)
                    shown = ", ".join(f"{key} {round(value, 2):g}" for key, value in figures.items())
                    workspace.log(f"round {number}, {tree.name or OURS}, {name}: {shown}")
            workspace.children.stop()

    about = ["three hosts with two groups, TLS and authentication; each forked process has its own blocking Clerk"]
    return run_measurement("fleet", out, measure, lambda: Results(about, [table_of(samples, sizes)], samples))
