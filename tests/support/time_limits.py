"""The pytest plugin that fails a hanging test and prints its stacks. Its fixtures are still torn down.

pytest-timeout cannot do this under pytest-twisted: the reactor swallows the exception of its signal handler. Ending the
process, as its other method and pytest's faulthandler do, would leave the test's servers running.
"""

import faulthandler
import gc
import signal
from collections.abc import Iterator
from functools import partial
from traceback import format_stack
from types import CoroutineType, FrameType

import pytest
from greenlet import getcurrent, greenlet

from tests.support.tiers import SEPARATE_MARKS

QUICK_MINUTES = 5
MINUTES_BY_MARK = {"slow": 10, **dict.fromkeys(SEPARATE_MARKS, 20), "hosts": 30}
"""Above the limits of the tests' own waits, whose errors say more."""
REPEAT_SECONDS = 120
"""The code under test may swallow the failure, and the teardown may hang too."""
POLLING_FUNCTIONS = ("doPoll", "doSelect", "doKEvent", "select")
STDERR = 2


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--time-limit", metavar="SECONDS", type=float, help="fail a test after this long; 0: never")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    seconds = item.config.option.time_limit
    if seconds is None:
        seconds = 60 * max([QUICK_MINUTES, *[MINUTES_BY_MARK.get(mark.name, 0) for mark in item.iter_markers()]])
    signal.signal(signal.SIGALRM, partial(fail_test, item, seconds, getcurrent()))
    signal.setitimer(signal.ITIMER_REAL, seconds, REPEAT_SECONDS)
    try:
        return (yield)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def pytest_enter_pdb() -> None:
    signal.setitimer(signal.ITIMER_REAL, 0)


def fail_test(item: pytest.Item, seconds: float, runner: greenlet, _: int, frame: FrameType) -> None:
    faulthandler.dump_traceback(STDERR)
    error = pytest.fail.Exception(f"the test has not ended within {seconds:g} s\n{''.join(awaited_lines(item))}")
    if frame.f_code.co_name not in POLLING_FUNCTIONS:
        raise error
    runner.throw(error)  # the reactor is idle, and pytest waits for it in another greenlet


def awaited_lines(item: pytest.Item) -> Iterator[str]:
    """Yield where the coroutines of a test's file wait. No thread's stack shows that."""
    for each in gc.get_objects():
        if type(each) is CoroutineType and each.cr_code.co_filename == str(item.path):
            while getattr(each, "cr_frame", None) is not None:
                yield from format_stack(each.cr_frame, limit=1)
                each = each.cr_await
