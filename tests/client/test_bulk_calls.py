"""Calls on many keys, and the small calls that are made of others."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from twisted_kv import BadRequest, KeyTooLong, OutcomeUnknown, WrongType
from twisted_kv.client.calls import key_calls
from twisted_kv.testing import SimulatedCluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(seed=7, groups=2, controllers=1, shards=8) as cluster:
        yield cluster


def test_many_keys(cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_calls, "TOGETHER_MAX", 7)

    async def work() -> None:
        clerk = cluster.clerk()
        values = {f"many/{number}": "" if number % 2 else b"\xff" for number in range(30)}
        assert await clerk.put_many(values) is None
        assert await clerk.get_many([*values, "absent", "many/1"]) == values
        assert await clerk.delete_many([*values, "absent"]) == 30
        assert await clerk.get_many(values) == {} == await clerk.get_many([])

    cluster.run(work())


def test_a_group_gets_all_its_keys_in_one_request(cluster: SimulatedCluster) -> None:
    clerk, sent = cluster.clerk(), list[str]()
    cluster.run(clerk.put_many({f"{number}": "x" for number in range(100)}))
    call = clerk.router.network.call

    def count(endpoint: str, verb: str, *arguments: Any) -> Any:
        sent.append(verb)
        return call(endpoint, verb, *arguments)

    clerk.router.network.call = count  # type: ignore[method-assign]
    try:
        assert len(cluster.run(clerk.get_many([f"{number}" for number in range(100)]))) == 100
    finally:
        clerk.router.network.call = call  # type: ignore[method-assign]
    assert len(sent) == 2, "one for each group"


def test_after_a_failure_an_unknown_outcome_is_reported_first(cluster: SimulatedCluster) -> None:
    """It is the error after which the program has to look."""
    with pytest.raises(KeyTooLong):
        cluster.run(cluster.clerk().put_many({"a": "1", "": "2"}))
    assert cluster.run(cluster.clerk().get("a")) == "1"
    clerk = cluster.clerk("cut off")
    cluster.run(clerk.put("a", "1"))
    writing = clerk.put_many({"a": "2", "": "3"}, timeout=2)
    cluster.pass_time(0.0001)
    cluster.partition(["cut off"], [*cluster.servers])
    with pytest.raises(OutcomeUnknown):
        cluster.run(writing)
    cluster.heal()


@pytest.mark.parametrize("call", ["get_many", "put_many", "delete_many"])
def test_one_key_is_not_many(cluster: SimulatedCluster, call: str) -> None:
    """Its characters would be the keys."""
    with pytest.raises(WrongType):
        cluster.run(getattr(cluster.clerk(), call)("key"))


def test_exists(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()
    cluster.run(clerk.put("empty", ""))
    assert [cluster.run(clerk.exists(key)) for key in ("empty", "absent")] == [True, False]
    with pytest.raises(BadRequest):
        cluster.run(clerk.exists(""))


def test_the_time_to_live_can_be_changed_and_kept(cluster: SimulatedCluster) -> None:
    async def left(key: str) -> float | None:
        entry = await cluster.clerk().entry(key)
        return None if entry is None or entry.ttl is None else round(entry.ttl)

    async def work() -> None:
        clerk = cluster.clerk()
        await clerk.put("session", "a", ttl=5)
        assert await clerk.touch("session", 50) is True
        assert await left("session") == 50
        await clerk.put("session", "b", keep_ttl=True)
        assert await left("session") == 50 and await clerk.get("session") == "b"
        assert await clerk.touch("session", None) is True
        assert await left("session") is None
        assert await clerk.touch("absent", 5) is False
        with pytest.raises(BadRequest):
            await clerk.put("session", "c", ttl=5, keep_ttl=True)

    cluster.run(work())
