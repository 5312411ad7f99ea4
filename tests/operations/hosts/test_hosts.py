"""A cluster on three hosts: ``python -m pytest -m hosts``, as root. The program ``run`` does the same by hand."""

import re
import signal
import subprocess

import pytest

from tests.operations.hosts.hosts_network import UNSHARE, missing_requirement
from tests.support.programs import python

pytestmark = [pytest.mark.process, pytest.mark.hosts]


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
    result = subprocess.run(
        python("-m", "tests.operations.hosts.run"), capture_output=True, text=True, timeout=600, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.endswith("all 900 keys were read after each step\n")
    assert machine_network() == before


def test_a_killed_test_leaves_nothing_behind() -> None:
    """After SIGKILL, the kernel removes everything."""
    before = machine_network()
    program = (
        "from tests.operations.hosts.hosts_network import Network\n"
        "Network(['a']); print('up', flush=True); open(0).read()"
    )
    private = 'mount --make-rprivate / && mount -t tmpfs none /run && mkdir /run/netns && exec "$@"'
    with subprocess.Popen(
        [*UNSHARE, "sh", "-c", private, "sh", *python("-c", program)],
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
    command = python("-m", f"tests.operations.hosts.{program.removesuffix('.py')}", *options)
    result = subprocess.run(command, capture_output=True, text=True, timeout=1500, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "acknowledged writes are there" in result.stdout
