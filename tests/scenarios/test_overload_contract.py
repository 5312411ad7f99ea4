"""The overload contract (docs/internals/overload.md), over a grid of latencies, timeouts, caller counts and speeds."""

from dataclasses import dataclass, field
from functools import lru_cache
from itertools import count, product

import pytest
from twisted.internet.defer import gatherResults

from tests.costs.slow_servers import Load, run_load
from tests.scenarios.bank_cluster import opened_bank
from twisted_kv import Increment
from twisted_kv.errors import KVError

CLERKS = 4
PEAK_CALLERS = (1, 4, 8)
"""One of these keeps a key busy without overloading it."""
SAMPLE = 40
"""If the Clerks have equal chances, one of them gets none of this many successes in one of 25,000 runs."""


def transfer(bank, clerk, number, timeout):
    """Two hot keys in different groups, so the transactions wait in a coordinator's queue."""
    return clerk.transact((), [Increment(bank.ann, -1), Increment(bank.bob)], timeout=timeout)


def update(bank, clerk, number, timeout):
    """A function on one hot key, so the calls wait for turns."""
    return clerk.update(bank.bob, lambda value: str(int(value) + 1), timeout=timeout)


def order(bank, clerk, number, timeout):
    """A function that also writes to another group, so each turn ends with a two-phase commit."""

    async def add(tx):
        tx.put(bank.bob, str(int(await tx.get(bank.bob)) + 1))
        tx.put(bank.key_in(100, f"order{number}-"), "")

    return clerk.transaction(add, timeout=timeout)


@dataclass
class Run:
    """What the callers have seen.

    Attributes:
        successes: the number of successful calls in the measured period, which begins after the first timeout.
        served: the Clerk of each successful call since that period began.
        bystanders: the name of each other kind of call → its durations, or infinity for a failure.
    """

    successes: int = 0
    served: list = field(default_factory=list)
    errors: list = field(default_factory=list)
    longest: float = 0.0
    bystanders: dict = field(default_factory=dict)
    unaccounted: int = 0


@lru_cache(maxsize=1 + len(PEAK_CALLERS))
def run_callers(workload, members, latency, timeout, callers):
    """Run callers in a closed loop, each of which adds 1 to ``bob``, beside a few other calls."""
    run, numbers, added = Run(), count(), count()
    with opened_bank(members) as bank:
        cluster = bank.cluster
        clerks, other = [cluster.clerk() for _ in range(CLERKS)], cluster.clerk()
        cluster.pass_time(1)  # until the groups have raised their feature level
        cluster.run(gatherResults([each.put_many(dict.fromkeys(bank.accounts, "0")) for each in (*clerks, other)]))
        cluster.network(delay=(latency, 1.1 * latency))
        warm, end = cluster.now + 1.5 * timeout, cluster.now + 4.5 * timeout

        def needs_larger_sample():
            return callers not in PEAK_CALLERS and len({*run.served}) < CLERKS and len(run.served) < SAMPLE

        async def repeat(index):
            await cluster.sleep(timeout * index / callers)
            while (began := cluster.now) < end or needs_larger_sample():
                pause = 0
                try:
                    await workload(bank, clerks[index % CLERKS], next(numbers), timeout)
                except KVError as error:
                    run.errors.append(error)
                    pause = getattr(error, "retry_after", 0)
                else:
                    next(added)
                    run.successes += warm <= cluster.now < end
                    if warm <= cluster.now and (cluster.now < end or len(run.served) < SAMPLE):
                        run.served.append(index % CLERKS)
                run.longest = max(run.longest, cluster.now - began)
                if pause:
                    await cluster.sleep(pause)

        async def watch(name, call):
            for _ in range(3):
                await cluster.sleep(max(warm - cluster.now, timeout / 2))
                began = cluster.now
                has_failed = await call().addCallbacks(lambda _: False, lambda _: True)
                run.bystanders.setdefault(name, []).append(float("inf") if has_failed else cluster.now - began)

        others = {
            "read": lambda: other.get(bank.bob, timeout=timeout),
            "write": lambda: other.increment(bank.bob, 0, timeout=timeout),
            "other key": lambda: other.put(bank.key_in(101, "quiet"), "", timeout=timeout),
        }
        loops = [*map(repeat, range(callers)), *[watch(*each) for each in others.items()]]
        cluster.run(gatherResults([cluster.start(each) for each in loops]), 15 * timeout)
        run.unaccounted = bank.balances()[1] - next(added)
    return run


def grid():
    """Yield the cases. A timeout lasts for at least 20 writes, or there would be no time to wait for anything."""
    shapes = [(1, 0.002, 0.5), (1, 0.025, 1.0), (1, 0.1, 4.0), (1, 0.1, 10.0), (3, 0.025, 2.2), (3, 0.1, 10.0)]
    for workload, shape, callers in product((transfer, update, order), shapes, (30, 1000)):
        members, latency, timeout = shape
        is_sample = (latency, timeout, callers) == (0.025, 1.0, 30)
        name = f"{workload.__name__}-{members}members-{1000 * latency:g}ms-{timeout:g}s-{callers}"
        marks = pytest.mark.slow if is_sample else pytest.mark.long
        yield pytest.param(workload, *shape, callers, id=name, marks=marks)


@pytest.mark.parametrize(("workload", "members", "latency", "timeout", "callers"), [*grid()])
def test_an_overloaded_key_keeps_the_contract(workload, members, latency, timeout, callers):
    peak = max(run_callers(workload, members, latency, timeout, few).successes for few in PEAK_CALLERS)
    run = run_callers(workload, members, latency, timeout, callers)

    assert [str(error) for error in run.errors if not error.definite] == [], "errors are definite"
    assert run.unaccounted == 0, "a failed call has no effect"
    assert run.longest <= timeout + 1e-6, "a call ends within its timeout"
    assert run.successes >= 0.8 * peak > 0, "excess callers cost little throughput"
    assert len({*run.served}) == CLERKS, "no Clerk starves"
    assert max(run.bystanders["read"] + run.bystanders["write"]) < timeout, "plain calls on the key do not starve"
    assert max(run.bystanders["other key"]) < 5 * latency + 0.05, "other keys are not delayed"


@pytest.mark.long
@pytest.mark.parametrize(("clerks", "speed"), [(1, 80_000), (1, 40_000), (100, 80_000)])
def test_slow_groups_keep_the_contract(clerks, speed):
    """The load lasts for two timeouts, so that the measurement includes no backlog from its beginning."""
    few = run_load(Load(clerks=clerks, speed=speed, callers=96))
    many = run_load(Load(clerks=clerks, speed=speed, callers=1500, warm_seconds=10, seconds=10))

    assert not few.errors
    assert many.errors["OutcomeUnknown"] == 0, "errors are definite"
    assert not many.wrong_accounts, "a failed call has no effect"
    assert many.rate >= 0.9 * few.rate > 0, "excess callers cost little throughput"
