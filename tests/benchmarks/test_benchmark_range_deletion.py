"""The deletion is measured on real members; its figures are not checked."""

from pathlib import Path

import pytest

from benchmarks.range_deletion import measure


@pytest.mark.long
def test_a_small_deletion_is_measured(tmp_path: Path) -> None:
    figures = measure(tmp_path, 3000, 1000.0, previous=True, watch=True)
    assert figures["seconds for the deletion"] > 0 and figures["longest turn, ms"] > 0
