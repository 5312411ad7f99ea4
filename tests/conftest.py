"""Settings for all tests: tiers, processes, Hypothesis profiles, and fixtures that fail a test which leaves errors.

pytest-twisted does not fail a test for logged errors, unhandled failures of Deferreds or delayed calls; these fixtures
do. This module does not import the reactor, since ``pytest --reactor=asyncio`` installs another one later.
"""

import functools
import gc
import importlib.metadata
import os
import re
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings, strategies
from twisted.logger import globalLogPublisher

from tests.support import tiers, time_limits

SETTLING_SECONDS = 60.0
PROCESSES_MAX = 4
"""Maximum number of test processes; some tests start many servers."""
LOGS_MAX, LOG_LINES_MAX, LOG_LINE_MAX = 8, 12, 300
MANY_SYNCS = ("scenarios", "simulation", "storage")
"""Folders of tests that write and sync many small files."""
MEMORY = "/dev/shm"

# Also if PYTHONDONTWRITEBYTECODE is set: otherwise all test processes and all servers that they start compile the same
# modules, and pytest rewrites all assertions, which takes longer than the rest of the collection.
sys.dont_write_bytecode = False
# A shell lets its background jobs ignore SIGINT, and all processes that they start, so that no test could send it.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# The commands under test must not use the cluster of the shell.
for name in [*os.environ]:
    if re.fullmatch("TWISTED_KV_(CONTROLLERS|USER|SECRET_FILE|TLS_.*)", name):
        del os.environ[name]
# pytest reads the version of Twisted from its metadata before every test.
importlib.metadata.version = functools.cache(importlib.metadata.version)

# "steady" uses the same examples in every run; "ci" tries new ones, and prints how to repeat a failure.
# Tests have no deadline, since a machine may be slow.
NO_DEADLINE = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("steady", NO_DEADLINE, derandomize=True)
settings.register_profile("ci", NO_DEADLINE, derandomize=False, print_blob=True)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "steady"))


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(time_limits)
    parser.addoption("--part", metavar="K/N", type=tiers.parse_part, help="run only the K-th of N parts of the tests")


def pytest_configure(config: pytest.Config) -> None:
    from twisted_kv._version import is_compiled

    config.pluginmanager.register(tiers.Tiers(config))
    if is_compiled():  # the code that mypyc generates for `await` uses this signature
        config.addinivalue_line("filterwarnings", r"ignore:the \(type, exc, tb\) signature of throw:DeprecationWarning")


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config: pytest.Config) -> None:
    """Run the tests in several processes, unless options or single files are given."""
    option = config.option
    if getattr(option, "numprocesses", 0) is not None or hasattr(config, "workerinput"):
        return
    single_process = (
        option.usepdb
        or option.capture == "no"
        or getattr(option, "tx", None)
        or not all(map(os.path.isdir, config.args))
    )
    processes = min(os.process_cpu_count() or 1, PROCESSES_MAX)
    if not single_process and processes > 1:
        # The tests of a file share fixtures, so they run in one process. The last files have short tests.
        option.numprocesses, option.dist, option.loadscopereorder = processes, "loadfile", False


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Iterator[None]:
    """Let every other test process collect the files from the last to the first.

    All processes collect all files. This way each compiles about half of them, and finds the others compiled.
    """
    report: Any = yield
    worker = getattr(collector.config, "workerinput", {}).get("workerid", "gw0")
    if isinstance(collector, pytest.Directory) and report.passed and int(worker.removeprefix("gw")) % 2:
        report.result.reverse()
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Restore the order of the files, which must be the same in all processes."""
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: item.path.parts)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Collect no garbage while the tests are imported: most objects stay."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(trylast=True)
def pytest_collection_finish() -> None:
    """Exempt the collected tests from garbage collection: to walk over them would take most of the time."""
    # In its first test, Hypothesis warns unless it finds an object that refers to its generator. Frozen ones are
    # hidden.
    given(strategies.none())(lambda _: None)()
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: Any) -> Iterator[None]:
    """Add the last log lines of the servers to the report of a failed test."""
    report: Any = yield
    if report.failed and item.get_closest_marker("process"):
        fixtures = getattr(item, "funcargs", {}).values()
        folders = [each if isinstance(each, Path) else getattr(each, "path", None) for each in fixtures]
        logs = {log for folder in folders if isinstance(folder, Path) for log in folder.rglob("*.log")}
        for log in sorted(logs)[:LOGS_MAX]:
            lines = log.read_text(errors="replace").splitlines()[-LOG_LINES_MAX:]
            report.sections.append((f"end of {log.name}", "\n".join(line[:LOG_LINE_MAX] for line in lines)))
    return report


@pytest.fixture
def new_seed() -> int:
    """Return a new random seed; in CI it depends on the seed of ``.ci/run``, so that a commit always gets the same."""
    return Random(os.environ.get("TWISTED_KV_SEED")).getrandbits(31)


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """Replace pytest's directory by one in memory, where syncs are fast, for the tests that make most of them."""
    if request.path.parent.name not in MANY_SYNCS or not os.access(MEMORY, os.W_OK):
        yield tmp_path
        return
    with TemporaryDirectory(prefix="twisted-kv-test-", dir=MEMORY) as folder:
        yield Path(folder)


@pytest.fixture
def real_servers(tmp_path: Path) -> Iterator[Any]:
    """Return RealServers in the test's directory."""
    from tests.support.real_processes import RealServers

    with RealServers(tmp_path) as servers:
        yield servers


@pytest.fixture
def free_memory(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that sets how many bytes are free for requests and answers."""
    from twisted_kv.common.memory.request_memory import request_memory

    def set_free(size: int) -> None:
        monkeypatch.setattr(request_memory, "memory", SimpleNamespace(now=float, free_after_trim=lambda _: size))
        monkeypatch.setattr(request_memory, "_free_bytes", size)

    return set_free


@pytest.fixture(autouse=True)
def logged_errors() -> Iterator[list[dict[str, Any]]]:
    """Fail a test that logs an error. A test that expects one removes it from this list."""
    events: list[dict[str, Any]] = []

    def observe(event: dict[str, Any]) -> None:
        if event.get("isError") or event.get("log_failure") is not None:
            events.append(event)

    globalLogPublisher.addObserver(observe)
    try:
        yield events
        # Unhandled failures of Deferreds are logged when they are garbage-collected.
        gc.collect(1)
    finally:
        globalLogPublisher.removeObserver(observe)
    assert not events, "logged: " + "; ".join(map(described, events))


@pytest.fixture(autouse=True)
def clean_reactor() -> Iterator[None]:
    """Fail a test that leaves delayed calls, connections or listeners in the reactor."""
    before = left_in_reactor()
    yield
    deadline = time.monotonic() + SETTLING_SECONDS
    while (left := left_in_reactor() - before) and time.monotonic() < deadline:
        one_iteration()
    assert not left, f"left in the reactor: {sorted(map(str, left))}"


def left_in_reactor() -> set[Any]:
    """Return the delayed calls and sockets in the reactor, if it was imported."""
    reactor: Any = sys.modules.get("twisted.internet.reactor")
    if reactor is None:
        return set()
    watched = {*reactor.getReaders(), *reactor.getWriters()} - getattr(reactor, "_internalReaders", set())
    return watched | {call for call in reactor.getDelayedCalls() if call.active()}


def one_iteration() -> None:
    """Let the reactor run: a closed connection is removed one turn later."""
    import pytest_twisted
    from twisted.internet import reactor
    from twisted.internet.task import deferLater

    pytest_twisted.blockon(deferLater(reactor, 0.01))


def described(event: dict[str, Any]) -> str:
    """Return a logged event as text."""
    failure = event.get("log_failure") or event.get("failure")
    if failure is None:
        return str(event.get("log_format") or event.get("message"))
    return f"{failure.type.__name__}: {failure.getErrorMessage()}\n{failure.getBriefTraceback()}"


@pytest.fixture
def knobs(request: pytest.FixtureRequest) -> Any:
    """The default settings of a simulated cluster, changed by the marks ``knobs``."""
    from tests.support.settings import knobs_with

    return knobs_with(**_marked_changes(request, "knobs"))


@pytest.fixture
def redis_settings(request: pytest.FixtureRequest) -> Any:
    """The default settings of a Redis listener, changed by the marks ``redis_settings``."""
    from twisted_kv.listeners.redis.settings import RedisSettings

    return RedisSettings(**_marked_changes(request, "redis_settings"))


def _marked_changes(request: pytest.FixtureRequest, name: str) -> dict[str, Any]:
    """Return the arguments of a test's marks with this name. They take precedence over its module's marks."""
    return {key: value for mark in reversed([*request.node.iter_markers(name)]) for key, value in mark.kwargs.items()}
