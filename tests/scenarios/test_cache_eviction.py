"""Which keys a cache evicts, whatever they are called and whichever calls read them."""

import pytest

from tests.support.limited_cluster import limited_cluster
from twisted_kv import Get, Is, Put, QuotaExceeded
from twisted_kv.state_machine.commands import ReadAt

pytestmark = pytest.mark.slow

VALUE = "x" * 730
"""A key with this value counts about 1,000 bytes."""
HOT = [f"cache/{{hot}}/{number}" for number in range(30)]


def set_quota(cluster, evict=True):
    cluster.run(cluster.controller_clerk().set_quota("cache", ["cache/"], memory=300_000, evict=evict))
    cluster.pass_time(2)


def write_unread(cluster, clerk, name, count, read=lambda: None):
    for first in range(0, count, 20):
        cluster.run(clerk.put_many({f"cache/{name}{number}": VALUE for number in range(first, first + 20)}))
        read()
        cluster.pass_time(0.5)


async def scan(clerk):
    return [each async for each in clerk.items("cache/{hot}/")]


READS = {
    "step": lambda clerk: clerk.transact(then=[*map(Get, HOT)]),
    "step with a write": lambda clerk: clerk.transact(then=[*map(Get, HOT), Put("a", ""), Put("b", "")]),
    "condition": lambda clerk: clerk.transact([Is(key, exists=True) for key in HOT], [Put("{hot}", "")]),
    "scan": scan,
    "etcd range": lambda clerk: clerk.router.read_range(ReadAt("cache/{hot}/", "cache/{hot}0", keys_max=100), 10),
}


@pytest.mark.parametrize("read", READS)
def test_every_kind_of_read_keeps_a_key(read):
    with limited_cluster() as cluster:
        set_quota(cluster)
        clerk = cluster.clerk()
        cluster.run(clerk.put_many(dict.fromkeys(HOT, VALUE)))
        write_unread(cluster, clerk, "a", 600, lambda: cluster.run(READS[read](clerk)))
        assert len(cluster.run(clerk.get_many(HOT))) > 25


@pytest.mark.parametrize("members", [1, 3])
def test_a_new_leader_does_not_evict_the_popular_keys_first(members):
    with limited_cluster(groups=1, members=members, log_bytes_max=1 << 26) as cluster:
        set_quota(cluster)
        clerk = cluster.clerk()
        cluster.run(clerk.put_many(dict.fromkeys(HOT, VALUE)))
        write_unread(cluster, clerk, "a", 400, lambda: cluster.run(clerk.get_many(HOT)))
        cluster.kill(leader := cluster.leader(100))
        cluster.pass_time(5)
        cluster.restart(leader)
        write_unread(cluster, clerk, "b", 60)
        assert len(cluster.run(clerk.get_many(HOT))) > 18


def test_the_page_mark_of_redis_means_nothing_in_other_keys():
    with limited_cluster() as cluster:
        set_quota(cluster)
        clerk = cluster.clerk()
        cluster.run(clerk.put("cache/{a}", "", lease=cluster.run(clerk.lease(60))))
        write_unread(cluster, clerk, "{a}\uffff", 400)
        cluster.pass_time(2)
        (quota,) = cluster.run(cluster.controller_clerk().quotas())
        assert 280_000 < quota.used <= 300_000 and quota.evictions > 90


def test_the_error_does_not_blame_a_fragment_of_the_key():
    with limited_cluster(groups=1) as cluster:
        set_quota(cluster, evict=False)
        cluster.run(cluster.controller_clerk().set_quota("inner", ["cache/inner/"], memory=1024))
        with pytest.raises(QuotaExceeded, match=r"^quota cache has reached .* so its keys cannot grow") as rejected:
            write_unread(cluster, cluster.clerk(), "junk", 400)
        assert (rejected.value.quota, rejected.value.prefix) == ("cache", "cache/j")


def test_a_rejected_write_is_counted_under_its_own_name():
    with limited_cluster(groups=1) as cluster:
        set_quota(cluster, evict=False)
        with pytest.raises(QuotaExceeded):
            write_unread(cluster, cluster.clerk(), "a", 400)
        errors = cluster.member("g100-1").parts.stats.errors
        assert errors["QuotaExceeded"] and not errors["Unavailable"]
