"""Transfers between two keys, in several interleaved placements: ``python -m benchmarks.loads.transfers TASK``.

Each caller has its own accounts, so transfers do not wait for each other, unless the placement has hot keys. The
process prints a TransferSample as JSON after each turn.
"""

import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from itertools import count, cycle
from time import perf_counter
from typing import Any, Final

from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import deferLater

from benchmarks.loads.closed_loop import run
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS, Argument
from benchmarks.shared.sample_statistics import percentile
from twisted_kv import Clerk, Configuration, Enqueue, Increment, Publish
from twisted_kv.state_machine.key_shards import shard_of

ONE_SHARD: Final = "within one shard"
ONE_GROUP: Final = "two shards of one group"
TWO_GROUPS: Final = "two groups"
TWO_GROUPS_AND_EVENT: Final = "two groups, publishing an event"
HOT_KEY: Final = "two groups, one hot key"
HOT_KEY_FIRST: Final = "the same, with that key first"
HOT_KEY_AND_JOB: Final = "two groups, one hot key, enqueuing a job"
TWO_HOT_KEYS: Final = "two groups, two hot keys"
ONE_HOT_KEY: Final = (HOT_KEY, HOT_KEY_FIRST, HOT_KEY_AND_JOB)
PLACEMENTS: Final = (ONE_SHARD, ONE_GROUP, TWO_GROUPS, TWO_GROUPS_AND_EVENT, *ONE_HOT_KEY, TWO_HOT_KEYS)
PAIRS_PER_CALLER: Final = 16


@dataclass(frozen=True)
class TransferTask(Argument):
    """The task of the process. ``seconds``: of each turn, after a fifth of that to warm up."""

    endpoints: tuple[str, ...]
    callers: int
    rounds: int
    seconds: float


@dataclass(frozen=True)
class TransferSample:
    """One turn.

    Attributes:
        rate: transfers per second.
        other_ms: with HOT_KEY, the longest time of each other call on that key: increment, get and count.
    """

    placement: str
    round: int
    rate: float
    p50_ms: float
    p99_ms: float
    other_ms: dict[str, float]


def pairs_of_keys(placement: str, configuration: Configuration) -> Iterator[tuple[str, str]]:
    """Yield pairs of keys that are placed like this. Their first keys are spread over all shards."""
    owners, names = configuration.shards, (f"account/{{{number}}}" for number in count())
    if placement == TWO_HOT_KEYS:
        yield from cycle([next(pairs_of_keys(TWO_GROUPS, configuration))])
    hot = next(names)
    for first in names:
        shard = shard_of(first, len(owners))
        if placement == ONE_SHARD:
            yield f"{first}/a", f"{first}/b"
            continue
        for second in [hot] if placement in ONE_HOT_KEY else names:
            other = shard_of(second, len(owners))
            if other != shard and (owners[other] == owners[shard]) == (placement == ONE_GROUP):
                yield f"{first}/a", f"{second}/b"
                break


async def take_turn(reactor: Any, clerk: Clerk, task: TransferTask, placement: str, number: int) -> TransferSample:
    """Measure one placement."""
    pairs = pairs_of_keys(placement, await clerk.configuration())
    began = perf_counter() + task.seconds / 5
    ends = began + task.seconds

    async def repeat(call: Callable[[], Deferred[Any]], latencies_us: list[int], pause: float = 0.0) -> None:
        while (sent := perf_counter()) < ends:
            await call()
            if began <= (answered := perf_counter()) and (answered < ends or pause):
                latencies_us.append(int(1e6 * (answered - sent)))
            if pause:
                await deferLater(reactor, pause)

    def transfer(own: Iterator[tuple[str, str]]) -> Callable[[], Deferred[Any]]:
        def call() -> Deferred[Any]:
            source, target = next(own)
            steps = [Increment(source, -1), Increment(target, 1)][:: -1 if placement == HOT_KEY_FIRST else 1]
            if placement == TWO_GROUPS_AND_EVENT:
                return clerk.transact((), [*steps, Publish("transfers", source)])
            return clerk.transact((), [*steps, Enqueue("receipts", source)] if placement == HOT_KEY_AND_JOB else steps)

        return call

    latencies: list[int] = []
    accounts = [[next(pairs) for _ in range(PAIRS_PER_CALLER)] for _ in range(task.callers)]
    callers = [repeat(transfer(cycle(own)), latencies) for own in accounts]
    others: dict[str, list[int]] = {}
    if placement == HOT_KEY:
        _, hot = accounts[0][0]
        calls = {"increment": lambda: clerk.increment(hot), "get": lambda: clerk.get(hot), "count": clerk.count}
        callers += [repeat(call, others.setdefault(name, [0]), pause=0.05) for name, call in calls.items()]
    await gatherResults([Deferred.fromCoroutine(caller) for caller in callers], consumeErrors=True)
    p50, p99 = (percentile(sorted(latencies) or [0], percent) / 1000 for percent in (50, 99))
    other_ms = {name: max(found) / 1000 for name, found in others.items()}
    return TransferSample(placement, number, len(latencies) / task.seconds, p50, p99, other_ms)


async def run_transfers(reactor: Any, task: TransferTask) -> str:
    """Take all turns."""
    clerk = Clerk(list(task.endpoints), reactor, timeout=TIMEOUT_SECONDS)
    await clerk.put_many({f"warm/{number}": "" for number in range(1000)})  # opens the sessions
    for number in range(task.rounds):
        for placement in PLACEMENTS:
            print(json.dumps(asdict(await take_turn(reactor, clerk, task, placement, number))), flush=True)
    await clerk.close()
    return "end"


if __name__ == "__main__":
    run(lambda reactor: run_transfers(reactor, TransferTask.from_argument(sys.argv[1])))
