"""Moves a large shard between two groups under load, and measures how long its keys are unavailable.

In some rounds, the leader of one of the groups is killed when half of the shard has been copied.
"""

import json
import signal
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import product
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.loads.shard_move import Move
from benchmarks.peers.measured_system import python
from benchmarks.shared.child_processes import Failed
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.our_cluster import Cluster
from benchmarks.shared.report import Table
from benchmarks.shared.trees import OWN, Tree, against_option, trees_of

SOURCE, TARGET = 100, 200
GIDS: Final = {"source": SOURCE, "target": TARGET}
DOWN_SECONDS: Final = 1.0
NO_KILL: Final = "none"
KEY_BYTES: Final = len("{t00}00000000")


@dataclass(frozen=True)
class Plan:
    """Parameters.

    Attributes:
        kills: for each round, the group whose leader is killed: NO_KILL, "source" or "target".
        rate: puts per second; 0: ``share`` of the highest rate.
    """

    kills: tuple[str, ...]
    keys: int
    value_bytes: int
    share: float
    quiet_seconds: float
    saturation_seconds: float
    rate: float = 0.0


@dataclass(frozen=True)
class Sample:
    """One round.

    Attributes:
        moved: result of the load (``loads.shard_move.Moved``).
        status: status of the shard when a leader was killed.
        rss: server → highest resident memory in bytes.
        version: the name of the tree.
    """

    killed: str
    moved: dict[str, Any]
    status: list[Any] = field(default_factory=list)
    rss: dict[str, int] = field(default_factory=dict)
    version: str = ""


def moving(measurement: Workspace, plan: Plan, killed: str, number: int, tree: Tree = OWN) -> Sample:
    """Run one round with a new cluster.

    Raises:
        Failed: a process failed.
    """
    cluster, children, status = Cluster([SOURCE, TARGET], tree=tree), measurement.children, []
    directory = measurement.servers / f"round-{number}"
    try:
        cluster.start(children, directory)
        cluster.join([SOURCE, TARGET])
        move = Move(
            cluster.endpoints(),
            (*cluster.servers(SOURCE), *cluster.servers(TARGET)),
            SOURCE,
            TARGET,
            plan.keys,
            plan.value_bytes,
            plan.share,
            plan.saturation_seconds,
            plan.quiet_seconds,
            plan.rate,
        )
        load = children.start_with_output(
            "load", tree.command(*python("benchmarks.loads.shard_move", move.as_argument()))
        )
        last = ""
        assert load.stdout is not None
        for line in load.stdout:
            last = line.decode(errors="replace").strip()
            if last == "half" and killed != NO_KILL:
                status = arriving(cluster.status())
                measurement.log(f"half of the shard is copied: {status}")
                restart_leader(measurement, cluster, directory, GIDS[killed])
        if children.wait("load", TIMEOUT_SECONDS) != 0:
            raise Failed(f"the load failed: {children.tail('load')}")
        children.check()
        rss = {name: peak_bytes(pid) for name, pid in children.pids().items()}
    finally:
        children.stop()
    return Sample(killed, json.loads(last), status, rss, tree.name)


def restart_leader(measurement: Workspace, cluster: Cluster, directory: Path, gid: int) -> None:
    """Kill the leader of a group, and start it again a little later."""
    leader = cluster.leader(gid)
    measurement.log(f"{leader} is killed")
    measurement.children.signal(leader, signal.SIGKILL)
    measurement.children.wait(leader, TIMEOUT_SECONDS)
    time.sleep(DOWN_SECONDS)
    measurement.children.start(leader, cluster.commands(directory)[leader])


def arriving(status: Any) -> list[Any]:
    """Return the unfinished copies reported by members of the target group."""
    return [copy for member in status["groups"].get(str(TARGET), ()) for copy in member.get("arriving", ())]


def peak_bytes(pid: int) -> int:
    """Return the highest resident memory of a process; 0 if unknown."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0
    return next((1024 * int(line.split()[1]) for line in lines if line.startswith("VmHWM:")), 0)


def table(samples: Sequence[Sample], megabytes: float) -> Table:
    """Return a table with a column for each round, for a shard of this size."""
    rows: list[tuple[str, list[str]]] = [
        ("puts per second (share of peak throughput)", [_rate(each.moved) for each in samples]),
        ("move duration, s", [f"{each.moved['move_seconds']:.1f}" for each in samples]),
        ("keys and values moved, MB/s", [f"{megabytes / each.moved['move_seconds']:.1f}" for each in samples]),
        ("moving shard: longest gap between responses, ms", [f"{each.moved['gap_ms']:.0f}" for each in samples]),
        ("moving shard: max latency, ms", [f"{each.moved['during']['moved']['max_ms']:.0f}" for each in samples]),
    ]
    for stream, title in (("source", "source group"), ("target", "destination group")):
        rows.append(
            (
                f"p99 of other keys, {title}: before → during the move, ms",
                [_p99(each.moved, stream) for each in samples],
            )
        )
    rows += [
        ("consistency check duration, s", [f"{each.moved['hash_seconds']:.1f}" for each in samples]),
        (
            "p99 of the destination group: before the move → during the check, ms",
            [_p99(each.moved, "target", "hashing") for each in samples],
        ),
        ("longest server pause, ms", [f"{max(each.moved['stalls_ms'].values()):.0f}" for each in samples]),
        ("peak server memory, MB", [f"{max(each.rss.values()) / 1e6:.0f}" for each in samples]),
        ("incorrect keys", [f"{each.moved['lost']} of {each.moved['checked']:,}" for each in samples]),
        ("incorrect appends", [f"{each.moved['appends_wrong']} of {each.moved['appends']:,}" for each in samples]),
        ("failed calls", [", ".join(f"{n} {k}" for k, n in each.moved["errors"].items()) or "0" for each in samples]),
    ]
    head = ("shard move", *(_heading(number, each) for number, each in enumerate(samples, 1)))
    return Table(head, [(title, *cells) for title, cells in rows])


def _heading(number: int, sample: Sample) -> str:
    version = f" ({sample.version})" if sample.version else ""
    killed = "" if sample.killed == NO_KILL else f", {sample.killed} leader killed"
    return f"round {number}{version}{killed}"


def _rate(moved: Any) -> str:
    return f"{moved['rate']:,.0f} ({moved['rate'] / moved['saturation']:.0%})"


def _p99(moved: Any, stream: str, phase: str = "during") -> str:
    return f"{moved['before'][stream]['p99_ms']:.1f} → {moved[phase][stream]['p99_ms']:.1f}"


@click.command()
@click.option(
    "--kill",
    "kills",
    multiple=True,
    type=click.Choice([NO_KILL, *GIDS]),
    help="Group whose leader is killed, a round each; default: all.",
)
@click.option("--keys", default=1_000_000, type=click.IntRange(1), help="Keys in the shard that moves.")
@click.option("--value", default=256, type=click.IntRange(24), help="Bytes of a value.")
@click.option(
    "--share", default=0.33, type=click.FloatRange(0, 1, min_open=True), help="Rate of puts, as a share of the highest."
)
@click.option("--quiet", default=10.0, type=click.FloatRange(1), help="Seconds of load before and after the move.")
@click.option("--saturation", default=5.0, type=click.FloatRange(1), help="Seconds for measuring the highest rate.")
@click.option("--rate", default=0.0, type=click.FloatRange(0), help="Puts per second, in place of --share.")
@against_option
@out_option
def command(
    kills: tuple[str, ...],
    keys: int,
    value: int,
    share: float,
    quiet: float,
    saturation: float,
    rate: float,
    against: Sequence[str],
    out: Path | None,
) -> int:
    """Move a large shard between two groups under load, and measure the effect.

    All rounds have the rate of puts of the first one. Results go to a directory: moving.txt, moving.md, moving.json,
    and the logs of all processes.
    """
    plan = Plan(kills or (NO_KILL, *GIDS), keys, value, share, quiet, saturation, rate)
    samples: list[Sample] = []

    def measure(measurement: Workspace) -> None:
        for number, (killed, tree) in enumerate(product(plan.kills, trees_of(against, measurement.servers)), 1):
            same_rate = replace(plan, rate=samples[0].moved["rate"]) if samples else plan
            samples.append(moving(measurement, same_rate, killed, number, tree))
            measurement.log(f"round {number}, {killed} killed: {samples[-1].moved['gap_ms']:.0f} ms")

    about = [
        f"a shard of {keys:,} values of {value} bytes moves while puts continue at a fixed rate, "
        "and the shard receives a third of the puts"
    ]

    def get_results() -> Results:
        facts = {"plan": asdict(plan), "rounds": [asdict(sample) for sample in samples]}
        return Results(about, [table(samples, keys * (KEY_BYTES + value) / 1e6)] if samples else [], facts)

    return run_measurement("moving", out, measure, get_results)
