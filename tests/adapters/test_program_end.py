"""A program that ends normally without ``close`` leaves no sessions in the store."""

import json
import subprocess
import sys
import time
from typing import Any

import pytest

from twisted_kv.testing import RealStore

PROGRAMS = {
    "blocking": """
from twisted_kv.blocking import Clerk
clerk = Clerk(NODE)
clerk.put_many(VALUES)
""",
    "dropped": """
from twisted_kv.blocking import Clerk
Clerk(NODE).put_many(VALUES)
""",
    "pool": """
import multiprocessing
from twisted_kv.blocking import Clerk
def work(_):
    clerk.put_many(VALUES)
with Clerk(NODE) as clerk:
    pool = multiprocessing.get_context("fork").Pool(2)
    pool.map(work, range(4))
    pool.close()
    pool.join()
""",
    "threads of a worker": """
import multiprocessing, threading
from concurrent.futures import ThreadPoolExecutor
from twisted_kv.blocking import Clerk
def work():
    global clerk, pool
    clerk, pool = Clerk(NODE), ThreadPoolExecutor(1)
    pool.submit(clerk.get, "0").result()
    threading.Thread(target=lambda: (threading.main_thread().join(), clerk.put_many(VALUES))).start()
multiprocessing.get_context("fork").Process(target=work).start()
""",
    "asyncio": """
import asyncio
from twisted_kv.asyncio import Clerk
warnings.simplefilter("ignore", ResourceWarning)
clerk = Clerk(NODE)
asyncio.run(clerk.put_many(VALUES))
""",
    "twisted": """
from twisted.internet.task import react
from twisted_kv import Clerk
clerks = []
react(lambda reactor: clerks.append(Clerk(NODE)) or clerks[0].put_many(VALUES))
""",
}
BEGINNING = "import sys, warnings\nNODE, VALUES = sys.argv[1], dict.fromkeys(map(str, range(100)), 'v')\n"


def member_status(node: str) -> Any:
    command = [sys.executable, "-m", "twisted_kv.cli", "-c", node, "--json", "status"]
    printed = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False).stdout
    return json.loads(printed.splitlines()[0])["groups"]["1"][0]


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_closes_its_sessions_at_its_end(own_node: str, run: Any, name: str) -> None:
    run(BEGINNING + PROGRAMS[name], own_node)
    deadline = time.monotonic() + 30
    while (status := member_status(own_node))["sessions"] and time.monotonic() < deadline:
        pass
    assert (status["keys"], status["sessions"]) == (100, 0)


@pytest.mark.slow
def test_the_clerks_of_a_program_wait_for_a_silent_store_at_the_same_time() -> None:
    """Each waits for half a second."""
    program = (
        "from twisted_kv.blocking import Clerk\nclerks = [Clerk(NODE) for _ in range(60)]\n"
        "for clerk in clerks: clerk.put('k', 'v')\nprint(flush=True)\nsys.stdin.read()\n"
    )
    with RealStore() as store:
        command = [sys.executable, "-c", BEGINNING + program, store.endpoint]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            process.stdout.readline()
            store.pause()
            process.communicate(timeout=15)
        store.resume()
    assert process.returncode == 0


@pytest.mark.slow
def test_a_lock_names_the_process_that_holds_it_if_its_id_has_changed(node: str, run: Any) -> None:
    """twistd forks after it has loaded a program."""
    program = """
import os
from twisted.internet.task import react
from twisted_kv import Clerk
clerk = Clerk(NODE)
os.getpid = lambda: 4711
async def main(_):
    async with clerk.lock("forked"):
        print(await clerk.lock("forked").holders())
react(main)
"""
    assert ":4711" in run(BEGINNING + program, node)


@pytest.mark.slow
def test_a_function_of_atexit_can_still_write(own_node: str, run: Any) -> None:
    late = "import atexit\natexit.register(lambda: print(clerk.append('0', 'w'), clerk.get('0')))\n"
    assert run(BEGINNING + late + PROGRAMS["blocking"], own_node).split()[-1] == "vw"


@pytest.mark.slow
def test_a_clerk_works_and_ends_after_a_fork_in_c(run: Any, node: str) -> None:
    """uWSGI forks so, and then runs no handlers of os.register_at_fork."""
    program = """
import ctypes, os, signal, sys, time, warnings
from twisted_kv.blocking import Clerk

used, unused = Clerk(sys.argv[1]), Clerk(sys.argv[1])
used.put("forked", "blue")
unused.get("forked")
for task in (lambda: print(used.get("forked"), Clerk(sys.argv[1]).get("forked")), used.close, lambda: None):
    time.sleep(0.1)  # nothing in Python survives such a fork if another thread is waiting for the interpreter's lock
    if not (child := ctypes.PyDLL(None).fork()):
        warnings.simplefilter("ignore")
        signal.alarm(100)
        sys.exit(task())
    print(os.waitpid(child, 0)[1], used.get("forked"), flush=True)
used.close()
unused.close()
"""
    assert run(program, node) == "blue blue\n" + "0 blue\n" * 3


@pytest.mark.slow
@pytest.mark.parametrize("clerk", ["shared", "Clerk(sys.argv[1])"])
@pytest.mark.parametrize("runner", ["asyncio.run", "run_and_close"])
def test_an_asyncio_clerk_leaves_no_socket_when_its_loop_is_closed(
    run: Any, node: str, clerk: str, runner: str
) -> None:
    """A WSGI worker runs each async view in a new loop, and rarely collects garbage if it has many objects."""
    program = f"""
import asyncio, gc, socket, sys
from twisted_kv.asyncio import Clerk

def run_and_close(work):
    loop = asyncio.new_event_loop()
    loop.run_until_complete(work)
    loop.close()

async def view():
    await {clerk}.put("viewed", "1")

gc.disable()
shared = Clerk(sys.argv[1])
for _ in range(3):
    {runner}(view())
    print(sum(isinstance(each, socket.socket) and each.fileno() >= 0 for each in gc.get_objects()))
gc.collect()
gc.collect()
print(sum(isinstance(each, asyncio.AbstractEventLoop) for each in gc.get_objects()) <= 1)
"""
    assert run(program, node).split() == ["0", "0", "0", "True"]


@pytest.mark.slow
def test_a_generator_can_use_its_clerk_while_the_loop_ends(run: Any, node: str) -> None:
    program = """
import asyncio, sys
from twisted_kv.asyncio import Clerk

async def generate(clerk):
    try:
        yield await clerk.put("generator", "open")
    finally:
        await asyncio.sleep(0.1)
        print(await clerk.get("generator"))

kept = generate(Clerk(sys.argv[1]))
async def main():
    await anext(kept)
asyncio.run(main())
"""
    assert run(program, node) == "open\n"
