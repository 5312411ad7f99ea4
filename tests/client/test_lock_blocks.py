"""The writes in a ``with lock`` block take effect only while the lock is held."""

from itertools import count

import pytest
from twisted.internet.defer import Deferred, ensureDeferred

from tests.client.sent_requests import requests_of
from tests.client.test_rights import plain_clerk
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import BadRequest, Delete, Enqueue, Get, Increment, Is, KVError, LeaseLost, Put
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.transport.protocol import KV_WRITE

NAMES = (f"lock-{number}" for number in count())
MANY = {f"data/many/{number}": "new" for number in range(40)}
BEFORE = {"data/text": "old", "data/number": "7", "data/{tag}/1": "old", "data/{tag}/2": "old"}


async def rename(tx):
    tx.put("data/renamed", await tx.get("data/text"))
    tx.delete("data/text")


async def put_leased(clerk):
    await clerk.put("data/text", "new", lease=await clerk.lease(100))


WRITES = {
    "put": lambda clerk: clerk.put("data/text", "new"),
    "put with ttl": lambda clerk: clerk.put("data/text", "new", ttl=100),
    "put with lease": put_leased,
    "put if": lambda clerk: clerk.put("data/new", "new", if_revision=0),
    "append": lambda clerk: clerk.append("data/text", "new"),
    "delete": lambda clerk: clerk.delete("data/text"),
    "put_hash": lambda clerk: clerk.put_hash("data/text", "new"),
    "increment": lambda clerk: clerk.increment("data/number", 2),
    "increment with ttl": lambda clerk: clerk.increment("data/number", ttl=100),
    "new counter": lambda clerk: clerk.increment("data/new", ttl=100),
    "update": lambda clerk: clerk.update("data/text", str.upper),
    "touch": lambda clerk: clerk.touch("data/text", 100),
    "transaction": lambda clerk: clerk.transaction(rename),
    "then": lambda clerk: clerk.transact([Is("data/text", value="old")], [Delete("data/text")], [Get("data/text")]),
    "otherwise": lambda clerk: clerk.transact(
        [Is("data/number", exists=True), Is("data/text", value="other")], [Delete("data/text")], [Put("data/new", "")]
    ),
    "counter step": lambda clerk: clerk.transact(then=[Increment("data/new", ttl=100)]),
    "job step": lambda clerk: clerk.transact(then=[Enqueue("jobs", "new")]),
    "put_many": lambda clerk: clerk.put_many(MANY),
    "put_many with ttl": lambda clerk: clerk.put_many(MANY, ttl=100),
    "atomic put_many": lambda clerk: clerk.put_many(MANY, atomic=True),
    "delete_many": lambda clerk: clerk.delete_many([*BEFORE, *MANY]),
    "delete_prefix": lambda clerk: clerk.delete_prefix("data/"),
    "delete_prefix with tag": lambda clerk: clerk.delete_prefix("data/{tag}/"),
    "typed put": lambda clerk: clerk.typed(list[int]).put("data/text", [1]),
    "queue.put": lambda clerk: clerk.queue("jobs").put("new", id="new"),
    "queue.cancel": lambda clerk: clerk.queue("jobs").cancel("old"),
    "queue.retry": lambda clerk: clerk.queue("jobs").retry("failed"),
    "queue.clear": lambda clerk: clerk.queue("jobs").clear(),
}


@pytest.fixture(scope="module")
def cluster():
    with InspectedCluster(seed=6, groups=2, members=1, controllers=1, shards=4) as cluster:
        cluster.pass_time(1)  # the groups raise their feature level
        yield cluster


@pytest.fixture
def other(cluster):
    """A Clerk that holds no lock."""
    clerk = cluster.clerk()
    cluster.run(reset(clerk))
    yield clerk
    cluster.run(clerk.close())


@pytest.fixture
def clerk(cluster):
    clerk = plain_clerk(cluster)
    yield clerk
    cluster.run(clerk.close())


async def reset(clerk):
    await clerk.delete_prefix("data/")
    await clerk.queue("jobs").clear()
    await clerk.put_many(BEFORE)
    await clerk.queue("jobs").put("failed", id="failed")
    await (await clerk.queue("jobs").next()).fail("no luck")
    await clerk.queue("jobs").put("old", id="old")


async def contents(clerk):
    entries = [await clerk.entry(key) async for key in clerk.keys("data/")]
    jobs = [(job.value, job.state) for job in await clerk.queue("jobs").jobs()]
    return [(entry.key, entry.value, entry.ttl is None) for entry in entries], jobs


def take_away(other, name, kind="lock"):
    """Delete the holder's key, which it does not notice within its first second."""
    return other.delete_prefix(f"{kind}/{{{name}}}/")


@pytest.mark.slow
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_a_former_holder_changes_nothing(cluster, clerk, other, write):
    async def main():
        name, before = next(NAMES), await contents(other)
        with pytest.raises(LeaseLost, match="during the block"):
            async with clerk.lock(name) as lock:
                await take_away(other, name)
                assert not lock.is_lost, "only the servers know"
                with pytest.raises(LeaseLost, match="rejected"):
                    await write(clerk)
        assert await contents(other) == before

    cluster.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_a_holder_gets_the_same_results_as_without_a_lock(cluster, clerk, other, write):
    async def outcome():
        await reset(other)
        before, result = await contents(other), await write(clerk)
        after = await contents(other)
        assert after != before
        return (result.succeeded, result.results) if hasattr(result, "results") else result, after

    async def main():
        expected = await outcome()
        async with clerk.lock(next(NAMES)):
            assert await outcome() == expected

    cluster.run(main())


@pytest.mark.parametrize(
    ("kind", "arguments"), [("lock", ()), ("semaphore", (3,)), ("election", ("me",)), ("once", (60,))]
)
def test_each_kind_of_lock_protects_its_block_unless_told_not_to(cluster, clerk, other, kind, arguments):
    async def write_after_loss(**options):
        async with getattr(clerk, kind)(name := next(NAMES), *arguments, **options):
            await take_away(other, name, kind)
            await clerk.put("data/text", "new")

    with pytest.raises(LeaseLost):
        cluster.run(write_after_loss())
    assert cluster.run(other.get("data/text")) == "old"
    if kind == "once":  # it cannot be recorded as done
        with pytest.raises(LeaseLost, match="stored as done"):
            cluster.run(write_after_loss(fence=False))
    else:
        cluster.run(write_after_loss(fence=False))
    assert cluster.run(other.get("data/text")) == "new"


def test_leaving_reports_a_loss_without_any_write_but_hides_no_other_error(cluster, clerk):
    async def hold(error):
        async with clerk.lock(next(NAMES), ttl=1) as lock:
            lock.lease.renewal_timer.stop()
            await cluster.sleep(2)
            assert await clerk.transact(then=[Get("data/none")]), "reads need no lock"
            if error:
                raise error

    with pytest.raises(LeaseLost):
        cluster.run(hold(None))
    with pytest.raises(ValueError):
        cluster.run(hold(ValueError()))


@pytest.mark.parametrize("cause", ["deleted", "expired"])
def test_leaving_reports_a_loss_that_only_the_servers_know_of(cluster, clerk, other, cause):
    async def main():
        async with clerk.lock(name := next(NAMES), ttl=1) as lock:
            if cause == "deleted":
                await take_away(other, name)
            else:  # as if the machine was paused, together with its clock
                lock.lease.renewal_timer.stop()
                lock.guard.cancel()
                lock.lease.ttl += 5
                await cluster.sleep(5)
            assert not lock.is_lost

    with pytest.raises(LeaseLost, match="during the block"):
        cluster.run(main())


def test_a_task_from_a_lost_block_can_take_the_lock_again(cluster, clerk, other):
    async def late(name):
        await cluster.sleep(0.5)
        async with clerk.lock(name):
            await clerk.put("data/text", "new")

    async def main():
        with pytest.raises(LeaseLost):
            async with clerk.lock(name := next(NAMES)):
                running = ensureDeferred(late(name))
                await take_away(other, name)
        await running

    cluster.run(main())
    assert cluster.run(other.get("data/text")) == "new"


@pytest.mark.slow
def test_put_many_writes_the_keys_of_the_groups_that_are_up():
    with InspectedCluster(seed=6, groups=2, members=1, controllers=1, shards=4) as cluster:
        clerk = plain_clerk(cluster)

        async def main():
            async with clerk.lock("tag"):
                up = clerk.router.gid_of("{tag}")
                cluster.kill(*[cluster.leader(gid) for gid in cluster.groups if gid != up])
                with pytest.raises(KVError):
                    await clerk.put_many(MANY, timeout=2)
                reachable = {key: "new" for key in MANY if clerk.router.gid_of(key) == up}
                assert await clerk.get_many(reachable) == reachable != {}

        cluster.run(main())


def test_a_worker_can_fail_its_job_after_losing_a_lock(cluster, clerk, other):
    async def main():
        async with clerk.lock(name := next(NAMES)):
            job = await clerk.queue("jobs").next()
            await take_away(other, name)
            await job.fail("the lock is lost")

    with pytest.raises(LeaseLost, match="during the block"):
        cluster.run(main())
    assert cluster.run(other.queue("jobs").counts()).failed == 2


def test_nested_blocks_need_both_locks(cluster, clerk, other):
    async def main():
        async with clerk.lock(outer := next(NAMES)), clerk.lock(next(NAMES)) as inner:
            await take_away(other, outer)
            with pytest.raises(LeaseLost, match=outer):
                await clerk.put("data/text", "new")
            assert not inner.is_lost

    with pytest.raises(LeaseLost, match="during the block"):
        cluster.run(main())


def test_other_tasks_and_later_code_are_not_affected(cluster, clerk, other):
    is_lost = Deferred()

    async def neighbour():
        await is_lost
        await clerk.put("data/neighbour", "new")

    async def main():
        running = ensureDeferred(neighbour())
        with pytest.raises(LeaseLost):
            async with clerk.lock(name := next(NAMES)):
                await take_away(other, name)
                is_lost.callback(None)
                await running
                await clerk.put("data/text", "new")
        await clerk.put("data/later", "new")

    cluster.run(main())
    assert cluster.run(other.get_many(["data/neighbour", "data/later"])).keys() == {"data/neighbour", "data/later"}


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_task_that_outlasts_its_block_writes_only_if_the_lock_was_not_lost(cluster, clerk, other, is_lost):
    async def late():
        await cluster.sleep(0.5)
        await clerk.put("data/text", "new")

    async def main():
        try:
            async with clerk.lock(name := next(NAMES)):
                running = ensureDeferred(late()).addErrback(lambda failure: failure.trap(LeaseLost))
                if is_lost:
                    await take_away(other, name)
                    await clerk.delete("data/number")
        except LeaseLost:
            pass
        await running

    cluster.run(main())
    assert cluster.run(other.get("data/text")) == ("old" if is_lost else "new")


@pytest.mark.slow
def test_the_release_waits_for_the_writes_that_the_block_has_started(cluster, clerk, other):
    async def main():
        async with clerk.lock(next(NAMES)):
            writes = [clerk.increment(f"data/count/{number % 5}") for number in range(100)]
        assert all(write.called for write in writes)
        await gather(writes)

    cluster.run(main())
    assert cluster.run(other.get_many([f"data/count/{n}" for n in range(5)])) == {
        f"data/count/{n}": "20" for n in range(5)
    }


def test_a_block_cannot_write_while_it_has_released_its_lock(cluster, clerk, other):
    async def main():
        async with clerk.lock(next(NAMES)) as lock:
            await lock.release()
            with pytest.raises(LeaseLost):
                await clerk.append("data/text", " released")
            await lock.acquire()
            await clerk.append("data/text", " held")

    cluster.run(main())
    assert cluster.run(other.get("data/text")) == "old held"


def test_a_write_takes_one_request_and_keeps_its_revision_if_the_lock_has_its_tag(cluster, clerk):
    async def main():
        async with clerk.lock("tag"):
            with requests_of(clerk) as verbs:
                done = await clerk.transact(then=[Put("data/{tag}/1", "new"), Get("data/{tag}/1")])
            assert verbs == [KV_WRITE] and done.revision == done.results[1].revision
            with pytest.raises(BadRequest, match="In the block of a lock"):
                for number in range(20):  # some are in other shards
                    await clerk.transact(then=[Put(f"data/{number}", "new"), Get(f"data/{number}")])

    cluster.run(main())
