"""An increment with a time to live as a step of a transaction, and ``Tx.exists``."""

from collections.abc import Iterator
from typing import Any

import pytest
from twisted.internet.defer import gatherResults

from twisted_kv import BadRequest, Delete, Enqueue, Increment, Is, Put, WrongType
from twisted_kv.client.calls.plain_transactions import parse_transaction
from twisted_kv.testing import SimulatedCluster

KEYS = [f"count/{number}" for number in range(6)]
"""Some are in each group."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(seed=6, groups=2, members=1, controllers=1, shards=4) as cluster:
        cluster.pass_time(1)  # the groups raise their feature level
        yield cluster


@pytest.fixture
def clerk(cluster: SimulatedCluster) -> Any:
    clerk = cluster.clerk()
    cluster.run(clerk.delete_prefix("", everything=True))
    return clerk


def expiring(cluster: SimulatedCluster, clerk: Any, keys: list[str]) -> list[bool]:
    return [cluster.run(clerk.entry(key)).ttl is not None for key in keys]


@pytest.mark.parametrize("branch", ["then", "otherwise"])
def test_only_a_key_that_the_step_creates_gets_the_ttl(cluster: SimulatedCluster, clerk: Any, branch: str) -> None:
    new, old, deleted, written, other, _ = KEYS
    cluster.run(clerk.put_many({old: "5", deleted: "5"}))
    steps = [Delete(deleted), Put(written, "7"), Enqueue("jobs", "job")]
    steps += [Increment(key, 2, ttl=1000) for key in (new, old, deleted, written, new)]
    branches = {"then": [Increment(other, ttl=1000)], "otherwise": [Increment(other, ttl=1000)], branch: steps}
    done = cluster.run(clerk.transact([Is(old, exists=branch == "then")], **branches))
    assert (done.succeeded, done.results) == (branch == "then", (True, None, None, 2, 7, 2, 9, 4))
    assert expiring(cluster, clerk, KEYS[:4]) == [True, False, True, False] and not cluster.run(clerk.exists(other))


def test_a_failed_condition_creates_no_counter(cluster: SimulatedCluster, clerk: Any) -> None:
    done = cluster.run(clerk.transact([Is("absent", exists=True)], [Increment("counter", ttl=10)]))
    assert (done.succeeded, done.results) == (False, ()) and not cluster.run(clerk.exists("counter"))


def test_concurrent_steps_create_a_counter_once(cluster: SimulatedCluster, clerk: Any) -> None:
    when, then, otherwise = parse_transaction({"then": [{"increment": "counter", "ttl": 1000}]})
    done = cluster.run(gatherResults([cluster.clerk().transact(when, then, otherwise) for _ in range(5)]))
    assert sorted(each.results[0] for each in done) == [1, 2, 3, 4, 5] and expiring(cluster, clerk, ["counter"])[0]


def test_the_key_and_the_ttl_are_checked(cluster: SimulatedCluster, clerk: Any) -> None:
    cluster.run(clerk.put("counter", "1"))
    for step, error in ((Increment("counter", ttl=0), BadRequest), (Increment([], ttl=1), WrongType)):
        with pytest.raises(error):
            cluster.run(clerk.transact(then=[step]))


def test_exists_sees_earlier_writes_and_counts_as_a_read(cluster: SimulatedCluster, clerk: Any) -> None:
    seen: list[bool] = []

    async def function(tx: Any) -> None:
        seen.append(await tx.exists("key"))
        tx.delete("key")
        seen.append(await tx.exists("key"))
        if len(seen) == 2:
            await clerk.put("key", "")

    cluster.run(clerk.transaction(function))
    assert seen == [False, False, True, False]
