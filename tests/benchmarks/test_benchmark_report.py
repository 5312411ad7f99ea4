"""The report of a comparison with invented samples: tables, JSON and plots."""

from __future__ import annotations

import json
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import ClassVar

import pytest

from benchmarks.child_processes import Children
from benchmarks.comparison_rows import rows_of
from benchmarks.load_task_and_outcome import Outcome, Task
from benchmarks.machine import Machine
from benchmarks.peers.measured_system import Missing, Peer
from benchmarks.plot import bars, draw
from benchmarks.report import Report, Table
from benchmarks.rounds import Plan, Record
from benchmarks.sample_statistics import Sample, sample_of


class FakePeer(Peer):
    """A system that must not be started: a report only describes it."""

    def prepare(self, directory: Path) -> str:
        return pytest.fail("a report prepares nothing")

    def start(self, children: Children, directory: Path) -> None:
        pytest.fail("a report starts nothing")

    def load(self, task: Task) -> list[str]:
        return pytest.fail("a report loads nothing")

    def endpoints(self) -> tuple[str, ...]:
        return ()


class Ours(FakePeer):
    name: ClassVar[str] = "ours"
    title: ClassVar[str] = "Ours"
    guarantee: ClassVar[str] = "much"


class Etcd(FakePeer):
    name: ClassVar[str] = "etcd"
    title: ClassVar[str] = "etcd"
    guarantee: ClassVar[str] = "much, too"


def sample(system: str, row: str, number: int, rate: int) -> Sample:
    return sample_of(
        system, row, number, Outcome(1.0, 0.1, [2000] * rate), {"one": 0.05, "leader": 0.2, "other": 0.05}, 0.5
    )


def report(others: float = 0.0, file_system: str = "ext4 (rw)", peers: tuple[Peer, ...] = (Ours(), Etcd())) -> Report:
    plan = Plan(tuple(rows_of([1, 64])), 2, 5.0, 1.0, 1000, 256)
    record = Record(versions={"ours": "1.0", "etcd": "3.5"}, others=[others])
    machine = Machine(2, "a processor", 4.0, "Linux 1", file_system, (0.5, 1.0), "3.11", "3.40")
    return Report(plan, peers, machine, record, "2026-01-01 00:00")


def test_tables_as_text_and_markdown() -> None:
    table = Table(("head", "b"), [("x", "1,000"), ("longer", "2")])
    assert table.text() == "head        b\n------  -----\nx       1,000\nlonger      2\n"
    assert table.markdown() == "| head | b |\n| --- | ---: |\n| x | 1,000 |\n| longer | 2 |\n"


def test_ratios_are_computed_per_round_and_compared_with_the_goal() -> None:
    result = report()
    for number, (ours, base) in enumerate([(300, 200), (100, 100)]):
        result.record.samples += [sample("ours", "put 1", number, ours), sample("etcd", "put 1", number, base)]
    result.record.samples += [sample("ours", "put 64", 0, 100), sample("etcd", "put 64", 0, 100)]
    table = result.throughput()
    assert table.head == ("operations/s: median (least–greatest)", "Ours", "etcd", "ours / etcd", "goal")
    assert table.lines[0][1:3] == ("much", "much, too")
    assert table.lines[1] == (
        "put, 1 client, one connection", "200 (100–300)", "150 (100–200)", "1.25 (1.00–1.50)", "≥ 1.1, met",
    )  # fmt: skip
    assert table.lines[2][3:] == ("1.00 (1.00–1.00)", "≥ 4, not met")
    assert result.details().lines[0] == (
        "put 1, Ours", "1.25 (1.00–1.50)", "2.00", "2.00", "2.00", "2.00", "667", "1333", "667", "0",
    )  # fmt: skip


def test_missing_systems_and_rows_are_listed_with_the_reason() -> None:
    result = report()
    result.record.reasons["etcd"] = "no etcd: install one"
    result.record.unsupported_rows["ours", "get 64"] = "it cannot"
    result.record.samples.append(sample("ours", "put 1", 0, 10))
    for text in (result.text(), result.markdown()):
        assert "NOT RUN, or not completely: etcd: no etcd: install one\n" in text
        assert "Ours, get 64: it cannot\n" in text
        assert "this run has no etcd, so there are no ratios\n" in text
    line = result.throughput().lines[1]
    assert line[2:] == ("not run", "–", "≥ 1.1")


@pytest.mark.parametrize(("others", "expected"), [(0.01, False), (1.5, True)])
def test_a_busy_machine_is_reported(others: float, expected: bool) -> None:
    assert ("THE MACHINE WAS BUSY" in report(others).text()) is expected


def test_files_in_memory_are_reported() -> None:
    assert "in memory" in report(file_system="tmpfs (rw)").text()
    assert "in memory" not in report().text()


def test_errors_are_reported_with_the_first_message() -> None:
    result = report()
    failed = sample_of("ours", "put 1", 1, Outcome(1.0, 0.0, [1], 7, "Unavailable: no leader"), {}, 0.0)
    result.record.samples.append(failed)
    assert "Ours, put 1, round 2: 7 errors, first Unavailable: no leader\n" in result.text()


def test_json_has_every_sample() -> None:
    result = report()
    result.record.samples += [sample("ours", "put 1", number, 10) for number in range(2)]
    written = json.loads(json.dumps(result.as_json()))
    assert [(each["round"], each["ops_per_second"]) for each in written["samples"]] == [(0, 10.0), (1, 10.0)]
    assert written["plan"]["rows"] == ["put 1", "put 64", "put 64x64", "get 64"]
    assert [(each["name"], each["version"]) for each in written["systems"]] == [("ours", "1.0"), ("etcd", "3.5")]
    assert written["cells"][0]["throughput"] == {"median": 10.0, "least": 10.0, "greatest": 10.0}


def test_bars_have_the_position_of_their_row_and_their_spread() -> None:
    result = report()
    result.record.samples += [sample("ours", "put 64x64", number, rate) for number, rate in enumerate([100, 400])]
    [drawn] = bars(result)
    assert (drawn.title, drawn.rows, drawn.heights) == ("Ours", (2,), (250.0,))
    assert (drawn.below, drawn.above, drawn.p99_ms) == ((150.0,), (150.0,), (2.0,))


def test_plots_are_written_if_matplotlib_is_installed(tmp_path: Path) -> None:
    """The extra ``bench`` installs it."""
    result = report()
    result.record.samples.append(sample("ours", "put 1", 0, 10))
    if find_spec("matplotlib") is None:
        with pytest.raises(Missing, match="pip install matplotlib"):
            draw(result, tmp_path)
    else:
        svg, png = draw(result, tmp_path)
        assert b"<svg" in svg.read_bytes()
        assert png.read_bytes().startswith(b"\x89PNG")


def test_without_matplotlib_the_error_says_what_to_install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    with pytest.raises(Missing, match="pip install matplotlib"):
        draw(report(), tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_unsupported_rows_are_not_shown_as_not_run() -> None:
    result = report()
    result.record.reasons["ours"] = "round 1: it failed"
    result.record.unsupported_rows["ours", "get 64"] = "it cannot"
    assert [line[1] for line in result.throughput().lines[1:]] == ["not run", "not run", "not run", "–"]
