"""The load that a group reports for balancing includes every kind of read."""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.state_machine.commands import ReadAt
from twisted_kv.state_machine.key_shards import shard_of

SHARDS, CALLS = 4, 10
ANN, OTHER = shard_of("{ann}", SHARDS), next(key for key in "abcdefgh" if shard_of(key, 4) != shard_of("{ann}", 4))


@pytest.fixture(scope="module")
def cluster() -> Iterator[InspectedCluster]:
    with InspectedCluster(groups=1, members=1, controllers=1, shards=SHARDS) as cluster:
        cluster.run(cluster.clerk().put_many({f"{{ann}}/{number}": "x" for number in range(30)}))
        yield cluster


def reads_of(cluster: InspectedCluster, call: Callable[[Any], Any], times: int = CALLS) -> Counter[int]:
    clerk, machine = cluster.clerk(), cluster.leading_member(100).machine
    before = Counter({load.shard: load.reads for load in machine.loads()})
    for _ in range(times):
        cluster.run(call(clerk))
    return Counter({load.shard: load.reads for load in machine.loads()}) - before


async def read_items(clerk: Any) -> None:
    assert len([item async for item in clerk.items("{ann}/")]) == 30


READS: dict[str, tuple[Callable[[Any], Any], dict[int, int]]] = {
    "items": (read_items, {ANN: 4}),
    "count": (lambda clerk: clerk.count("{ann}/"), {ANN: 1}),
    "exists": (lambda clerk: clerk.exists("{ann}/1"), {ANN: 1}),
    "scan": (lambda clerk: clerk.scan(ANN, None, 10_000), {ANN: 4}),
    "atomic": (lambda clerk: clerk.get_many(["{ann}/1", "{ann}/2"], atomic=True), {ANN: 2}),
    "cross-shard": (
        lambda clerk: clerk.get_many(["{ann}/1", OTHER], atomic=True),
        {ANN: 1, shard_of(OTHER, SHARDS): 1},
    ),
    "etcd": (lambda clerk: clerk.router.reader.read_at(ReadAt("{ann}/", "{ann}0", 0, 100), 1e6), {ANN: 4}),
}


@pytest.mark.parametrize("name", READS)
def test_a_read_is_counted_in_its_shards(cluster: InspectedCluster, monkeypatch: Any, name: str) -> None:
    monkeypatch.setattr(cluster._open_cluster.checker.migrations, "on_query", lambda *_: None)  # it repeats reads
    call, expected = READS[name]
    assert reads_of(cluster, call) == {shard: CALLS * count for shard, count in expected.items()}


def test_reads_of_all_shards_make_no_shard_hot(cluster: InspectedCluster) -> None:
    reads = reads_of(cluster, lambda clerk: clerk.count("users/"), 100)
    assert reads.total() == 100 and max(reads.values()) < 40
