"""Measures transactions on hot keys, while a group is down, and with 50,000 keys.

Each figure is a ratio of two loads, which take turns on one cluster of three groups (docs/internals/benchmarks.md).
"""

import asyncio
import os
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from itertools import count
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from typing import Any, Final

import click

from benchmarks.range_deletion import longest_turn_ms, measuring_iterations
from benchmarks.shared.child_processes import Children, Failed
from benchmarks.shared.our_cluster import Cluster
from twisted_kv import KVError, Put, blocking
from twisted_kv.asyncio import Clerk, Tx
from twisted_kv.state_machine.key_shards import shard_of

GIDS: Final = (1, 2, 3)
PROCESSES: Final = 8
WARMUP_SECONDS: Final = 3.0
WAIT_SECONDS: Final = 300
STOCK: Final = "shop/stock/lamp"

Call = Callable[[Clerk, str], Awaitable[Any]]
"""Gets a name that no other call has."""


def place_order(clerk: Clerk, order: str) -> Awaitable[Any]:
    """The shop of the tutorial."""

    async def place(tx: Tx) -> None:
        if not await tx.get(f"shop/order/{order}") and int(await tx.get(STOCK)) > 0:
            tx.increment(STOCK, -1)
            tx.put(f"shop/order/{order}", "1 lamp")
            tx.enqueue("shop", order)

    return clerk.transaction(place)


def store_unless_blocked(tenant: str, clerk: Clerk, order: str) -> Awaitable[Any]:
    """Read the key of a tenant, by default one that no other call reads, and write three new keys."""

    async def store(tx: Tx) -> None:
        if not await tx.get(f"tenant/{tenant or order}/is-blocked"):
            for kind in ("order", "by-user", "by-day"):
                tx.put(f"{kind}/{order}", "")

    return clerk.transaction(store)


def put_together(keys: Sequence[str], clerk: Clerk, _: str) -> Awaitable[Any]:
    """Write the same keys in each call."""
    return clerk.transact(then=[Put(key, "1") for key in keys])


def repeat(endpoints: Sequence[str], call: Call, callers: int, begin: float, end: float) -> Counter[str]:
    """Repeat a call until ``end``. Count the successes from ``begin`` on as "done", and all errors by their names."""
    counts: Counter[str] = Counter()

    async def call_until_end(clerk: Clerk, caller: int) -> None:
        for number in count():
            if time.time() >= end:
                return
            try:
                await call(clerk, f"{end}-{os.getpid()}-{caller}-{number}")
                counts["done"] += begin <= time.time() < end
            except KVError as error:
                counts[type(error).__name__] += 1

    async def run() -> None:
        async with Clerk(endpoints) as clerk:
            await asyncio.gather(*[call_until_end(clerk, caller) for caller in range(callers)])

    asyncio.run(run())
    return counts


class Loads:
    """Runs loads on a cluster for some seconds each, after a warmup."""

    def __init__(self, cluster: Cluster, children: Children, pool: Executor, seconds: float, rounds: int) -> None:
        self._cluster = cluster
        self._children = children
        self._pool = pool
        self._seconds = seconds
        self._rounds = rounds

    def rate(self, call: Call, callers: int, processes: int = 1, beside: Call | None = None) -> float:
        """Return the calls a second of callers that must not fail. Five more callers repeat the call ``beside``."""
        begin = time.time() + WARMUP_SECONDS
        run = partial(repeat, self._cluster.endpoints(), begin=begin, end=begin + self._seconds)
        others = None if beside is None else self._pool.submit(run, beside, 5)
        running = [self._pool.submit(run, call, callers // processes) for _ in range(processes)]
        counts = sum([each.result() for each in running], Counter[str]())
        if others is not None:
            others.result()
        done = counts.pop("done", 0)
        if counts or not done:
            raise Failed(f"{done} calls were counted, and these failed: {dict(counts)}")
        return done / self._seconds

    def compare(self, first: Callable[[], float], second: Callable[[], float]) -> tuple[float, float, float]:
        """Return the medians of two rates, and of the ratio of the second to the first."""
        pairs = [(first(), second()) for _ in range(self._rounds)]
        return median(one for one, _ in pairs), median(two for _, two in pairs), median(two / one for one, two in pairs)

    def beside_dead_group(self, keys: Sequence[str]) -> float:
        """Return the rate of transactions in the first two groups, while others insist on the stopped third one."""
        with self._stopped(self._cluster.members(GIDS[2])):
            return self.rate(partial(put_together, keys[:2]), 1, beside=partial(put_together, keys[::2]))

    @contextmanager
    def _stopped(self, names: Sequence[str]) -> Iterator[None]:
        for name in names:
            self._children.signal(name, signal.SIGSTOP)
        try:
            yield
        finally:
            for name in names:
                self._children.signal(name, signal.SIGCONT)


def measure_large(cluster: Cluster, clerk: blocking.Clerk, directory: Path, keys: int) -> dict[str, float]:
    """Read and write keys with 15 MiB in one transaction, and read them again at one moment."""
    values = {f"large/{number}": bytes(240) for number in range(keys)}

    def terms() -> int:
        return sum(max(member["term"] for member in group) for group in cluster.status()["groups"].values())

    def fill(tx: blocking.Tx) -> None:
        tx.get_many(values)
        for key, value in values.items():
            tx.put(key, value)

    before, begun = terms(), time.time()
    clerk.transaction(fill)
    seconds = time.time() - begun
    if clerk.get_many(values, atomic=True) != values:
        raise Failed("the keys of the large transaction differ")
    longest = longest_turn_ms(directory, begun, time.time())
    return {"seconds": seconds, "elections": terms() - before, "longest turn, ms": longest}


def measure(directory: Path, seconds: float, rounds: int, replicas: int, keys: int) -> Iterator[tuple[str, Any]]:
    """Yield the name and the figures of each part."""
    cluster, children = Cluster(GIDS, replicas=replicas), Children(directory)
    try:
        for name, words in cluster.commands(directory).items():
            children.start(name, measuring_iterations(words, directory / f"{name}.turns"))
        cluster.join(GIDS)
        with (
            ProcessPoolExecutor(PROCESSES, get_context("spawn"), import_module, (__name__,)) as pool,
            blocking.Clerk(cluster.endpoints(), timeout=WAIT_SECONDS) as clerk,
        ):
            [*pool.map(time.sleep, [0.1] * PROCESSES)]  # the processes start and import before the first warmup
            clerk.put(STOCK, str(10**9))
            owners, loads = clerk.configuration().shards, Loads(cluster, children, pool, seconds, rounds)
            by_gid = {owners[shard_of(f"key/{number}", len(owners))]: f"key/{number}" for number in range(100)}
            spread = [by_gid[gid] for gid in GIDS]
            one, many = (partial(loads.rate, place_order, *shape) for shape in ((1, 1), (64, PROCESSES)))
            yield "shop: one buyer, 64 buyers", loads.compare(one, many)
            own, common = (partial(loads.rate, partial(store_unless_blocked, name), 32) for name in ("", "acme"))
            yield "each reads its own key, all read one key", loads.compare(own, common)
            yield f"a transaction of {keys:,} keys", measure_large(cluster, clerk, directory, keys)
            healthy = partial(loads.rate, partial(put_together, spread[:2]), 1)
            yield "all groups serve, one is dead", loads.compare(healthy, partial(loads.beside_dead_group, spread))
    finally:
        children.stop()


@click.command()
@click.option("--rounds", default=3, type=click.IntRange(1))
@click.option("--seconds", default=4.0, type=click.FloatRange(0.1), help="Duration of each turn.")
@click.option("--replicas", default=3, type=click.IntRange(1), help="Servers of each group.")
@click.option("--keys", default=50_000, type=click.IntRange(1), help="Keys of the large transaction.")
def command(rounds: int, seconds: float, replicas: int, keys: int) -> None:
    """Measure transactions under contention. Fail if a call fails that needs no dead group."""
    with tempfile.TemporaryDirectory() as directory:
        try:
            for name, figures in measure(Path(directory), seconds, rounds, replicas, keys):
                if isinstance(figures, dict):
                    print(f"{name:42} {', '.join(f'{what}: {figure:.3g}' for what, figure in figures.items())}")
                else:
                    print("{:42} {:,.0f}/s, {:,.0f}/s, ratio {:.2f}".format(name, *figures))
        except Failed as failed:
            raise click.ClickException(str(failed)) from None
