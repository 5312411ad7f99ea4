"""Every system gets every load; the figures are not checked."""

import json
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks import redis_collections
from benchmarks.redis_clients import LOADS, command


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(not shutil.which("redis-benchmark"), reason="needs the programs of Redis")
def test_every_load_runs(tmp_path: Path) -> None:
    words = ["--rounds", "1", "--seconds", "0.05", "--keys", "100", "--out", str(tmp_path)]
    result = CliRunner().invoke(command, words, standalone_mode=False)
    assert result.return_value == 0, result.output
    assert len(json.loads((tmp_path / "redis.json").read_text())["samples"]) == 5 * len(LOADS)


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(not shutil.which("redis-benchmark"), reason="needs the programs of Redis")
def test_every_command_runs_on_both_sizes(tmp_path: Path) -> None:
    words = ["--rounds", "1", "--members", "2000", "--commands", "20", "--out", str(tmp_path)]
    result = CliRunner().invoke(redis_collections.command, words, standalone_mode=False)
    assert result.return_value == 0, result.output
    assert len(json.loads((tmp_path / "collections.json").read_text())["samples"]) == 2 * 3 * 2
