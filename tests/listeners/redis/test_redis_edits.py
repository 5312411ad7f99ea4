"""A small change of a collection is small in the log, in groups that know edits."""

from random import Random

import pytest

from tests.listeners.redis.simulated_redis import SHARDS, Connection, SimulatedRedis
from tests.listeners.redis.test_redis_database_0 import keys_of_groups
from twisted_kv.replica import running_member
from twisted_kv.replica.tasks.level_raiser import LevelRaiser
from twisted_kv.state_machine.operations import EDIT
from twisted_kv.testing import SimulatedCluster

MEMBERS = [Random(number).randbytes(20) for number in range(3000)]


def record_writes(server: SimulatedRedis) -> list[tuple[str, int]]:
    """Return a list that gets the verb and the size of each later write, at the final feature level."""
    server.cluster.pass_time(1)
    clerk, writes = server.store_of("")._clerk, []
    begin = clerk.router.begin
    clerk.router.begin = lambda verb, key, value, *rest: (
        writes.append((verb, len(value or ""))) or begin(verb, key, value, *rest)
    )
    return writes


@pytest.mark.slow
@pytest.mark.parametrize("count", [30, 3000])
def test_pushes_and_pops_seldom_write_a_page(server: SimulatedRedis, client: Connection, count: int) -> None:
    client.ask(["RPUSH", "k", *MEMBERS[:count]])
    writes = record_writes(server)
    for _ in range(3):  # until the key is guessed
        client.ask(["LSET", "k", 0, MEMBERS[0]])
    writes.clear()
    for member in MEMBERS[:30]:
        client.check((["RPUSH", "k", member], count + 1), ("LPOP k", member))
    assert [verb for verb, _ in writes].count(EDIT) >= 58 and sum(size for _, size in writes) < 60 * 200


@pytest.mark.slow
def test_the_fields_of_a_large_hash_are_set_with_little_more_than_their_bytes(
    server: SimulatedRedis, client: Connection
) -> None:
    client.ask(["HSET", "k", *MEMBERS])
    writes = record_writes(server)
    assert [client.ask(["HSET", "k", member, "new"]) for member in MEMBERS[:200:2]] == [0] * 100
    assert sum(size for _, size in writes) < 100 * 200


def test_an_edit_keeps_the_time_to_live_in_the_store(server: SimulatedRedis, client: Connection) -> None:
    server.cluster.pass_time(1)
    for request in ("SADD k 1", "EXPIRE k 2", "SADD k 2", "SADD k 3", "SADD kept 1", "EXPIRE kept 2", "PERSIST kept"):
        client.ask(request)
    server.cluster.pass_time(5)
    assert server.stored_keys() == ["{redis:1}kept"]


@pytest.mark.slow
@pytest.mark.pure
@pytest.mark.parametrize("request_", ["RPUSH {a} 1", "LMOVE {a} {b} LEFT LEFT"])
def test_an_older_group_gets_whole_values(monkeypatch: pytest.MonkeyPatch, request_: str) -> None:
    """Also if the listener expects a higher level, as when a shard has just moved there."""
    monkeypatch.setattr(
        running_member, "LevelRaiser", lambda replica, **named: LevelRaiser(replica, **named | {"understood": 1})
    )
    with SimulatedCluster(members=1, controllers=1, shards=SHARDS) as cluster:
        server = SimulatedRedis(cluster)
        (a, b), client = keys_of_groups(server), server.connect()
        cluster.pass_time(1)
        client.ask_all(f"RPUSH {a} 1 1 1 1 1 1", f"RPUSH {b} 1")
        began = cluster.now
        assert all(client.ask(request_.format(a=a, b=b)) for _ in range(4)) and cluster.now < began + 1
        for shard in range(SHARDS):
            server.store_of("")._clerk.router.leader_of(shard).feature_level = 2
        client.ask(request_.format(a=a, b=b))
        assert client.ask_all(f"LLEN {a}", f"LLEN {b}") in ([11, 1], [1, 6]) and 1 < cluster.now - began < 3
        server.close()
