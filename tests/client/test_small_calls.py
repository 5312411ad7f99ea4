"""``delete_prefix``, ``increment(ttl=)`` and ``watch(key=)``."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from weakref import ref

import pytest

from tests.client.sent_requests import requests_of
from twisted_kv import BadRequest, KeyTooLong, Unavailable, WrongType
from twisted_kv.testing import SimulatedCluster
from twisted_kv.transport.protocol import KV_SCAN, KV_WRITE

EXTREME_KEYS = ["\0", "\U0010ffff", "\U0010ffff" * 1024]


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(groups=2, members=1, controllers=1, shards=4) as cluster:
        yield cluster


def test_a_prefix_is_deleted_in_all_shards(cluster: SimulatedCluster) -> None:
    clerk, others = cluster.clerk(), ["a", "a0", "a.", *EXTREME_KEYS]
    cluster.run(clerk.put_many(dict.fromkeys([*others, "a/", "a/{tag}", *[f"a/{n}" for n in range(20)]], "")))
    with requests_of(clerk) as verbs:
        assert cluster.run(clerk.delete_prefix("a/")) == 22
    assert sorted(verbs) == sorted([KV_SCAN, KV_WRITE] * 2), "one read and one write for each group"
    assert cluster.run(clerk.delete_prefix("a/")) == 0
    for refused in ("", None, b"a"):
        with pytest.raises(BadRequest):
            cluster.run(clerk.delete_prefix(refused))  # type: ignore[arg-type]
    assert cluster.run(clerk.delete_prefix("", everything=True)) == len(others)
    assert cluster.run(clerk.count()) == 0


def test_an_error_after_some_keys_were_deleted_is_not_definite() -> None:
    with SimulatedCluster(groups=2, members=1, controllers=1, shards=4) as cluster:
        cluster.run(cluster.clerk().put_many({f"a/{n}": "" for n in range(20)}))
        cluster.kill(cluster.leader(101))
        clerk = cluster.clerk()  # it has no connection on which a request could have arrived
        for is_definite in (False, True):  # the second call finds nothing in the group that answers
            with pytest.raises(Unavailable) as raised:
                cluster.run(clerk.delete_prefix("a/", timeout=2))
            assert raised.value.definite == is_definite


def test_a_prefix_with_a_tag_is_deleted_by_one_request(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()
    cluster.run(clerk.put_many({"{7}/a": "", "{7}/b": "", "{7}c": ""}))
    with requests_of(clerk) as verbs:
        assert cluster.run(clerk.delete_prefix("{7}/")) == 2
    assert verbs == [KV_WRITE]


def test_only_a_new_counter_gets_the_time_to_live(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()
    assert cluster.run(clerk.increment("hits", 2, ttl=5)) == 2
    cluster.pass_time(4)
    assert cluster.run(clerk.increment("hits", 3, ttl=5)) == 5
    cluster.pass_time(3)
    assert cluster.run(clerk.increment("hits", ttl=5)) == 1
    with pytest.raises(BadRequest, match="time to live"):
        cluster.run(clerk.increment("hits", ttl=0))


def test_a_watch_of_a_key_has_only_this_key_and_its_shard(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()
    cluster.run(clerk.put_many({"cfg": "old", "cfg2": "old"}))
    watch = clerk.watch(key="cfg", after="")
    assert [cluster.run(watch.next()).key for _ in range(2)] == ["", "cfg"]
    for key in ("cfg2", "cfg\0", "cf", "cfg"):
        cluster.run(clerk.put(key, "new"))
    assert cluster.run(watch.next()).key == "cfg" and cluster.run(watch.next(wait=0)) is None
    assert [len(shards) for shards in watch._positions] == [1]
    watch.close()
    longest = clerk.watch(key="k" * 4096)
    cluster.run(longest.started)
    cluster.run(clerk.put("k" * 4096, "new"))
    assert cluster.run(longest.next()).value == "new"
    longest.close()
    wrong: Any = [({"key": ""}, KeyTooLong), ({"key": 1}, WrongType), ({"key": "a", "prefix": "a"}, BadRequest)]
    for arguments, error in wrong:
        with pytest.raises(error):
            clerk.watch(**arguments)


def test_a_timedelta_can_stand_for_seconds(cluster: SimulatedCluster) -> None:
    minute, moment = timedelta(minutes=1), timedelta(milliseconds=10)

    async def work() -> None:
        clerk = cluster.clerk()
        await clerk.put("time/put", "", ttl=minute)
        await clerk.put_many({f"time/many{number}": "" for number in range(40)}, ttl=minute)
        await clerk.increment("time/counter", ttl=minute)
        await clerk.touch("time/put", minute)
        await clerk.transaction(lambda tx: tx.put("time/tx", "", ttl=minute))
        for key in ("put", "many7", "counter", "tx"):
            assert 55 < (await clerk.entry(f"time/{key}")).ttl <= 61
        async with clerk.lease(minute) as lease, clerk.lock("time", ttl=minute, wait=moment) as lock:
            assert (lease.ttl, lock.ttl) == (60, 60)
        async with (
            clerk.once("time", minute, ttl=minute),
            clerk.live_dict("time/") as keys,
            clerk.watch("none") as watch,
        ):
            assert not await keys.changed(wait=moment) and await watch.next(wait=moment) is None
        queue = clerk.queue("time", ttl=minute)
        await queue.put("later", delay=minute)
        await queue.put("now", delay=timedelta())
        await (await queue.next(wait=minute)).give_back(delay=minute)
        assert await queue.next(wait=moment) is None and (await queue.counts()).delayed == 2

    cluster.run(work())


def test_an_increment_of_a_transaction_gives_only_a_new_key_its_time_to_live(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()
    cluster.run(clerk.put_many({"hits/old": "5", "hits/deleted": "5"}))

    async def count(tx: Any) -> None:
        tx.delete("hits/deleted")
        for name in ("new", "new", "old", "deleted"):
            tx.increment(f"hits/{name}", 2, ttl=60)
        assert await tx.get("hits/new") == "4"

    cluster.run(clerk.transaction(count))
    found = [cluster.run(clerk.entry(f"hits/{name}")) for name in ("new", "old", "deleted")]
    assert [(entry.value, entry.ttl is not None) for entry in found] == [("4", True), ("7", False), ("2", True)]


def test_a_lease_keeps_only_the_deferreds_of_its_loss_that_are_used(cluster: SimulatedCluster) -> None:
    lease, fired = cluster.run(cluster.clerk().lease(10)), []
    kept, dropped = lease.lost, ref(lease.lost)
    lease.lost.addCallback(fired.append)
    kept.addCallback(fired.append)
    assert dropped() is None
    lease.close()
    assert fired == [None, None]
