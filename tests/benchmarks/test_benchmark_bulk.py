"""The benchmark of many keys; its figures are not checked."""

import json

import pytest
from click.testing import CliRunner

from benchmarks.bulk import ROWS, command


@pytest.mark.long
def test_every_row_is_measured_on_real_hosts(tmp_path):
    options = ["--keys=2000", "--binary", "--pause=0", "--no-etcd", f"--out={tmp_path}"]
    ended = CliRunner().invoke(command, options, standalone_mode=False)
    assert ended.return_value == 0, ended.output
    assert json.loads((tmp_path / "bulk.json").read_text())["samples"]["twisted-kv"].keys() == ROWS.keys()
