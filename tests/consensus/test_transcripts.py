"""Scripted runs with their exact output: transcripts/*.txt."""

from pathlib import Path

import pytest

from tests.consensus.consensus_transcript import CORES, replay

TRANSCRIPTS = sorted((Path(__file__).parent / "transcripts").glob("*.txt"))


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_transcript(path):
    assert replay(path) == path.read_text()


@pytest.mark.parametrize("core", CORES)
def test_each_core_has_transcripts(core):
    assert len([path for path in TRANSCRIPTS if path.name.startswith(core)]) >= 5
