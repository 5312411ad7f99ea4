"""``delete_prefix`` writes only to shards that may have such keys, and misses none of them."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import Clock

from tests.client.sent_requests import requests_of
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import KVError, NotAuthorized, Put
from twisted_kv.client.calls import prefix_deletion
from twisted_kv.client.settings import CLIENT_SETTINGS
from twisted_kv.state_machine.commands import SCANS, RangePage, ReadRange
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.transport.protocol import KV_SCAN, KV_WRITE

SHARDS = 16
pytestmark = pytest.mark.slow


@pytest.fixture
def cluster() -> Iterator[InspectedCluster]:
    with InspectedCluster(groups=2, members=1, controllers=1, shards=SHARDS) as cluster:
        yield cluster


def store(cluster: InspectedCluster, count: int, prefix: str = "a/") -> Any:
    clerk = cluster.clerk()
    cluster.run(clerk.put_many({f"{prefix}{number}": "" for number in range(count)} | {"a": "", "a0": ""}))
    return clerk


def key_in(cluster: InspectedCluster, gid: int) -> str:
    owners = cluster.newest_configuration().shards
    return next(key for key in map("a/{}".format, range(100)) if owners[shard_of(key, SHARDS)] == gid)


def test_few_keys_take_one_write_per_group_and_no_keys_none(cluster: InspectedCluster) -> None:
    clerk = store(cluster, 40)
    for deleted, writes in [(40, 2), (0, 0)]:
        with requests_of(clerk) as verbs:
            assert cluster.run(clerk.delete_prefix("a/")) == deleted
        assert (verbs.count(KV_SCAN), verbs.count(KV_WRITE)) == (2, writes)
    assert cluster.run(clerk.count()) == 2


def test_many_keys_are_deleted_one_shard_at_a_time(cluster: InspectedCluster) -> None:
    store(cluster, 40)
    clerk = cluster.clerk(few_keys=3)
    with requests_of(clerk) as verbs:
        assert cluster.run(clerk.delete_prefix("a/")) == 40
    assert verbs.count(KV_WRITE) == SHARDS


def test_permissions_are_those_of_the_deletion(cluster: InspectedCluster) -> None:
    cluster.run(cluster.controller_clerk().set_user("web", reads=["read/", "a/1"], writes=["a/"]))
    cluster.pass_time(5)
    clerk = store(cluster, 10)
    clerk.router.caller, clerk.router.may_lack_permissions = "user:web", True
    query = ReadRange(tuple(range(SHARDS)), "a/", "a0", False, 100, 0, "occupied", "user:web")
    page = cluster.leading_member(100).machine.query(SCANS.decode(SCANS.encode(query)))
    assert page == RangePage((), (), 0, None, query.shards), "a user who cannot read learns nothing"
    clerk = cluster.clerk()
    clerk.router.caller, clerk.router.may_lack_permissions = "user:web", True
    assert cluster.run(clerk.delete_prefix("a/")) == 10
    with pytest.raises(NotAuthorized):
        cluster.run(clerk.delete_prefix("read/"))


def test_keys_of_a_shard_that_has_moved_are_deleted(cluster: InspectedCluster) -> None:
    clerk, key = cluster.clerk(), key_in(cluster, 100)
    for gid, settles in [(101, True), (100, False)]:
        cluster.run(clerk.put(key, ""))
        cluster.run(cluster.controller_clerk().move(shard_of(key, SHARDS), gid))
        if settles:
            cluster.settle()
        assert cluster.run(clerk.delete_prefix("a/")) == 1


def test_a_key_that_a_committed_transaction_has_yet_to_create_is_deleted(cluster: InspectedCluster) -> None:
    clerk, other, inner = cluster.clerk(), cluster.clerk(), cluster._open_cluster
    keys = [key_in(cluster, gid) for gid in (100, 101)]
    leaders = [cluster.leader(gid) for gid in (100, 101)]
    cluster.run(other.count())
    writing = cluster.start(clerk.transact(then=[Put(key, "") for key in keys]))

    def stored() -> list[int]:
        return [inner.machine(name).status().keys for name in leaders]

    assert cluster.pass_until(lambda: sum(stored()) == 1, 5)
    cluster.partition(*[[name] for name in leaders])
    deleting = cluster.start(other.delete_prefix("a/"))
    cluster.pass_time(1)
    assert not deleting.called and stored() == [0, 0]
    cluster.heal()
    assert cluster.run(deleting) == 2
    cluster.run(writing)
    assert cluster.run(other.count()) == 0


def test_a_slow_read_ends_when_its_group_loses_the_leader_late() -> None:
    clock, ended = Clock(), []
    leader: Any = SimpleNamespace(leader_known=True, call=lambda *_, **__: Deferred())
    router: Any = SimpleNamespace(
        settings=CLIENT_SETTINGS, clock=clock, known_shards=2, caller="", cluster="", seconds_until=lambda at: at
    )
    ensureDeferred(prefix_deletion._find_occupied(router, leader, "a/", [0, 1], 10.0)).addCallback(ended.append)
    clock.pump([0.1] * 62)
    assert not ended
    leader.leader_known = False
    clock.pump([0.1] * 6)
    assert ended == [((), [0, 1])] and not clock.getDelayedCalls()


def test_the_read_counts_toward_the_timeout_of_an_unresponsive_group(cluster: InspectedCluster) -> None:
    clerk = store(cluster, 40)
    cluster.pause(*cluster.groups[100])
    began = cluster.now
    with pytest.raises(KVError):
        cluster.run(clerk.delete_prefix("a/", timeout=0.5))
    assert cluster.now - began < 0.52


@pytest.mark.parametrize("round_trip", [0.2, 0.3, 0.4])
def test_the_read_takes_no_time_from_the_deletions_on_a_slow_link(cluster: InspectedCluster, round_trip: float) -> None:
    clerk = store(cluster, 40)
    cluster.network(delay=(round_trip / 2, round_trip / 2))
    cluster.run(clerk.put_many({key_in(cluster, gid): "" for gid in (100, 101)}))
    assert cluster.run(clerk.delete_prefix("a/", timeout=0.5)) == 40
