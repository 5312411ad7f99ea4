"""One of several clients does something; the others learn which one, or do it after a failure."""

from collections.abc import Iterator
from itertools import pairwise

import pytest
from twisted.internet.defer import gatherResults

from twisted_kv import BadRequest, LeaseLost
from twisted_kv.client.coordination.once import WAITERS_SECONDS
from twisted_kv.testing import SimulatedCluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(seed=7, groups=2, controllers=1, shards=8) as cluster:
        yield cluster


@pytest.mark.slow
def test_the_first_client_does_it_and_the_others_wait_for_it(cluster: SimulatedCluster) -> None:
    done: list[int] = []

    async def work(number: int) -> str | None:
        await cluster.sleep(number / 10)
        async with cluster.clerk().once("nightly", 30, f"web-{number}") as job:
            if job.done_by is None:
                await cluster.sleep(5)
                done.append(number)
        return job.done_by  # type: ignore[no-any-return]

    begun = cluster.now
    answers = cluster.run(gatherResults([cluster.start(work(number)) for number in range(4)]))
    assert done == [0] and answers == [None, "web-0", "web-0", "web-0"] and cluster.now - begun < 7
    assert cluster.run(work(4)) == "web-0"
    cluster.pass_time(30)
    assert cluster.run(work(5)) is None, "the time is over"


@pytest.mark.slow
def test_after_a_failure_the_next_client_does_it(cluster: SimulatedCluster) -> None:
    done: list[int] = []

    async def work(number: int) -> None:
        await cluster.sleep(number / 10)
        async with cluster.clerk().once("failing", 3600, str(number)) as job:
            if job.done_by is None:
                await cluster.sleep(1)
                done.append(number)
                if number < 2:
                    raise ValueError("the disk is full")

    for number in range(4):
        works = cluster.start(work(number))
        works.addErrback(lambda failure: failure.trap(ValueError))
    cluster.pass_time(10)
    assert done == [0, 1, 2]


def test_a_client_that_has_lost_the_lock_does_not_report_it_as_done(cluster: SimulatedCluster) -> None:
    async def work() -> None:
        clerk = cluster.clerk()
        job = clerk.once("lost", 3600, "a")
        await job.acquire()
        (key,) = [key async for key in clerk.keys("once/{lost}/")]
        await clerk.delete(key)
        with pytest.raises(LeaseLost, match="may do it again"):
            await job.finish()
        await job.release()
        async with clerk.once("lost", 3600, "b") as other:
            assert other.done_by is None

    cluster.run(work())


def finish_in_outage(cluster: SimulatedCluster, name: str, ttl: float, seconds: float) -> None:
    """Do something; when it is finished, no server answers for some seconds."""
    job = cluster.clerk().once(name, 3600, "a", ttl=ttl, timeout=1)
    cluster.run(job.acquire())
    servers = [name for gid, names in cluster.groups.items() if gid for name in names]
    cluster.kill(*servers)
    finished = job.finish()
    cluster.pass_time(seconds)
    cluster.restart(*servers)
    cluster.run(finished)
    cluster.run(job.release())


@pytest.mark.slow
def test_an_outage_at_the_end_does_not_repeat_the_work(cluster: SimulatedCluster) -> None:
    finish_in_outage(cluster, "outage", ttl=60, seconds=5)
    other = cluster.clerk().once("outage", 3600, "b")
    cluster.run(other.acquire())
    assert other.done_by == "a"


def test_an_outage_that_is_longer_than_the_lock(cluster: SimulatedCluster) -> None:
    with pytest.raises(LeaseLost, match="may do it again"):
        finish_in_outage(cluster, "long outage", ttl=3, seconds=10)


@pytest.mark.slow
def test_those_who_waited_for_a_long_job_do_not_repeat_it(cluster: SimulatedCluster) -> None:
    async def work() -> None:
        clerk = cluster.clerk()
        async with clerk.once("long", 5, "a"):
            await cluster.sleep(20)
        async with clerk.once("long", 5, "b") as job:
            assert job.done_by == "a"
        await cluster.sleep(WAITERS_SECONDS + 2)
        assert await clerk.count("once/{long}") == 0

    cluster.run(work())


def test_invalid_times_are_refused(cluster: SimulatedCluster) -> None:
    with pytest.raises(BadRequest):
        cluster.clerk().once("x", 0)


@pytest.mark.slow
@pytest.mark.parametrize("work_seconds", [0, 3])
def test_a_short_period_is_kept(cluster: SimulatedCluster, work_seconds: float) -> None:
    runs: list[float] = []

    async def work() -> None:
        clerk = cluster.clerk()
        while len(runs) < 3:
            async with clerk.once(f"short {work_seconds}", 4) as job:
                if job.done_by is None:
                    runs.append(cluster.now)
                    await cluster.sleep(work_seconds)
            await cluster.sleep(0.1)

    cluster.run(work())
    assert all(4 <= later - earlier < 6.5 for earlier, later in pairwise(runs)), "keys expire up to 2 s late"


def test_a_waiter_that_is_delayed_by_a_dead_one_does_not_repeat_the_work(cluster: SimulatedCluster) -> None:
    first, dead = cluster.clerk().once("delayed", 1, "first"), cluster.clerk()
    cluster.run(first.acquire())
    dead.once("delayed", 1, ttl=6).acquire()
    cluster.pass_time(1)
    waiting = (last := cluster.clerk().once("delayed", 1)).acquire()
    cluster.pass_time(1)
    cluster.kill(dead.name)
    cluster.run(first.__aexit__(None))
    cluster.run(waiting)
    assert last.done_by == "first"
