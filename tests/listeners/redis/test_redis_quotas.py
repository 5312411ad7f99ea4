"""Clients of Redis with quotas and caches."""

import pytest

from tests.listeners.redis.simulated_redis import SMALL_TREES
from tests.support.settings import knobs_with
from twisted_kv.common import constants
from twisted_kv.listeners.redis.execution import channels, waiters

pytestmark = [pytest.mark.slow, pytest.mark.redis_settings(tree=SMALL_TREES)]
MEMBERS = " ".join(map(str, range(40)))


def set_quota(cluster, name, prefix, memory, evict=False):
    cluster.pass_time(1)
    cluster.run(cluster.controller_clerk().set_quota(name, [prefix], memory=memory, evict=evict))
    cluster.pass_time(2)


def is_refused(reply):
    return str(reply).startswith("-OOM command not allowed") and "quota shop has reached" in reply


def test_only_commands_that_add_to_the_quota_get_oom(cluster, server):
    shop, api = server.connect(), server.connect()
    shop.check((f"RPUSH a:list {MEMBERS}", 40), (f"HSET a:hash {MEMBERS}", 20), ("SET a:text value", "OK"))
    set_quota(cluster, "api", "redis:a:api:", 1 << 20)
    set_quota(cluster, "shop", "redis:a:", 1024)
    adding = ["SET a:new v", "APPEND a:text v", "RPUSH a:list v", "HSET a:hash f v", "SADD a:set v", "SET a:ap v"]
    for command in adding:  # both clients' commands share a batch
        shop.send(command)
        api.send("RPUSH a:api:list v", "RPUSH other v")
    assert [is_refused(reply) for reply in shop.replies()] == [True] * 6
    assert api.replies() == [length for length in range(1, 7) for _ in range(2)]
    shop.check(("LPOP a:list", b"0"), ("HDEL a:hash 2 4", 2), ("EXPIRE a:text 100", 1), ("DEL a:list", 1))


@pytest.mark.parametrize("database", [0, 1])
@pytest.mark.parametrize("knobs", [knobs_with(evicted_keys=keys, evictions_max=2) for keys in (3, 500)])
def test_a_collection_is_evicted_whole(cluster, server, database):
    set_quota(cluster, "cache", "{redis:1}" if database else "redis:", 30_000, evict=True)
    client, names = server.connect(database), [f"list{number}" for number in range(20)]
    for name in names:
        assert client.ask(f"RPUSH {name} {MEMBERS}") == 40
    cluster.pass_time(2)
    kept = {name for name in names if client.ask(f"EXISTS {name}")}
    assert 2 < len(kept) < 10
    assert all(client.ask(f"LRANGE {name} 0 -1") == MEMBERS.encode().split() for name in kept)
    pages = [key.partition("\uffff")[0] for key in server.stored_keys() if "\uffff" in key]
    assert {key[key.index("list") :] for key in pages} == kept
    assert cluster.run(cluster.controller_clerk().quotas())[0].evictions == 20 - len(kept)


@pytest.mark.parametrize("form", ["memo{}:{{}}", "memo{}:}}"])
def test_collections_whose_pages_are_in_other_shards_are_evicted_whole(cluster, server, form):
    set_quota(cluster, "cache", "redis:", 60_000, evict=True)
    client, names = server.connect(), [*map(form.format, range(40))]
    for name in names:
        assert client.ask(f"RPUSH {name} {MEMBERS}") == 40
        cluster.pass_time(0.05)
    cluster.pass_time(2)
    kept = {name for name in names if client.ask(f"EXISTS {name}")}
    assert len(kept) > 5 and cluster.run(cluster.controller_clerk().quotas())[0].used <= 60_000
    assert all(client.ask(f"LRANGE {name} 0 -1") == MEMBERS.encode().split() for name in kept)


@pytest.mark.parametrize(
    ("prefix", "policy"), [("redis:a:", b"allkeys-lfu"), ("", b"allkeys-lfu"), ("a/", b"noeviction")]
)
def test_the_eviction_policy_shows_whether_redis_keys_can_be_evicted(cluster, server, prefix, policy):
    set_quota(cluster, "cache", prefix, 1 << 20, evict=True)
    server.users = cluster.run(cluster.controller_clerk().users())
    client = server.connect()
    assert client.ask("CONFIG GET maxmemory-policy") == [b"maxmemory-policy", policy]
    assert b"maxmemory_policy:" + policy in client.ask("INFO memory")


def test_a_cache_of_all_keys_keeps_the_keys_of_the_listeners(cluster):
    own = [constants.REDIS_LISTENERS, constants.REDIS_REGISTER, constants.ETCD_LISTENERS, channels.PREFIX]
    clerk, keys = cluster.clerk(), [f"{prefix}1" for prefix in (*own, waiters.PREFIX)]
    cluster.run(clerk.put_many(dict.fromkeys([*keys, "other"], "x" * 2000)))
    set_quota(cluster, "cache", "", 1024, evict=True)
    cluster.pass_time(5)
    assert cluster.run(clerk.get_many([*keys, "other"])).keys() == {*keys}
