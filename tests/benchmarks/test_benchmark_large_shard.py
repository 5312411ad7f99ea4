"""Every kind of work on a large shard is measured; its duration is not checked."""

import pytest
from click.testing import CliRunner

from benchmarks.large_shard import command


@pytest.mark.slow
def test_every_kind_of_work_is_measured() -> None:
    result = CliRunner().invoke(command, ["--keys", "21000", "--value", "10"])
    assert result.exit_code == 0, result.output
    assert [line.rsplit(maxsplit=2)[0] for line in result.output.splitlines()] == [
        "100 puts",
        "sort keys for a scan",
        "full garbage collection after that",
        "compare replicas",
        "begin to move",
        "forget the moved keys",
    ]
