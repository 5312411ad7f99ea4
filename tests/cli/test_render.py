import io
import json
import sys
from typing import Any

import pytest

from twisted_kv.cli import render
from twisted_kv.common.status_fields import from_plain
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.state_machine.configuration import Configuration, GroupEntry

CONFIGURATION = Configuration(num=3, shards=(100, 100, 0, 100), members=(GroupEntry(100, 1, ("tcp:a:1", "tcp:b:1")),))
MEMBER = {
    "node": 1,
    "role": "leader",
    "term": 2,
    "leader": 1,
    "applied": 9,
    "keys": 5,
    "bytes": 50,
    "shards": 4,
    "migrations": 0,
    "voter": True,
}
REPORT: dict[str, Any] = {
    "controller": [MEMBER],
    "groups": {100: [MEMBER | {"node": 2, "voter": False}]},
    "config": {"num": 3, "shards": [100, 100], "groups": {100: ["tcp:a:1"]}},
    "unreachable": ["tcp:c:1"],
}


def report(**fields: Any) -> ClusterReport:
    return from_plain(ClusterReport, REPORT | fields)


class Terminal(io.TextIOWrapper):
    def isatty(self) -> bool:
        return True


def test_values_are_written_byte_for_byte(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    """The output of ``get`` is the input of ``put -``."""
    render.write_value("é\n")
    render.write_value("é")
    render.write_value("")
    render.write_value(b"\xff\x00")
    assert capfdbinary.readouterr().out == "é\né".encode() + b"\xff\x00"


def test_on_a_terminal_a_newline_follows_text(monkeypatch: pytest.MonkeyPatch) -> None:
    raw = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", Terminal(raw, encoding="utf-8"))
    render.write_value("é")
    render.write_value(b"\xff")
    assert raw.getvalue() == "é\n".encode() + b"\xff"


def test_json_is_valid_with_any_file_name(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    render.write_json({"directory": "größe\udcff"})
    assert json.loads(capfdbinary.readouterr().out.decode("utf-8")) == {"directory": "größe\udcff"}


def test_values_in_json() -> None:
    assert render.json_value("é") == {"value": "é"}
    assert render.json_value(None) == {"value": None}
    assert render.json_value(b"\xff") == {"value_base64": "/w=="}


def test_a_configuration_in_json(capsys: pytest.CaptureFixture[str]) -> None:
    render.write_configuration(CONFIGURATION, as_json=True)
    assert json.loads(capsys.readouterr().out) == {
        "num": 3,
        "shards": [100, 100, 0, 100],
        "groups": {"100": ["tcp:a:1", "tcp:b:1"]},
    }


def test_a_configuration_as_text(capfd: pytest.CaptureFixture[str]) -> None:
    render.write_configuration(CONFIGURATION, as_json=False)
    assert capfd.readouterr().out.splitlines() == [
        "configuration 3: 4 shards",
        "no group: 1 shard 2",
        "group 100: 3 shards 0-1,3 at tcp:a:1,tcp:b:1",
    ]


def test_a_status_in_json_is_the_report(capsys: pytest.CaptureFixture[str]) -> None:
    """With the fields controller, groups, config and unreachable."""
    render.write_status(report(), as_json=True)
    found = json.loads(capsys.readouterr().out)
    assert found.keys() == {"controller", "groups", "config", "unreachable"}
    assert found["groups"]["100"][0]["voter"] is False


def test_a_status_as_text_has_a_line_per_member(capfd: pytest.CaptureFixture[str]) -> None:
    render.write_status(report(), as_json=False)
    lines = capfd.readouterr().out.splitlines()
    assert lines[0].split() == list(render.MEMBER_COLUMNS)
    assert lines[1].split() == ["controller", "1", "leader", "2", "1", "9", "5", "50", "4", "0", "yes"]
    assert lines[2].split() == ["group", "100", "2", "leader", "2", "1", "9", "5", "50", "4", "0", "no"]
    assert "unreachable: tcp:c:1" in lines


def test_a_status_as_text_lists_moving_shards(capfd: pytest.CaptureFixture[str]) -> None:
    """A moving shard is listed once per group, with the progress of its most advanced member."""
    shard = {"shard": 7, "from": 101, "bytes": 2_000_000, "total_bytes": 8_000_000}
    members = [
        MEMBER | {"arriving": [shard | {"bytes": 1_000_000}]},
        MEMBER | {"arriving": [shard | {"bytes_per_second": 500_000, "seconds_left": 12.0}]},
        MEMBER,
    ]
    render.write_status(report(groups={100: members}), as_json=False)
    found = [line for line in capfd.readouterr().out.splitlines() if line.startswith("shard ")]
    assert found == ["shard 7 moves from group 101 to 100: 2.0 of 8.0 MB, 0.50 MB/s, 12 s left"]


def test_a_terminal_gets_a_table(monkeypatch: pytest.MonkeyPatch) -> None:
    raw = io.BytesIO()
    terminal = Terminal(raw, encoding="utf-8")
    monkeypatch.setattr(sys, "stdout", terminal)
    render.write_table(["a", "b"], [["1", "2"]])
    terminal.flush()
    assert "┃" in raw.getvalue().decode()


def test_a_status_without_any_answer(capfd: pytest.CaptureFixture[str]) -> None:
    render.write_status(report(controller=[], groups={}, config={}, unreachable=["tcp:a:1"]), as_json=False)
    assert "unreachable: tcp:a:1" in capfd.readouterr().out


def test_a_status_lists_servers_of_another_group(capfd: pytest.CaptureFixture[str]) -> None:
    strangers = [{"endpoint": "tcp:a:1", "listed": 100, "gid": 7}, {"endpoint": "tcp:b:1", "listed": 100, "gid": 0}]
    render.write_status(report(strangers=strangers), as_json=False)
    out = capfd.readouterr().out
    assert "wrong address in group 100: tcp:a:1 is a server of group 7\n" in out
    assert "wrong address in group 100: tcp:b:1 is a controller\n" in out


def test_a_status_shows_whether_a_removed_group_is_needed(capfd: pytest.CaptureFixture[str]) -> None:
    """Also that it can be shut down, which its absence from the report would not show."""
    groups = {7: [MEMBER], 8: [], 9: []}
    left = {7: "free", 8: "needed", 9: "unknown"}
    render.write_status(report(groups=groups, left=left), as_json=False)
    lines = capfd.readouterr().out.splitlines()
    assert [line for line in lines if "has left" in line] == [
        "group 7 has left and holds nothing more: it may be shut down",
        "group 8 has left and is still needed for data that it holds; none of its servers answers",
        "group 9 has left and may still be needed: some groups have not reported which shards they wait for;"
        " none of its servers answers",
    ]


@pytest.mark.parametrize(
    ("value", "text"), [(None, "-"), (True, "yes"), (False, "no"), ([3, 1, 2], "1-3"), ([], "-"), (0, "0")]
)
def test_cells(value: Any, text: str) -> None:
    assert render.format_cell(value) == text


def test_progress_is_silent_unless_on_a_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A terminal gets a progress bar."""
    with render.progress_bar("loading", 10) as update:
        update(5)
    assert capsys.readouterr().err == ""
    raw = io.BytesIO()
    terminal = Terminal(raw, encoding="utf-8")
    monkeypatch.setattr(sys, "stderr", terminal)
    with render.progress_bar("loading", 10) as update:
        update(10)
    terminal.flush()
    assert "10/10" in raw.getvalue().decode()


def test_results_of_a_benchmark(capfd: pytest.CaptureFixture[str]) -> None:
    figures = {"ops_per_second": 1234.5, "p50_ms": 1.25, "p99_ms": 9.99, "operations": 10, "seconds": 2.0, "errors": 1}
    render.write_bench_result(figures, as_json=False)
    render.write_bench_result(figures, as_json=True)
    first, second, third = capfd.readouterr().out.splitlines()
    assert first == "1234 ops/s, p50 1.2 ms, p99 10.0 ms"
    assert second == "10 operations in 2.0 s, 1 errors"
    assert json.loads(third) == figures


def test_a_terminal_is_cleared_before_each_status(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    raw = io.BytesIO()
    terminal = Terminal(raw, encoding="utf-8")
    monkeypatch.setattr(sys, "stdout", terminal)
    render.write_next_status(report(), as_json=False)
    render.write_next_status(report(), as_json=True)
    assert raw.getvalue().startswith(b"\x1b[2J") and raw.getvalue().count(b"\x1b[2J") == 1
    monkeypatch.undo()
    render.write_next_status(report(), as_json=False)
    output = capfd.readouterr().out
    assert "\x1b" not in output and output.endswith("unreachable: tcp:c:1\n\n")


def test_a_table_on_a_terminal_has_the_texts_as_they_are(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rich would take parts of a path for its own markup: ``recover`` showed other directories."""
    raw = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", Terminal(raw, "utf-8"))
    paths = ["/data/[old]/a", "/data/[/old]/b", "/data/:key:/c"]
    render.write_table(["directory"], [[path] for path in paths])
    sys.stdout.flush()
    written = raw.getvalue().decode()
    assert all(path in written for path in paths)
