"""A wait with a limit says "nothing there" only if the store has confirmed it, and loses nothing at the limit."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from twisted_kv import BadRequest, Closed, Holders, LockHeld, Unavailable, WrongType
from twisted_kv.testing import SimulatedCluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(seed=8, groups=2, members=1, controllers=1, shards=4) as cluster:
        cluster.pass_time(1)  # the groups raise their feature level
        yield cluster


Wait = Callable[[Any], Any]


def of_watch(cluster: SimulatedCluster, clerk: Any, name: str) -> tuple[Wait, Callable[[], Any]]:
    watch = clerk.watch(name)
    cluster.run(watch.started)
    return lambda wait: watch.next(wait=wait), lambda: cluster.clerk().put(name, "1")


def of_live_dict(cluster: SimulatedCluster, clerk: Any, name: str) -> tuple[Wait, Callable[[], Any]]:
    present = clerk.live_dict(name)
    cluster.run(present.complete)
    return lambda wait: present.changed(wait=wait), lambda: cluster.clerk().put(name, "1")


def of_queue(cluster: SimulatedCluster, clerk: Any, name: str) -> tuple[Wait, Callable[[], Any]]:
    async def take(wait: float) -> Any:
        job = await clerk.queue(name).next(wait=wait)
        if job is not None:
            assert job.attempt == 1
            await job.finish()
        return job

    return lambda wait: cluster.start(take(wait)), lambda: cluster.clerk().queue(name).put("job")


EACH_KIND = pytest.mark.parametrize("make", [of_watch, of_live_dict, of_queue])


@EACH_KIND
def test_a_wait_ends_at_its_limit_and_finds_what_was_there_before(cluster: SimulatedCluster, make: Any) -> None:
    clerk = cluster.clerk()
    wait, cause = make(cluster, clerk, f"limit/{make.__name__}")
    for seconds in (0, 3):
        begun = cluster.now
        assert cluster.run(wait(seconds)) is (False if make is of_live_dict else None)
        assert seconds <= cluster.now - begun < seconds + 0.3
        cluster.run(cause())
        assert cluster.run(wait(0))
    for seconds, error in ((-1, BadRequest), ("1", WrongType), (float("nan"), BadRequest)):
        with pytest.raises(error, match="wait must be"):
            cluster.run(wait(seconds))
    waiting = wait(100)
    cluster.pass_time(0.5)
    clerk.close()
    with pytest.raises(Closed):
        cluster.run(waiting)


@EACH_KIND
def test_nothing_is_lost_at_the_limit(cluster: SimulatedCluster, make: Any) -> None:
    clerk = cluster.clerk()
    wait, cause = make(cluster, clerk, f"edge/{make.__name__}")
    first_found = []
    for step in range(25):
        waiting = wait(0.1)
        cluster.pass_time(0.02 + step * 0.005)
        cluster.run(cause())
        found = [cluster.run(waiting), cluster.run(wait(0))]
        assert sum(map(bool, found)) == 1
        first_found.append(bool(found[0]))
    assert {*first_found} == {True, False}
    cluster.run(clerk.close())


@EACH_KIND
@pytest.mark.parametrize("seconds", [0, 2])
def test_an_unreachable_store_is_an_error(cluster: SimulatedCluster, make: Any, seconds: int) -> None:
    clerk = cluster.clerk()
    clerk.timeout = 2
    wait, cause = make(cluster, clerk, f"down/{make.__name__}/{seconds}")
    waiting, begun = wait(seconds), cluster.now
    cluster.pass_time(seconds / 2)
    cluster.partition([clerk.name], cluster.servers)
    with pytest.raises(Unavailable):
        cluster.run(waiting)
    assert cluster.now - begun < seconds + 2 * clerk.timeout + 1
    cluster.heal()
    cluster.run(cause())
    assert cluster.run(wait(100))
    cluster.run(clerk.close())


@pytest.mark.parametrize("seconds", [0, 2])
def test_a_held_lock_differs_from_an_unreachable_store(cluster: SimulatedCluster, seconds: int) -> None:
    holder, other = cluster.clerk().lock("tried", ttl=100), cluster.clerk()
    cluster.run(holder.acquire())
    with pytest.raises(LockHeld):
        cluster.run(other.lock("tried", wait=seconds).acquire())
    waiting = other.lock("tried", wait=seconds, timeout=2).acquire()
    cluster.pass_time(seconds / 2)
    cluster.partition([other.name], cluster.servers)
    with pytest.raises(Unavailable) as raised:
        cluster.run(waiting)
    assert not isinstance(raised.value, LockHeld)
    cluster.heal()
    cluster.run(other.close())
    cluster.run(holder.release())
    cluster.pass_time(12)


def test_holders_are_shown_with_the_number_of_waiters(cluster: SimulatedCluster) -> None:
    clerks = [cluster.clerk() for _ in range(3)]
    observer = cluster.clerk().semaphore("shown", 2)
    assert cluster.run(observer.holders()) == Holders((), (), 0)
    locks = []
    for number, clerk in enumerate(clerks):
        clerk.router.process_name = lambda number=number: f"web:{number}"
        locks.append(clerk.semaphore("shown", 2))
        locks[-1].acquire()
        cluster.pass_time(0.3)
    assert cluster.run(observer.holders()) == Holders(("web:0", "web:1"), (locks[0].token, locks[1].token), 1)
    cluster.run(locks[0].release())
    assert cluster.run(observer.holders()).values == ("web:1", "web:2")
    cluster.pass_time(0.3)
    for clerk in clerks:
        cluster.run(clerk.close())
