"""The commands are measured on a real server; their figures are not checked."""

from pathlib import Path

import pytest

from benchmarks.redis_cleanup import measure


@pytest.mark.long
def test_a_small_cleanup_is_measured(tmp_path: Path) -> None:
    figures = measure(tmp_path, 1000, 1000, 1000)
    assert len(figures) == 8 and min(figures.values()) > 0
