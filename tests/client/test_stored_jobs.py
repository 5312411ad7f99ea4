"""Delayed and failed jobs, their ids, and the calls that count, list, cancel, retry and clear them."""

from collections.abc import Iterator
from contextlib import suppress
from math import inf
from typing import Any

import pytest

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import BadRequest, Enqueue, Get, Increment, Is, JobCounts, LeaseLost, Put, StoredJob, WrongType
from twisted_kv.client.coordination import stored_jobs
from twisted_kv.client.coordination.stored_queue import count_queues
from twisted_kv.client.settings import CLIENT_SETTINGS


@pytest.fixture(scope="module")
def cluster() -> Iterator[InspectedCluster]:
    with InspectedCluster(seed=6, groups=2, members=1, controllers=1, shards=4) as cluster:
        cluster.pass_time(1)  # the groups raise their feature level
        yield cluster


@pytest.fixture
def clerk(cluster: InspectedCluster, knobs: Any) -> Iterator[Any]:
    clerk = cluster.clerk(client=knobs.client)
    cluster.run(clerk.delete_prefix("", everything=True))
    yield clerk
    cluster.run(clerk.close())


def states(cluster: InspectedCluster, queue: Any) -> tuple[int, int, int, int]:
    """Return the counts, which the lists must confirm."""
    counts = cluster.run(queue.counts())
    numbers = counts.waiting, counts.running, counts.delayed, counts.failed
    assert numbers == tuple(len(cluster.run(queue.jobs(state))) for state in stored_jobs.JOB_STATES)
    assert cluster.run(queue.count()) == sum(numbers[:3]) and len(cluster.run(queue.jobs())) == sum(numbers)
    return numbers


async def fail_next(queue: Any, text: str = "no disk") -> None:
    with suppress(ValueError):
        async with await queue.next():
            raise ValueError(text)


def test_a_delayed_job_begins_when_it_is_due(cluster: InspectedCluster, clerk: Any) -> None:
    queue, begun = clerk.queue("q"), cluster.now
    id = cluster.run(queue.put("later", delay=5))
    (listed,) = cluster.run(queue.jobs())
    assert (listed.id, listed.state, listed.value, listed.attempts) == (id, "delayed", "later", 0)
    assert 4 < listed.delay <= 5 and cluster.run(queue.counts()) == JobCounts(0, 0, 1, 0, 0.0)
    job = cluster.run(queue.next())
    assert (job.id, job.value, job.attempt) == (id, "later", 1) and 5 <= cluster.now - begun < 7
    cluster.run(job.finish())
    assert cluster.run(clerk.count("queue/")) == 0


def test_a_due_job_waits_and_ages_without_any_worker(cluster: InspectedCluster, clerk: Any) -> None:
    queue = clerk.queue("q")
    cluster.run(queue.put("far", delay=1000))
    cluster.run(queue.put("near", delay=2, id="near"))
    cluster.pass_time(7)
    cluster.run(queue.put("now"))
    assert states(cluster, queue) == (2, 0, 1, 0)
    assert 5 <= cluster.run(queue.counts()).oldest_seconds < 5.5


def test_a_job_that_has_used_its_attempts_is_kept_and_can_be_retried(cluster: InspectedCluster, clerk: Any) -> None:
    queue = clerk.queue("q", attempts_max=2)
    assert cluster.run(queue.put(b"\xff", id="a/%2F-b")) == "a/%2F-b"
    cluster.run(fail_next(queue))
    assert states(cluster, queue) == (0, 0, 1, 0) and not cluster.run(queue.retry("a/%2F-b"))
    cluster.run(fail_next(queue, "\ud800" + "x" * 5000))
    error = ("ValueError: ?" + "x" * 5000)[: stored_jobs.ERROR_CHARACTERS_MAX]
    assert cluster.run(queue.jobs()) == [StoredJob("a/%2F-b", "failed", b"\xff", 2, None, error)]
    assert states(cluster, queue) == (0, 0, 0, 1) and cluster.run(clerk.queue("q").next(wait=5)) is None
    assert [cluster.run(queue.retry(id)) for id in ("a", "a/%2F-b", "a/%2F-b")] == [False, True, False]
    job = cluster.run(queue.next())
    assert (job.id, job.value, job.attempt) == ("a/%2F-b", b"\xff", 1) and states(cluster, queue) == (0, 1, 0, 0)


def test_a_job_whose_workers_die_fails(cluster: InspectedCluster, clerk: Any) -> None:
    queue = clerk.queue("q", attempts_max=2)
    cluster.run(queue.put("poison"))
    for attempt in (1, 2):
        worker = cluster.clerk()
        job = cluster.run(worker.queue("q", ttl=1, attempts_max=2).next())
        assert job.attempt == attempt
        cluster.kill(worker.name)
    assert cluster.run(queue.next(wait=5)) is None
    (failed,) = cluster.run(queue.jobs("failed"))
    assert failed.attempts == 2 and "died" in failed.error


def test_a_last_attempt_that_is_given_back_fails_unless_its_worker_is_replaced(
    cluster: InspectedCluster, clerk: Any
) -> None:
    queue = clerk.queue("q", attempts_max=1)
    cluster.run(queue.put("job"))
    stale = cluster.run(queue.next())
    cluster.run(clerk.delete_prefix("queue/{q}/worker/"))
    other = cluster.run(clerk.queue("q", attempts_max=2).next())
    cluster.run(stale.give_back())
    assert states(cluster, queue) == (0, 1, 0, 0)
    cluster.run(other.give_back(delay=5))
    assert [job.error for job in cluster.run(queue.jobs())] == ["the worker has given the job back"]


def test_every_job_but_a_running_one_can_be_cancelled(cluster: InspectedCluster, clerk: Any) -> None:
    queue = clerk.queue("q", attempts_max=1)
    for has_id in (False, True):
        ids = [cluster.run(queue.put(state, id=state if has_id else None)) for state in ("failed", "run", "wait")]
        ids.append(cluster.run(queue.put("late", delay=100, id="late" if has_id else None)))
        cluster.run(fail_next(queue))
        job = cluster.run(queue.next())
        assert states(cluster, queue) == (1, 1, 1, 1)
        assert [cluster.run(queue.cancel(id)) for id in [*ids, "unknown", ids[0]]] == [1, 0, 1, 1, 0, 0]
        cluster.run(job.finish())
        assert not cluster.run(queue.cancel(job.id))
        assert cluster.run(clerk.count("queue/")) == has_id, "only the id of the finished job stays"
    for id in ("run", "wait"):
        cluster.run(queue.put("again", id=id))
    assert [job.id for job in cluster.run(queue.jobs())] == ["wait"]


def test_a_job_is_found_after_the_key_of_its_id_has_expired(cluster: InspectedCluster, clerk: Any) -> None:
    queue = clerk.queue("q", attempts_max=1)
    for id in ("failed", "old"):
        cluster.run(queue.put("job", id=id))
    cluster.run(queue.put("job", id="late", delay=2 * CLIENT_SETTINGS.id_seconds))
    assert cluster.run(clerk.entry("queue/{q}/id/late")).ttl > 2.9 * CLIENT_SETTINGS.id_seconds
    cluster.run(fail_next(queue))
    cluster.run(clerk.delete_many(["queue/{q}/id/failed", "queue/{q}/id/old"]))
    clerk.router.unix_time = lambda: cluster.now + CLIENT_SETTINGS.id_seconds
    assert cluster.run(queue.retry("failed"))
    assert [cluster.run(queue.cancel(id)) for id in ("failed", "old", "old")] == [True, True, False]


def test_a_long_id_still_adds_one_job(cluster: InspectedCluster, clerk: Any) -> None:
    queue = clerk.queue("q")
    ids = [cluster.run(queue.put("job", id="/" * 4000)) for _ in range(2)]
    assert [job.id for job in cluster.run(queue.jobs())] == ids[:1] and cluster.run(queue.cancel(ids[1]))


def test_clear_removes_all_jobs_but_no_idle_worker(cluster: InspectedCluster, clerk: Any) -> None:
    queue = clerk.queue("q", attempts_max=1)
    for delay in (0, 0, 100):
        cluster.run(queue.put("job", delay=delay, id=str(cluster.now)))
    cluster.run(fail_next(queue))
    job, idle = cluster.run(queue.next()), queue.next()
    cluster.pass_time(0.5)
    assert cluster.run(queue.clear()) == 3
    assert cluster.run(clerk.count("queue/")) == cluster.run(clerk.count("queue/{q}/turn/")) == 1
    with pytest.raises(LeaseLost):
        cluster.run(job.finish())
    cluster.run(queue.put("new"))
    assert cluster.run(idle).value == "new"


@pytest.mark.knobs(page_jobs=2)
def test_a_list_has_pages_and_a_limit(cluster: InspectedCluster, clerk: Any) -> None:
    queue, ids = clerk.queue("q"), [f"order-{number}" for number in range(7, 12)]
    cluster.run(clerk.transact(then=[Enqueue("q", "job", id=id) for id in ids] + [Enqueue("q", "late", delay=100)]))
    assert [job.id for job in cluster.run(queue.jobs("waiting"))] == ids
    assert [len(cluster.run(queue.jobs(limit=limit))) for limit in (0, 3, 6, 7)] == [0, 3, 6, 6]
    assert [cluster.run(queue.next()).id for _ in ids] == ids


def test_a_transaction_leaves_out_a_job_whose_id_is_in_use(cluster: InspectedCluster, clerk: Any) -> None:
    def steps(*ids: str) -> list[Any]:
        return [*[Enqueue("q", id, delay=100, id=id) for id in ids], *map(Increment, "abcd")]

    async def enqueue(tx: Any) -> None:
        for id in "cdd":
            tx.enqueue("q", id, id=id, delay=100)
        tx.increment("a")

    cluster.run(clerk.put("queue/{q}/id/old", ""))  # as version 0.2 leaves it
    assert cluster.run(clerk.transact(then=steps("a", "a", "old"))).results == (None,) * 3 + (1,) * 4
    done = cluster.run(clerk.transact([Is("a", value="1")], steps("a", "b"), [Put("otherwise", "")]))
    assert done.succeeded and done.results == (None, None, 2, 2, 2, 2)
    done = cluster.run(clerk.transact([Is("a", value="1")], steps("x"), [*steps("b", "c")[:2], Get("otherwise")]))
    assert not done.succeeded and done.results == (None, None, None)
    assert cluster.run(clerk.transact(then=[Enqueue("q", "a", id="a")])).results == (None,)
    cluster.run(clerk.transaction(enqueue))
    assert [(job.id, job.state) for job in cluster.run(clerk.queue("q").jobs())] == [(id, "delayed") for id in "abcd"]
    assert cluster.run(clerk.get("a")) == "3"
    cluster.run(clerk.put("a", "text"))
    with pytest.raises(WrongType, match="'a'"):
        cluster.run(clerk.transact(then=steps("a", "e")))


def test_invalid_arguments_are_refused(cluster: InspectedCluster, clerk: Any) -> None:
    queue = clerk.queue("q")
    calls = [queue.put("job", **bad) for bad in ({"delay": -1}, {"delay": "1"}, {"id": ""}, {"id": 1})]
    calls += [queue.cancel(None), queue.cancel("\ud800"), queue.retry(""), queue.jobs("done"), queue.jobs(limit=-1)]
    calls += [clerk.transaction(lambda tx: tx.enqueue("q", "job", delay=None))]
    for call in calls:
        with pytest.raises(BadRequest):
            cluster.run(call)
    for attempts_max in (0, True, 1.5):
        with pytest.raises(BadRequest, match="attempts_max"):
            clerk.queue("q", attempts_max=attempts_max)
    assert cluster.run(clerk.count()) == 0


def test_queues_are_found_by_their_keys(cluster: InspectedCluster, clerk: Any) -> None:
    cluster.run(clerk.put_many(dict.fromkeys(["queue/{", "queue/{a}", "queue/{}/x", "queue/{b}x"], "")))
    for name in ("a", "a/b", "a", "c"):
        cluster.run(clerk.queue(name).put("job"))
    found = cluster.run(count_queues(clerk, 10))
    assert {name: counts.waiting for name, counts in found.items()} == {"a/b": 1, "a": 2, "c": 1}
    assert len(cluster.run(count_queues(clerk, 2))) == 2


def test_a_worker_with_a_limit_finds_a_job_although_the_idle_one_is_dead(cluster: InspectedCluster, clerk: Any) -> None:
    dead = cluster.clerk()
    cluster.run(dead.queue("q", ttl=30)._make_idle_lock(inf).acquire())
    cluster.kill(dead.name)
    waiting = clerk.queue("q").next(wait=2)
    cluster.pass_time(1)
    cluster.run(clerk.queue("q").put("job"))
    assert cluster.run(waiting).value == "job"


@pytest.mark.parametrize("delay", [0, 2])
def test_a_job_is_given_back_with_another_value(cluster: InspectedCluster, clerk: Any, delay: float) -> None:
    async def work() -> None:
        queue = clerk.queue("q", attempts_max=2)
        await queue.put("first", id="own")
        job = await queue.next()
        with pytest.raises(BadRequest):
            await job.give_back(value=17)
        await job.give_back(delay=delay, value="second")
        with pytest.raises(LeaseLost):
            await job.give_back(value="too late")
        again = await queue.next()
        assert (again.id, again.value, again.attempt) == ("own", "second", 2)
        await again.give_back(value="third")
        assert [(each.state, each.value) for each in await queue.jobs()] == [("failed", "third")]

    cluster.run(work())


@pytest.mark.parametrize("way", ["block", "give_back", "argument", "fail"])
def test_a_failed_job_tells_when_where_and_why(cluster: InspectedCluster, clerk: Any, way: str) -> None:
    clerk.router.process_name = lambda: "web-1:77"
    queue = clerk.queue("q", attempts_max=None if way == "fail" else 1)

    def send_mail() -> None:
        raise ExceptionGroup("tasks", [ConnectionError("no mail server"), ValueError("\0" * 100_000)])

    async def work() -> None:
        with suppress(ExceptionGroup):
            async with await queue.next() as job:
                try:
                    send_mail()
                except ExceptionGroup as error:
                    if way == "give_back":
                        await job.give_back(delay=5)
                    if way in ("block", "give_back"):
                        raise
                    caught = error
                await (job.fail(caught) if way == "fail" else job.give_back(error=caught))

    cluster.run(queue.put("job"))
    began = clerk.router.unix_time()
    cluster.run(work())
    [job] = cluster.run(queue.jobs("failed"))
    assert job.error.startswith("ExceptionGroup: tasks (2 sub-exceptions): ConnectionError: no mail server")
    assert "in send_mail" in job.traceback and "no mail server" in job.traceback and len(job.traceback) <= 4000
    assert job.worker == "web-1:77" and began < job.failed_at <= clerk.router.unix_time()


def test_the_end_of_a_long_traceback_is_kept() -> None:
    error = None
    for number in range(1000):
        error, error.__cause__ = ValueError(f"number {number}"), error
    traceback = stored_jobs.describe_error(error).traceback
    assert len(traceback) == 4000 and traceback.endswith("ValueError: number 999\n")


@pytest.mark.knobs(page_jobs=2)
def test_all_failed_jobs_are_retried(cluster: InspectedCluster, clerk: Any) -> None:
    queue = clerk.queue("q", attempts_max=1)
    for id in "cbade":
        cluster.run(queue.put(id, id=id))
        cluster.run(fail_next(queue))
    key = cluster.run(clerk.keys("queue/{q}/failed/a/").__anext__())
    cluster.run(clerk.put(key, '{"attempts":1,"error":"of an older worker"}'))
    assert cluster.run(queue.jobs("failed"))[0].traceback is None
    assert cluster.run(queue.retry_all()) == 5 and states(cluster, queue) == (5, 0, 0, 0)
    assert cluster.run(queue.retry_all()) == 0
