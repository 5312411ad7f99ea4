"""Workers finish, fail and retry jobs in a store that rejects new data (docs/operate/memory.md)."""

from itertools import count

import pytest
from twisted.internet.defer import fail

from tests.support.limited_cluster import CAPACITY, VALUE, limited_cluster
from tests.support.settings import knobs_with
from twisted_kv import Enqueue, GroupFull, Put, Unavailable
from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.common.memory.disk_space import DiskReading

pytestmark = pytest.mark.slow

ERROR = "the card was declined: " + "détails " * 100
JOBS = 6


@pytest.fixture(params=["quota", "memory", "disk"])
def full(request):
    """Return a cluster with a full group or quota, and a queue with jobs in it."""
    knobs = knobs_with(quota_reserve_bytes=CAPACITY // 16, disk_reserve_bytes=CAPACITY // 16)
    with limited_cluster(groups=1, knobs=knobs) as cluster:
        queue = cluster.clerk().queue("shop")
        cluster.run(cluster.clerk().transact(then=[Enqueue("shop", "x" * 500)] * JOBS))
        if request.param == "quota":
            cluster.run(cluster.controller_clerk().set_quota("shop", ["queue/", "lock/"], memory=1024))
        elif request.param == "memory":
            cluster.limit()
            cluster.fill()
        else:
            cluster.member("g100-1").parts.disk_space.read = lambda: DiskReading(0, 1 << 30)
        cluster.pass_time(3)
        with pytest.raises(GroupFull):
            cluster.run(queue.put("one more"))
        yield cluster, queue


def use_up_reserve(cluster):
    clerk = cluster.clerk()
    with pytest.raises(GroupFull):
        for number in count():
            cluster.run(clerk.transact(then=[Put(f"lock/{{shop}}/{number}", VALUE)]))
            cluster.pass_time(0.6)


@pytest.mark.parametrize("has_reserve", [True, False])
def test_jobs_are_failed_retried_delayed_and_finished(full, has_reserve):
    cluster, queue = full
    if not has_reserve:
        use_up_reserve(cluster)

    async def work():
        for _ in range(JOBS):
            await (await queue.next(wait=0)).fail(ERROR)
        errors = {job.error for job in await queue.jobs("failed")}
        assert errors == {ERROR if has_reserve else ERROR[:91] + "…"}
        assert await queue.next(wait=2) is None
        assert await queue.retry_all() == JOBS
        for _ in range(JOBS):
            await (await queue.next(wait=0)).give_back(delay=20, value="y" * 600)
        assert (await queue.counts()).delayed == JOBS
        for _ in range(JOBS):
            async with await queue.next() as job:
                assert job.value == "y" * 600
        assert await queue.jobs() == []

    cluster.run(work)


def test_a_late_worker_delays_its_job_without_a_reserve(full):
    cluster, queue = full
    use_up_reserve(cluster)
    job = cluster.run(queue.next())
    cluster.run(job.lease.revoke())
    cluster.run(job.give_back(delay=20))
    assert cluster.run(queue.counts()).delayed == 1


def test_a_job_cannot_carry_much_new_data_into_a_full_store(full):
    cluster, queue = full
    job = cluster.run(queue.next())
    with pytest.raises(GroupFull):
        cluster.run(job.give_back(value=VALUE))
    assert cluster.run(queue.counts()).waiting == JOBS


def test_a_backlog_that_fills_its_group_can_fail_as_a_whole():
    with limited_cluster(groups=1) as cluster:
        cluster.limit(capacity=CAPACITY // 2)
        clerk = cluster.clerk()
        with pytest.raises(GroupFull):
            while True:
                cluster.run(clerk.transact(then=[Enqueue("shop", "x")] * 10))
        queue = clerk.queue("shop")
        while job := cluster.run(queue.next(wait=0)):
            cluster.run(job.fail(ERROR))
        assert cluster.run(queue.count()) == 0


def test_delayed_jobs_cannot_grow_a_full_group_without_bound():
    with limited_cluster(groups=1) as cluster:
        cluster.limit()
        queue = cluster.clerk().queue("shop")
        cluster.run(cluster.clerk().transact(then=[Enqueue("shop", "x")] * 200))
        cluster.fill()
        with pytest.raises(GroupFull):
            for _ in range(200):
                cluster.run(cluster.run(queue.next(wait=0)).give_back(delay=60))
        cluster.run(cluster.run(queue.next(), 100).finish())


@pytest.mark.parametrize("way", ["fail", "delay"])
def test_a_result_that_is_not_stored_raises_and_can_be_repeated(way, monkeypatch):
    with limited_cluster(groups=1) as cluster:
        queue = cluster.clerk().queue("shop")
        cluster.run(queue.put("job"))
        job = cluster.run(queue.next())
        report = {"fail": lambda: job.fail("broken"), "delay": lambda: job.give_back(delay=60)}[way]
        with monkeypatch.context() as patch, pytest.raises(Unavailable):
            patch.setattr(KeyCalls, "transact", lambda *_, **__: fail(Unavailable("no leader")))
            cluster.run(report)
        cluster.run(report)
        assert [each.state for each in cluster.run(queue.jobs())] == ["failed" if way == "fail" else "delayed"]
