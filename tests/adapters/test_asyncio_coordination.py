"""Watches, leases and locks with the asyncio client, on a kv-node."""

import asyncio
import gc
from contextvars import ContextVar
from typing import Any
from weakref import WeakSet

import pytest
from twisted.internet.defer import Deferred, succeed

from twisted_kv import BadRequest, Closed, LeaseLost, Unavailable
from twisted_kv import asyncio as twisted_kv_asyncio
from twisted_kv.adapters.asyncio_coordination import Lock, Watch


@pytest.mark.slow
def test_watches_leases_and_locks(node: str) -> None:
    async def main() -> None:
        async with twisted_kv_asyncio.Clerk([node]) as clerk, twisted_kv_asyncio.Clerk([node]) as other:
            await watches(clerk)
            await leases(clerk)
            await locks(clerk, other)

    async def watches(clerk: twisted_kv_asyncio.Clerk) -> None:
        watch = clerk.watch("a/watched/")
        await watch.started
        await clerk.put("a/watched/1", "x")
        await clerk.delete("a/watched/1")
        first = await anext(watch)
        assert (first.key, first.value, first.previous) == ("a/watched/1", "x", None)
        second = await anext(watch)
        assert second.value is None and watch.position and second.position
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await anext(watch)
        await clerk.put("a/watched/2", "y")
        async for change in watch:
            assert (change.key, change.value) == ("a/watched/2", "y"), "cancelling has lost nothing"
            watch.close()
        again = clerk.watch("a/watched/", after=first.position)
        assert {(await anext(again)).value for _ in range(2)} == {None, "y"}, "keys of two shards have no order"
        again.close()
        refused = clerk.watch("a/watched/")
        started = refused.started
        refused.close()
        with pytest.raises(Closed, match="closed"):
            await started

    async def leases(clerk: twisted_kv_asyncio.Clerk) -> None:
        async with await clerk.lease(ttl=10) as lease:
            await clerk.put("a/leased", "x", lease=lease)
            assert (await clerk.entry("a/leased")).lease == lease.wrapped.number
            assert not lease.lost.done() and lease.ttl == 10 and not lease.is_lost
        assert await clerk.entry("a/leased") is None
        with pytest.raises(LeaseLost):
            await clerk.put("a/leased", "x", lease=lease)

    async def locks(clerk: twisted_kv_asyncio.Clerk, other: twisted_kv_asyncio.Clerk) -> None:
        async with clerk.lock("a") as lock:
            assert lock.token and not lock.is_lost and not lock.lost.done()
            with pytest.raises(Unavailable, match="others hold"):
                await other.lock("a", wait=0.1).acquire()
            waiting = asyncio.create_task(other.lock("a").acquire())
            await asyncio.sleep(0.1)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
        async with other.election("a", "node-7", wait=5):
            assert await clerk.leader("a") == "node-7"
        async with clerk.semaphore("a", 2, wait=5), other.semaphore("a", 2, wait=5):
            with pytest.raises(Unavailable):
                await other.semaphore("a", 2, wait=0.1).acquire()
        async with clerk.once("a", 60, "node-7") as job:
            assert job.done_by is None and job.seconds_left > 0
        async with other.once("a", 60, "node-8") as job:
            assert job.done_by == "node-7"
        with pytest.raises(BadRequest, match="must not contain braces"):
            clerk.lock("a}")

    asyncio.run(main())


@pytest.mark.parametrize("comes_first", [False, True])
def test_a_change_that_comes_while_the_task_is_cancelled_is_not_lost(comes_first: bool) -> None:
    """As with a timeout for each change."""

    class FakeWatch:
        is_closed = False

        def __init__(self) -> None:
            self.waiting: Deferred[Any] = Deferred()
            self.given_back: list[Any] = []

        def next(self, wait: None) -> Deferred[Any]:
            return self.waiting

        def give_back(self, changes: list[Any]) -> None:
            self.given_back += changes

    async def main() -> None:
        fake: Any = FakeWatch()
        task = asyncio.ensure_future(anext(Watch(fake)))
        await asyncio.sleep(0)
        if comes_first:
            fake.waiting.callback("change")
        task.cancel()
        if not comes_first:
            fake.waiting.callback("change")
        with pytest.raises(asyncio.CancelledError):
            await task
        assert fake.given_back == ["change"]

    asyncio.run(main())


def test_a_loop_over_changes_ends_when_another_task_closes_the_watch() -> None:
    class FakeWatch:
        is_closed = False

        def __init__(self) -> None:
            self.waiting: Deferred[Any] = Deferred()

        def next(self, wait: None) -> Deferred[Any]:
            return self.waiting

        def close(self) -> None:
            self.is_closed = True
            self.waiting.errback(Closed("this watch is closed"))

    async def follow(watch: Watch) -> None:
        async for _ in watch:
            pass

    async def main() -> None:
        fake: Any = FakeWatch()
        watch = Watch(fake)
        following = asyncio.ensure_future(follow(watch))
        await asyncio.sleep(0)
        watch.close()
        await following

    asyncio.run(main())


def test_a_lock_can_be_used_on_one_loop_after_another() -> None:
    """Like its Clerk, which has a client for each loop."""
    acquired: list[asyncio.AbstractEventLoop] = []

    class FakeLock:
        def __init__(self) -> None:
            self.loop = asyncio.get_running_loop()

        def acquire(self) -> Deferred[None]:
            acquired.append(self.loop)
            return succeed(None)

        def release(self) -> Deferred[None]:
            return succeed(None)

        enter_block = leave_block = staticmethod(lambda: None)

    async def main() -> None:
        for _ in range(2):
            async with lock:
                assert acquired[-1] is asyncio.get_running_loop()

    make: Any = FakeLock
    lock = Lock(make)
    asyncio.run(main())
    asyncio.run(main())


def test_a_cancelled_release_is_awaited_again() -> None:
    """The program may close its Clerk next, which would end the release: the lock would stay until its ttl."""

    class FakeLock:
        def __init__(self) -> None:
            self.releases: list[Deferred[None]] = []

        def acquire(self) -> Deferred[None]:
            return succeed(None)

        def release(self) -> Deferred[None]:
            self.releases.append(Deferred())
            return self.releases[-1]

    async def main() -> None:
        fake: Any = FakeLock()
        lock = Lock(lambda: fake)
        await lock.acquire()
        releasing = asyncio.create_task(lock.release())
        await asyncio.sleep(0)
        releasing.cancel()
        while len(fake.releases) < 2:
            assert not releasing.done()
            await asyncio.sleep(0)
        fake.releases[1].callback(None)
        with pytest.raises(asyncio.CancelledError):
            await releasing

    asyncio.run(main())


def test_a_lease_keeps_only_the_futures_of_its_loss_that_are_awaited(node: str) -> None:
    async def main() -> None:
        async with twisted_kv_asyncio.Clerk(node) as clerk:
            lease, fired = await clerk.lease(100), asyncio.Event()
            kept, used = lease.lost, WeakSet()
            event = ContextVar("event")
            token = event.set(fired)
            lease.lost.add_done_callback(lambda _: event.get().set())
            event.reset(token)
            for _ in range(20):
                used.update((await asyncio.wait([lease.lost], timeout=0))[1])
                used.add(lease.lost)
            gc.collect()
            assert not used and len(lease.wrapped._loss._observers) == 2
        async with asyncio.timeout(120):
            await kept
            await fired.wait()

    asyncio.run(main())
