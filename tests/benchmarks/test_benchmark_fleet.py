"""The benchmark of many client processes; its figures are not checked."""

import json

import pytest
from click.testing import CliRunner

from benchmarks.fleet import MEASURES, OURS, SCENARIOS, Sizes, command, table_of


def test_the_table_shows_the_worst_round_and_tolerates_an_interrupted_run():
    older = [{"lost_locks": lost, "unserved": 0} for lost in (0, 30, 0)]
    samples = {"kill": {"older": older, OURS: older[:1]}, "freeze": {"older": [{"unserved": 2}]}}
    assert table_of(samples, Sizes(150, 100, 300, 12)).lines == [
        ("150 running, a host is killed: lost locks", "0 (0–30)", "0"),
        ("150 running, a host is frozen: processes that did not recover", "2", ""),
    ]


@pytest.mark.long
def test_every_scenario_is_measured_on_real_hosts(tmp_path):
    options = ["--running=2", "--starting=2", "--retrying=3", "--seconds=2", f"--out={tmp_path}"]
    ended = CliRunner().invoke(command, options, standalone_mode=False)
    assert ended.return_value == 0, ended.output
    samples = {
        name: each[OURS][0] for name, each in json.loads((tmp_path / "fleet.json").read_text())["samples"].items()
    }
    assert [*samples] == [*SCENARIOS] and {name for each in samples.values() for name in each} == {*MEASURES}
    assert samples["burst"]["started"] == 3
    assert samples["first-put"]["start_connections"] > 0 and samples["restart"]["requests"] > 0
