"""A short round of a chaos test, and proof that one can fail (README.md)."""

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import python

pytestmark = pytest.mark.process

COMMAND = python("-m", "tests.chaos.run")
TIMEOUT_SECONDS = 900
VIOLATION, VOID = 1, 2
ROUNDS_MAX = 8


def chaos(*arguments):
    """Run the command; return its exit status and output. The output is shown if the test fails."""
    command = [*COMMAND, "--minutes", "10", *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    sys.stdout.write(result.stdout)
    sys.stderr.write(result.stderr)
    return result.returncode, result.stdout


@pytest.mark.long
def test_one_round_with_faults(tmp_path, new_seed):
    """One round with a new seed has no violation, and its record gives a table."""
    seed, record = new_seed, tmp_path / "rounds"
    short = (
        "--rounds",
        "1",
        "--groups",
        "2",
        "--warmup",
        "2",
        "--fault-time",
        "10",
        "--quiet-time",
        "2",
        "--rate",
        "2",
    )
    for _ in range(ROUNDS_MAX):
        status, output = chaos("--seed", str(seed), "--record", str(record), *short)
        # On a busy machine, a round can be void.
        if status != VOID:
            break
    assert status == 0
    assert output.startswith(f"seed {seed}, ")
    assert "1 rounds: 0 with violations, 0 void" in output
    status, table = chaos("--record", str(record), "--report")
    assert status == 0
    assert "| rounds | 1 |" in table
    assert "| **violations**, also in void rounds | 0 |" in table


@pytest.mark.long
def test_a_seeded_bug_is_found(tmp_path):
    """Servers that forget their votes may elect two leaders in one term after a power failure.

    By chance the same servers are elected again in one of ten rounds; so several seeds are tried.
    """
    short = (
        "--rounds",
        "1",
        "--groups",
        "1",
        "--warmup",
        "2",
        "--fault-time",
        "10",
        "--quiet-time",
        "1",
        "--rate",
        "2",
    )
    found = ""
    for seed in range(1, ROUNDS_MAX + 1):
        plant = ("--seed", str(seed), "--plant", "votes-forgotten", "--faults", "power", "--no-churn")
        status, output = chaos(*plant, *short)
        if status != VIOLATION:
            continue
        [evidence] = map(Path, re.findall(r"see (\S+): ", output))
        for name in ("history.txt", "controller-1.log"):
            assert (evidence / name).exists()
        # Only the first violations are printed.
        found = (evidence / "events.txt").read_text()
        shutil.rmtree(evidence)
        if "one leader per term" in found:
            break
    assert "one leader per term" in found


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGKILL], ids=["Ctrl-C", "SIGKILL"])
def test_no_process_is_left_behind(tmp_path, signum):
    """The servers end with the test, however it ends."""
    command = [*COMMAND, "--minutes", "10", "--groups", "1", "--verbose"]
    environment = {**os.environ, "TMPDIR": str(tmp_path), "PYTHONUNBUFFERED": "1"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as chaos_test:
        assert chaos_test.stdout is not None
        while "cluster 1 in" not in chaos_test.stdout.readline():
            assert chaos_test.poll() is None
        while not (servers := children(chaos_test.pid)):
            assert chaos_test.poll() is None
        chaos_test.send_signal(signum)
        # Servers do not inherit the pipe, so this returns when the test has ended.
        chaos_test.stdout.read()
    for pid in servers:
        wait_until_gone(pid)
    if signum == signal.SIGINT:
        assert chaos_test.returncode == 130
        assert list(tmp_path.iterdir()) == []


def children(pid):
    """Return the process ids of a process's children."""
    return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def wait_until_gone(pid):
    """Return when the process does not exist, or is a zombie."""
    while True:
        try:
            state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        except FileNotFoundError, ProcessLookupError:
            return
        if state in "ZX":
            return
