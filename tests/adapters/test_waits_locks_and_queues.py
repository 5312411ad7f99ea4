"""Limited waits, holders and queues with asyncio and threads; and what released programs rely on."""

import asyncio
import os
from enum import StrEnum
from typing import Any

import pytest

import twisted_kv.asyncio
from twisted_kv import Closed, Entry, LockHeld
from twisted_kv.blocking import Clerk


def test_with_threads(node: str) -> None:
    with Clerk(node) as clerk, clerk.watch(key="t") as watch, clerk.live_dict("t") as present:
        assert watch.next(wait=0.01) is None and present.changed(wait=0) is False
        clerk.put("t", "1")
        assert watch.next().value == "1" and present.changed(wait=100) is True
        assert type(present.read()) is dict and present.read() == {"t": "1"}
        with clerk.lock("t") as lock:
            with pytest.raises(LockHeld):
                clerk.lock("t", wait=0).acquire()
            holders = clerk.lock("t").holders()
            assert holders.tokens == (lock.token,) and holders.values[0].endswith(f":{os.getpid()}")


def test_with_asyncio(node: str) -> None:
    async def main() -> None:
        async with twisted_kv.asyncio.Clerk(node) as clerk, clerk.watch(key="a") as watch:
            async with clerk.live_dict("a") as present:
                assert await watch.next(wait=0.01) is None and await present.changed(wait=0) is False
                await clerk.put("a", "1")
                assert (await watch.next()).value == "1" and await present.changed(wait=100) is True
            async with clerk.election("a", "me"):
                assert (await clerk.election("a", "").holders()).values == ("me",)

    asyncio.run(main())


def test_a_future_of_a_closed_clerk_fails(node: str) -> None:
    with Clerk(node) as clerk:
        clerk.futures.get("k").result(100)
    assert isinstance(clerk.futures.get("k").exception(10), Closed)


def test_update_reads_with_the_entry_of_a_subclass(node: str) -> None:
    class Shouting(Clerk):
        def entry(self, key: str, *, timeout: float | None = None) -> Any:
            found = super().entry(key, timeout=timeout)
            return found and Entry(key, found.value.upper(), found.revision, found.created, found.version)

    with Shouting(node) as clerk:
        clerk.put("word", "a")
        assert clerk.update("word", lambda old: old + "b") == "Ab"


def test_get_many_returns_the_keys_as_they_were_given(node: str) -> None:
    class Key(StrEnum):
        COLOUR = "colour"

    with Clerk(node) as clerk:
        clerk.put(Key.COLOUR, "red")
        for found in (
            clerk.transaction(lambda tx: tx.get_many(Key)),
            clerk.get_many(Key),
            clerk.get_many(Key, atomic=True),
        ):
            assert [type(key) for key in found] == [Key]


def test_a_whole_queue_with_threads(node: str) -> None:
    with Clerk(node) as clerk, clerk.lock("threads") as lock:
        queue = clerk.queue("threads", ttl=1, attempts_max=2)
        assert queue.next(wait=0.01) is None and queue.cancel(queue.put("later", delay=1000))
        id = queue.put("job")
        for job in queue:
            if job.attempt == 1:
                job.give_back()
                continue
            with pytest.raises(KeyError), job:
                raise KeyError(job.id)
            break
        assert [(job.id, job.error) for job in queue.jobs("failed")] == [(id, f"KeyError: '{id}'")]
        assert queue.retry(id) and queue.counts().waiting == 1
        with clerk.queue("threads").next() as job:
            clerk.transaction(lambda tx: (tx.require(lock), tx.finish(job), tx.put("threads", job.value)))
        assert clerk.get("threads") == "job" and queue.clear() == 0


def test_a_whole_queue_with_asyncio(node: str) -> None:
    async def main() -> None:
        async with twisted_kv.asyncio.Clerk(node) as clerk, clerk.lock("tasks") as lock:

            async def finish(tx: twisted_kv.asyncio.Tx) -> None:
                tx.require(lock)
                tx.finish(job)

            queue = clerk.queue("tasks", ttl=1, attempts_max=2)
            assert await queue.next(wait=0.01) is None and await queue.cancel(await queue.put("later", delay=1000))
            id = await queue.put("job")
            async for job in queue:
                if job.attempt == 1:
                    await job.give_back()
                    continue
                with pytest.raises(KeyError):
                    async with job:
                        raise KeyError(job.id)
                break
            assert [(job.id, job.error) for job in await queue.jobs("failed")] == [(id, f"KeyError: '{id}'")]
            assert await queue.retry(id) and (await queue.counts()).waiting == 1
            async with await clerk.queue("tasks").next() as job:
                await clerk.transaction(finish)
            assert await queue.clear() == 0

    asyncio.run(main())
