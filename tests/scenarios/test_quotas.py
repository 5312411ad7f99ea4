"""Quotas and caches, with whole clusters in virtual time (docs/operate/quotas-and-caches.md)."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count, islice, permutations

import pytest

from tests.support.inspected_cluster import InspectedCluster
from tests.support.limited_cluster import CAPACITY, VALUE, limited_cluster
from tests.support.real_processes import wait_until
from twisted_kv import BadRequest, Delete, GroupFull, Put, QuotaExceeded, WrongType, blocking, errors
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.replica.tasks import cache_eviction, quota_watch
from twisted_kv.simulation.checkers.model_quotas import stored_items, usage_of
from twisted_kv.state_machine.audit import parse_record
from twisted_kv.state_machine.quotas import EvictKeys
from twisted_kv.testing import RealStore
from twisted_kv.transport.protocol import SHARD_USAGE

pytestmark = pytest.mark.slow

LIMIT = 200_000
KEY_BYTES = len(VALUE) + 270


@pytest.fixture
def cluster(knobs):
    with limited_cluster(knobs=knobs) as made:
        made.pass_time(1)
        yield made


def set_quota(cluster, name="shop", prefixes=("shop/", "queue/{shop", "lock/{shop"), memory=LIMIT, **options):
    cluster.run(cluster.controller_clerk().set_quota(name, prefixes, memory=memory, **options))
    cluster.pass_time(1)


def status_of(cluster, name="shop"):
    cluster.pass_time(1.5)
    return next(each for each in cluster.run(cluster.controller_clerk().quotas()) if each.name == name)


def stored_bytes(cluster, name="shop"):
    machines = [cluster.leading_member(gid).machine for gid in cluster.groups]
    items = [item for machine in machines for copy in machine.served_copies for item in stored_items(copy)]
    return usage_of(items, machines[0].users.quotas)[name]


def fill(cluster, keys=None, clerk=None):
    """Write until the quota rejects a key, and return the written keys."""
    clerk, written = clerk or cluster.clerk(), []
    with pytest.raises(QuotaExceeded):
        for key in islice(keys or (f"shop/{number}" for number in count()), 2 * LIMIT // KEY_BYTES):
            cluster.run(clerk.put(key, VALUE))
            written.append(key)
    return written


# ── limits ─────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize("prefix", ["shop/", "shop/{one}"])
def test_a_quota_limits_the_total_however_the_keys_are_spread(cluster, prefix):
    set_quota(cluster)
    keys, clerk = fill(cluster, (f"{prefix}{number}" for number in count())), cluster.clerk()
    quota = status_of(cluster)
    assert LIMIT <= quota.used == stored_bytes(cluster) <= 1.1 * LIMIT
    assert (quota.exhausted, quota.rejections, quota.evictions) == (True, 1, 0)
    for gid in cluster.groups:
        with pytest.raises(QuotaExceeded, match=r"^quota shop has reached its limit of 200,000 bytes") as refused:
            cluster.run(clerk.put(next(cluster.keys_in(gid, "shop/new")), "v"))
        assert refused.value.quota == "shop" and refused.value.definite
        cluster.run(clerk.put(next(cluster.keys_in(gid, "api/")), VALUE))
    cluster.run(clerk.delete_many(keys[:10]))
    cluster.pass_time(1)
    cluster.run(clerk.put_many({next(cluster.keys_in(gid, "shop/new")): "v" for gid in cluster.groups}))


def test_an_exhausted_quota_executes_what_needs_no_more_memory(cluster):
    set_quota(cluster)
    clerk = cluster.clerk()
    queue = clerk.queue("shop")
    cluster.run(queue.put("job"))
    first, second, *_ = fill(cluster)
    set_quota(cluster, memory=LIMIT // 2)
    other = {gid: next(cluster.keys_in(gid, "api/")) for gid in cluster.groups}
    refused = [
        lambda: clerk.append(first, "y"),
        lambda: clerk.increment("shop/counter"),
        lambda: queue.put("another job"),
        lambda: clerk.transact([], [*[Put(key, "v") for key in other.values()], Put(second, VALUE + "y")]),
    ]
    for call in refused:
        with pytest.raises(QuotaExceeded):
            cluster.run(call)
    assert cluster.run(clerk.get_many([first, second, *other.values()])) == {first: VALUE, second: VALUE}

    async def work():
        async with clerk.lock("shop/lock"), await queue.next() as job:
            assert job.value == "job"
        await clerk.put(first, VALUE.upper())
        await clerk.transact([], [Delete(second), Put(f"shop/{{{second}}}", "moved")])

    cluster.run(work())
    with pytest.raises(QuotaExceeded, match="1 of the 2 keys were written"):
        cluster.run(clerk.put_many({"shop/{a}": "v", "api/{a}": "v"}))


def test_every_group_of_a_transaction_can_reject_it(cluster):
    set_quota(cluster)
    fill(cluster)
    cluster.pass_time(1)
    clerk = cluster.clerk()
    for gids in permutations(cluster.groups):
        keys = [next(cluster.keys_in(gid, prefix)) for gid, prefix in zip(gids, ("api/", "shop/new"), strict=True)]
        for ordered in permutations(keys):
            with pytest.raises(QuotaExceeded):
                cluster.run(clerk.transact([], [Put(key, "v") for key in ordered]))
        assert cluster.run(clerk.get_many(keys)) == {}


@pytest.mark.knobs(quota_reserve_bytes=20_000)
def test_locks_cannot_grow_without_a_limit(cluster):
    set_quota(cluster)
    fill(cluster)
    cluster.pass_time(1)
    clerk, written = cluster.clerk(), 0
    with pytest.raises(QuotaExceeded):
        for written in range(20):
            cluster.run(clerk.transact([], [Put(f"lock/{{shop}}/{written}", VALUE)]))
    assert 4 <= written <= 7


def test_a_key_counts_against_the_most_specific_quota(cluster):
    cluster.run(cluster.clerk().put_many({"shop/a": "x" * 100, "shop/cache/a": "x" * 10}))
    set_quota(cluster)
    assert status_of(cluster).used == 356 + 272
    set_quota(cluster, "pages", ["shop/cache/"], 10 * LIMIT)
    assert [status_of(cluster, name).used for name in ("shop", "pages")] == [356, 272]
    fill(cluster)
    cluster.run(cluster.clerk().put("shop/cache/b", VALUE))
    cluster.run(cluster.controller_clerk().remove_quota("shop"))
    cluster.pass_time(1)
    cluster.run(cluster.clerk().put("shop/b", VALUE))


def test_a_quota_is_enforced_without_the_controllers_and_the_hub():
    with limited_cluster(members=3, groups=3) as cluster:
        cluster.pass_time(1)
        set_quota(cluster)
        clerk = cluster.clerk()
        cluster.run(clerk.put_many(dict.fromkeys(islice(cluster.keys_in(100, "shop/"), 20), VALUE)))
        pairs = zip(cluster.keys_in(101, "shop/"), cluster.keys_in(102, "shop/"), strict=False)
        keys = [key for pair in islice(pairs, 100) for key in pair]
        cluster.pass_time(3)
        cluster.kill(*cluster.controllers, *cluster.groups[100])
        for name in (*cluster.groups[101], *cluster.groups[102]):
            cluster.kill(name)
            cluster.pass_time(3)  # without the controllers, a server can join only a group that has a leader
            cluster.restart(name)
            cluster.pass_time(3)
        assert LIMIT <= (20 + len(fill(cluster, keys, clerk))) * KEY_BYTES <= 1.1 * LIMIT


def test_a_moving_shard_is_counted_once(cluster):
    set_quota(cluster)
    cluster.run(cluster.clerk().put_many(dict.fromkeys([f"shop/{number}" for number in range(40)], VALUE)))
    used, seen = status_of(cluster).used, set()
    cluster.start(cluster.controller_clerk().leave([100]))
    for _ in range(100):
        cluster.pass_time(0.02)
        seen |= {cluster.status(cluster.leader(gid))["quotas"][0]["used"] for gid in cluster.groups}
    assert seen == {used} and cluster.status(cluster.leader(101))["quotas"][0]["used_here"] == used


@pytest.mark.long
@pytest.mark.parametrize("groups", [16, 64])
def test_many_groups_stay_within_the_bound_with_linear_traffic(groups):
    with InspectedCluster(groups=groups, members=1, controllers=1, shards=64) as cluster:
        traffic, limit = cluster.hub.traffic.attempts, 8_000_000
        cluster.pass_time(3)
        assert not traffic[SHARD_USAGE], "a cluster without quotas sends nothing"
        set_quota(cluster, memory=limit)
        before = traffic[SHARD_USAGE]
        cluster.pass_time(2)
        assert traffic[SHARD_USAGE] - before <= groups * 2 / quota_watch.TICK_SECONDS

        async def flood(clerk, prefix):
            with suppress(QuotaExceeded):
                for number in count():
                    await clerk.put(f"{prefix}{number}", VALUE)

        began, prefixes = cluster.now, ["shop/a", "shop/b", "shop/c", "shop/{uneven}"]
        cluster.run(wait_for_all([cluster.start(flood(cluster.clerk(), prefix)) for prefix in prefixes]))
        rate = limit / (cluster.now - began)
        lag = 2 * (quota_watch.GAP_SECONDS_PER_GROUP * groups + 0.02)
        assert limit <= stored_bytes(cluster) <= limit + limit / 32 + rate * lag < 1.1 * limit


# ── caches ─────────────────────────────────────────────────────────────────────────────────────────


def test_a_cache_evicts_unused_keys_instead_of_rejecting_writes(cluster):
    set_quota(cluster, evict=True)
    set_quota(cluster, "kept", ["shop/kept/"])
    clerk, hot = cluster.clerk(), [f"shop/hot{number}" for number in range(5)]

    async def work():
        lease = await clerk.lease(3600)
        await clerk.put("shop/leased", VALUE, lease=lease)
        await clerk.put_many(dict.fromkeys([*hot, "shop/kept/a", "api/a"], VALUE))
        await clerk.queue("shop").put(VALUE)
        async with clerk.lock("shop/lock", ttl=3600):
            others = [key async for key in clerk.keys("")]
            for number in range(250):
                await clerk.put(f"shop/{number}", VALUE)
                await clerk.get_many(hot)
            assert len(await clerk.get_many(others)) == len(others)

    cluster.run(work())
    quota = status_of(cluster)
    assert 0.9 * LIMIT < quota.used == stored_bytes(cluster) <= LIMIT
    assert quota.rejections == 0 and 200 < quota.evictions < 225


@pytest.mark.long
def test_eviction_keeps_up_with_a_flood_of_small_keys():
    """This needs a real store, because eviction takes more processor time than the writes."""

    def flood(name):
        with blocking.Clerk(store.endpoint, timeout=120) as clerk:
            for batch in range(10):
                clerk.put_many({f"cache/{name}/{batch}/{number}": "v" for number in range(5000)})

    with RealStore() as store, blocking.ControllerClerk(store.endpoint) as admin, ThreadPoolExecutor(4) as pool:
        admin.set_quota("cache", ["cache/"], memory=8 << 20, evict=True)
        [*pool.map(flood, "abcd")]
        wait_until(lambda: admin.quotas()[0].used <= 8 << 20, "the cache is within its limit")
        assert admin.quotas()[0].rejections == 0


@pytest.mark.knobs(cache_margin_bytes=20_000)
def test_lowering_the_limit_of_a_cache_evicts_no_more_than_needed(cluster):
    clerk = cluster.clerk()
    cluster.run(clerk.put_many(dict.fromkeys([f"shop/{number}" for number in range(200)], VALUE)))
    changing = cluster.start(cluster.controller_clerk().set_quota("shop", ["shop/"], memory=LIMIT, evict=True))
    for number in range(3):
        cluster.run(clerk.put(f"shop/new{number}", VALUE))
    cluster.run(changing)
    cluster.pass_time(5)
    assert LIMIT - 3 * KEY_BYTES < status_of(cluster).used <= LIMIT


def test_groups_do_not_each_evict_a_large_key_for_a_small_excess():
    with InspectedCluster(groups=8, members=1, controllers=1, shards=8) as cluster:
        cluster.pass_time(1)
        set_quota(cluster, evict=True)
        clerk, sizes = cluster.clerk(), []
        for number in range(90):
            cluster.run(clerk.put(f"shop/{number}", VALUE))
            cluster.pass_time(0.3 if number > 40 else 0)
            sizes.append(stored_bytes(cluster))
        assert sum(sizes[-20:]) / 20 > LIMIT - 3 * KEY_BYTES, "one key from each of 8 groups would lose 4 on average"


@pytest.mark.knobs(cache_margin_bytes=0)
def test_a_cache_with_nothing_to_evict_rejects_writes(cluster):
    set_quota(cluster, evict=True)
    queue = cluster.clerk().queue("shop")
    with pytest.raises(QuotaExceeded):
        for _ in range(100):
            cluster.run(queue.put(VALUE))
    assert LIMIT < status_of(cluster).used < 1.15 * LIMIT


def test_a_full_group_evicts_before_it_rejects_other_data(cluster):
    cluster.limit()
    set_quota(cluster, memory=10 * CAPACITY, evict=True)
    clerk = cluster.clerk()
    for prefix in ("shop/", "api/"):
        for key in islice(cluster.keys_in(100, prefix), (150 if prefix == "shop/" else 70)):
            cluster.run(clerk.put(key, VALUE))
    assert 0 < status_of(cluster).used < CAPACITY // 4
    with pytest.raises(GroupFull) as refused:
        for key in islice(cluster.keys_in(100, "more/"), 50):
            cluster.run(clerk.put(key, VALUE))
    assert type(refused.value) is GroupFull and status_of(cluster).used == 0


def test_an_eviction_in_flight_follows_a_change_of_the_quota(cluster, monkeypatch):
    choose, delayed = cache_eviction.CacheEviction._choose, []

    def withhold(self, round_):
        delayed.append((self._replica, (yield from choose(self, round_))))
        return EvictKeys({})

    monkeypatch.setattr(cache_eviction.CacheEviction, "_choose", withhold)
    set_quota(cluster, evict=True)
    cluster.run(cluster.clerk().put_many(dict.fromkeys([f"shop/{number}" for number in range(60)], VALUE)))
    cluster.pass_time(1)
    set_quota(cluster, memory=2 * LIMIT)
    assert all(command.keys for _, command in delayed) and delayed
    for replica, command in delayed:
        assert cluster.run(replica.submit(cache_eviction.GROUP_COMMANDS.encode(command))).value == []


# ── administration ─────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    ("name", "prefixes", "options", "error", "text"),
    [
        ("b", ["shop/"], {}, BadRequest, "the prefix 'shop/' already belongs to quota shop"),
        ("b", [], {}, BadRequest, "1 to 64 prefixes"),
        ("b", ["b" * 257], {}, BadRequest, "at most 256 characters"),
        ("b b", ["b"], {}, BadRequest, "a name has"),
        ("b", ["b"], {"memory": 100}, BadRequest, "at least 1,024 bytes"),
        ("b", ["b"], {"memory": "1G"}, WrongType, "size in bytes must be a whole number"),
        ("b", "b/", {}, WrongType, "a sequence of strings"),
        ("b", ["b"], {"evict": "no"}, WrongType, "True or False"),
    ],
)
def test_an_invalid_quota_is_rejected(cluster, name, prefixes, options, error, text):
    set_quota(cluster)
    with pytest.raises(error, match=text):
        set_quota(cluster, name, prefixes, **options)


def test_changes_are_audited_and_leave_the_users_alone(cluster):
    admin = cluster.controller_clerk()
    set_quota(cluster, prefixes=["shop/"], evict=True)
    cluster.run(admin.set_user("bob"))
    cluster.run(admin.remove_user("bob"))
    assert [each.name for each in cluster.run(admin.quotas())] == ["shop"]
    cluster.run(admin.remove_quota("shop"))
    changes = [parse_record(text).change for text in cluster.run(admin.audit()).records]
    assert (changes[-4], changes[-1]) == (
        "set quota 'shop': 200000 bytes, evicting, for 'shop/'",
        "remove quota 'shop'",
    )
    cluster.pass_time(1)
    machine = cluster.leading_member(100).machine
    assert cluster.run(admin.quotas()) == [] and not any(copy.unchecked.keys.meter for copy in machine.copies)


def test_an_older_clerk_gets_a_definite_group_full(cluster, monkeypatch):
    monkeypatch.setattr(errors, "_QUOTA", re.compile("(?!)"))  # older versions know only a full group's text
    set_quota(cluster, memory=1024)
    cluster.run(cluster.clerk().put("shop/a", VALUE))
    cluster.pass_time(1)
    with pytest.raises(GroupFull, match="quota shop has reached") as refused:
        cluster.run(cluster.clerk().put("shop/b", VALUE))
    assert type(refused.value) is GroupFull and refused.value.definite and refused.value.gid in cluster.groups


def test_a_node_without_users_keeps_its_quotas():
    with (
        RealStore() as store,
        blocking.Clerk(store.endpoint) as clerk,
        blocking.ControllerClerk(store.endpoint) as admin,
    ):
        clerk.put("shop/a", VALUE)
        admin.set_quota("shop", ["shop/"], memory=1024)
        store.restart()
        wait_until(lambda: admin.quotas()[0].exhausted, "the quota is exhausted")
        with pytest.raises(QuotaExceeded):
            clerk.put("shop/b", "v")
        clerk.put("api/b", "v")
