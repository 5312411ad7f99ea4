"""A transaction that finishes a job, or requires a lock, changes nothing if another client has taken over."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.client.sent_requests import requests_of
from twisted_kv import LeaseLost, WrongType
from twisted_kv.testing import SimulatedCluster
from twisted_kv.transport.protocol import KV_WRITE

KEYS = [f"count/{number}" for number in range(8)]
"""Some are in each group."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(seed=6, groups=2, members=1, controllers=1, shards=4) as cluster:
        cluster.pass_time(1)  # the groups raise their feature level
        yield cluster


def hold(cluster: SimulatedCluster, clerk: Any, kind: str, name: str) -> Any:
    if kind == "finish":
        return cluster.run(clerk.queue(name, ttl=2).next())
    lock = clerk.lock(name, ttl=2)
    cluster.run(lock.acquire())
    return lock


@pytest.mark.parametrize("kind", ["finish", "require"])
def test_only_the_present_holder_writes(cluster: SimulatedCluster, kind: str) -> None:
    first, second, runs = cluster.clerk(), cluster.clerk(), []

    def count(clerk: Any, held: Any, keys: list[str]) -> Any:
        async def function(tx: Any) -> None:
            runs.append(held)
            getattr(tx, kind)(held)
            for key in keys:
                tx.increment(key)

        return cluster.run(clerk.transaction(function))

    cluster.run(first.delete_prefix("count/"))
    cluster.run(first.queue("taken").put("job") if kind == "finish" else first.configuration())
    stale = hold(cluster, first, kind, "taken")
    cluster.partition([first.name], cluster.servers)
    present = hold(cluster, second, kind, "taken")
    cluster.heal()
    for keys in (KEYS, KEYS[:1], []):
        with pytest.raises(LeaseLost, match="changed nothing"):
            count(first, stale, keys)
    count(second, present, KEYS)
    assert runs == [stale] * 3 + [present], "the function of a stale holder is not repeated"
    if kind == "require":
        count(second, present, [])
        cluster.run(present.release())
    with pytest.raises(LeaseLost):
        count(second, present, KEYS)
    assert cluster.run(first.get_many(KEYS)) == dict.fromkeys(KEYS, "1")
    assert cluster.run(first.count("queue/{taken}/")) == 0


def test_a_job_that_is_finished_in_a_transaction_takes_two_requests(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()
    queue = clerk.queue("short")

    async def work() -> None:
        async with await queue.next() as job:

            async def function(tx: Any) -> None:
                tx.increment("{short}/done")
                tx.finish(job)

            await clerk.transaction(function)
        await cluster.sleep(15)
        assert not job.is_lost

    cluster.run(queue.put("job"))
    with requests_of(clerk) as verbs:
        cluster.run(work())
    assert verbs == [KV_WRITE, KV_WRITE] and cluster.run(queue.count()) == 0


def test_a_conflict_repeats_the_function_and_an_error_keeps_the_job(cluster: SimulatedCluster) -> None:
    clerk, seen = cluster.clerk(), []
    cluster.run(clerk.queue("again").put("job"))
    job = cluster.run(clerk.queue("again").next())

    async def failing(tx: Any) -> None:
        tx.finish(job)
        raise ValueError

    async def function(tx: Any) -> None:
        seen.append(await tx.get("read"))
        tx.finish(job)
        if len(seen) == 1:
            await clerk.put("read", "changed")

    with pytest.raises(ValueError):
        cluster.run(clerk.transaction(failing))
    for wrong in (lambda tx: tx.require(job), lambda tx: tx.finish(clerk.lock("x"))):
        with pytest.raises(WrongType):
            cluster.run(clerk.transaction(wrong))
    assert cluster.run(clerk.queue("again").counts()).running == 1
    cluster.run(clerk.transaction(function))
    assert seen == ["", "changed"] and cluster.run(clerk.queue("again").count()) == 0
    cluster.run(job.finish())
