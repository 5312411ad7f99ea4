"""The steps of a put, which check themselves; their duration is not checked."""

import pytest
from click.testing import CliRunner

from benchmarks.cold import command


def test_every_step_is_measured_with_every_size() -> None:
    result = CliRunner().invoke(command, ["--mib", "0,1", "--times", "3"])
    assert result.exit_code == 0, result.output
    head, _, *lines = result.output.strip().splitlines()
    assert head.split("  ")[-1].strip() == "after 1 MiB"
    assert [len(line.rsplit(maxsplit=2)) for line in lines] == [3, 3, 3]
    assert all(figure.replace(",", "").isdecimal() for line in lines for figure in line.rsplit(maxsplit=2)[1:])


@pytest.mark.parametrize("text", ["", "1,x", "-1"])
def test_invalid_sizes_are_refused(text: str) -> None:
    result = CliRunner().invoke(command, ["--mib", text])
    assert result.exit_code == 2
    assert "is not numbers like 0,4" in result.output
