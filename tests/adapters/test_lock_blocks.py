"""The README's lock example with a holder that is suspended, and which threads and tasks a block covers."""

import asyncio
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import twisted_kv.asyncio
from twisted_kv import LeaseLost
from twisted_kv.blocking import Clerk

BLOCK = """
    async with clerk.lock("greeting", ttl=1):
        print("held", flush=True)
        input()
        await clerk.append("greeting", ", world")
"""
HOLDERS = {
    "blocking": f"""
from twisted_kv.blocking import Clerk
with Clerk(sys.argv[1]) as clerk:{BLOCK.replace("async ", "").replace("await ", "")}""",
    "asyncio": f"""
import asyncio
from twisted_kv.asyncio import Clerk
async def main(clerk):{BLOCK}
asyncio.run(main(Clerk(sys.argv[1])))""",
    "twisted": f"""
from twisted.internet.task import react
from twisted_kv import Clerk
async def main(clerk):{BLOCK}
react(lambda reactor: main(Clerk(sys.argv[1], reactor)))""",
}


@pytest.mark.slow
@pytest.mark.parametrize("client", HOLDERS)
def test_a_suspended_holder_changes_nothing(node, client):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [sys.executable, "-c", f"import sys{HOLDERS[client]}", node]
    with Clerk(node) as clerk, subprocess.Popen(command, text=True, **pipes) as holder:
        try:
            assert holder.stdout.readline() == "held\n"
            holder.send_signal(signal.SIGSTOP)
            with clerk.lock("greeting", wait=120):
                clerk.put("greeting", "hello")
            holder.send_signal(signal.SIGCONT)
            output = "".join(holder.communicate("\n", timeout=120))
        finally:
            holder.kill()
        assert holder.returncode == 1 and "LeaseLost: this client does not hold" in output
        assert clerk.get("greeting") == "hello"


def test_a_block_covers_its_thread_and_its_futures(node):
    with Clerk(node) as clerk, ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        with pytest.raises(LeaseLost, match="during the block"), clerk.lock("threads"):
            pool.submit(clerk.delete_prefix, "lock/{threads}/").result()
            assert isinstance(clerk.futures.put("future", "1").exception(), LeaseLost)
            with pytest.raises(LeaseLost):
                clerk.update("update", lambda _: "1")
            pool.submit(clerk.put, "other thread", "1").result()
        clerk.put("later", "1")
        assert clerk.get_many(["future", "update", "other thread", "later"]).keys() == {"other thread", "later"}


def test_futures_that_a_block_has_started_are_written_before_the_release(node):
    with Clerk(node) as clerk:
        with clerk.lock("futures"):
            written = [clerk.futures.put(f"future/{number}", "1") for number in range(20)]
        assert clerk.count("future/") == 20
        assert [future.exception() for future in written] == [None] * 20


def test_closing_the_clerk_loses_the_lock(node):
    clerk = Clerk(node)
    with pytest.raises(LeaseLost), clerk.lock("closed"):
        clerk.close()


def test_a_block_covers_the_tasks_that_it_starts(node):
    async def main():
        async with twisted_kv.asyncio.Clerk(node) as clerk:
            has_ended = asyncio.Event()

            async def write_later(key):
                await has_ended.wait()
                await clerk.put(key, "1")

            outside = asyncio.create_task(write_later("outside"))
            with pytest.raises(LeaseLost, match="rejected"):
                async with clerk.election("tasks", "me"):
                    inside = asyncio.create_task(write_later("inside"))
                    await clerk.delete_prefix("election/{tasks}/")
                    await asyncio.gather(clerk.put("gathered", "1"))
            has_ended.set()
            await outside
            with pytest.raises(LeaseLost):
                await inside
            assert await clerk.get_many(["outside", "inside", "gathered"]) == {"outside": "1"}

    asyncio.run(main())
