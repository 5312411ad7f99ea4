"""The benchmark of a light client beside large work; its figures are not checked."""

import json

import pytest
from click.testing import CliRunner

from benchmarks.neighbours import ROWS, Sample, command, tables_of


def test_the_tables_have_the_medians_of_the_rounds_and_all_failures():
    rounds = [Sample(1, 4, 9, 20, 0), Sample(3, 6, 2000, 3000, 2), Sample(2, 5, 10, 30, 1)]
    latencies, seconds = tables_of({"ours": {"nothing": rounds[:1], "move": rounds}, "etcd": {"nothing": rounds[:1]}})
    assert latencies.lines == [(ROWS["nothing"], "4, 9", "4, 9"), (ROWS["move"], "5 (4–6), 10 (9–2000); 3 failed", "")]
    assert seconds.lines == [(ROWS["move"], "2.0 (1.0–3.0)", "")]


@pytest.mark.long
def test_every_row_is_measured_on_real_hosts(tmp_path):
    options = ["--keys=2000", "--values=1", "--transactions=1", "--quiet=0.5", "--no-etcd", f"--out={tmp_path}"]
    ended = CliRunner().invoke(command, options, standalone_mode=False)
    assert ended.return_value == 0, ended.output
    assert json.loads((tmp_path / "neighbours.json").read_text())["samples"]["twisted-kv"].keys() == ROWS.keys()
