"""Calls on many keys, and the small calls that are made of others."""

from collections.abc import Iterator
from enum import StrEnum
from itertools import chain, islice
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, fail

from tests.simulation.test_sim_cluster import ClusterSetup
from tests.support.inspected_cluster import InspectedCluster
from tests.support.limited_cluster import VALUE, limited_cluster
from twisted_kv import (
    BadRequest,
    Clerk,
    GroupFull,
    KeyTooLong,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    ValueTooLarge,
    WrongType,
)
from twisted_kv.client.calls import bulk
from twisted_kv.operations.admin.import_export import load
from twisted_kv.simulation.world.links import Conditions


@pytest.fixture(scope="module")
def cluster() -> Iterator[InspectedCluster]:
    with InspectedCluster(seed=7, groups=2, controllers=1, shards=8) as cluster:
        yield cluster


_names = (f"plain-{number}" for number in range(1000))


def plain_clerk(cluster: InspectedCluster, name: str = "", **changes: int) -> Clerk:
    """Return a Clerk that overrides no method, unlike those that record their calls."""
    return cluster.plain_clerk(name or next(_names), **changes)


def count_operations(clerk: Clerk) -> list[str]:
    """Return a list that gets the verb of each call."""
    verbs, begin = list[str](), clerk.router.calls.begin
    clerk.router.calls.begin = lambda verb, *arguments: verbs.append(verb) or begin(verb, *arguments)
    return verbs


@pytest.mark.parametrize("is_recorded", [False, True])
@pytest.mark.parametrize("round_keys", [7, 1000])
def test_many_keys(cluster: InspectedCluster, is_recorded: bool, round_keys: int) -> None:

    async def work() -> None:
        clerk = cluster.clerk(round_keys=round_keys) if is_recorded else plain_clerk(cluster, round_keys=round_keys)
        values = {f"many/{number}": "" if number % 2 else b"\xff" for number in range(30)}
        assert await clerk.put_many(values) is None
        assert await clerk.get_many([*values, "absent", "many/1"]) == values
        assert await clerk.delete_many([*values, "absent"]) == 30
        assert await clerk.get_many(values) == {} == await clerk.get_many([])

    cluster.run(work())


def test_a_group_gets_all_its_keys_in_one_request(cluster: InspectedCluster) -> None:
    clerk, sent = plain_clerk(cluster), list[str]()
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


@pytest.mark.pure
def test_the_keys_of_a_shard_share_an_operation_and_keep_their_order(cluster: InspectedCluster) -> None:
    clerk, keys = plain_clerk(cluster), [f"{{order}}/{number * 7 % 400}" for number in range(400)]
    cluster.run(clerk.put(keys[0], "old", ttl=100))
    watch = clerk.watch("{order}/")
    cluster.run(watch.wait_until_started(10))
    verbs = count_operations(clerk)
    cluster.run(clerk.put_many(dict.fromkeys(keys, "é")))
    assert cluster.run(clerk.delete_many([*keys[200:], "{order}/absent"])) == 200
    assert len(cluster.run(clerk.get_many(keys))) == 200 and verbs == ["b", "b"]
    changes = [cluster.run(watch.next()) for _ in range(600)]
    assert [change.key for change in changes] == keys + keys[200:]
    assert len({change.revision for change in changes}) == 600
    entry = cluster.run(clerk.entry(keys[0]))
    assert (entry.value, entry.version, entry.ttl) == ("é", 2, None)
    watch.close()


def test_many_keys_expire_or_end_with_a_lease(cluster: InspectedCluster) -> None:
    async def work() -> None:
        clerk, values = plain_clerk(cluster), {f"brief/{number}": "x" for number in range(100)}
        await clerk.put_many(values, ttl=2)
        assert await clerk.get_many(values) == values
        await cluster.sleep(4)
        assert await clerk.get_many(values) == {}
        lease = await clerk.lease(10)
        await clerk.put_many(values, lease=lease)
        await lease.revoke()
        assert await clerk.get_many(values) == {}

    cluster.run(work())


def test_enumerations_are_reduced_to_their_text(cluster: InspectedCluster) -> None:
    clerk, names = plain_clerk(cluster), StrEnum("names", {name: "{enum}" + name for name in "abcdef"})
    cluster.run(clerk.put_many({name: name for name in names}))
    assert cluster.run(clerk.get_many(names)) == {name.value: name.value for name in names}


def test_a_subclass_sees_every_key(cluster: InspectedCluster) -> None:
    """Its methods may accept other types."""

    class Numbers(Clerk):
        def put(self, key, value, **options):
            return super().put(f"numbers/{key}", str(value), **options)

        def get(self, key, default="", **options):
            found = super().get(f"numbers/{key}", None, **options)
            return found.addCallback(lambda value: default if value is None else int(value))

        def delete(self, key, **options):
            return super().delete(f"numbers/{key}", **options)

    clerk, values = plain_clerk(cluster), {number: number + 1 for number in range(50)}
    clerk.__class__ = Numbers
    cluster.run(clerk.put_many(values))
    assert cluster.run(clerk.get_many(range(60))) == values
    assert cluster.run(clerk.delete_many(range(60))) == 50


@pytest.mark.parametrize("is_recorded", [False, True])
@pytest.mark.parametrize(
    ("invalid", "error"),
    [
        ({"": "x"}, KeyTooLong),
        ({7: "x"}, WrongType),
        ({"z": None}, WrongType),
        ({"z": "é" * (1 << 20) + "x"}, ValueTooLarge),
    ],
)
def test_an_invalid_key_or_value_stores_nothing(cluster, is_recorded, invalid, error) -> None:
    """Also if it comes in a later round, and the Clerk does not know the limit of its cluster yet."""
    clerk = cluster.clerk(round_keys=10) if is_recorded else plain_clerk(cluster, round_keys=10)
    with pytest.raises(error) as raised:
        cluster.run(clerk.put_many({f"refused/{number}": "x" for number in range(30)} | invalid))
    assert raised.value.definite and cluster.run(clerk.count("refused/")) == 0
    cluster.run(clerk.put("kept", "x"))
    with pytest.raises(KeyTooLong):
        cluster.run(clerk.delete_many(["kept", ""]))
    assert cluster.run(clerk.get("kept")) == "x"


def test_an_outage_ends_the_call_after_one_timeout(cluster: InspectedCluster) -> None:
    """The unknown outcome is reported, since the program then has to look."""
    clerk, values = plain_clerk(cluster, "cut off"), {f"outage/{number}": "x" for number in range(20_000)}
    cluster.run(clerk.put_many({f"outage/{number}": "x" for number in range(100)}))
    began, writing = cluster.now, clerk.put_many(values, timeout=2)
    for server in cluster.servers:  # the first requests arrive, but their answers do not
        cluster.hub.cut(server, "cut off")
    with pytest.raises(OutcomeUnknown):
        cluster.run(writing)
    with pytest.raises(Unavailable):
        cluster.run(clerk.get_many(values, timeout=2))
    assert cluster.now - began < 4.5
    cluster.heal()


def test_a_lost_leader_doubles_no_write(cluster: InspectedCluster) -> None:
    clerk, values = plain_clerk(cluster), {f"once/{number}": "x" for number in range(4000)}
    cluster.run(clerk.put_many({f"first/{number}": "x" for number in range(100)}))
    cluster.network(loss=0.1, duplicates=0.2)
    writing, leader = clerk.put_many(values, timeout=60), cluster.leader(100)
    cluster.pass_time(0.01)
    cluster.kill(leader)
    cluster.run(writing)
    cluster.restart(leader)
    cluster.heal()
    entries = cluster.run(bulk.read_many(clerk.router, [*values], None, as_entries=True))
    assert len(entries) == 4000 and {entry[4] for entry in entries.values()} == {1}


def test_a_partial_result_is_not_definite_and_a_full_group_still_deletes() -> None:
    with limited_cluster() as cluster:
        cluster.limit()
        clerk, filler = plain_clerk(cluster), cluster.fill()
        keys = {gid: [*islice(cluster.keys_in(gid), 30)] for gid in cluster.groups}
        with pytest.raises(GroupFull) as raised:
            cluster.run(clerk.put_many(dict.fromkeys(keys[100], VALUE)))
        assert raised.value.definite
        with pytest.raises(GroupFull, match="; 30 of the 60 keys were written") as raised:
            cluster.run(clerk.put_many(dict.fromkeys(chain(*keys.values()), VALUE)))
        assert not raised.value.definite and raised.value.gid == 100
        cluster.run(clerk.put_many(dict.fromkeys(filler[:20], VALUE)))
        assert cluster.run(clerk.delete_many(filler)) == len(filler)


@pytest.mark.parametrize("call", ["get_many", "put_many", "delete_many"])
def test_one_key_is_not_many(cluster: InspectedCluster, call: str) -> None:
    """Its characters would be the keys."""
    with pytest.raises(WrongType):
        cluster.run(getattr(cluster.clerk(), call)("key"))


def test_exists(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()
    cluster.run(clerk.put("empty", ""))
    assert [cluster.run(clerk.exists(key)) for key in ("empty", "absent")] == [True, False]
    with pytest.raises(BadRequest):
        cluster.run(clerk.exists(""))


def test_the_time_to_live_can_be_changed_and_kept(cluster: InspectedCluster) -> None:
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


def test_many_keys_with_a_time_to_live_take_the_same_types_as_one(cluster: InspectedCluster) -> None:
    clerk = plain_clerk(cluster)
    cluster.run(clerk.put_many({"buffer/a": bytearray(b"x"), "buffer/b": memoryview(b"y")}, ttl=50))
    assert cluster.run(clerk.get_many(["buffer/a", "buffer/b"])) == {"buffer/a": b"x", "buffer/b": b"y"}


def test_many_keys_are_read_within_a_timeout_that_is_enough_for_one() -> None:
    with InspectedCluster(groups=1, controllers=1, shards=2) as cluster:
        clerk = plain_clerk(cluster)
        cluster.run(clerk.put_many({"a": "1", "b": "2"}))
        cluster.network(delay=(0.03, 0.03))
        began = cluster.now
        cluster.run(clerk.get("a"))
        assert cluster.run(clerk.get_many(["a", "b"], timeout=1.6 * (cluster.now - began))) == {"a": "1", "b": "2"}


def test_a_load_names_the_line_with_a_lone_surrogate_and_stores_the_others(cluster: InspectedCluster) -> None:
    clerk, lines = plain_clerk(cluster), [f'{{"key": "cut/{number}", "value": "v"}}\n' for number in range(100)]
    lines[50] = '{"key": "cut/50", "value": "\\ud83d"}\n'
    cluster.run(clerk.put_many({f"level/{number}": "" for number in range(100)}))
    with pytest.raises(WrongType, match="line 51"):
        cluster.run(load(clerk, lines, 10.0, lambda _: None))
    assert cluster.run(clerk.count("cut/")) == 99


@pytest.mark.slow
def test_many_large_values_are_written_and_read_on_a_narrow_link(tmp_path) -> None:
    setup = ClusterSetup(tmp_path, groups={100: 1}, controllers=1, wire=True)
    clerk = setup.cluster.clerk("far")
    setup.wait(clerk.put_many({f"level/{number}": "" for number in range(200)}))
    setup.cluster.hub.set_conditions("far", *setup.cluster.groups[100], Conditions(bytes_per_second=300e3))
    ended: list[Any] = []
    clerk.put_many({str(number): "x" * 2000 for number in range(2000)}).addBoth(ended.append)
    setup.world.run_until(lambda: ended, 60)
    assert ended == [None]
    setup.cluster.hub.set_conditions("far", *setup.cluster.groups[100], Conditions(bytes_per_second=70e3))
    assert len(setup.wait(clerk.get_many(map(str, range(250))))) == 250
    setup.end()


@pytest.mark.slow
def test_large_values_that_need_nearly_all_of_their_timeout_together_are_all_sent(tmp_path) -> None:
    setup = ClusterSetup(tmp_path, groups={100: 1}, controllers=1, wire=True)
    clerk = setup.cluster.clerk("far")
    setup.wait(clerk.put("{tag}", ""))
    setup.cluster.hub.set_conditions("far", *setup.cluster.groups[100], Conditions(bytes_per_second=1.2e6))
    assert setup.wait(clerk.put_many({f"{{tag}}{number}": "x" * 600_000 for number in range(17)})) is None
    setup.end()


@pytest.mark.slow
def test_large_values_use_the_whole_window_of_an_idle_group_whose_members_are_far_apart() -> None:
    with InspectedCluster(groups=1, controllers=1, shards=16) as cluster:
        clerk = plain_clerk(cluster)
        cluster.run(clerk.put("first", ""))
        cluster.network(delay=(0.030, 0.0315))
        began = cluster.now
        cluster.run(clerk.put_many({f"photo/{number}": bytes(1 << 20) for number in range(30)}))
        assert cluster.now - began < 30 * 3 * 0.06, "a value fills two windows"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sizes", "shards"),
    [([700_000] * 40, 2), ([100_000] * 300, 2), ([1] * 2000 + [700_000] * 30, 2), ([1] * 5000, 1), ([1] * 6000, 1024)],
    ids=["large", "medium", "mixed", "one shard", "many shards"],
)
@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_distant_caller_does_not_overload_an_idle_group(sizes: list[int], shards: int, is_recorded: bool) -> None:
    """All keys together need longer than the timeout. A Clerk that records its calls writes them one by one."""
    with InspectedCluster(groups=1, members=1, controllers=1, shards=shards) as cluster:
        clerk = cluster.clerk() if is_recorded else plain_clerk(cluster)
        cluster.run(clerk.put("0", ""))
        cluster.network(delay=(0.2, 0.2))
        cluster.run(clerk.put_many({str(number): "x" * size for number, size in enumerate(sizes)}, timeout=3))
        assert cluster.run(clerk.count("")) == len(sizes)


@pytest.mark.parametrize("accepted", [0, 3])
def test_overloaded_keys_are_sent_again_only_while_others_get_through(cluster: InspectedCluster, accepted: int) -> None:
    clerk, running, keys = plain_clerk(cluster), set[str](), [f"throttled{accepted}/{n}" for n in range(10)]

    def put(key: str) -> Any:
        if len(running) == accepted:
            return fail(Overloaded("too many"))
        running.add(key)
        return clerk.append(key, "x").addCallback(lambda _: running.remove(key))

    writer = bulk.BulkWriter(clerk.router, None, put)
    cluster.run(writer.write(dict.fromkeys(keys, "x"), {}))
    assert [*writer.failed] == ([] if accepted else keys)
    assert cluster.run(clerk.get_many(keys)) == dict.fromkeys(keys if accepted else (), "x")


def test_a_cancelled_call_sends_no_more_pieces(cluster: InspectedCluster) -> None:
    clerk = plain_clerk(cluster)
    cluster.run(clerk.put("first", ""))
    writing = clerk.put_many({f"cancelled/{number}": "x" * 600_000 for number in range(5)})
    writing.cancel()
    with pytest.raises(CancelledError):
        cluster.run(writing)
    cluster.pass_time(2)
    assert cluster.run(clerk.count("cancelled/")) == 0


@pytest.mark.parametrize("rejected", [0, 1])
def test_a_retry_does_not_reorder_the_keys_of_a_shard(cluster: InspectedCluster, rejected: int) -> None:
    clerk, keys = plain_clerk(cluster), [f"{{retry}}{rejected}/{number}" for number in range(2)]
    errors = {keys[rejected]: Overloaded("too many")}
    writer = bulk.BulkWriter(
        clerk.router, None, lambda key: fail(errors.pop(key)) if key in errors else clerk.put(key, "x")
    )
    cluster.run(writer.write(dict.fromkeys(keys, "x"), {}, in_order=True))
    assert [*writer.failed] == ([] if rejected else keys[:1])
    assert cluster.run(clerk.get_many(keys)).keys() == {*keys} - {*writer.failed}


@pytest.mark.pure
@pytest.mark.parametrize(
    ("keys", "size", "timeout", "round_trips"),
    [(200, 50_000, 1, [6, 4]), (200, 50_000, 10, [4, 3]), (2, 600_000, 10, [1])],
    ids=["short timeout", "many", "two"],
)
def test_latency_does_not_shrink_the_window(keys: int, size: int, timeout: float, round_trips: list[int]) -> None:
    """A second call continues with the window of the first."""
    with InspectedCluster(groups=2, members=1, controllers=1, shards=64) as cluster:
        clerk = plain_clerk(cluster)
        cluster.pass_time(3)
        cluster.run(clerk.put_many({f"level/{number}": "" for number in range(1000)}))  # a session in each shard
        cluster.network(delay=(0.1, 0.1))
        for expected in round_trips:
            began = cluster.now
            cluster.run(clerk.put_many({f"b{number}": bytes(size) for number in range(keys)}, timeout=timeout))
            assert cluster.now - began < 0.2 * (expected + 0.5)
