"""Runs the functions on the pages about keys, locks, queues and watches, and tests what these pages promise.

``tests/adapters/test_clients_document.py`` runs the other examples.
"""

import asyncio
import re
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.task import deferLater

import twisted_kv.asyncio
from tests.support.manual_pages import page_text
from twisted_kv import Closed, OutcomeUnknown, Overloaded, Unavailable, blocking
from twisted_kv.testing import RealStore, SimulatedClerk, SimulatedCluster

PAGES = "".join(page_text(page) for page in ("keys", "locks", "queues", "watches"))


@pytest.fixture(scope="module")
def recipes() -> dict[str, Any]:
    names: dict[str, Any] = {}
    for example in re.findall(r"^```python\n(.*?)^```$", PAGES, re.DOTALL | re.MULTILINE):
        if "print(" not in example and re.search(r"^(async def|def|class) ", example, re.MULTILINE):
            exec(example, names)
    return names


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(seed=8, groups=2, controllers=1, shards=8) as cluster:
        yield cluster


async def run_on_reactor(clerk: SimulatedClerk, name: str, work: Any, clock: Any) -> Any:
    """``run_service`` of locks.md, changed for Deferreds as that page says."""
    while True:
        try:
            async with clerk.election("scheduler", name, ttl=5) as term:
                working = ensureDeferred(work())
                term.lost.addCallback(lambda _, working=working: working.cancel())
                try:
                    return await working
                except CancelledError:
                    if not term.is_lost:
                        raise
        except Closed:
            raise
        except Overloaded, Unavailable:
            await deferLater(clock, 1)


@pytest.mark.slow
def test_one_active_instance(cluster: SimulatedCluster) -> None:
    active: list[str] = []

    def start(name: str) -> Deferred[Any]:
        async def work() -> None:
            active.append(name)
            try:
                await cluster.sleep(1e6)
            finally:
                active.remove(name)

        running = cluster.start(run_on_reactor(cluster.clerk(name), name, work, cluster.clock))
        cluster.pass_time(1)
        return running.addErrback(lambda failure: failure.trap(CancelledError))

    def stop(instance: Deferred[Any]) -> None:
        instance.cancel()
        assert cluster.run(instance) is CancelledError

    first, second, third = [start(name) for name in ("node-1", "node-2", "node-3")]
    assert active == ["node-1"]
    cluster.partition(["node-1"], [*cluster.servers])
    cluster.pass_time(5)
    assert "node-1" not in active
    cluster.pass_time(3)
    assert active == ["node-2"]
    cluster.heal()
    stop(second)
    cluster.pass_time(1)
    assert active == ["node-3"]
    assert cluster.run(cluster.clerk().leader("scheduler")) == "node-3"
    for _ in range(2):
        cluster.partition(["node-1", "node-3"], [*cluster.servers])
        cluster.pass_time(15)
        assert active == []
        cluster.heal()
        cluster.pass_time(10)
        assert len(active) == 1, "nobody stands for election after an outage"
    stop(first)
    stop(third)
    assert active == []


@pytest.mark.slow
def test_job_queue(cluster: SimulatedCluster) -> None:
    done: list[tuple[str, str]] = []

    async def work(clerk: SimulatedClerk, name: str) -> None:
        async for job in clerk.queue("jobs"):
            async with job:
                await cluster.sleep(1)
                done.append((name, job.value))

    queue = cluster.clerk().queue("jobs")
    workers = [cluster.start(work(cluster.clerk(name), name)) for name in ("w1", "w2")]
    for number in range(6):
        cluster.run(queue.put(f"job {number}"))
    cluster.pass_time(0.5)
    cluster.partition(["w1"], [*cluster.servers])
    cluster.pass_time(40)
    assert len({job for _, job in done}) == 6, "also the job that w1 had begun"
    assert cluster.run(queue.count()) == 0
    cluster.heal()
    for worker in workers:
        worker.addErrback(lambda _: None)
        worker.cancel()


def test_a_job_that_fails_is_done_again(cluster: SimulatedCluster) -> None:
    queue, attempts = cluster.clerk().queue("failing"), []

    async def work() -> None:
        async with await queue.next() as job:
            attempts.append(job.attempt)
            if job.attempt == 1:
                raise ValueError

    cluster.run(queue.put("job"))
    with pytest.raises(ValueError):
        cluster.run(work())
    cluster.run(work())
    assert attempts == [1, 2]
    assert cluster.run(queue.count()) == 0


@pytest.mark.slow
def test_a_worker_continues_after_errors_and_stops(cluster: SimulatedCluster, recipes: dict[str, Any]) -> None:
    """The recipe is for threads: here each of its calls lets the simulated time pass."""
    queue, attempts, begun = cluster.clerk().queue("mixed", attempts_max=5), [], cluster.now

    class BlockingJob:
        def __init__(self, job: Any) -> None:
            self.job, self.value = job, job.value

        def __enter__(self) -> None:
            attempts.append(self.value)

        def __exit__(self, *error: object) -> None:
            cluster.run(self.job.__aexit__(*error))

    def take(wait: float) -> BlockingJob | None:
        job = cluster.run(queue.next(wait=wait))
        return job and BlockingJob(job)

    def open_queue(name: str, attempts_max: int) -> Any:
        assert attempts_max == 5
        return SimpleNamespace(next=take)

    for value in ("bad", "1"):
        cluster.run(queue.put(value))
    stop = SimpleNamespace(is_set=lambda: cluster.now > begun + 40, wait=cluster.pass_time)
    recipes["run_worker"](SimpleNamespace(queue=open_queue), "mixed", int, stop)
    assert sorted(attempts) == ["1"] + ["bad"] * 5
    assert [(job.state, job.error[:10]) for job in cluster.run(queue.jobs())] == [("failed", "ValueError")]


@pytest.mark.slow
def test_rate_limit(cluster: SimulatedCluster, recipes: dict[str, Any]) -> None:
    clerk = cluster.clerk()
    blocking = SimpleNamespace(increment=lambda key, ttl: cluster.run(clerk.increment(key, ttl=ttl)))
    allowed = [recipes["is_allowed"](blocking, "ann", limit=3, seconds=10) for _ in range(5)]
    assert allowed == [True] * 3 + [False] * 2
    assert recipes["is_allowed"](blocking, "bob")
    cluster.pass_time(13)
    assert recipes["is_allowed"](blocking, "ann", limit=3)


def test_live_dictionary(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()
    cluster.run(clerk.put("config/a", "1"))
    settings = clerk.live_dict("config/")
    cluster.run(settings.complete)
    assert settings == {"config/a": "1"}
    cluster.run(clerk.put("config/b", "2"))
    cluster.run(clerk.delete("config/a"))
    cluster.pass_time(1)
    assert settings == {"config/b": "2"}
    settings.close()
    cluster.run(clerk.put("config/c", "3"))
    cluster.pass_time(1)
    assert settings == {"config/b": "2"}


def test_fencing_token(cluster: SimulatedCluster) -> None:
    """It grows from holder to holder, so a resource can refuse the writes of an earlier one."""
    tokens = []
    for _ in range(3):
        lock = cluster.clerk().lock("report")
        cluster.run(lock.acquire())
        tokens.append(lock.token)
        cluster.run(lock.release())
    assert tokens == sorted({*tokens})


def test_the_rate_limit_lets_nobody_pass_while_the_store_pauses(kv_store: RealStore, recipes: dict[str, Any]) -> None:
    with blocking.Clerk(timeout=120) as clerk, blocking.Clerk(timeout=0.2) as impatient:
        assert recipes["is_allowed"](clerk, "ann", limit=1, seconds=3600)
        kv_store.pause()
        with pytest.raises((Unavailable, OutcomeUnknown)):
            recipes["is_allowed"](impatient, "ann", limit=1)
        kv_store.resume()
        assert not recipes["is_allowed"](clerk, "ann", limit=1)


@pytest.mark.long
def test_service_and_worker_continue_after_the_store_has_paused(kv_store: RealStore, recipes: dict[str, Any]) -> None:
    """The pause is longer than their leases."""

    async def main() -> None:
        events: asyncio.Queue[str] = asyncio.Queue()

        async def serve() -> None:
            events.put_nowait("leads")
            try:
                await asyncio.Future()
            finally:
                events.put_nowait("stopped")

        async with twisted_kv.asyncio.Clerk(timeout=1) as clerk, asyncio.timeout(120):
            service = asyncio.create_task(recipes["run_service"](clerk, "one", serve))
            assert await events.get() == "leads"
            done: list[str] = []
            stop = threading.Event()

            def do(value: str) -> None:
                if not done:
                    kv_store.pause()
                done.append(value)

            def work() -> None:
                with twisted_kv.blocking.Clerk(timeout=1) as own:
                    recipes["run_worker"](own, "mail", do, stop)

            await clerk.queue("mail").put("job", timeout=120)
            worker = asyncio.create_task(asyncio.to_thread(work))
            worker.add_done_callback(lambda _: stop.set())  # also after a failure of this test
            assert await events.get() == "stopped"
            await asyncio.sleep(7)
            kv_store.resume()
            assert await events.get() == "leads"
            await clerk.queue("mail").put("later", timeout=120)
            while await clerk.count("queue/{mail}/value/", timeout=120):
                await asyncio.sleep(0.1)
            assert {*done} == {"job", "later"}
            assert service.cancel() and not worker.done()
            stop.set()
            await asyncio.wait([service, worker])

    asyncio.run(main())
