"""Each job is done, by one worker at a time, also if workers and servers fail."""

import gc
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, TimeoutError, gatherResults

from tests.client.sent_requests import requests_of
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import Closed, Enqueue, Increment, Is, LeaseLost, Put, Unavailable, WrongType
from twisted_kv.client.calls import due_jobs
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES
from twisted_kv.transport.protocol import KV_WRITE


@pytest.fixture(scope="module")
def cluster() -> Iterator[InspectedCluster]:
    with InspectedCluster(seed=6, groups=2, controllers=1, shards=8) as cluster:
        yield cluster


async def fill(clerk: Any, name: str, count: int) -> None:
    await gatherResults([clerk.queue(name).put(str(number)) for number in range(count)])


@pytest.mark.slow
def test_workers_share_the_jobs(cluster: InspectedCluster) -> None:
    done: Counter[str] = Counter()

    async def work(number: int) -> None:
        async for job in cluster.clerk().queue("shared"):
            async with job:
                assert job.attempt == 1
                await cluster.sleep(0.5)
                done[job.value] += 1

    workers = [cluster.start(work(number)) for number in range(4)]
    cluster.run(fill(cluster.clerk(), "shared", 20))
    begun = cluster.now
    cluster.run(wait_until_empty(cluster, "shared"))
    assert done == {str(number): 1 for number in range(20)}
    assert cluster.now - begun < 20 * 0.5 / 2, "the workers work at the same time"
    assert cluster.run(cluster.clerk().count("queue/{shared}/value/")) == 0
    end(workers)


async def wait_until_empty(cluster: InspectedCluster, name: str) -> None:
    queue = cluster.clerk().queue(name)
    while await queue.count():
        await cluster.sleep(0.1)


def end(workers: list[Any]) -> None:
    for worker in workers:
        worker.addErrback(lambda failure: failure.trap(CancelledError))
        worker.cancel()


@pytest.mark.slow
def test_a_failed_job_is_done_again_after_the_others(cluster: InspectedCluster) -> None:
    begun: list[tuple[str, int]] = []

    async def work() -> None:
        queue = cluster.clerk().queue("failing")
        while len(begun) < 4:
            job = await queue.next()
            begun.append((job.value, job.attempt))
            try:
                async with job:
                    if begun == [("0", 1)]:
                        raise ValueError("no disk space")
            except ValueError:
                pass

    async def main() -> None:
        for number in range(3):
            await cluster.clerk().queue("failing").put(str(number))
        await work()

    cluster.run(main())
    assert begun == [("0", 1), ("1", 1), ("2", 1), ("0", 2)]


@pytest.mark.slow
def test_another_worker_gets_the_job_of_one_that_is_cut_off(cluster: InspectedCluster) -> None:
    cluster.run(cluster.clerk().queue("cut").put(b"\xff"))
    job = cluster.run(cluster.clerk("cut off").queue("cut", ttl=3).next())
    cluster.partition(["cut off"], [*cluster.servers])
    other = cluster.run(cluster.clerk().queue("cut", ttl=3).next())
    assert job.is_lost and (other.value, other.attempt) == (b"\xff", 2) and other.token > job.token
    cluster.heal()
    cluster.settle()
    with pytest.raises(LeaseLost, match="another worker"):
        cluster.run(job.finish())
    cluster.run(other.finish())
    with pytest.raises(LeaseLost, match="another worker"):
        cluster.run(job.finish())
    cluster.run(other.finish())
    assert cluster.run(cluster.clerk().queue("cut").count()) == 0


def test_a_job_is_text_or_bytes(cluster: InspectedCluster) -> None:
    with pytest.raises(WrongType, match="a value is text or bytes, not dict"):
        cluster.run(cluster.clerk().queue("typed").put({"no": "JSON"}))  # type: ignore[arg-type]


@pytest.mark.slow
def test_a_worker_waits_through_an_outage(cluster: InspectedCluster) -> None:
    taken = cluster.clerk().queue("outage").next()
    cluster.pass_time(2)
    servers = [name for gid, names in cluster.groups.items() if gid for name in names]
    cluster.kill(*servers)
    cluster.pass_time(25)
    assert not taken.called
    cluster.restart(*servers)
    cluster.settle()
    cluster.run(cluster.clerk().queue("outage").put("after it"))
    job = cluster.run(taken)
    assert job.value == "after it"
    cluster.run(job.finish())


def requests_per_job(cluster: InspectedCluster, workers: int, batches: int, jobs: int) -> float:
    """Put batches of jobs into the queue of idle workers, and count the requests of the workers."""
    clerk, producer, requests = cluster.clerk(), cluster.clerk(), 0

    def count(original: Any) -> Any:
        def call(*arguments: Any, **options: Any) -> Any:
            nonlocal requests
            is_renewal = arguments[0] == CHANGE_LEASE and LEASE_CHANGES.decode(arguments[2]).action == "renew"
            requests += not is_renewal  # their number depends on the time, and not on the jobs
            return original(*arguments, **options)

        return call

    clerk.router.begin = count(clerk.router.begin)  # type: ignore[method-assign]
    clerk.router.read_encoded = count(clerk.router.read_encoded)  # type: ignore[method-assign]

    async def work() -> None:
        async for job in clerk.queue("costs", ttl=1000):
            async with job:
                await cluster.sleep(0.01)

    running = [cluster.start(work()) for _ in range(workers)]
    cluster.pass_time(2)
    before = requests
    for _ in range(batches):
        cluster.run(fill(producer, "costs", jobs))
        cluster.run(wait_until_empty(cluster, "costs"))
        cluster.pass_time(0.5)
    after = requests
    end(running)
    cluster.pass_time(1)
    return (after - before) / (batches * jobs)


@pytest.mark.long
def test_idle_workers_add_nothing_to_the_cost_of_a_job(new_seed: int) -> None:
    """Workers that compete for many jobs waste some requests, but fewer than it takes to wait for a single job."""
    with InspectedCluster(seed=new_seed, groups=1, controllers=1) as cluster:
        few, many = (requests_per_job(cluster, workers, batches=10, jobs=1) for workers in (2, 40))
        assert many < 1.15 * few
        assert requests_per_job(cluster, 40, batches=1, jobs=100) < few


@pytest.mark.slow
def test_a_worker_that_is_cancelled_loses_no_job(cluster: InspectedCluster) -> None:
    cluster.run(fill(cluster.clerk(), "cancelled", 1))
    for steps in range(0, 60, 3):
        taken = cluster.clerk().queue("cancelled").next()
        cluster.pass_time(steps / 1000)
        taken.addCallback(lambda job: job.give_back()).addErrback(lambda failure: failure.trap(CancelledError))
        taken.cancel()
    job = cluster.run(cluster.clerk().queue("cancelled").next())
    assert job.value == "0"
    cluster.run(job.finish())


@pytest.mark.slow
def test_a_worker_that_is_cancelled_while_it_finishes_does_not_keep_the_job(cluster: InspectedCluster) -> None:
    """Its process may live for long, and renews the lease."""
    cluster.run(fill(cluster.clerk(), "kept", 1))
    job = cluster.run(cluster.clerk().queue("kept", ttl=1000).next())
    finished = job.finish()
    finished.addErrback(lambda failure: failure.trap(CancelledError))
    finished.cancel()
    cluster.pass_time(5)
    assert cluster.run(cluster.clerk().count("queue/{kept}/worker/")) == 0


def test_a_job_with_an_id_is_added_once_also_after_it_was_done(cluster: InspectedCluster) -> None:
    queue = cluster.clerk().queue("ids")
    cluster.run(gatherResults([queue.put("job", id=id) for id in ("a", "a", "b")]))
    cluster.run(cluster.run(queue.next()).finish())
    cluster.run(gatherResults([queue.put("job", id=id) for id in ("a", "b")]))
    assert cluster.run(queue.count()) == 1


def test_a_job_is_added_together_with_other_keys_or_not_at_all(cluster: InspectedCluster) -> None:
    clerk, order = cluster.clerk(), "{shop}/order/1"
    steps = [Enqueue("shop", "ship"), Increment(order), Enqueue("shop", "bill"), Increment(order)]
    assert cluster.run(clerk.transact([Is(order, exists=False)], steps)).results == (None, 1, None, 2)
    assert not cluster.run(clerk.transact([Is(order, exists=False)], steps))
    queue = clerk.queue("shop")
    assert cluster.run(queue.count()) == 2
    jobs = [cluster.run(queue.next()) for _ in range(2)]
    assert {job.value for job in jobs} == {"ship", "bill"}


@pytest.mark.slow
def test_the_delay_grows_with_each_error(cluster: InspectedCluster) -> None:
    queue, times = cluster.clerk().queue("delays"), []

    async def work() -> None:
        while len(times) < 4:
            with suppress(ValueError):
                async with await queue.next():
                    times.append(cluster.now)
                    raise ValueError

    cluster.run(queue.put("job"))
    cluster.run(work())
    assert all(least <= b - a < least + 2 for least, (a, b) in zip((1, 2, 4), pairwise(times), strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 5])
def test_a_job_that_was_given_back_within_its_block_is_kept(cluster: InspectedCluster, delay: int) -> None:
    queue = cluster.clerk().queue(f"postponed-{delay}")

    async def work() -> None:
        async with await queue.next() as job:
            await job.give_back(delay=delay)
        with pytest.raises(LeaseLost):
            await job.finish()

    cluster.run(queue.put("job"))
    cluster.run(work())
    begun = cluster.now
    assert cluster.run(queue.next()).attempt == 2 and cluster.now - begun > delay - 1


@pytest.mark.slow
def test_the_job_of_a_worker_that_is_killed_goes_to_another_one(cluster: InspectedCluster) -> None:
    first, second = cluster.clerk(), cluster.clerk()
    cluster.run(first.queue("killed").put("job"))
    held, begun = cluster.run(first.queue("killed", ttl=3).next()), cluster.now
    cluster.kill(first.name)
    assert cluster.run(second.queue("killed").next()).token > held.token and 2 < cluster.now - begun < 6


def test_the_attempt_of_a_worker_that_is_cancelled_in_the_block_counts(cluster: InspectedCluster) -> None:
    """Otherwise a job that hangs would never be set aside."""
    queue = cluster.clerk().queue("deployed")

    async def work() -> None:
        async with await queue.next():
            await cluster.sleep(100)

    cluster.run(queue.put("job"))
    worker = cluster.start(work())
    cluster.pass_time(1)
    end([worker])
    cancelled_at = cluster.now
    assert cluster.run(queue.next()).attempt == 2 and cluster.now < cancelled_at + 1


def test_a_job_that_the_program_has_not_got_keeps_its_attempt(cluster: InspectedCluster) -> None:
    queue = cluster.clerk().queue("unused")
    cluster.run(queue.put("job"))
    cluster.run(cluster.run(queue.next()).return_unused())
    assert cluster.run(queue.next()).attempt == 1


@pytest.mark.slow
def test_a_job_is_given_back_when_the_program_drops_it_and_not_before(cluster: InspectedCluster) -> None:
    queue = cluster.clerk().queue("dropped", ttl=2)
    cluster.run(queue.put("job"))
    job = cluster.run(queue.next())
    following = cluster.clerk().queue("dropped").next()
    cluster.pass_time(5)
    assert not following.called and not job.is_lost
    del job
    gc.collect()
    cluster.pass_time(2)
    assert following.called


def test_a_job_without_its_value_is_put_aside(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()
    cluster.run(clerk.put("queue/{partial}/waiting/0", "0"))
    cluster.run(clerk.queue("partial").put("whole"))
    job = cluster.run(clerk.queue("partial").next())
    assert job.value == "whole" and cluster.run(clerk.exists("queue/{partial}/delayed/0"))
    cluster.run(job.finish())


def test_a_job_is_one_request_to_take_and_one_to_finish() -> None:
    with InspectedCluster(groups=1, members=1, controllers=1) as cluster:
        cluster.pass_time(1)  # the group raises its feature level
        clerk = cluster.clerk()
        cluster.run(fill(clerk, "short", 17))
        queue = clerk.queue("short")
        with requests_of(clerk) as verbs:
            cluster.run(cluster.run(queue.next()).finish())
            cluster.pass_time(20)
        assert verbs == [KV_WRITE, KV_WRITE]
        with requests_of(clerk) as verbs:
            jobs = cluster.run(gatherResults([queue.next() for _ in range(16)]))
        assert verbs == [KV_WRITE] and len({job.value for job in jobs}) == 16, "workers do not compete"


def test_a_worker_does_not_wait_for_a_transaction_of_a_dead_group() -> None:
    with InspectedCluster(groups=3, members=1, controllers=1, shards=3) as cluster:
        cluster.pass_time(1)  # the groups raise their feature level
        clerk, worker = cluster.clerk(), cluster.clerk()
        owners = cluster.run(clerk.configuration()).shards
        name, order, stock = (next(n for n in "abcdefghij" if owners[shard_of(n, 3)] == gid) for gid in cluster.groups)
        cluster.run(clerk.queue(name).put("old"))
        cluster.pause(*cluster.groups[102])
        adding = clerk.transact(then=[Put(order, ""), Put(stock, ""), Enqueue(name, "new")])
        cluster.pass_time(0.1)
        cluster.kill(*cluster.groups[101])
        cluster.resume(*cluster.groups[102])
        counting = worker.queue(name).count()
        assert cluster.run(worker.queue(name).next(), 1).value == "old"
        assert not counting.called, "the queue is locked"
        end([adding, counting])


def test_a_job_that_is_taken_after_an_outage_longer_than_its_lease_is_a_first_attempt() -> None:
    with InspectedCluster(groups=1, members=1, controllers=1) as cluster:
        cluster.pass_time(1)  # the group raises its feature level
        queue = cluster.clerk().queue("late", ttl=1)
        cluster.run(queue.put("job"))
        cluster.pause(*cluster.groups[100])
        taking = queue.next()
        cluster.pass_time(3)
        cluster.resume(*cluster.groups[100])
        job = cluster.run(taking)
        assert job.attempt == 1 and not job.is_lost


@pytest.mark.slow
def test_a_dead_idle_worker_delays_the_others_briefly_whatever_its_ttl(cluster: InspectedCluster) -> None:
    dead = cluster.clerk()
    dead.queue("videos", ttl=300).next()
    cluster.pass_time(1)
    waiting = cluster.clerk().queue("videos", ttl=300).next()
    cluster.pass_time(1)
    cluster.kill(dead.name)
    cluster.run(cluster.clerk().queue("videos").put("clip"))
    cluster.run(cluster.run(waiting, timeout=15).finish())


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["cancel", "close", "cancel and close"])
def test_a_wait_that_ends_at_any_moment_uses_no_attempt(cluster: InspectedCluster, ending: str) -> None:
    queue, unseen = cluster.clerk().queue(ending, attempts_max=1), 0
    for moment in range(12):
        cluster.run(queue.put("job"))
        worker, got = cluster.clerk(), []
        cluster.run(worker.put("queue/{" + ending + "}/warm", ""))
        waiting = worker.queue(ending).next().addCallbacks(got.append, lambda _: None)
        cluster.pass_time(moment * 0.002)
        if "cancel" in ending:
            waiting.cancel()
        if not got and "close" in ending:
            cluster.run(worker.close())
        unseen += not got
        job = got[0] if got else cluster.run(queue.next(wait=1))
        assert job.attempt == 1
        cluster.run(job.finish())
    assert unseen > 1


def test_a_take_whose_answer_comes_after_its_timeout_uses_no_attempt() -> None:
    with InspectedCluster(groups=1, members=1, controllers=1, shards=1) as cluster:
        cluster.pass_time(1)
        queue = cluster.clerk("worker").queue("late", ttl=100, attempts_max=1)
        cluster.run(queue.put("job"))
        cluster.hub.cut("g100-1", "worker")
        with pytest.raises(Unavailable):
            cluster.run(queue.next(wait=0))
        cluster.pass_time(20)
        assert cluster.run(cluster.clerk().queue("late").counts()).running == 1
        cluster.heal()
        assert cluster.run(queue.next(wait=30)).attempt == 1


@pytest.mark.slow
@pytest.mark.parametrize("way", ["put", "transact", "transaction"])
def test_jobs_that_are_due_come_before_those_added_later(cluster: InspectedCluster, way: str) -> None:
    name, clerk = f"due {way}", cluster.clerk(page_jobs=4)
    queue = clerk.queue(name)
    cluster.run(clerk.transact(then=[Enqueue(name, "not yet", delay=1000)] + [Enqueue(name, "early")] * 5))
    for _ in range(5):
        cluster.run(cluster.run(queue.next()).give_back(delay=1000))
    cluster.run(queue.put("due"))
    cluster.run(cluster.run(queue.next()).give_back(delay=1))
    cluster.run(clerk.transact(then=[Enqueue(name, "due", delay=1)] * 10))
    cluster.pass_time(4)
    add = {
        "put": lambda: queue.put("new"),
        "transact": lambda: clerk.transact(then=[Enqueue(name, "new")]),
        "transaction": lambda: clerk.transaction(lambda tx: tx.enqueue(name, "new")),
    }[way]
    cluster.run(gatherResults([add(), add()]))
    order = []
    while job := cluster.run(queue.next(wait=0)):
        order.append(job.value)
        cluster.run(job.finish())
    assert order == ["due"] * 11 + ["new"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_worker_whose_waits_are_cancelled_during_an_outage_gets_the_jobs_in_order(fault: str) -> None:
    with InspectedCluster(groups=1, members=1, controllers=1, shards=1) as cluster:
        cluster.pass_time(1)
        clerk, done = cluster.clerk(), []
        for number in range(10):
            cluster.run(clerk.queue("order").put(str(number)))

        async def work() -> None:
            while len(done) < 10:
                with suppress(TimeoutError):
                    async with await clerk.queue("order").next().addTimeout(1, cluster.clock) as job:
                        done.append((int(job.value), job.attempt))

        getattr(cluster, fault)(*cluster.groups[100])
        working = cluster.start(work())
        cluster.pass_time(5)
        cluster.resume(*cluster.groups[100]) if fault == "pause" else cluster.heal()
        cluster.run(working)
        assert done == [(number, 1) for number in range(10)]


@pytest.mark.parametrize("earlier_result", ["no job", "lost lease", "job of another queue"])
def test_a_wait_does_not_end_with_the_outdated_result_of_a_cancelled_one(earlier_result: str) -> None:
    with InspectedCluster(groups=1, members=1, controllers=1, shards=1) as cluster:
        cluster.pass_time(1)
        worker, producer = cluster.clerk("worker"), cluster.clerk()
        queue = worker.queue("own", ttl=3)
        assert cluster.run(queue.next(wait=0)) is None
        name = "other" if earlier_result == "job of another queue" else "own"
        if earlier_result != "no job":
            cluster.run(producer.queue(name).put(name))
        cluster.hub.cut("g100-1", "worker")
        earlier = worker.queue(name, ttl=3).next().addErrback(lambda failure: failure.trap(CancelledError))
        cluster.pass_time(6 if earlier_result == "lost lease" else 0.1)
        earlier.cancel()
        cluster.run(producer.queue("own").put("own"))
        cluster.heal()
        assert cluster.run(queue.next(wait=0)).value == "own"


def test_no_write_begins_while_a_closed_clerk_waits_for_its_last_job(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()
    queue = clerk.queue("closing")
    cluster.run(fill(clerk, "closing", 2))
    calls = [queue.next()]
    closing = clerk.close()
    assert not closing.called
    for call in [*calls, clerk.put("after close", "x"), queue.next()]:
        with pytest.raises(Closed):
            cluster.run(call)
    cluster.run(closing)
    assert not cluster.run(cluster.clerk().exists("after close"))


def test_a_producer_spends_little_of_its_time_on_looking_for_due_jobs() -> None:
    with InspectedCluster(groups=1, members=1, controllers=1, shards=1) as cluster:
        cluster.pass_time(1)
        clerk = cluster.clerk(page_jobs=1)
        queue = clerk.queue("many")
        cluster.run(fill(clerk, "many", 31))
        for delay in [1000] * 30 + [1]:
            cluster.run(cluster.run(queue.next()).give_back(delay=delay))
        cluster.pass_time(3)
        cluster.network(delay=(0.01, 0.01))
        began = cluster.now
        first = queue.put("looks for a second")
        cluster.run(queue.put("does not wait so long", timeout=0.4))
        assert cluster.now < began + 0.4 and not first.called
        cluster.run(first)
        for _ in range(100):
            asked_at = cluster.now
            cluster.run(queue.put("job"))
            assert cluster.now < asked_at + 0.1
        assert cluster.now > began + 2 * due_jobs.CHECK_SECONDS


@pytest.mark.parametrize("seconds", [0.8, 1.2])
def test_a_stall_does_not_end_the_search_for_due_jobs(seconds: float) -> None:
    with InspectedCluster(groups=1, members=1, controllers=1, shards=1) as cluster:
        cluster.pass_time(1)
        queue = cluster.clerk().queue("stall")
        cluster.run(queue.put("due", delay=4))
        cluster.pass_time(1.5)
        cluster.pause(*cluster.groups[100])
        first = queue.put("first")
        cluster.pass_time(seconds)
        cluster.resume(*cluster.groups[100])
        cluster.run(first)
        cluster.pass_time(6)
        cluster.run(queue.put("new"))
        assert [cluster.run(queue.next()).value for _ in range(3)] == ["first", "due", "new"]


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [1, 2, 3])
def test_a_take_is_repeated_after_an_outage_that_is_longer_than_its_timeout(timeout: int) -> None:
    with InspectedCluster(groups=1, members=1, controllers=1, shards=1) as cluster:
        cluster.pass_time(1)
        worker = cluster.clerk("worker")
        worker.timeout, queue = timeout, worker.queue("outage", ttl=100)
        assert cluster.run(queue.next(wait=0)) is None
        cluster.partition(["worker"], cluster.servers)
        with pytest.raises(Unavailable):
            cluster.run(queue.next(wait=0))
        cluster.pass_time(5)
        cluster.heal()
        cluster.pass_time(5)
        assert not worker.router.calls.pending.waiting


def test_close_lets_a_shielded_finish_be_repeated() -> None:
    """The blocking Clerk shields a finish, and reports an unknown outcome at its timeout."""
    with InspectedCluster(groups=1, members=1, controllers=1, shards=1) as cluster:
        cluster.pass_time(1)
        worker = cluster.clerk("worker")
        cluster.run(worker.queue("finish").put("job"))
        job, worker.timeout = cluster.run(worker.queue("finish").next()), 1.0
        cluster.hub.cut("worker", "g100-1")
        with pytest.raises(TimeoutError):
            cluster.run(worker.router.shield(job.finish(), lambda _: None, worker.router.deadline_after(None)))
        cluster.heal()
        cluster.run(worker.close())
        assert cluster.run(cluster.clerk().queue("finish").count()) == 0
