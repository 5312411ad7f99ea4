"""Partitions cover all keys of a prefix once, and have a limited size."""

import os
import pickle

import psutil
import pytest

from twisted_kv.common.constants import CONTROLLERS_VARIABLE
from twisted_kv.mapreduce import partitions
from twisted_kv.mapreduce.partitions import ITEM_BYTES, ClerkArguments, Partition, combine, measure, read
from twisted_kv.state_machine.configuration import shard_of


@pytest.fixture
def store(clerk, monkeypatch):
    """A Store that uses the Clerk of the test; a partition has room for about ten small keys."""
    monkeypatch.setattr(partitions, "PARTITION_BYTES_MAX", 11 * ITEM_BYTES)
    monkeypatch.setattr(ClerkArguments, "connect", lambda _: clerk)
    return ClerkArguments(None, None, 120)


def test_a_large_shard_is_divided(clerk, store):
    stored = {"t/": "", "t/{a}/50": b"x" * 5000} | {f"t/{{a}}/{n}": "" for n in range(30)}
    clerk.put_many(stored | {"t": "", "t0": "", "s/{a}": "", "u/{a}": ""})
    found = measure(store, "t/", 128).compute(scheduler="sync")
    assert {partition.shard for partition in found} == {*range(128)}
    found = [partition for partition in found if partition.size]
    contents = [dict(store.items(partition)) for partition in found]
    assert sorted(item for each in contents for item in each.items()) == sorted(stored.items())
    for partition, content in zip(found, contents, strict=True):
        assert {shard_of(key, 128) for key in content} == {partition.shard}
        assert 0 < partition.size <= 11 * ITEM_BYTES or [*content] == ["t/{a}/50"]
    assert len(found) <= 6


@pytest.mark.slow
def test_keys_that_are_added_later_are_in_one_partition(clerk, store):
    clerk.put_many({f"{{a}}/{n}": "" for n in range(10, 40)})
    found = measure(store, "{a}/", 128).compute(scheduler="sync")
    clerk.put_many({f"{{a}}/{n}x": "" for n in range(5000)})
    assert len(found) == 3
    assert [key for partition in found for key, _ in store.items(partition)] == [*clerk.keys("{a}/")]


@pytest.mark.long
@pytest.mark.process
def test_the_tasks_of_a_worker_share_their_connections(kv_store, two_workers):
    port = int(kv_store.endpoint.rpartition(":")[2])
    runs = [[Partition(shard, "")] for shard in range(20)]

    def sockets(items):
        assert [*items] == []
        return [(os.getpid(), each.laddr.port) for each in psutil.Process().net_connections() if port in each.raddr]

    with two_workers.client():
        used = set(read(ClerkArguments(None, None, 120), runs, sockets).compute())
    assert 0 < len(used) <= 4


def test_no_run_is_larger_than_a_partition():
    half = Partition(0, "", size=partitions.PARTITION_BYTES_MAX // 2)
    assert [len(run) for run in combine([half] * 5, tasks=1)] == [2, 2, 1]


def test_workers_get_the_controllers_of_the_driver(clerk, monkeypatch):
    clerk.put("k", "v")
    sent = pickle.dumps(ClerkArguments(None, None, 120))
    monkeypatch.setenv(CONTROLLERS_VARIABLE, "nonsense")
    with pickle.loads(sent).connect() as other:
        assert other.get("k") == "v"
