"""A cluster on three hosts: ``python -m pytest -m hosts``, as root. Manually: ``python tests/hosts/run.py``."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from hosts_network import UNSHARE, missing_requirement

pytestmark = [pytest.mark.process, pytest.mark.hosts]

RUN = Path(__file__).parent / "run.py"


@pytest.fixture(autouse=True)
def namespaces() -> None:
    """Skip the tests if namespaces cannot be created."""
    reason = missing_requirement()
    if reason is not None:
        pytest.skip(reason)


def machine_network() -> str:
    """Return the links and named namespaces of the machine."""
    outputs = [
        subprocess.run(["ip", *words], capture_output=True, text=True, check=True).stdout
        for words in (["-brief", "link"], ["netns", "list"])
    ]
    return re.sub(r"\s+", " ", " ".join(outputs))


def test_one_of_three_hosts_is_disconnected_and_returns() -> None:
    before = machine_network()
    result = subprocess.run([sys.executable, str(RUN)], capture_output=True, text=True, timeout=600, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.endswith("all 900 keys were read after each step\n")
    assert machine_network() == before


def test_a_killed_test_leaves_nothing_behind() -> None:
    """After SIGKILL, the kernel removes everything."""
    before = machine_network()
    program = "import hosts_network, sys; hosts_network.Network(['a']); print('up', flush=True); sys.stdin.read()"
    environment = {**os.environ, "PYTHONPATH": str(RUN.parent)}
    private = 'mount --make-rprivate / && mount -t tmpfs none /run && mkdir /run/netns && exec "$@"'
    with subprocess.Popen(
        [*UNSHARE, "sh", "-c", private, "sh", sys.executable, "-c", program],
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"up\n"
        process.send_signal(signal.SIGKILL)
        # The pipe closes when the last process in the namespaces has ended.
        assert process.stdout.read() == b""
    assert machine_network() == before


@pytest.mark.parametrize("line", ["run_kv_hosts.py", "run_named_hosts.py", "run_full_memory.py --memory-max 450M"])
def test_hosts_arrange_themselves_and_lose_no_write(line: str) -> None:
    program, *options = line.split()
    command = [sys.executable, str(RUN.with_name(program)), *options]
    result = subprocess.run(command, capture_output=True, text=True, timeout=1500, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "acknowledged writes are there" in result.stdout
