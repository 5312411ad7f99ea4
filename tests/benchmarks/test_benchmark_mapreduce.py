"""All programs run, and have the same result; the figures are not checked."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks.mapreduce import TEXT_CHARACTERS, command, generate_texts


def test_the_texts_are_the_same_in_every_run() -> None:
    first, second = generate_texts(2)
    assert first != second and [first] == [*generate_texts(1)]
    assert len(first) == pytest.approx(TEXT_CHARACTERS, rel=0.1)


@pytest.mark.long
@pytest.mark.process
def test_every_program_runs(tmp_path: Path) -> None:
    words = ["--rounds", "1", "--texts", "3", "--out", str(tmp_path)]
    result = CliRunner().invoke(command, words, standalone_mode=False)
    assert result.return_value == 0, result.output
    assert len(json.loads((tmp_path / "mapreduce.json").read_text())["samples"]) == 5
