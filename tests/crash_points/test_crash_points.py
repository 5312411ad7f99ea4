"""A part of the hunt, and proof that it finds bugs (hazards 1, 2, 16-19, 27-37; README.md).

The tests run the command. They need a C compiler: ``python -m pytest -m shim``.
"""

import re
import subprocess

import pytest

from tests.support.programs import python

pytestmark = pytest.mark.shim


def hunt(*arguments):
    """Run the command; return its exit status and output."""
    command = python("-m", "tests.crash_points.hunt", *arguments)
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=900)
    assert not done.stderr, done.stderr
    return done.returncode, done.stdout


def figures(output, row):
    """Return the numbers in a row of a table."""
    lines = re.findall(rf"^{row}  +(\d.*)$", output, re.MULTILINE)
    return [int(word) for word in lines[-1].split()]


@pytest.mark.long
def test_power_failures_in_all_workloads():
    status, output = hunt("--part", "points", "--every", 45, "--states-max", 8)
    assert status == 0, output
    names = re.findall(r"^([a-z-]+)  +\d", output, re.MULTILINE)
    assert len(names) == 24 and names[-1] == "all"
    writes, syncs, points, states, opened, checked, _, booted, refused, wrong = figures(output, "all")
    assert min(writes, syncs, points) > 500 and checked >= states > opened > 200 and booted > 50
    assert refused == wrong == 0


@pytest.mark.long
def test_a_stopped_hunt_continues(tmp_path):
    arguments = ("votes", "--part", "points", "--every", 40, "--results", tmp_path / "results.jsonl")
    status, first = hunt(*arguments)
    assert status == 0 and "are stored already" not in first
    status, second = hunt(*arguments)
    assert status == 0 and "1 tasks are stored already, 0 are left" in second
    assert figures(second, "votes") == figures(first, "votes")


@pytest.mark.long
def test_failing_calls_of_two_workloads():
    status, output = hunt("creation", "follower-installs", "--part", "failures", "--every", 13)
    assert status == 0, output
    for kind in ("write EIO", "write ENOSPC …", "write HALF", "sync EIO", "sync KILL", "open EIO", "truncate ENOSPC"):
        assert figures(output, kind)[0] > 0
    assert {"stopped", "killed", "refused to start", "continued"} <= set(re.split(r"  +|\n", output))


@pytest.mark.long
@pytest.mark.parametrize(
    ("plant", "arguments", "expected"),
    [
        ("normal", ("appends", "--part", "points", "--every", 9), "the log is"),
        ("early", ("follower", "--part", "points", "--every", 5), "was acknowledged to a leader"),
        ("log-first", ("follower-installs", "--part", "points", "--every", 5), "do not belong together"),
        ("unread-rows", ("follower-installs", "--part", "points", "--every", 10), "has other rows"),
        ("definite", ("votes", "--fault", "sync:22+:EIO"), "the log is"),
    ],
)
def test_a_seeded_bug_is_found(plant, arguments, expected):
    status, output = hunt(*arguments, "--plant", plant)
    assert status == 1, output
    assert f"VIOLATION {arguments[0]}: " in output and expected in output
    [replay, *_] = re.findall(r"to repeat it: python -m tests.crash_points.hunt (.+)", output)
    assert hunt(*replay.split())[0] == 1
