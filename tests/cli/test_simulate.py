"""Output and exit status of ``simulate``, with a fake simulator."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest

from twisted_kv.cli import render, simulate
from twisted_kv.cli.all_commands import cli
from twisted_kv.cli.command_runner import ExitStatus
from twisted_kv.simulation.checkers.checkers import EQUAL_DIGESTS, Violation
from twisted_kv.simulation.runner import campaign, many_runs
from twisted_kv.simulation.runner.reports import Report
from twisted_kv.simulation.runner.summary import Tally
from twisted_kv.simulation.world.rare_events import PAXOS_EVENTS, RARE_EVENTS, VERY_RARE

BAD = (Violation(EQUAL_DIGESTS, "x differs"),)


class FakeSimulator:
    """Runs that end at once. Those of the seeds in ``wrong`` have a violation, those in ``void`` no load."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.wrong: set[int] = set()
        self.void: set[int] = set()
        self.reached: dict[str, int] = {}
        self.interrupted_at: int | None = None

    def run_seed(self, seed: int, plan: Any, sink: Any = None) -> Report:
        if seed == self.interrupted_at:
            raise KeyboardInterrupt
        if sink is not None:
            sink("an event")
        wrong, void = BAD if seed in self.wrong else (), "no load" if seed in self.void else ""
        return Report(seed, plan.name, wrong, (), f"digest{seed}", {"calls": 9.0, "faults": 1.0}, self.reached, void)

    def simulate(self, *arguments: str) -> int:
        self.lines.clear()
        status: int = cli.main(args=["simulate", *arguments], standalone_mode=False)
        return status

    @property
    def text(self) -> str:
        return "\n".join(self.lines)


@pytest.fixture
def simulator(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeSimulator]:
    simulator = FakeSimulator()
    monkeypatch.setattr(many_runs, "run_seed", simulator.run_seed)
    monkeypatch.setattr(simulate, "run_seed", simulator.run_seed)
    monkeypatch.setattr(simulate, "count_processors", lambda: 1)
    monkeypatch.setattr(simulate, "discard_logs", lambda: None)
    monkeypatch.setattr(render, "write_line", simulator.lines.append)
    yield simulator


def test_runs_without_violations_are_only_counted(simulator: FakeSimulator) -> None:
    assert simulator.simulate("--seeds", "5") == ExitStatus.DONE
    assert "seed 1" not in simulator.text
    assert simulator.lines[0].split() == Tally().table()[0]
    assert simulator.lines[1].split() == ["everything", "5", "0", "0", "45", "5"]
    assert simulator.lines[-1].startswith("5 runs in ")
    assert simulator.lines[-1].endswith(": 0 violated, 0 void")


def test_progress_is_shown_without_a_terminal(simulator: FakeSimulator, capsys: pytest.CaptureFixture[str]) -> None:
    assert simulator.simulate() == ExitStatus.DONE
    assert re.findall(r"^(\d+) of 20 runs in ", capsys.readouterr().err, re.M) == [str(n) for n in range(2, 21, 2)]


def test_a_violation_is_printed_with_the_command_that_replays_it(simulator: FakeSimulator) -> None:
    """With its seed and exit status 1."""
    simulator.wrong = {3}
    assert simulator.simulate("--seeds", "5", "--plan", "lossy") == ExitStatus.NO
    assert "seed 3, plan lossy: VIOLATION\n  equal digests: x differs" in simulator.text
    assert "twisted-kv simulate --seed 3 --plan lossy --trace" in simulator.text
    assert re.fullmatch(r"FAILED: 1 \w+ with violations", simulator.lines[-1])


def test_a_few_void_runs_are_reported_and_more_are_a_failure(simulator: FakeSimulator) -> None:
    """A run with too little load proves nothing."""
    simulator.void = {3}
    assert simulator.simulate("--seeds", "60") == ExitStatus.DONE
    assert "seed 3, plan everything: void: no load" in simulator.text
    assert simulator.simulate("--seeds", "5") == ExitStatus.NO
    assert simulator.simulate("--seed", "3") == ExitStatus.NO


def test_all_plans_in_turn_from_a_given_seed(simulator: FakeSimulator) -> None:
    count = len(many_runs.PLANS)
    assert simulator.simulate("--plan", "all", "--seeds", str(count), "--from", "1000", "--digests") == ExitStatus.DONE
    assert sorted(line.split()[0] for line in simulator.lines) == sorted(many_runs.PLANS)
    assert sorted(int(line.split()[1]) for line in simulator.lines) == list(range(1000, 1000 + count))
    assert simulator.lines[0].split()[2] == f"digest{simulator.lines[0].split()[1]}"


def test_new_seeds_are_random_and_printed(simulator: FakeSimulator) -> None:
    assert simulator.simulate("--new-seeds", "--seeds", "1", "--digests") == ExitStatus.DONE
    first = simulator.lines[0]
    assert simulator.lines[1].split()[1] == first.split()[2]
    simulator.simulate("--new-seeds", "--seeds", "1", "--digests")
    assert simulator.lines[0] != first


def test_minutes_limit_the_runs(simulator: FakeSimulator, monkeypatch: pytest.MonkeyPatch) -> None:
    """By the wall clock."""
    clock = iter(range(0, 10_000, 10))
    monkeypatch.setattr(simulate.time, "monotonic", lambda: float(next(clock)))
    assert simulator.simulate("--minutes", "1") == ExitStatus.DONE
    assert 1 <= int(simulator.lines[-1].split()[0]) <= 6


def test_demand_rare_extends_the_time(simulator: FakeSimulator, monkeypatch: pytest.MonkeyPatch) -> None:
    def sweep(*arguments: str) -> int:
        clock = iter(range(0, 10_000, 10))
        monkeypatch.setattr(simulate.time, "monotonic", lambda: float(next(clock)))
        simulator.simulate("--minutes", "1", "--plan", "all", *arguments)
        return next(int(line.split()[0]) for line in simulator.lines if " runs in " in line)

    bounded = sweep()
    longer = sweep("--demand-rare")
    assert longer > bounded
    simulator.reached = dict.fromkeys(RARE_EVENTS, 1)
    assert sweep("--demand-rare") == bounded


def test_demand_rare_extends_the_seeds_without_regard_to_the_time(simulator: FakeSimulator) -> None:
    simulator.reached = dict.fromkeys(RARE_EVENTS.keys() - {"flipped bit refused"}, 1)
    assert simulator.simulate("--seeds", "4", "--plan", "all", "--demand-rare", "--digests") == ExitStatus.NO
    plans = [line.split()[0] for line in simulator.lines[:-1]]
    assert (len(plans), plans.count("disks")) == (12, 8)


def test_the_additional_time_is_for_plans_that_reach_what_is_missing(
    simulator: FakeSimulator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thousand other runs might not reach it."""
    clock = iter(range(0, 10_000, 2))
    monkeypatch.setattr(simulate.time, "monotonic", lambda: float(next(clock)))
    simulator.reached = dict.fromkeys(RARE_EVENTS.keys() - {"flipped bit refused"}, 1)
    assert simulator.simulate("--minutes", "1", "--plan", "all", "--demand-rare") == ExitStatus.NO
    table = simulator.text.partition("rare event")[0]
    runs = {line.split()[0]: int(line.split()[1]) for line in table.splitlines()[1:] if len(line.split()) > 3}
    assert runs.pop("all") > 10 and max(runs, key=lambda plan: runs[plan]) == "disks"
    assert {count for plan, count in runs.items() if plan != "disks"} == {1}


def test_missing_rare_events_are_listed(simulator: FakeSimulator) -> None:
    simulator.reached = {next(iter(RARE_EVENTS)): 2}
    assert simulator.simulate("--seeds", "100") == ExitStatus.DONE
    assert f"never reached: {list(RARE_EVENTS)[1]}" in simulator.text
    assert simulator.simulate("--seeds", "3", "--plan", "all", "--demand-rare") == ExitStatus.NO
    demanded = [name for name in RARE_EVENTS if name not in VERY_RARE | PAXOS_EVENTS]
    assert simulator.lines[-1] == f"FAILED: never reached: {', '.join(demanded[1:])}"
    simulator.reached = dict.fromkeys(demanded, 1)
    assert simulator.simulate("--seeds", "100", "--plan", "all", "--demand-rare") == ExitStatus.DONE
    assert "never reached" not in simulator.text


def test_ctrl_c_prints_the_summary_so_far(simulator: FakeSimulator) -> None:
    simulator.interrupted_at = 4
    assert simulator.simulate("--seeds", "9") == ExitStatus.INTERRUPTED
    assert "3 runs in" in simulator.text
    simulator.wrong = {2}
    assert simulator.simulate("--seeds", "9") == ExitStatus.NO


def test_one_run_with_all_events(simulator: FakeSimulator) -> None:
    assert simulator.simulate("--seed", "7", "--trace") == ExitStatus.DONE
    assert simulator.lines == ["an event", "seed 7, plan everything: ok (calls 9, faults 1)"]
    simulator.wrong = {7}
    assert simulator.simulate("--seed", "7", "--plan", "calm") == ExitStatus.NO


def test_a_campaign_is_continued_and_reported(
    simulator: FakeSimulator, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(campaign, "program_digest", lambda: "aaa")
    monkeypatch.setattr(simulate, "program_digest", lambda: "aaa")
    file = str(tmp_path / "runs.jsonl")
    assert simulator.simulate("--campaign", file, "--seeds", "5") == ExitStatus.DONE
    assert simulator.simulate("--campaign", file, "--seeds", "8") == ExitStatus.DONE
    assert simulator.lines[0] == "program aaa: 5 runs are recorded, 3 are left"
    assert simulator.simulate("--campaign", file, "--report") == ExitStatus.DONE
    assert simulator.lines[0] == "program aaa, plan everything, seeds 1-8"
    simulator.wrong = {9}
    assert simulator.simulate("--campaign", file, "--seeds", "9") == ExitStatus.NO
    assert simulator.simulate("--campaign", file, "--report") == ExitStatus.NO
    assert simulator.simulate("--campaign", str(tmp_path / "none"), "--report") == ExitStatus.NO
    (tmp_path / "other").write_text("shopping\n")
    for more in ("--report",), ("--seeds", "1"):
        with pytest.raises(click.ClickException, match="is no campaign"):
            simulator.simulate("--campaign", str(tmp_path / "other"), *more)


def test_the_status_of_a_report_is_that_of_the_last_program(
    simulator: FakeSimulator, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = str(tmp_path / "runs.jsonl")

    def run(program: str, plan: str, *wrong: int) -> None:
        monkeypatch.setattr(campaign, "program_digest", lambda: program)
        simulator.wrong = set(wrong)
        simulator.simulate("--campaign", file, "--seeds", "2", "--plan", plan)

    run("aaa", "calm", 1)
    run("aaa", "cores")
    assert simulator.simulate("--campaign", file, "--report") == ExitStatus.NO
    assert re.fullmatch(r"FAILED: plan calm: 1 \w+ with violations", simulator.lines[-1])
    assert simulator.simulate("--campaign", file, "--report", "--plan", "cores") == ExitStatus.DONE
    assert "plan calm" not in simulator.text
    run("bbb", "cores")
    assert simulator.simulate("--campaign", file, "--report") == ExitStatus.DONE
    assert simulator.simulate("--campaign", file, "--report", "--plan", "wipes") == ExitStatus.NO


def test_an_interrupted_campaign_fails_for_any_recorded_violation(simulator: FakeSimulator, tmp_path: Path) -> None:
    file = str(tmp_path / "runs.jsonl")
    simulator.wrong = {2}
    assert simulator.simulate("--campaign", file, "--seeds", "3") == ExitStatus.NO
    simulator.interrupted_at = 5
    assert simulator.simulate("--campaign", file, "--seeds", "9") == ExitStatus.NO
    assert re.fullmatch(r"interrupted, and 1 \w+ with violations", simulator.lines[-1])


def test_without_access_to_the_campaign_file_nothing_runs(simulator: FakeSimulator, tmp_path: Path) -> None:
    with pytest.raises(click.ClickException, match=r"x\.jsonl: No such file or directory"):
        simulator.simulate("--campaign", str(tmp_path / "none" / "x.jsonl"), "--seeds", "2")
    assert simulator.lines == []


def test_losing_the_campaign_file_is_reported_in_one_line(
    simulator: FakeSimulator, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(campaign.Campaign, "left", lambda *_: [1, 2])
    with pytest.raises(click.ClickException, match=r"x\.jsonl: No such file or directory"):
        simulator.simulate("--campaign", str(tmp_path / "gone" / "x.jsonl"), "--seeds", "2")


def test_a_closed_output_is_not_taken_for_a_campaign_error(
    simulator: FakeSimulator, monkeypatch: pytest.MonkeyPatch
) -> None:
    simulator.wrong = {1}
    monkeypatch.setattr(simulate, "write_text", lambda text: (_ for _ in ()).throw(BrokenPipeError))
    with pytest.raises(BrokenPipeError):
        simulator.simulate("--seeds", "2")


def test_a_finished_campaign_prints_its_summary(simulator: FakeSimulator, tmp_path: Path) -> None:
    file = str(tmp_path / "runs.jsonl")
    for _ in range(2):
        assert simulator.simulate("--campaign", file, "--seeds", "5") == ExitStatus.DONE
        assert simulator.lines[2].split()[:2] == ["everything", "5"]


def test_a_binary_file_is_not_a_campaign(simulator: FakeSimulator, tmp_path: Path) -> None:
    (tmp_path / "other").write_bytes(b"\xab\xcd\n")
    with pytest.raises(click.ClickException, match="other is no campaign"):
        simulator.simulate("--campaign", str(tmp_path / "other"), "--seeds", "1")


@pytest.mark.parametrize(
    "arguments",
    [
        ["--seed", "1", "--seeds", "2"],
        ["--seed", "1", "--minutes", "2"],
        ["--seed", "1", "--from", "2"],
        ["--seed", "0", "--new-seeds"],
        ["--from", "3", "--new-seeds"],
        ["--seed", "1", "--campaign", "x"],
        ["--campaign", "x", "--new-seeds", "--seeds", "1"],
        ["--campaign", "x"],
        ["--trace"],
        ["--report"],
        ["--plan", "nonsense"],
        ["--demand-rare", "--plan", "calm"],
        ["--demand-rare"],
        ["--seed", "1", "--plan", "all", "--demand-rare"],
        ["--campaign", "x", "--report", "--plan", "all", "--demand-rare"],
        ["--campaign", "x", "--report", "--minutes", "1"],
    ],
    ids=" ".join,
)
def test_contradicting_options_are_refused(simulator: FakeSimulator, arguments: list[str]) -> None:
    """No option is silently ignored."""
    with pytest.raises(click.UsageError):
        simulator.simulate(*arguments)
    assert simulator.lines == []
