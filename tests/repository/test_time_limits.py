"""A hanging test fails with its stack, and the run continues."""

import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.programs import python

HANGING = """
import signal, threading
import pytest, pytest_twisted
from twisted.internet.defer import Deferred

NEVER = Deferred()

def expire_soon():
    signal.setitimer(signal.ITIMER_REAL, 0.2, 5)

@pytest.fixture(autouse=True)
def server(request):
    yield
    request.path.with_name(request.node.name + ".stopped").touch()

def test_blocks():
    expire_soon(); threading.Event().wait()

@pytest_twisted.ensureDeferred
async def test_awaits():
    expire_soon(); await NEVER

@pytest_twisted.ensureDeferred
async def test_spins():
    expire_soon(); any(False for _ in iter(int, 1))

@pytest_twisted.ensureDeferred
async def test_passes():
    pass
"""


def test_this_test_has_a_time_limit(pytestconfig: pytest.Config) -> None:
    assert pytestconfig.option.time_limit is not None or 0 < signal.getitimer(signal.ITIMER_REAL)[0] <= 300


@pytest.mark.process
def test_hanging_tests_fail_with_their_stacks(tmp_path: Path) -> None:
    (tmp_path / "test_hanging.py").write_text(HANGING)
    command = python("-m", "pytest", "-p", "tests.support.time_limits", "-n", "1", "--tb=short", str(tmp_path))
    output = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False).stdout
    for text in ("3 failed, 1 passed", "not ended within 300 s", "Event().wait()", "await NEVER", "iter(int, 1)"):
        assert text in output, output
    assert len([*tmp_path.glob("*.stopped")]) == 4
