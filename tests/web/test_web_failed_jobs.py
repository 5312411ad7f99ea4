"""The console lists all failed jobs, and changes only the job that it has listed."""

import pytest

from twisted_kv.errors import BadRequest
from twisted_kv.testing import SimulatedCluster
from twisted_kv.web.failed_jobs import cancel, read_page, retry

pytestmark = pytest.mark.slow


@pytest.fixture
def store():
    with SimulatedCluster(groups=2, members=1, controllers=1, shards=4) as cluster:
        yield cluster


def fail(store, queue, *ids):
    for id in ids:
        store.run(queue.put("value", id=id))
        store.run(store.run(queue.next()).fail("broken"))


@pytest.mark.parametrize("partitions", [1, 4])
def test_pages_cover_all_partitions_and_a_canceled_id_is_free(store, partitions):
    clerk, listed, start = store.clerk(), [], ""
    fail(store, queue := clerk.queue("mail", partitions=partitions), *(ids := [f"a/{number}" for number in range(9)]))
    while len(page := store.run(read_page(clerk, "mail", start, 3, 5))) == 3:
        listed, start = listed + page[:2], page[2].key
    assert sorted(job.id for job in listed + page) == ids
    assert all(store.run(cancel(clerk, job.key, job.revision, 5)) for job in listed + page)
    fail(store, queue, *ids)
    assert store.run(queue.counts()).failed == 9


def test_a_job_that_has_changed_is_left_alone(store):
    clerk = store.clerk()
    fail(store, queue := clerk.queue("mail"), "a")
    [job] = store.run(read_page(clerk, "mail", "", 5, 5))
    store.run(queue.retry("a"))
    assert not store.run(cancel(clerk, job.key, job.revision, 5))
    store.run(store.run(queue.next()).fail("again"))
    assert not any(store.run(change(clerk, job.key, job.revision, 5)) for change in (cancel, retry))
    assert [each.error for each in store.run(queue.jobs())] == ["again"]
    with pytest.raises(BadRequest, match="not the key of a failed job"):
        store.run(cancel(clerk, "shop/order/1", 1, 5))


def test_jobs_with_the_same_id_are_told_apart(store):
    clerk = store.clerk()
    for _ in range(2):
        fail(store, queue := clerk.queue("mail"), "a")
        store.run(clerk.delete("queue/{mail}/id/a"))  # as after a day
    store.run(queue.put("newest", id="a"))
    first, second = store.run(read_page(clerk, "mail", "", 5, 5))
    with pytest.raises(BadRequest, match="an earlier failed job"):
        store.run(retry(clerk, second.key, second.revision, 5))
    assert store.run(cancel(clerk, second.key, second.revision, 5))
    assert store.run(read_page(clerk, "mail", "", 5, 5)) == [first] and store.run(queue.counts()).waiting == 1
