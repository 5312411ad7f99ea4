"""The blocking Clerk under gevent, whenever the program applies its patches."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.process

IMPORT = "from twisted_kv.blocking import Clerk\n"
PATCH = "from gevent import monkey; monkey.patch_all({})\n"
USE = """
import gevent
with Clerk(sys.argv[1]) as clerk:
    clerk.put("gevent", "0")
    gevent.joinall([gevent.spawn(clerk.increment, "gevent") for _ in range(3)], raise_error=True)
    print(clerk.futures.get("gevent").result())
"""


def run_program(program: str, node: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", "import sys\n" + program, node.replace("127.0.0.1", "localhost")]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize("options", ["", "queue=False"])
@pytest.mark.parametrize("order", [PATCH + IMPORT, IMPORT + PATCH], ids=["patch first", "import first"])
def test_a_clerk_works_if_the_patch_precedes_its_first_call(node: str, order: str, options: str) -> None:
    ended = run_program(order.format(options) + USE, node)
    assert (ended.returncode, ended.stdout) == (0, "3\n"), ended.stderr


def test_other_greenlets_see_no_running_loop_and_events_are_logged(node: str) -> None:
    program = """
import asyncio, logging
from twisted.logger import Logger
logging.basicConfig(stream=sys.stdout, format="%(message)s")
with Clerk(sys.argv[1]) as clerk:
    clerk.futures.update("gevent", lambda _: Logger("twisted_kv.test").warn("logged")).result()
    assert asyncio._get_running_loop() is None and sys.get_asyncgen_hooks() == (None, None)
    assert asyncio.run(asyncio.sleep(0, "result")) == "result"
"""
    ended = run_program(PATCH.format("") + IMPORT + program, node)
    assert (ended.returncode, ended.stdout) == (0, "logged\n"), ended.stderr


def test_after_a_late_patch_calls_work_and_futures_name_the_cause(node: str) -> None:
    program = IMPORT + "used = Clerk(sys.argv[1]); used.put('gevent', 'a')\n" + PATCH.format("")
    ended = run_program(program + "print(used.get('gevent')); used.futures.get('gevent').result()", node)
    assert ended.stdout == "a\n" and "RuntimeError: gevent patched threading" in ended.stderr


@pytest.mark.parametrize("options", ["thread=False", "thread=False, socket=False"])
def test_a_patch_without_threads_is_named_as_the_cause(node: str, options: str) -> None:
    ended = run_program(PATCH.format(options) + IMPORT + USE, node)
    assert ended.returncode == 1 and "RuntimeError: gevent has patched select but not threading" in ended.stderr


def test_a_clerk_works_if_only_select_is_patched(node: str) -> None:
    ended = run_program("from gevent import monkey; monkey.patch_select()\n" + IMPORT + USE, node)
    assert (ended.returncode, ended.stdout) == (0, "3\n"), ended.stderr
