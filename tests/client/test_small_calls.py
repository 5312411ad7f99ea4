"""``delete_prefix``, ``increment(ttl=)`` and ``watch(key=)``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from sent_requests import requests_of
from twisted.internet.defer import fail

from twisted_kv import BadRequest, KeyTooLong, Unavailable, WrongType
from twisted_kv.client.calls import prefix_deletion
from twisted_kv.testing import SimulatedCluster
from twisted_kv.transport.protocol import KV_WRITE

EXTREME_KEYS = ["\0", "\U0010ffff", "\U0010ffff" * 1024]


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(groups=2, members=1, controllers=1, shards=4) as cluster:
        yield cluster


@pytest.mark.parametrize("is_old", [False, True])
def test_a_prefix_is_deleted_in_all_shards(cluster: SimulatedCluster, monkeypatch: Any, is_old: bool) -> None:
    if is_old:
        monkeypatch.setattr(prefix_deletion, "delete_ranges", lambda *_: fail(BadRequest("in different shards")))
    clerk, others = cluster.clerk(), ["a", "a0", "a.", *EXTREME_KEYS]
    cluster.run(clerk.put_many(dict.fromkeys([*others, "a/", "a/{tag}", *[f"a/{n}" for n in range(20)]], "")))
    with requests_of(clerk) as verbs:
        assert cluster.run(clerk.delete_prefix("a/")) == 22
    assert is_old or verbs == [KV_WRITE] * 4, "no name is read"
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
