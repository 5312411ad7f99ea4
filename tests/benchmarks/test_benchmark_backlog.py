"""The benchmark of backlogs compares its queues within each round, and runs on real processes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.backlog import BacklogSample, table
from benchmarks.shared.child_processes import ROOT


def test_ratios_are_taken_within_each_round() -> None:
    times = [(0, 10, 1.0), (0, 999, 2.0), (1, 10, 5.0), (1, 999, 15.0), (2, 10, 9.0), (2, 999, 9.0)]
    lines = table([BacklogSample(number, waiting, 2 * ms, ms) for number, waiting, ms in times]).lines
    assert [*lines] == [("10", "10.00", "1.00", "5.00", "1.00"), ("999", "18.00", "2.00", "9.00", "2.00")]


@pytest.mark.process
@pytest.mark.long
def test_the_program_measures_both_queues_and_a_restart(tmp_path: Path) -> None:
    options = ["--rounds=1", "--few=10", "--many=600", "--jobs=5", "--replicas=1", f"--out={tmp_path}"]
    subprocess.run(
        [sys.executable, "-m", "benchmarks", "backlog", *options],
        cwd=ROOT,
        check=True,
        timeout=300,
        capture_output=True,
    )
    assert [each["waiting"] for each in json.loads((tmp_path / "backlog.json").read_text())["samples"]] == [10, 600]
    assert "after a kill" in (tmp_path / "backlog.txt").read_text()
