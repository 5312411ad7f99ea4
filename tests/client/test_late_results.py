"""The result of a worker whose lease has expired counts, unless its job has been taken again, cancelled or cleared."""

from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest

from twisted_kv import BadRequest, LeaseLost
from twisted_kv.testing import SimulatedCluster

NAMES = (f"late {number}" for number in count())
RESULTS = {
    "finish": lambda clerk, job: job.finish(),
    "transaction": lambda clerk, job: clerk.transaction(lambda tx: (tx.increment(job.id), tx.finish(job))),
    "retry": lambda clerk, job: job.give_back(delay=1000, value="new"),
    "failure": lambda clerk, job: job.fail("broken"),
}

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(seed=6, groups=2, members=1, controllers=1, shards=4) as cluster:
        cluster.pass_time(1)  # the groups raise their feature level
        yield cluster


def expired_job(cluster: SimulatedCluster) -> tuple[Any, Any, Any]:
    """Return a queue, and a worker with a job of it whose lease has expired."""
    name, worker = next(NAMES), cluster.clerk()
    queue = cluster.clerk().queue(name)
    cluster.run(queue.put("old"))
    job = cluster.run(worker.queue(name, ttl=1).next())
    job.lease.renewal_timer.stop()
    cluster.pass_time(3)
    assert job.is_lost and cluster.run(queue.counts()).waiting == 1
    return queue, worker, job


def states(cluster: SimulatedCluster, queue: Any) -> list[tuple[str, str, int]]:
    return [(job.state, job.value, job.attempts) for job in cluster.run(queue.jobs())]


@pytest.mark.parametrize("meanwhile", ["nothing", "requeued", "returned unused"])
@pytest.mark.parametrize("result", RESULTS)
def test_a_late_result_counts(cluster: SimulatedCluster, result: str, meanwhile: str) -> None:
    queue, worker, job = expired_job(cluster)
    if meanwhile == "requeued":
        assert cluster.run(queue.cancel(cluster.run(queue.put("other"))))
        assert cluster.run(worker.count(job.key_of("waiting"))) == 1
    elif meanwhile == "returned unused":
        cluster.run(cluster.run(queue.next()).return_unused())
    cluster.run(RESULTS[result](worker, job))
    expected = {"retry": [("delayed", "new", 1)], "failure": [("failed", "old", 1)]}.get(result, [])
    assert states(cluster, queue) == expected
    assert cluster.run(worker.count(queue._prefix)) == {"retry": 4, "failure": 2}.get(result, 0)
    assert cluster.run(worker.get(job.id)) == "1" * (result == "transaction")


@pytest.mark.parametrize("meanwhile", ["taken", "given back", "cancelled", "cleared", "retried"])
@pytest.mark.parametrize("result", RESULTS)
def test_a_result_that_is_too_late_changes_nothing(cluster: SimulatedCluster, result: str, meanwhile: str) -> None:
    queue, worker, job = expired_job(cluster)
    if meanwhile in ("cancelled", "cleared"):
        assert cluster.run(queue.clear() if meanwhile == "cleared" else queue.cancel(job.id))
    else:
        other = cluster.run(queue.next())
        if meanwhile == "retried":  # its counter reaches the same number again
            cluster.run(other.fail("broken"))
            cluster.run(queue.retry_all())
            other = cluster.run(queue.next())
        if meanwhile != "taken":
            cluster.run(other.give_back())
    before = states(cluster, queue)
    with pytest.raises(LeaseLost):
        cluster.run(RESULTS[result](worker, job))
    assert states(cluster, queue) == before and not cluster.run(worker.exists(job.id))


@pytest.mark.parametrize("result", RESULTS)
def test_a_job_that_was_given_back_cannot_be_finished(cluster: SimulatedCluster, result: str) -> None:
    queue, worker, job = expired_job(cluster)
    cluster.run(job.give_back())
    with pytest.raises(LeaseLost):
        cluster.run(RESULTS[result](worker, job))
    assert states(cluster, queue) == [("waiting", "old", 1)]


def test_a_lease_that_expires_during_the_commit_repeats_the_transaction(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()
    queue = clerk.queue(next(NAMES))
    cluster.run(queue.put("job"))
    job = cluster.run(queue.next())
    cluster.run(clerk.delete(job.key_of("worker")))
    cluster.run(RESULTS["transaction"](clerk, job))
    assert (states(cluster, queue), cluster.run(clerk.get(job.id))) == ([], "1")


@pytest.mark.parametrize("way", ["fail", "give_back", "next worker"])
@pytest.mark.parametrize("failed_ttl", [None, 20])
def test_a_failed_job_is_kept_for_its_retention_time(cluster: SimulatedCluster, way: str, failed_ttl: Any) -> None:
    clerk = cluster.clerk()
    queue = clerk.queue(next(NAMES), attempts_max=1, failed_ttl=failed_ttl)
    cluster.run(queue.put("job"))
    job = cluster.run(queue.next())
    cluster.run({"fail": lambda: job.fail("broken"), "give_back": job.give_back}.get(way, job.lease.revoke)())
    assert cluster.run(queue.next(wait=0)) is None
    cluster.pass_time(15)
    assert states(cluster, queue) == [("failed", "job", 1)]
    cluster.pass_time(10)
    assert cluster.run(clerk.count(queue._prefix)) == (0 if failed_ttl else 2)
    with pytest.raises(BadRequest, match="failed_ttl"):
        clerk.queue("any", failed_ttl=0)
