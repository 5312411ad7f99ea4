"""INFO and DBSIZE answer from counters."""

import re
from collections.abc import Iterator

import pytest

from tests.listeners.redis.simulated_redis import SHARDS, SMALL_TREES, Connection, SimulatedRedis
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.state_machine.keys.key_order import KeyOrder

pytestmark = pytest.mark.redis_settings(tree=SMALL_TREES)


@pytest.fixture
def cluster() -> Iterator[InspectedCluster]:
    with InspectedCluster(groups=2, members=1, controllers=1, shards=SHARDS) as made:
        yield made


def fill(client: Connection) -> None:
    client.ask_all(*[f"SET {number} v EX {100 * number}" for number in range(1, 10)], ["RPUSH", "paged", *range(40)])
    client.ask_all("PERSIST 9", "DEL 8", "PUBLISH channel message")


def keyspace(client: Connection, request: str = "INFO ALL") -> list[tuple[int, ...]]:
    found = re.findall(rb"^db(\d+):keys=(\d+),expires=(\d+),avg_ttl=(\d+)\r$", client.ask(request), re.M)
    return [(int(number), int(keys), int(expires), round(int(ms) / 20_000) * 20) for number, keys, expires, ms in found]


@pytest.mark.slow
def test_the_counters_follow_time_moves_and_restarts(cluster: InspectedCluster, server: SimulatedRedis) -> None:
    client = server.connect()
    fill(client)
    server.connect(12).ask("SET a 1")
    assert keyspace(client) == keyspace(client, "INFO") == [(0, 9, 7, 400), (12, 1, 0, 0)]
    cluster.run(cluster.controller_clerk().leave([min(cluster.groups)]))
    cluster.settle()
    cluster.kill(*cluster.servers)
    cluster.restart(*cluster.dead)
    cluster.pass_time(115)
    assert [row[:3] for row in keyspace(client)] == [(0, 8, 6), (12, 1, 0)] and keyspace(client)[0][3] < 360
    client.check(("FLUSHDB", "OK"), ("DBSIZE", 0))
    assert keyspace(client) == [(12, 1, 0, 0)]


def test_counting_reads_no_keys(server: SimulatedRedis, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(client := server.connect())
    monkeypatch.delattr(KeyOrder, "range")
    assert client.ask("DBSIZE") == 9 and keyspace(client)
    assert client.ask_all("MULTI", "SET new 1", "SET 1 1", "DEL 2 3", "DBSIZE", "EXEC")[-1][-1] == 8
    monkeypatch.undo()


def test_a_user_counts_only_readable_keys(server: SimulatedRedis) -> None:
    fill(server.connect(1))
    fill(server.connect(2))
    client = server.log_in("some", ("{redis:1}p",), ())
    assert client.ask("DBSIZE") == 1 and keyspace(client) == [(1, 1, 0, 0)]


def test_without_a_group_clients_connect_and_monitors_get_an_error(
    cluster: InspectedCluster, server: SimulatedRedis
) -> None:
    fill(client := server.connect())
    cluster.kill(*cluster.groups[min(cluster.groups)])
    began = cluster.now
    assert b"used_memory" not in client.ask("INFO") and cluster.now - began < 1
    assert client.ask("INFO ALL").startswith("-TRYAGAIN")
    cluster.restart(*cluster.dead)
