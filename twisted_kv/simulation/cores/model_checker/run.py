"""Runs ``twisted-kv explore``: the plans, the output and the exit status.

A plan limits the number of events so that all states can be visited, mostly within a minute. Without a plan, all of
them run.
"""

from collections.abc import Callable, Mapping
from random import Random
from typing import Final

from twisted_kv.simulation.cores.model_checker.core_adapters import CORE_ADAPTERS
from twisted_kv.simulation.cores.model_checker.engine import Layer, Path, exhaust, explore, walk
from twisted_kv.simulation.cores.model_checker.model import ClusterModel
from twisted_kv.simulation.cores.model_checker.reactions import EVENT_KINDS

PLANS: Final[Mapping[str, Mapping[str, int]]] = {
    "silences": {"elections": 1, "silences": 1, "unreachables": 1},
    "stalls": {"elections": 1, "crashes": 1, "stalls": 1},
    "crashes": {"elections": 2, "crashes": 1},
    "reads": {"elections": 1, "proposals": 1, "reads": 1},
    "snapshots": {"elections": 1, "proposals": 1, "compactions": 1, "crashes": 1},
    "transfers": {"elections": 1, "proposals": 1, "transfers": 1},
    "proposals": {"elections": 2, "proposals": 1},
    "elections": {"elections": 3},
    "additions": {"elections": 2, "additions": 1},
    "removals": {"elections": 1, "removals": 1},
    "wipes": {"elections": 1, "removals": 1, "wipes": 1, "interruptions": 1},
    "replacements": {"campaigns": 3, "removals": 1, "wipes": 1, "learners": 2, "additions": 1, "interruptions": 1},
    "returns": {"elections": 1, "learners": 1, "additions": 1, "interruptions": 1, "recoveries": 1},
    "pairs": {"elections": 2, "proposals": 1, "departures": 2, "crashes": 1},
    "pair-reads": {"elections": 2, "proposals": 1, "departures": 1, "reads": 1},
    "spares": {"elections": 2, "departures": 1, "additions": 1},
    "recoveries": {"elections": 1, "proposals": 1, "interruptions": 1, "recoveries": 1},
    "snapshot-recoveries": {"elections": 1, "compactions": 1, "interruptions": 1, "recoveries": 1},
    "removal-recoveries": {"elections": 1, "removals": 1, "interruptions": 1, "recoveries": 1},
    "pair-recoveries": {"elections": 1, "proposals": 1, "departures": 1, "interruptions": 1, "recoveries": 1},
}
"""For each plan, the maximum number of each kind of event."""


def budgets_from(text: str) -> Mapping[str, int]:
    """Parse the event budgets given on the command line.

    Raises:
        ValueError: the text has another format, or an unknown event.

    >>> budgets_from("elections=2,crashes=1")
    {'elections': 2, 'crashes': 1}
    """
    budgets = {}
    for part in filter(None, text.split(",")):
        kind, equals, amount = part.partition("=")
        if kind not in EVENT_KINDS or not equals or not amount.isdecimal():
            raise ValueError(f"{part!r} is not KIND=COUNT with a kind of {', '.join(EVENT_KINDS)}")
        budgets[kind] = int(amount)
    return budgets


def main(
    core: str,
    plans: Mapping[str, Mapping[str, int]],
    depth: int | None,
    seconds: float | None,
    walks: int,
    walk_depth: int,
    seed: int,
    write: Callable[[str], None],
    clock: Callable[[], float],
) -> int:
    """Search each plan until there is a violation. Returns the exit status: 1 after a violation, else 0.

    Args:
        depth: search breadth first up to this number of steps; with None, visit all states in order of their event
            count.
        seconds: limit for each plan; None: no limit.
        walks, walk_depth: random walks after the search, from ``seed``.
    """
    for name, budgets in plans.items():
        limits = ",".join([f"{kind}={amount}" for kind, amount in budgets.items()])
        write(f"{name}: core {core}, 3 nodes, {limits or 'no events'}")
        model = ClusterModel(CORE_ADAPTERS[core], budgets)

        def layer(layer: Layer, unit: str = "steps" if depth is not None else "events") -> None:
            write(f"  {layer.depth:3} {unit}  {layer.new:10,} new  {layer.states:10,} states  {layer.seconds:7.1f} s")

        if depth is not None:
            search = explore(model, depth=depth, seconds=seconds, clock=clock, on_layer=layer)
        else:
            search = exhaust(model, seconds=seconds, clock=clock, on_layer=layer)
        write(f"  {search.text}")
        write(f"  {model.counts}")
        path, replay = search.path, f"twisted-kv explore --core {core} --budget {limits}"
        if path is None and walks:
            walked = walk(model, Random(seed), walks=walks, depth=walk_depth, seconds=seconds, clock=clock)
            write(f"  seed {seed}: {walked.text}")
            path, replay = walked.path, f"{replay} --walks {walks} --walk-depth {walk_depth} --seed {seed}"
        if path is not None:
            _write_path(path, replay, write)
            return 1
    return 0


def _write_path(path: Path, replay: str, write: Callable[[str], None]) -> None:
    for line in path.lines():
        write(line)
    write(f"replay: {replay}")
