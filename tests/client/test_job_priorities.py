"""Workers get the jobs with the highest priority first, however these came to be waiting."""

# ruff: noqa: F811

from enum import IntEnum
from typing import Any

import pytest

from tests.client.test_stored_jobs import clerk, cluster  # noqa: F401
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import BadRequest, Enqueue, Put
from twisted_kv.client.calls.plain_transactions import parse_transaction
from twisted_kv.client.coordination.job_lookup import find_job
from twisted_kv.client.coordination.partition_search import CREDITS_MAX


async def work(queue: Any, count: int = 1000) -> list[str]:
    """Finish the waiting jobs, and return their values."""
    values = []
    while len(values) < count and (job := await queue.next(wait=0)):
        values.append(job.value)
        await job.finish()
    return values


def test_jobs_are_taken_and_listed_by_priority_and_then_in_order(cluster: InspectedCluster, clerk: Any) -> None:
    queue, added = clerk.queue("q"), []
    for number, priority in enumerate([0, -100, 100, 1, -1, 99, -99, 10, 9] * 3 + [5] * 12):
        cluster.run(queue.put(str(number), priority=priority))
        added.append((str(number), priority))
    added.sort(key=lambda job: -job[1])
    assert [(job.value, job.priority) for job in cluster.run(queue.jobs())] == added
    assert cluster.run(work(queue)) == [value for value, _ in added]
    assert cluster.run(clerk.count("queue/")) == 0


def test_transactions_take_priorities(cluster: InspectedCluster, clerk: Any) -> None:
    async def add(tx: Any) -> None:
        tx.enqueue("q", "3", priority=3)
        clerk.typed(int).enqueue_in(tx, "q", 4, priority=IntEnum("Priority", {"HIGH": 4}).HIGH)

    cluster.run(clerk.transact(then=[Enqueue("q", "-1", priority=-1), Enqueue("q", "0"), Put("other", "")]))
    cluster.run(clerk.transact(*parse_transaction({"then": [{"enqueue": "q", "value": "2", "priority": 2}]})))
    cluster.run(clerk.transaction(add))
    assert cluster.run(work(clerk.queue("q"))) == ["4", "3", "2", "0", "-1"]


@pytest.mark.parametrize("priority", [101, -101, 1.0, "5", None, True])
def test_an_invalid_priority_is_rejected(cluster: InspectedCluster, clerk: Any, priority: Any) -> None:
    with pytest.raises(BadRequest, match="from -100 to 100"):
        cluster.run(clerk.queue("q").put("job", priority=priority))
    with pytest.raises(BadRequest, match="from -100 to 100"):
        cluster.run(clerk.transact(then=[Enqueue("q", "job", priority=priority)]))


def test_a_due_job_overtakes_waiting_jobs_and_others_that_were_due_earlier(
    cluster: InspectedCluster, clerk: Any
) -> None:
    queue = clerk.queue("q")
    cluster.run(clerk.transact(then=[Enqueue("q", "waiting"), *[Enqueue("q", "due", delay=1)] * 50]))
    cluster.run(queue.put("low", delay=1, priority=-1))
    cluster.run(queue.put("urgent", delay=2, priority=1))
    cluster.run(queue.put("not yet", delay=1000, priority=100))
    cluster.pass_time(5)
    assert cluster.run(work(queue)) == ["urgent", "waiting", *["due"] * 50, "low"]


@pytest.mark.parametrize("way", ["given back", "delayed", "abandoned", "retry", "retry_all"])
def test_a_job_keeps_its_priority_in_the_next_attempt(cluster: InspectedCluster, clerk: Any, way: str) -> None:
    queue = clerk.queue("q")
    cluster.run(clerk.transact(then=[Enqueue("q", "plain")] * 20))
    id = cluster.run(queue.put("urgent", priority=7))
    job = cluster.run(queue.next())
    assert (job.id, job.priority) == (id, 7)
    if way == "abandoned":
        job.lease.forget()  # it is no longer renewed
        job.lease.end()
    elif way.startswith("retry"):
        cluster.run(job.fail("no disk"))
        assert [(each.id, each.priority) for each in cluster.run(queue.jobs("failed"))] == [(id, 7)]
        assert cluster.run(queue.retry(id) if way == "retry" else queue.retry_all())
    else:
        cluster.run(job.give_back(delay=int(way == "delayed")))
    cluster.pass_time(15)
    assert cluster.run(work(queue, 2)) == ["urgent", "plain"]


@pytest.mark.parametrize("priority", [-100, -1, 0, 1, 100])
def test_a_job_of_any_priority_ages_and_is_found_after_its_id_has_expired(
    cluster: InspectedCluster, clerk: Any, priority: int
) -> None:
    queue, now = clerk.queue("q"), clerk.router.unix_time
    cluster.run(queue.put("old", id="a/b", priority=priority))
    clerk.router.unix_time = lambda: now() + 100_000
    cluster.run(clerk.delete("queue/{q}/id/a/b"))
    cluster.run(clerk.transact(then=[Enqueue("q", "new", priority=each) for each in (-2, 0, 2)]))
    assert 100_000 <= cluster.run(queue.counts()).oldest_seconds < 101_000
    assert cluster.run(find_job(queue, "a/b")).priority == priority
    assert cluster.run(queue.cancel("a/b")) and cluster.run(queue.counts()).oldest_seconds < 1000


def test_an_id_counts_once_across_priorities(cluster: InspectedCluster, clerk: Any) -> None:
    queue = clerk.queue("q")
    cluster.run(queue.put("first", id="a"))
    cluster.run(queue.put("second", id="a", priority=9))
    assert cluster.run(work(queue)) == ["first"]


def test_an_urgent_job_overtakes_the_backlog_of_a_partitioned_queue(cluster: InspectedCluster, clerk: Any) -> None:
    queue = clerk.queue("q", partitions=3)
    ids = [cluster.run(queue.put("canceled", priority=-3)) for _ in range(3)]
    assert all(cluster.run(queue.cancel(id)) for id in ids)
    for _ in range(3):
        cluster.run(clerk.transact(then=[Enqueue("q", "plain")] * 100))
    cluster.run(queue.put("urgent", priority=1))
    assert "urgent" in cluster.run(work(queue, 2 * CREDITS_MAX + 1))
