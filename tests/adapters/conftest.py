"""A store and other servers for the tests of the asyncio and blocking clients."""

import os
import re
import signal
import socket
import subprocess
import sys
import warnings
from collections.abc import Callable, Iterator

import pytest

from twisted_kv.testing import RealStore

SECONDS = 20.0


@pytest.fixture(scope="module")
def node() -> Iterator[str]:
    """Endpoint of a kv-node."""
    with RealStore(default=False) as store:
        yield store.endpoint


@pytest.fixture
def own_node() -> Iterator[str]:
    """Endpoint of a kv-node for a single test, which may change its configuration."""
    with RealStore(default=False) as store:
        yield store.endpoint


@pytest.fixture
def silent() -> Iterator[str]:
    """Endpoint that accepts connections and never answers, so calls wait until they are cancelled."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"tcp:127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture
def run_in_fork() -> Callable[[Callable[[], str]], str]:
    """Return a function that runs another one in a forked child, and returns its result, or the text of its error."""

    def run_in_fork(work: Callable[[], str]) -> str:
        reading, writing = os.pipe()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # other threads run
            child = os.fork()
        if child == 0:
            signal.alarm(int(SECONDS))
            try:
                result = work()
            except BaseException as error:
                result = repr(error)
            os.write(writing, result.encode())
            os._exit(0)
        os.waitpid(child, 0)
        os.close(writing)
        with os.fdopen(reading) as pipe:
            return pipe.read()

    return run_in_fork


Run = Callable[..., str]


@pytest.fixture
def run() -> Run:
    """Return a function that runs a program in a strict interpreter and returns what it printed."""

    def run(program: str, *arguments: str) -> str:
        command = [sys.executable, "-X", "dev", "-W", "error", "-c", program, *arguments]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        # With -X dev asyncio reports each step that took a tenth of a second, which is normal on a busy machine.
        errors = re.sub(r"^Executing <.*> took [\d.]+ seconds\n", "", ended.stderr, flags=re.MULTILINE)
        assert (errors, ended.returncode) == ("", 0)
        return ended.stdout

    return run
