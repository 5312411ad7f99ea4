"""A dictionary that follows the keys with a prefix."""

from collections.abc import Iterator
from operator import attrgetter
from typing import Any

import pytest
from twisted.internet.task import Clock
from twisted.logger import capturedLogs

from tests.support.inspected_cluster import InspectedCluster
from tests.support.settings import knobs_with
from twisted_kv import BadRequest, Change, Closed, Delete, NotAuthorized, Put, Unavailable
from twisted_kv.client.coordination.live_dict import LiveDict, PresentValues
from twisted_kv.common.constants import WATCH_POLL_SECONDS


@pytest.fixture(scope="module")
def cluster() -> Iterator[InspectedCluster]:
    with InspectedCluster(seed=7, groups=2, controllers=1, shards=8) as cluster:
        yield cluster


def test_it_has_the_present_keys_and_follows_every_change(cluster: InspectedCluster) -> None:
    async def work() -> None:
        clerk = cluster.clerk()
        await clerk.put_many({f"config/{number}": str(number) for number in range(9)} | {"other": "x"})
        async with clerk.live_dict("config/") as settings:
            assert settings == {f"config/{number}": str(number) for number in range(9)}
            assert list(settings) == [*settings.keys()] and len(settings) == 9 and "other" not in settings
            before = settings.items()
            changed = settings.changed()
            await clerk.put("config/1", "new")
            await changed
            assert settings["config/1"] == "new" and ("config/1", "1") in before
            changed = settings.changed()
            await clerk.delete("config/2")
            await changed
            assert "config/2" not in settings and settings.get("config/2") is None
            unchanged = settings.changed()
        with pytest.raises(Closed):
            await unchanged
        await clerk.put("config/1", "later")
        assert settings["config/1"] == "new", "it was closed"

    cluster.run(work())


def test_a_loop_that_reads_and_waits_misses_no_change(cluster: InspectedCluster) -> None:
    async def work() -> None:
        clerk = cluster.clerk()
        async with clerk.live_dict("loop/") as keys:
            for number in "123":
                await clerk.put("loop/a", number)
                await cluster.sleep(1)  # the program works, and the change comes meanwhile
                await keys.changed()
                await keys.changed(clerk)  # another observer
                assert keys["loop/a"] == number

    cluster.run(work())


@pytest.mark.slow
def test_it_is_refused_until_all_keys_are_there(cluster: InspectedCluster) -> None:
    """Without the with block it would be empty for an instant, and for ever if no server answers."""
    clerk = cluster.clerk("cut off")
    cluster.partition(["cut off"], [*cluster.servers])
    keys = clerk.live_dict("config/")
    with pytest.raises(BadRequest, match="within its with block"):
        dict(keys)
    begun = cluster.now
    with pytest.raises(Unavailable, match="no server has answered"):
        cluster.run(keys.__aenter__())
    assert cluster.now - begun == pytest.approx(clerk.timeout)
    keys.close()
    cluster.heal()


@pytest.mark.slow
def test_nobody_sees_a_part_of_the_keys_after_changes_were_missed(limit_history: Any) -> None:
    knobs = limit_history(500)

    async def work(cluster: InspectedCluster) -> None:
        clerk = cluster.clerk()
        await clerk.put_many({f"k/{number}": "x" for number in range(20)})
        async with cluster.clerk("behind").live_dict("k/") as keys:
            cluster.partition(["behind"], [*cluster.servers])
            await clerk.delete_many([f"k/{number}" for number in range(10)])
            await clerk.put_many({f"k/{number}": "y" * 100 for number in range(20, 30)})
            cluster.heal()
            while len(keys) != 20 or "k/29" not in keys:
                assert len(keys) >= 20
                await keys.changed()

    with InspectedCluster(groups=1, controllers=1, shards=1, knobs=knobs) as cluster:
        cluster.run(work(cluster))


def test_each_use_after_a_final_error_raises_it() -> None:
    """Else the program would go on with old values without knowing."""

    class Refused:
        _clock = Clock()
        is_drained = False
        revision_of = attrgetter("revision")

        def __init__(self) -> None:
            self.changes = [Change("", None, 0, None, True, True), Change("a", "1", 1)]

        def __aiter__(self) -> Any:
            return self

        async def __anext__(self) -> Change:
            if not self.changes:
                raise NotAuthorized("the user has lost the right")
            return self.changes.pop(0)

        def close(self) -> None:
            pass

    keys = LiveDict(Refused(), 10)  # type: ignore[arg-type]
    for use in (lambda: keys["a"], lambda: len(keys), lambda: [*keys], keys.items):
        with pytest.raises(NotAuthorized):
            use()
    keys.complete.addErrback(lambda failure: failure.trap(NotAuthorized))


@pytest.mark.slow
@pytest.mark.parametrize("page_bytes", [1, 25, 1 << 20])
def test_all_changes_of_a_transaction_appear_together(page_bytes: int) -> None:
    """Also if they need several answers, and while the present keys are read."""
    prefix = f"{{whole {page_bytes}}}/"

    def state(version: int) -> dict[str, str]:
        return {f"{prefix}{name}": str(version) for name in ("a", "b", f"only {version}", "z")}

    async def write() -> None:
        for version in range(1, 9):
            puts = [Put(key, value) for key, value in state(version).items()]
            await writer.transact([], [Delete(f"{prefix}only {version - 1}"), *puts])

    async def follow(delay: float) -> None:
        await cluster.sleep(delay)
        async with cluster.clerk().live_dict(prefix) as keys:
            while True:
                version = int(keys[f"{prefix}a"])
                assert keys.copy() == state(version) and len(keys) == 4
                if version == 8:
                    return
                await keys.changed()

    with InspectedCluster(
        seed=7, groups=2, controllers=1, shards=8, knobs=knobs_with(page_bytes=page_bytes)
    ) as cluster:
        writer = cluster.clerk()
        cluster.run(writer.put_many(state(0)))
        followers = [cluster.start(follow(delay)) for delay in (0, 0.98, 1, 1.02)]
        cluster.pass_time(1)
        cluster.run(write())
        for follower in followers:
            cluster.run(follower)


@pytest.mark.slow
@pytest.mark.parametrize("is_read", [True, False])
def test_a_revision_appears_at_once_if_its_rest_concerns_another_watch(is_read: bool) -> None:
    """Both share a request. If the other watch is not read, it leaves the request after its first change."""

    async def work(cluster: InspectedCluster) -> None:
        clerk = cluster.clerk()
        async with clerk.live_dict("a") as keys, clerk.watch("b") as other:
            if is_read:
                other.next().addErrback(lambda _: None)
            await cluster.sleep(WATCH_POLL_SECONDS + 5)  # their requests become one
            begun = cluster.now
            await clerk.put_many(dict.fromkeys(["a", "b1"] if is_read else ["a", "b1", "b2"], "x" * 100), atomic=True)
            await keys.changed()
            assert "a" in keys and cluster.now < begun + 1

    knobs = knobs_with(page_bytes=1 if is_read else 150)
    with InspectedCluster(members=1, controllers=1, shards=1, knobs=knobs) as cluster:
        cluster.run(work(cluster))


def test_another_thread_sees_no_part_of_a_change() -> None:
    present, seen = PresentValues(), []

    class Interrupted(dict[str, Any]):
        def items(self) -> Any:
            for item in super().items():
                seen.append((present.copy(), "a" in present))
                yield item

    present.change({"a": "1", "b": "1"})
    present.change(Interrupted(c="2", a=None, b=None))
    assert seen == [({"c": "2"}, False)] * 3 and len(present) == 1


@pytest.mark.slow
def test_loading_may_exceed_the_timeout_while_pages_arrive() -> None:
    with InspectedCluster(groups=1, shards=2) as cluster:
        clerk, values = cluster.clerk(page_keys=2), {f"config/{number}": "1" for number in range(200)}
        cluster.run(clerk.put_many(values))
        clerk.timeout, began = 0.2, cluster.now
        settings = clerk.live_dict("config/")
        cluster.run(settings.complete)
        assert settings.copy() == values and cluster.now - began > 2 * clerk.timeout
        cluster.run(clerk.close())


def test_a_responsive_leader_may_take_longer_than_the_timeout_for_a_page(cluster, monkeypatch) -> None:
    """The first scan of a shard sorts all of its keys."""
    clerk = cluster.clerk()
    cluster.run(clerk.put("slow/a", "1"))
    clerk.timeout, page = 1, clerk.router.reader.page

    async def slow_page(*arguments: Any) -> Any:
        await cluster.sleep(3)
        return await page(*arguments)

    monkeypatch.setattr(clerk.router.reader, "page", slow_page)
    keys = clerk.live_dict("slow/")
    cluster.run(keys.complete)
    assert keys == {"slow/a": "1"}
    keys.close()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_it_reports_an_outage_and_keeps_its_contents(fault: str) -> None:
    with InspectedCluster(seed=7, groups=1, members=1, controllers=1, shards=2) as cluster, capturedLogs() as events:
        clerk = cluster.clerk()
        cluster.run(clerk.put("config/colour", "red"))
        settings = clerk.live_dict("config/")
        assert not settings.is_current
        cluster.run(settings.complete)
        cluster.pass_time(2 * WATCH_POLL_SECONDS)
        assert settings.is_current
        getattr(cluster, fault)(cluster.leader(*cluster.groups))
        cluster.pass_time(10)
        assert not settings.is_current and settings == {"config/colour": "red"}
        cluster.heal()
        cluster.pass_time(10)
        assert settings.is_current
        settings.close()
        assert not settings.is_current
    logged = [event["event"] for event in events if event.get("event", "").startswith("live_dict")]
    assert logged == ["live_dict_outdated", "live_dict_current"]
