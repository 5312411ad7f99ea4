"""Transactions under contention are measured on real servers; their figures are not checked."""

import pytest

from benchmarks.contention import measure


@pytest.mark.long
def test_each_part_is_measured(tmp_path):
    shop, readers, large, dead = (figures for _, figures in measure(tmp_path, 2.0, 1, 1, 2000))
    assert min(*shop, *readers, *dead) > 0 and large["longest turn, ms"] > 0
