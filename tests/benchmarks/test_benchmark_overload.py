"""The benchmark of each kind of work with few and with many callers; its figures are not checked."""

import json

import pytest
from click.testing import CliRunner

from benchmarks.overload import OURS, ROWS, Sample, command, table_of


def test_the_table_compares_the_most_callers_with_the_best_number_and_with_other_versions():
    own = {1: [Sample(10, {}, 0.1, 0.5)], 100: [Sample(8, {"Overloaded": 2}, 2.0, 0.3)]}
    table = table_of({"scans": {"older": {100: [Sample(16, {}, 9, 9)]}, OURS: own}}, [1, 100])
    assert table.lines == [(ROWS["scans"], "10.0", "8.0; 2 Overloaded", "0.80", "0.50", "2.0", "0.5")]


@pytest.mark.long
@pytest.mark.parametrize("row", ROWS)
def test_every_row_is_measured_on_real_servers(tmp_path, row):
    options = [f"--rows={row}", "--callers=2", "--seconds=0.1", f"--out={tmp_path}"]
    ended = CliRunner().invoke(command, options, standalone_mode=False)
    assert ended.return_value == 0, ended.output
    ((rate, errors, *_),) = json.loads((tmp_path / "overload.json").read_text())["samples"][row][OURS]["2"]
    assert rate > 0 and not errors
