"""``transaction`` behaves alike with asyncio and threads. tests/scenarios/test_two_phase_commit.py has its rules."""

import asyncio
import time

import pytest

from twisted_kv import Unavailable, WrongType, blocking
from twisted_kv.asyncio import Clerk


def test_a_coroutine_function_runs_again_after_a_conflict(node: str) -> None:
    async def main() -> None:
        async with Clerk([node]) as clerk:
            seen = []

            async def copy(tx):
                seen.append(await tx.get("a/source", None))
                await asyncio.sleep(0)
                if len(seen) == 1:
                    await clerk.put("a/source", "new")
                tx.put("a/target", str(seen[-1]))
                return await tx.get_many(["a/target", "a/absent"])

            assert await clerk.transaction(copy) == {"a/target": "new"} and seen == [None, "new"]
            assert await clerk.delete_many(["a/source", "a/target"], atomic=True) == 2

    asyncio.run(main())


def test_a_cancelled_function_writes_nothing(node: str) -> None:
    async def wait_forever(tx):
        tx.put("c/key", "")
        await asyncio.Event().wait()

    async def main() -> None:
        async with Clerk([node]) as clerk:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(clerk.transaction(wait_forever), 0.01)
            assert not await clerk.exists("c/key")

    asyncio.run(main())


def test_a_function_of_a_thread_runs_again_after_a_conflict(node: str) -> None:
    with blocking.Clerk([node]) as clerk:
        seen = []

        def copy(tx):
            seen.append(tx.get("b/source", None))
            if len(seen) == 1:
                clerk.put("b/source", "new")
            tx.put("b/target", str(seen[-1]))
            tx.enqueue("b", "job")

        clerk.transaction(copy)
        assert clerk.get_many(["b/source", "b/target"], atomic=True) == {"b/source": "new", "b/target": "new"}
        assert seen == [None, "new"] and clerk.queue("b").count() == 1


def test_keys_are_iterated_in_the_thread_of_the_caller(node: str) -> None:
    """A query of Django, for example, is no iterator, and refuses to run in a thread with an event loop."""

    class Keys:
        def __iter__(self):
            return iter([clerk.get("l/name")])

    with blocking.Clerk([node]) as clerk:
        clerk.put_many({"l/name": "l/key", "l/key": "value"})
        assert clerk.get_many(Keys()) == clerk.transaction(lambda tx: tx.get_many(Keys())) == {"l/key": "value"}


def test_an_exception_in_a_thread_writes_nothing(node: str) -> None:
    def fail(tx):
        tx.put("e/key", "")
        raise LookupError

    with blocking.Clerk([node]) as clerk:
        with pytest.raises(LookupError):
            clerk.transaction(fail)
        assert not clerk.exists("e/key")


def test_the_clerk_for_threads_refuses_a_coroutine_function(node: str) -> None:
    async def never_awaited(tx):
        tx.put("w/key", "")

    with blocking.Clerk([node]) as clerk, pytest.raises(WrongType):
        clerk.transaction(never_awaited)


def test_a_generator_function_is_refused(node: str) -> None:
    def never_run(tx):
        yield tx.get("g/key")

    with blocking.Clerk([node]) as clerk, pytest.raises(WrongType, match="contains yield"):
        clerk.transaction(never_run)


def test_a_function_that_outlasts_the_timeout_writes_nothing(node: str) -> None:
    def slow(tx):
        tx.put("s/key", "")
        time.sleep(0.02)

    with blocking.Clerk([node]) as clerk:
        with pytest.raises(Unavailable, match="time of its function"):
            clerk.transaction(slow, timeout=0.01)
        assert not clerk.exists("s/key")


def test_the_jobs_of_a_transaction_keep_their_order(node: str) -> None:
    values = [*"abcdefgh"]
    with blocking.Clerk([node]) as clerk:
        clerk.transaction(lambda tx: [tx.enqueue("ordered", value) for value in values])
        queue = clerk.queue("ordered")
        for value in values:
            with queue.next() as job:
                assert job.value == value


def test_a_coroutine_function_scans(node: str) -> None:
    async def scan(tx):
        tx.put("{sa}/b", "2")
        return (
            [key async for key in tx.keys("{sa}/")],
            [item async for item in tx.items("{sa}/", reverse=True, limit=1)],
            await tx.count("{sa}/"),
        )

    async def main() -> None:
        async with Clerk([node]) as clerk:
            await clerk.put("{sa}/a", "1")
            assert await clerk.transaction(scan) == (["{sa}/a", "{sa}/b"], [("{sa}/b", "2")], 2)

    asyncio.run(main())


@pytest.mark.parametrize("reverse", [False, True])
def test_after_continues_a_scan_page_by_page(node: str, reverse: bool) -> None:
    keys = ["{sp}/", "{sp}/\0", "{sp}/a", "{sp}/a\0", "{sp}/" + "b" * 4091, "{sp}/c", "{sp}/\U0010ffff"]

    def read_pages(read) -> list[str]:
        found = [""]
        while len(found) < 20 and (page := read(after=found[-1], reverse=reverse, limit=1)):
            found += page
        return found[1:]

    with blocking.Clerk([node]) as clerk:
        clerk.put_many(dict.fromkeys([*keys, "{sp}", "{sp}0"], "v"))
        for read in (
            lambda **page: [*clerk.keys("{sp}/", **page)],
            lambda **page: [*dict(clerk.items("{sp}/", **page))],
            lambda **page: clerk.transaction(lambda tx: [*tx.keys("{sp}/", **page)]),
            lambda **page: clerk.transaction(lambda tx: [*dict(tx.items("{sp}/", **page))]),
        ):
            assert read_pages(read) == sorted(keys, reverse=reverse)
        within = {"start": "{sp}/a", "end": "{sp}/b", "reverse": reverse}
        outside = [len([*clerk.keys(after=key, **within)]) for key in ("a", "~")]
        assert outside == ([0, 2] if reverse else [2, 0])


def test_a_function_of_a_thread_scans(node: str) -> None:
    def scan(tx):
        tx.put("{sb}/b", "2")
        return [*tx.keys("{sb}/")], [*tx.items("{sb}/", reverse=True, limit=1)], tx.count("{sb}/")

    with blocking.Clerk([node]) as clerk:
        clerk.put("{sb}/a", "1")
        assert clerk.transaction(scan) == (["{sb}/a", "{sb}/b"], [("{sb}/b", "2")], 2)


def test_an_endless_coroutine_function_lets_other_tasks_run_and_ends(node: str) -> None:
    async def endless(tx):
        while True:
            await tx.get("endless")
            has_read.set()

    async def main() -> None:
        async with Clerk([node]) as clerk:
            await clerk.get("endless")
            running = asyncio.ensure_future(clerk.transaction(endless, timeout=120))
            await has_read.wait()
            assert not running.done()
            running.cancel()
            with pytest.raises(Unavailable):
                await clerk.transaction(endless, timeout=0.05)

    has_read = asyncio.Event()
    asyncio.run(main())
