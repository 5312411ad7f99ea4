"""A watch returns the present keys once, however many change while it reads them."""

from collections.abc import Iterable
from typing import Any

import pytest

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import Change
from twisted_kv.client.calls.key_scans import KeyScan
from twisted_kv.client.coordination.watches import ResyncState
from twisted_kv.common.entry import Entry
from twisted_kv.state_machine.commands import RangePage, ShardChange
from twisted_kv.state_machine.configuration import shard_of

SHARDS = 8


def page(*keys: str, rest: str | None = None) -> RangePage:
    stored = tuple([[key, "old", 5, 5, 1] for key in keys])
    return RangePage(keys, stored, len(keys), None if rest is None else (rest, None))


def change(key: str, value: str | None, revision: int, old: str | None = None) -> ShardChange:
    values = [None if each is None else Entry(key, each, revision, 1, 2) for each in (value, old)]
    return ShardChange(0, revision, key, values[0], values[1])


def facts(changes: Iterable[Change]) -> list[tuple[Any, ...]]:
    return [(each.key, each.value, each.resync, each.complete) for each in changes]


def test_changes_come_after_the_keys_if_they_are_new_to_the_program() -> None:
    keys = ResyncState(KeyScan("entries", "", None, None, False, None))
    assert facts(keys.take(page("a", "b", "c", rest="f"))) == [
        ("", None, True, False),
        ("a", "old", True, False),
        ("b", "old", True, False),
    ]
    keys.add(
        [
            change("a", "old", 5),  # read with this value
            change("a", "new", 6, "old"),
            change("b", None, 7, "old"),
            change("d", None, 8, "deleted before the page was read"),
            change("e", "created and deleted", 9),
            change("e", None, 10, "created and deleted"),
            change("g", "on the next page", 11),
        ]
    )
    assert facts(keys.take(page("g"))) == [("c", "old", True, False)]
    keys.add(
        [
            change("a", "newer", 12, "new"),
            change("b", "again", 13),
            change("c", None, 14, "old"),
            change("d", "created", 15),
            change("e", "created and deleted", 16),
            change("e", None, 17, "created and deleted"),
        ]
    )
    found = [*keys.finish("end")]
    assert facts(found) == [
        ("g", "old", True, True),
        ("a", "new", False, False),
        ("b", None, False, False),
        ("a", "newer", False, False),
        ("b", "again", False, False),
        ("c", None, False, False),
        ("d", "created", False, False),
    ]
    assert [each.position for each in found] == [""] * 6 + ["end"]


@pytest.mark.slow
def test_more_changes_than_the_history_while_the_present_state_is_read(limit_history: Any) -> None:
    """Otherwise the watch of a large store that is in use would begin again and again."""
    knobs = limit_history(15_000)

    async def work(cluster: InspectedCluster) -> None:
        clerk = cluster.clerk(page_keys=5)
        for number in range(60):
            await clerk.put(f"large/{number:02}", "old")
        watch, copy, resyncs, writes = clerk.watch("large/", after=""), dict[str, Any](), 0, 0
        while copy.get("large/last") != "x":
            change = await watch.next()
            resyncs += not change.key
            if change.value is None:
                copy.pop(change.key, None)
            else:
                copy[change.key] = change.value
            if change.complete:
                await clerk.put("large/last", "x")
            elif change.resync:
                await clerk.put(f"large/{writes * 7 % 70:02}", str(writes))
                await clerk.delete(f"large/{writes * 11 % 60:02}")
                writes += 1
        assert resyncs == 1 and writes > 40
        assert copy == dict([item async for item in clerk.items("large/")])
        watch.close()

    with InspectedCluster(groups=1, controllers=1, shards=1, knobs=knobs) as cluster:
        cluster.run(work(cluster))


@pytest.mark.slow
def test_present_keys_that_move_while_they_are_read() -> None:
    """The changes meanwhile come from the old group, then from the new one."""

    async def work(cluster: InspectedCluster) -> None:
        clerk, admin, shard = cluster.clerk(page_keys=5), cluster.controller_clerk(), shard_of("{moves}/", SHARDS)
        for number in range(60):
            await clerk.put(f"{{moves}}/{number:02}", "old")
        watch, copy, resyncs = clerk.watch("{moves}/", after=""), dict[str, Any](), 0
        while copy.get("{moves}/last") != "x":
            change = await watch.next()
            resyncs += not change.key
            copy[change.key] = change.value
            if change.resync:
                await clerk.put(f"{{moves}}/{len(copy) * 7 % 60:02}", str(len(copy)))
            if len(copy) in (5, 25):
                await admin.move(shard, 201 - (await admin.query()).shards[shard])
            if change.complete:
                await clerk.put("{moves}/last", "x")
        del copy[""]
        assert resyncs == 1
        assert copy == dict([item async for item in clerk.items("{moves}/")])
        watch.close()

    with InspectedCluster(groups=2, controllers=1, shards=SHARDS) as cluster:
        cluster.run(work(cluster))


@pytest.mark.slow
def test_a_key_that_was_deleted_before_the_state_was_complete_is_not_returned() -> None:
    """A program would begin a job that was cancelled long before."""

    async def work(cluster: InspectedCluster) -> None:
        clerk = cluster.clerk(page_keys=5)
        for number in range(30):
            await clerk.put(f"jobs/{number:02}", "old")
        watch = clerk.watch("jobs/", after="")
        while not (change := await watch.next()).complete:
            if change.key < "jobs/25":  # the end of the state is read ahead
                await clerk.put(f"jobs/{change.key[-2:]}/x", "cancelled")
                await clerk.delete(f"jobs/{change.key[-2:]}/x")
        await clerk.put("jobs/last", "x")
        assert (await watch.next()).key == "jobs/last"
        watch.close()

    with InspectedCluster(groups=1, controllers=1, shards=SHARDS) as cluster:
        cluster.run(work(cluster))
