"""Measures the table of growth (growth_table.py) at a usual size, and at 10 and 100 times that.

It exits with 1 if a row does not hold. Run it with the Python of another checkout to measure that version.

The servers run in virtual time, and the runner counts executed lines and copied bytes, so the result does not depend on
the machine. A row fails if its work, the longest turn of a reactor, or its temporary memory grows beyond the limits
below. Words as arguments select rows. A row in ``KNOWN_FAULTS`` fails if it holds.
"""

import argparse
import os
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from statistics import median_low

from tests.growth.growth_cluster import Cluster, running_cluster
from tests.growth.growth_meter import Cost, Meter
from tests.growth.growth_table import KNOWN_FAULTS, TABLE, Dimension, KnownFault, Row

FACTORS = (1, 10, 100)
REPETITIONS = 3
"""Of a row whose work must not grow. The median counts, since a heartbeat or a new session can fall into a call."""
CONSTANT_GROWTH_MAX = 2
"""Of the work, from the usual size to the largest one."""
LINEAR_GROWTH_MAX = 20
"""Of the work of a linear row, from the middle size to the largest one."""
PEAK_GROWTH_MAX = 3
"""The same for the longest turn and the memory, unless they are small."""


def measure(dimension: Dimension, uses_seconds: bool = False) -> list[list[Cost]]:
    """Return the costs of each row, at each size."""
    costs: list[list[Cost]] = [[] for _ in dimension.rows]
    with running_cluster(Meter(uses_seconds), dimension.members) as cluster:
        for factor in FACTORS:
            added, cluster.size = range(cluster.size, factor * dimension.usual), factor * dimension.usual
            cluster.run(lambda c, added=added: dimension.grow(c, added))
            for row, of_row in zip(dimension.rows, costs, strict=True):
                try:
                    tries = [measure_once(cluster, row) for _ in range(REPETITIONS if row.growth == "1" else 1)]
                except Exception as error:
                    error.add_note(f"in the row {row.name!r} with {cluster.size} {dimension.name}")
                    raise
                works, turns, memories = zip(*tries, strict=True)
                of_row.append(Cost(median_low(works), max(turns), max(memories)))
    return costs


def measure_once(cluster: Cluster, row: Row) -> Cost:
    if row.before is not None:
        cluster.run(row.before)
    with cluster.meter.measure():
        cluster.run(row.run)
    if row.after is not None:
        cluster.run(row.after)
    return cluster.meter.cost


def find_faults(dimension: Dimension, row: Row, costs: Sequence[Cost]) -> list[str]:
    """Return the columns that grow more than they may."""
    usual, middle, largest = costs
    limits = Cost(
        {"1": CONSTANT_GROWTH_MAX * usual.work, "n": LINEAR_GROWTH_MAX * middle.work, "-": largest.work}[row.growth],
        max(PEAK_GROWTH_MAX * middle.turn, dimension.turn_max),
        max(PEAK_GROWTH_MAX * middle.memory, row.memory_max),
    )
    return [column for column, cost, limit in zip(Cost._fields, largest, limits, strict=True) if cost > limit]


def judge(faults: Sequence[str], largest: Cost, known: KnownFault | None) -> tuple[bool, str]:
    """Return whether a row passes, and the text for its last column. ``largest``: its cost with the most data."""
    limits = {} if known is None else known.limits
    if unexpected := [column for column in faults if getattr(largest, column) > limits.get(column, 0)]:
        return False, f"FAILS: {', '.join(unexpected)}"
    if holding := limits.keys() - {*faults}:
        return False, f"FAILS: its {', '.join(sorted(holding))} holds, so remove that from KNOWN_FAULTS"
    return True, "" if known is None else f"known: {known.reason}"


def report(number: int, words: Sequence[str], uses_seconds: bool) -> tuple[bool, str]:
    """Measure the rows of a dimension whose names have all these words; return whether they pass, and their lines."""
    dimension = TABLE[number]
    rows = [row for row in dimension.rows if all(word in f"{dimension.name} {row.name}" for word in words)]
    if not rows:
        return True, ""
    measured = measure(dimension._replace(rows=rows), uses_seconds)
    sizes = ", ".join([f"{factor * dimension.usual:,}" for factor in FACTORS])
    lines = [f"\n{dimension.name}: {sizes} (measured in {time.process_time():.0f} s)\n"]
    all_pass = True
    for row, costs in zip(rows, measured, strict=True):
        known = KNOWN_FAULTS.get((dimension.name, row.name))
        passes, verdict = (True, "") if uses_seconds else judge(find_faults(dimension, row, costs), costs[-1], known)
        all_pass &= passes
        works, turns, memories = zip(*costs, strict=True)
        columns = [f"{cost / 1000:9,.1f}" for cost in works + turns]
        columns += [] if uses_seconds else [f"{size / 2**20:6.1f}" for size in memories]
        lines.append(f"  {row.name:<52}{row.growth}{''.join(columns)}  {verdict}".rstrip() + "\n")
    return all_pass, "".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", nargs="*", help="measure only the rows that have all these in their name or dimension")
    parser.add_argument("--seconds", action="store_true", help="show processor time in place of steps; judge nothing")
    parser.add_argument("--jobs", type=int, default=2, help="number of processes")
    options = parser.parse_args()
    unit = "ms" if options.seconds else "1,000 steps"
    header = f"{'1: constant work; n: linear work':<55}{f'work in {unit}':>27}{f'longest turn in {unit}':>28}"
    sys.stdout.write(header + ("\n" if options.seconds else f"{'memory in MiB':>17}\n"))
    os.environ["PYTHONHASHSEED"] = "0"  # the hash of a key selects its part of a large shard
    all_pass = True
    with ProcessPoolExecutor(options.jobs, get_context("spawn"), max_tasks_per_child=1) as pool:
        work = partial(report, words=options.words, uses_seconds=options.seconds)
        for passes, text in pool.map(work, range(len(TABLE))):
            all_pass &= passes
            sys.stdout.write(text)
            sys.stdout.flush()
    return int(not all_pass)


if __name__ == "__main__":
    sys.exit(main())
