"""Live dictionaries and job queues with the asyncio client, on a kv-node."""

import asyncio

import pytest

from twisted_kv import Closed, LeaseLost
from twisted_kv.asyncio import Clerk


@pytest.mark.slow
def test_a_queue(node: str) -> None:
    async def main() -> None:
        async with Clerk(node) as clerk:
            queue = clerk.queue("a")
            await queue.put("job")
            async for job in queue:
                with pytest.raises(ZeroDivisionError):
                    async with job:
                        assert (job.value, job.attempt, job.is_lost, job.lost.done()) == ("job", 1, False, False)
                        assert 1 / 0
                break
            again = await queue.next()
            assert again.attempt == 2 and again.token > job.token
            with pytest.raises(LeaseLost):
                await job.finish()
            await again.finish()
            assert await queue.count() == 0

    asyncio.run(main())


def test_a_cancelled_worker_loses_no_job(node: str) -> None:
    async def main() -> None:
        async with Clerk(node) as clerk:
            queue = clerk.queue("cancelled")
            await queue.put("job")
            for turns in range(40):
                waiting = asyncio.create_task(queue.next())
                for _ in range(turns):
                    await asyncio.sleep(0)
                if waiting.cancel():
                    with pytest.raises(asyncio.CancelledError):
                        await waiting
                else:  # it was faster
                    await (await waiting).give_back()
            job = await queue.next()
            assert job.value == "job"
            await job.finish()

    asyncio.run(main())


def test_a_live_dictionary(node: str) -> None:
    async def main() -> None:
        async with Clerk(node) as clerk, Clerk(node) as other:
            await clerk.put_many({"live/a": "1", "live/b": "2"})
            async with clerk.live_dict("live/") as keys:
                assert keys == {"live/a": "1", "live/b": "2"}
                await other.delete("live/a")
                while len(keys) == 2:
                    await keys.changed()
                assert dict(keys) == {"live/b": "2"} == await clerk.get_many(["live/a", "live/b"])
            with pytest.raises(Closed):
                await keys.changed()

    asyncio.run(main())


def test_waiters_fail_when_their_clerk_is_closed(node: str) -> None:
    async def main() -> None:
        async with Clerk(node) as holder, holder.lock("closed"), holder.election("closed", "holder"):
            async with Clerk(node) as clerk, holder.watch("") as watch:
                waits = clerk.lock("closed").acquire(), clerk.election("closed", "").acquire(), clerk.queue("no").next()
                tasks = [asyncio.create_task(wait) for wait in waits]
                for _ in tasks:  # each puts a key into a queue
                    while (await anext(watch)).value is None:
                        pass
            ended = await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), 120)
            assert [type(error) for error in ended] == [Closed] * 3

    asyncio.run(main())
