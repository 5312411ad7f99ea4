"""Events of the asyncio and blocking clients in the standard ``logging``."""

from collections.abc import Callable

import pytest

CONNECTS = "[('INFO', 'link_up'), ('INFO', 'configuration_known'), ('INFO', 'link_down')]\n"

ASYNCIO = """
import asyncio, logging, sys
from twisted_kv.asyncio import Clerk

class Records(logging.Handler):
    def emit(self, record):
        if record.name == "asyncio":
            return  # of its debug mode
        found.append((record.levelname, record.event))
        assert record.name == "twisted_kv" and str([*record.fields.values()][0]) in record.getMessage()

async def main():
    async with Clerk(sys.argv[1]) as clerk:
        await clerk.put("k", "v")

found = []
logging.basicConfig(level=logging.INFO, handlers=[Records()])
"""


@pytest.mark.slow
def test_asyncio(node: str, run: Callable[..., str]) -> None:
    """Servers in the same process log nothing there, nor does Twisted."""
    program = """
from twisted_kv.testing import RealStore
with RealStore():
    asyncio.run(main())
print(found)
"""
    assert run(ASYNCIO + program, node) == CONNECTS


@pytest.mark.slow
def test_a_program_that_begins_the_log_of_twisted_has_the_events_there(node: str, run: Callable[..., str]) -> None:
    program = """
from twisted.logger import globalLogBeginner
events = []
globalLogBeginner.beginLoggingTo([events.append], redirectStandardIO=False)
asyncio.run(main())
print(found, [event["event"] for event in events if event["log_namespace"].startswith("twisted_kv.")])
"""
    assert run(ASYNCIO + program, node) == "[] ['link_up', 'configuration_known', 'link_down']\n"


@pytest.mark.slow
def test_errors_have_their_traceback_and_nothing_is_printed_without_a_handler(run: Callable[..., str]) -> None:
    program = """
from twisted.logger import Logger
from twisted_kv.adapters import client_log

async def fail():
    client_log.add_loop(asyncio.get_running_loop())
    log = Logger("twisted_kv.client")
    log.warn("100% of {servers} failed", servers=3, event="failed")
    log.debug("never formatted", event="debug")
    try:
        1 / 0
    except ZeroDivisionError as error:
        log.error("an error", log_failure=Failure(error))

from twisted.python.failure import Failure
handler = logging.getLogger().handlers.pop()
asyncio.run(fail())

def emit(record):
    print(record.levelname, record.getMessage(), record.event, record.fields, record.exc_info and record.exc_info[0])

handler.emit = emit
logging.getLogger().addHandler(handler)
asyncio.run(fail())
"""
    assert run(ASYNCIO + program).splitlines() == [
        "WARNING 100% of 3 failed failed {'servers': 3} None",
        "ERROR an error  {} <class 'ZeroDivisionError'>",
    ]


@pytest.mark.slow
def test_blocking_calls_of_a_log_handler(node: str, run: Callable[..., str]) -> None:
    """It holds its lock meanwhile, and the client has something to log."""
    program = """
import logging, queue, sys
from twisted_kv.blocking import Clerk

class Records(logging.Handler):
    def emit(self, record):
        if record.name == "application":
            clerk.put("last", record.getMessage())
            assert clerk.futures.get("last").result() == "hello"
        else:
            found.put((record.levelname, record.event))

logging.getLogger("asyncio").propagate = False  # in debug mode, the loop would call the handler after a slow step
found, clerk = queue.SimpleQueue(), Clerk(sys.argv[1])
logging.basicConfig(level=logging.INFO, handlers=[Records()])
logging.getLogger("application").info("hello")
clerk.close()
print([found.get() for _ in range(3)])
"""
    assert run(program, node) == CONNECTS


SLOW_HANDLER = """
import logging, sys, threading
from twisted_kv.blocking import Clerk

class Records(logging.Handler):
    def createLock(self):
        self.lock = None  # otherwise logging itself would wait for this handler at the end

    def handle(self, record):
        may_go_on.wait()
        print(record.event, flush=True)

logging.getLogger("asyncio").propagate = False  # in debug mode, the loop would call the handler after a slow step
may_go_on = threading.Event()
logging.basicConfig(level=logging.INFO, handlers=[Records()])
clerk = Clerk(sys.argv[1])
clerk.put("k", "v")
"""


@pytest.mark.slow
@pytest.mark.parametrize(("ending", "last"), [("clerk.close()", ["link_down"]), ("", [])])
def test_records_are_handled_before_the_program_ends(
    node: str, run: Callable[..., str], ending: str, last: list[str]
) -> None:
    """The handler gets its turn only after the program has begun to end."""
    program = f"""
{ending}
late = threading.Timer(0.3, may_go_on.set)
late.daemon = True
late.start()
"""
    assert run(SLOW_HANDLER + program, node).split() == ["link_up", "configuration_known", *last]


@pytest.mark.slow
def test_a_handler_that_hangs_does_not_keep_the_program_alive(node: str, run: Callable[..., str]) -> None:
    program = "from twisted_kv.adapters import background_loop\nbackground_loop.LOG_SECONDS_MAX = 0.01"
    assert run(SLOW_HANDLER + program, node) == ""


@pytest.mark.slow
def test_a_clean_close_blames_no_server(run, node):
    program = """
import logging, sys
from twisted_kv.blocking import Clerk

logging.basicConfig(level="INFO", format="%(message)s", stream=sys.stdout)
with Clerk(sys.argv[1]) as clerk:
    clerk.get("k")
"""
    assert run(program, node).splitlines()[-1] == f"link to {node} was closed"
