"""A loop never takes a job away from its program, and warns about a job that it seems to have skipped."""

import asyncio
import warnings
from concurrent.futures import ThreadPoolExecutor
from linecache import getline

import pytest
from twisted.internet.defer import CancelledError

import twisted_kv.asyncio
from tests.support.real_processes import LIMIT_SECONDS, wait_until
from twisted_kv import blocking
from twisted_kv.testing import SimulatedCluster

TTL = 2


@pytest.fixture
def cluster():
    with SimulatedCluster(members=1, controllers=1, shards=1) as cluster:
        yield cluster


@pytest.fixture
def queue(cluster):
    queue = cluster.clerk().queue("mail", ttl=TTL)
    cluster.run(queue.put("first", id="first"))
    return queue


def start_loop(cluster, queue, body):
    """Return the loop, and a list that gets the value and the attempt of each job."""
    seen = []

    async def loop():
        async for job in queue:
            seen.append((job.value, job.attempt))
            body(job)

    return cluster.start(loop()).addErrback(lambda failure: failure.trap(CancelledError)), seen


def test_a_skipped_job_is_reported_once_and_requeued_when_the_next_one_arrives(cluster, queue, recwarn):
    loop, seen = start_loop(cluster, queue, lambda job: None if (job.id, job.attempt) == ("first", 1) else job.finish())
    cluster.pass_time(0.9 * TTL)
    assert not recwarn
    cluster.pass_time(5 * TTL)
    [warning] = recwarn
    assert warning.category is RuntimeWarning and "'first' of the queue 'mail'" in str(warning.message)
    assert warning.filename == __file__ and "async for job in queue" in getline(__file__, warning.lineno)
    assert seen == [("first", 1)]
    cluster.run(queue.put("second"))
    cluster.pass_time(TTL)
    assert seen == [("first", 1), ("second", 1), ("first", 2)]
    loop.cancel()


@pytest.mark.parametrize("has_block", [True, False])
def test_a_job_that_another_task_has_is_not_redelivered(cluster, queue, recwarn, has_block):
    async def work(job):
        if has_block:
            async with job:
                await cluster.sleep(5 * TTL)
        else:
            await cluster.sleep(5 * TTL)
            await job.finish()

    loop, seen = start_loop(cluster, queue, lambda job: cluster.start(work(job)))
    cluster.pass_time(7 * TTL)
    assert (seen, cluster.run(queue.count()), len(recwarn)) == ([("first", 1)], 0, 0 if has_block else 1)
    loop.cancel()


def test_a_job_that_was_given_back_is_not_reported(cluster, queue, recwarn):
    loop, seen = start_loop(cluster, queue, lambda job: job.give_back(delay=1000))
    cluster.pass_time(5 * TTL)
    assert (seen, len(recwarn)) == ([("first", 1)], 0)
    loop.cancel()


def test_a_slow_loop_body_is_not_reported(cluster, queue, recwarn):
    async def loop():
        async for job in queue:
            await cluster.sleep(5 * TTL)
            await job.finish()
            break

    cluster.run(loop())
    assert not recwarn


@pytest.mark.slow
@pytest.mark.parametrize("api", ["blocking", "asyncio"])
def test_the_loops_of_the_other_clerks_warn_too(kv_store, api):
    def loop():
        for job in clerk.queue("mail", ttl=1):
            if job.value == "last":
                return

    async def asyncio_loop():
        async with twisted_kv.asyncio.Clerk() as other:
            async for job in other.queue("mail", ttl=1):
                if job.value == "last":
                    return

    with warnings.catch_warnings(record=True) as caught, blocking.Clerk() as clerk, ThreadPoolExecutor() as pool:
        warnings.simplefilter("always", RuntimeWarning)
        clerk.queue("mail").put("skipped", id="skipped")
        running = pool.submit(loop) if api == "blocking" else pool.submit(asyncio.run, asyncio_loop())
        try:
            wait_until(lambda: any(each.filename == __file__ for each in caught), "the loop has warned")
        finally:
            clerk.queue("mail").put("last")
        running.result(LIMIT_SECONDS)
    assert all("'skipped'" in str(each.message) for each in caught if each.filename == __file__)
