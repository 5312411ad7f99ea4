"""Closed-loop benchmark: every client sends a request, waits for the answer, and sends the next.

Failed operations are counted, not timed. The keys are deleted at the end, also after an interruption.
"""

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred, DeferredList

from twisted_kv.client.clerk import Clerk
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import KVError

KEYS: Final = 1000
CLEANUP_SECONDS: Final = 5.0
PREFIX = "twisted-kv-bench/"


@dataclass(frozen=True)
class Workload:
    """The workload of a benchmark.

    Attributes:
        clients: the number of operations in flight.
        seconds: the duration.
        get_share: the fraction of operations that are gets, from 0 to 1. The rest are puts.
        value_bytes: the size of each value.
    """

    clients: int
    seconds: float
    get_share: float
    value_bytes: int


@dataclass(frozen=True)
class BenchResult:
    """The results of a benchmark. Latencies are in milliseconds, and cover only successful operations."""

    operations: int
    errors: int
    seconds: float
    ops_per_second: float
    p50_ms: float
    p99_ms: float
    max_ms: float

    def as_json(self) -> dict[str, Any]:
        """Return the results as plain values."""
        return {name: round(value, 3) for name, value in asdict(self).items()}


async def bench(
    clerks: Sequence[Clerk], load: Workload, now: Callable[[], float], random: Random, warn: Callable[[str], None]
) -> BenchResult:
    """Run the workload on these Clerks, one connection each, and then delete its keys, even if it is cancelled.

    Args:
        now: returns the seconds of a monotonic clock.
        warn: called with one line if keys may be left. Deleting takes at most CLEANUP_SECONDS.
    Raises:
        KVError: no operation succeeded; this is the first error.
    """
    prefix = f"{PREFIX}{random.getrandbits(48):012x}/"  # no other program may have these keys
    keys = [f"{prefix}{number}" for number in range(KEYS)]
    absent: set[str] = set()
    try:
        return await _run_workload(clerks, load, keys, absent, now, random)
    finally:
        written = [key for key in keys if key not in absent]
        left = len(written)
        try:
            left = await _delete_keys(clerks[0], written)
        finally:
            if left:
                warn(f"up to {left} keys of the benchmark are left; they begin with {PREFIX}")


async def _run_workload(
    clerks: Sequence[Clerk],
    load: Workload,
    keys: Sequence[str],
    absent: set[str],
    now: Callable[[], float],
    random: Random,
) -> BenchResult:
    """Write the keys and run the workload; keys that were certainly not written are added to ``absent``."""
    value = "v" * load.value_bytes

    async def fill(key: str) -> None:
        try:
            await clerks[0].put(key, value)
        except KVError as error:
            if error.definite:
                absent.add(key)
            raise

    await wait_for_all([Deferred.fromCoroutine(fill(key)) for key in keys])
    latencies: list[float] = []
    errors: list[KVError] = []
    began = now()

    async def client(clerk: Clerk) -> None:
        while (sent := now()) - began < load.seconds:
            key = keys[int(random.random() * KEYS)]
            try:
                if random.random() < load.get_share:
                    await clerk.get(key)
                else:
                    await clerk.put(key, value)
            except KVError as error:
                errors.append(error)
            else:
                latencies.append(now() - sent)

    clients = [Deferred.fromCoroutine(client(clerks[number % len(clerks)])) for number in range(load.clients)]
    await wait_for_all(clients)
    seconds = now() - began
    if errors and not latencies:
        raise errors[0]
    return summarize(latencies, len(errors), seconds)


async def _delete_keys(clerk: Clerk, keys: Sequence[str]) -> int:
    """Delete the keys; return how many may be left."""
    ended = await DeferredList([clerk.delete(key, timeout=CLEANUP_SECONDS) for key in keys], consumeErrors=True)
    return sum(not deleted for deleted, _ in ended)


def summarize(latencies: Sequence[float], errors: int, seconds: float) -> BenchResult:
    """Return the results for these latencies, given in seconds.

    >>> summarize([0.001] * 99 + [0.5], 0, 2.0).p99_ms
    1.0
    """
    ranked = sorted(latencies)
    return BenchResult(
        operations=len(ranked),
        errors=errors,
        seconds=seconds,
        ops_per_second=len(ranked) / seconds if seconds > 0 else 0.0,
        p50_ms=1000 * percentile(ranked, 50),
        p99_ms=1000 * percentile(ranked, 99),
        max_ms=1000 * (ranked[-1] if ranked else 0.0),
    )


def percentile(ranked: Sequence[float], percent: int) -> float:
    """Return the nearest-rank percentile of ascending numbers; 0 if there are none.

    >>> percentile([1.0, 2.0, 3.0, 4.0], 50)
    2.0
    """
    if not ranked:
        return 0.0
    return ranked[max(0, -(-percent * len(ranked) // 100) - 1)]


def parse_mix(mix: str) -> float:
    """Return the share of gets in a mix such as ``90/10`` (gets/puts).

    >>> parse_mix("90/10")
    0.9
    """
    gets, slash, puts = mix.partition("/")
    if not (slash and gets.isdigit() and puts.isdigit()) or int(gets) + int(puts) == 0:
        raise ValueError(f"{mix!r} is not GETS/PUTS, as in 90/10")
    return int(gets) / (int(gets) + int(puts))
