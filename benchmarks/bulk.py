"""Measures bulk reads and writes, backup, restore and shard moves on three hosts with TLS."""

import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import click

from benchmarks.loads.bulk import write_file
from benchmarks.neighbours import Sample, measure_row, moving_shards, start_clients, start_etcd_members, tables_of
from benchmarks.peers.etcd import find_server
from benchmarks.peers.measured_system import python
from benchmarks.shared.child_processes import Failed
from benchmarks.shared.command_line import list_of
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.our_hosts import Hosts
from benchmarks.shared.trees import Tree, against_option, trees_of

ROWS: Final = {
    "nothing": "idle",
    "put_many": "`put_many`",
    "get_many": "`get_many`",
    "backup": "`backup`",
    "dump": "`dump`",
    "move": "moving half the shards",
    "load": "`load`",
    "restore": "`restore`",
    "delete_many": "`delete_many`",
}

Steps = Iterator[tuple[str, Callable[[], object]]]
"""Yields each row with its work. What happens between them is not measured."""


def our_steps(tree: Tree, workspace: Workspace, rows: Sequence[str], keys: int, values: str) -> Steps:
    """Yield the rows of twisted-kv. ``load`` and ``restore`` each get a new cluster."""
    children, file, backup = workspace.children, *[str(workspace.servers / f"{tree.prefix}{name}") for name in "fb"]

    def start(name: str) -> tuple[Hosts, dict[str, Callable[[], object]]]:
        children.stop()
        (place := workspace.servers / f"{tree.prefix}{name}").mkdir()
        hosts = Hosts(Workspace(place, children), count=3, places=1, tree=tree)
        words = ["env", hosts.add_user(), *python("benchmarks.loads.bulk", values, "ours")]
        sizes = dict.fromkeys(("put_many", "get_many", "delete_many"), keys)
        return hosts, start_clients(children, lambda role: tree.command(*words, role), sizes)

    hosts, calls = start("first")
    yield "nothing", partial(time.sleep, 3)
    yield "put_many", calls["put_many"]
    yield "get_many", calls["get_many"]
    yield "backup", partial(hosts.run, "backup", backup)
    yield "dump", partial(hosts.run, "dump", file)
    if "move" in rows:
        begin_move, end_move = moving_shards(hosts, children)
        begin_move()
        yield "move", end_move
    if "load" in rows:
        write_file(Path(file), keys, values)
        hosts, _ = start("loaded")
        yield "load", partial(hosts.run, "load", file)
    if "restore" in rows:
        hosts, calls = start("restored")
        yield "restore", partial(hosts.run, "restore", "--merge", backup)
        yield "delete_many", calls["delete_many"]


def etcd_steps(workspace: Workspace, rows: Sequence[str], keys: int, values: str) -> Steps:
    """Yield what etcd has of these rows. Its backup is a copy of one file, and it restores one stopped member."""
    if not Path(etcdctl := f"{find_server()}ctl").exists():
        raise Failed(f"{etcdctl} is missing: apt-get install etcd-client")
    port, snapshot = start_etcd_members(workspace), workspace.servers / "snapshot"
    words = python("benchmarks.loads.bulk", values, port)
    calls = start_clients(workspace.children, lambda role: [*words, role], {"put_many": keys})
    run = partial(subprocess.run, check=True, capture_output=True)
    yield "nothing", partial(time.sleep, 3)
    yield "put_many", calls["put_many"]
    yield "backup", partial(run, [etcdctl, f"--endpoints=127.0.0.1:{port}", "snapshot", "save", snapshot])
    yield "restore", partial(run, [etcdctl, "snapshot", "restore", snapshot, f"--data-dir={snapshot}.restored"])


@click.command()
@click.option("--keys", default=1_000_000, type=click.IntRange(1), help="Number of keys.")
@click.option("--value-bytes", default=256, type=click.IntRange(2), help="Size of each value.")
@click.option("--binary", is_flag=True, help="The values are bytes, and not text.")
@click.option(
    "--rows",
    default=",".join(ROWS),
    callback=list_of([*ROWS]),
    help="All but load need put_many; restore needs backup, and delete_many needs restore.",
)
@click.option("--pause", default=4.0, type=click.FloatRange(0), help="Seconds before each row, for checkpoints.")
@click.option("--rounds", default=1, type=click.IntRange(1), help="How often the systems take turns.")
@click.option("--etcd/--no-etcd", default=True, help="Whether etcd takes part, without TLS.")
@against_option
@out_option
def command(
    keys: int,
    value_bytes: int,
    binary: bool,
    rows: Sequence[str],
    pause: float,
    rounds: int,
    etcd: bool,
    against: Sequence[str],
    out: Path | None,
) -> int:
    """Measure calls and commands on many keys, beside a light client; it needs Linux and the extras tls and bench.

    Results go to a directory: bulk.txt, bulk.md, bulk.json, and the logs of all processes.
    """
    values = f"{'bytes' if binary else 'text'}:{value_bytes}"
    samples: dict[str, dict[str, list[Sample]]] = defaultdict(partial(defaultdict, list))

    def measure(workspace: Workspace) -> None:
        systems: dict[str, Callable[..., Steps]] = {
            tree.name or "twisted-kv": partial(our_steps, tree) for tree in trees_of(against, workspace.servers)
        }
        for number in range(rounds):
            own = Workspace(workspace.servers / f"round-{number}", workspace.children)
            own.servers.mkdir()
            for name, steps in (systems | ({"etcd": etcd_steps} if etcd else {})).items():
                for row, work in steps(own, rows, keys, values):
                    if row in rows:
                        time.sleep(0 if row == "move" else pause)
                        samples[name][row].append(sample := measure_row(workspace.children, work))
                        workspace.log(f"{name}, {row}: {' '.join([f'{figure:.1f}' for figure in sample])}")
                workspace.children.stop()

    about = [
        f"three hosts with TLS; {keys:,} keys with {value_bytes:,}-byte values; "
        "a light client issues 100 calls per second"
    ]
    return run_measurement("bulk", out, measure, lambda: Results(about, tables_of(samples, ROWS)[::-1], samples))
