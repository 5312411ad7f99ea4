"""The order of signals and restarts, with simulated processes."""

import io
import json
import signal
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest
from click.testing import CliRunner

from benchmarks import failover as failovers
from benchmarks.failover import DOWN_SECONDS, QUIET_TIME_SECONDS, Plan, Record, Run, table
from benchmarks.peers.measured_system import Missing, Replicated
from benchmarks.shared.child_processes import Failed
from benchmarks.shared.load_task_and_outcome import Outcome, Task
from tests.benchmarks.fake_processes import FakeChildren

PLAN = Plan(rounds=2, times=2, signum=signal.SIGKILL, period_seconds=5.0, clients=4, value_bytes=8)


class FakeRun(FakeChildren):
    """Simulated time and processes."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 1000.0
        self.gaps: list[list[float]] = []
        self.latencies = [5_000]

    def time(self) -> float:
        return self.now

    monotonic = time

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    # Children:

    def start_with_output(self, name: str, command: list[str]) -> Any:
        self.events.append(" ".join(command))
        return SimpleNamespace(stdout=io.BytesIO(b"begin\n"))

    def read_lines(self, name: str) -> list[str]:
        return ["end", Outcome(1.0, 0.0, self.latencies, gaps=self.gaps, first_error="refused").as_line()]

    def wait(self, name: str, seconds: float) -> int:
        return self.status if name.endswith("load") else -9

    def start(self, name: str, command: list[str]) -> None:
        self.events.append(f"{self.now:g} {name} {' '.join(command)}")

    def signal(self, name: str, signum: int) -> None:
        self.events.append(f"{self.now:g} {name} {signum}")


class FakePair(Replicated):
    title: ClassVar[str] = "a pair"
    guarantee: ClassVar[str] = ""

    def __init__(self, name: str, leaders: str = "1212", missing: str = "") -> None:
        self.name = name  # type: ignore[misc]
        self._leaders = iter(leaders)
        self._missing = missing

    def prepare(self, directory: Path) -> str:
        if self._missing:
            raise Missing(self._missing)
        return "1.0"

    def commands(self, directory: Path) -> dict[str, list[str]]:
        return {f"{self.name}{node}": ["serve", directory.name] for node in "12"}

    def leader(self) -> str:
        node = next(self._leaders, "")
        if not node:
            raise Failed("no member leads")
        return f"{self.name}{node}"

    def initialize(self, children: Any) -> None:
        children.events.append(f"{self.name} joined")

    def endpoints(self) -> tuple[str, ...]:
        return ()

    def load(self, task: Task) -> list[str]:
        return [self.name, task.kind]


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> FakeRun:
    world = FakeRun()
    monkeypatch.setattr(failovers, "time", world)
    return world


def run(world: FakeRun, tmp_path: Path, *peers: FakePair) -> Record:
    record = Record()
    Run(PLAN, peers, tmp_path, world, record, lambda _: None).run()  # type: ignore[arg-type]
    return record


def test_the_present_leader_is_killed_and_restarted(world: FakeRun, tmp_path: Path) -> None:
    record = run(world, tmp_path, FakePair("a"), FakePair("b"))
    started = ["1000 a1 serve a", "1000 a2 serve a", "a joined", "a ready", "a put"]
    first, second = 1000 + QUIET_TIME_SECONDS, 1000 + QUIET_TIME_SECONDS + PLAN.period_seconds
    ends = [
        f"{first:g} a1 9",
        f"{first + DOWN_SECONDS:g} a1 serve a",
        f"{second:g} a2 9",
        f"{second + DOWN_SECONDS:g} a2 serve a",
        "stop",
    ]
    assert world.events[: len(started) + len(ends)] == started + ends
    assert [(each.system, each.round) for each in record.outages] == [
        (name, number) for number in range(2) for name in "aabb"
    ]
    assert sum("joined" in line for line in world.events) == 2, "once each"


def test_a_follower_is_killed_on_request(world: FakeRun, tmp_path: Path) -> None:
    plan = replace(PLAN, rounds=1, role="follower")
    Run(plan, [FakePair("a")], tmp_path, world, Record(), lambda _: None).run()  # type: ignore[arg-type]
    assert [line.split()[1] for line in world.events if line.endswith(" 9")] == ["a2", "a1"]


def test_no_signal_is_sent_after_the_load(world: FakeRun, tmp_path: Path) -> None:
    """It would be reported as an outage of 0 ms."""

    class Slow(FakePair):
        def leader(self) -> str:
            world.sleep(PLAN.period_seconds)
            return super().leader()

    record = run(world, tmp_path, Slow("a"))
    assert record.outages == [] and "longer --period" in record.reasons["a"]


def test_gaps_are_those_of_the_period(world: FakeRun, tmp_path: Path) -> None:
    begins = 1000 + QUIET_TIME_SECONDS
    world.gaps = [[begins, begins + 0.4], [begins + 5.0, begins + 5.7]]
    record = run(world, tmp_path, FakePair("a"))
    assert [each.next_ms for each in record.outages][:2] == pytest.approx([400.0, 700.0])
    (line,) = table([FakePair("a")], record).lines
    assert line[:2] == ("a pair", "4")
    assert line[2].endswith("–700)") and line[3:] == ("700", "5")


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ({"status": 1}, "the load ended with status 1: last output"),
        ({"latencies": []}, "nothing was answered: refused"),
    ],
)
def test_a_failed_system_is_not_run_again(world: FakeRun, tmp_path: Path, fault: dict[str, Any], reason: str) -> None:
    vars(world).update(fault)
    record = run(world, tmp_path, FakePair("a"))
    assert record.reasons == {"a": f"round 1: {reason}"}
    assert world.events[-1] == "stop"
    (line,) = table([FakePair("a")], record).lines
    assert reason in line[0]


def test_no_leader_and_missing_systems(world: FakeRun, tmp_path: Path) -> None:
    record = run(world, tmp_path, FakePair("a", leaders="1"), FakePair("b", missing="install it"), FakePair("c"))
    assert record.reasons == {"a": "round 1: no member leads", "b": "install it"}
    assert {each.system for each in record.outages} == {"c"}


def test_the_command_writes_its_results(world: FakeRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(failovers.PEERS, "a", lambda: FakePair("a"))  # type: ignore[arg-type]
    monkeypatch.setitem(failovers.PEERS, "b", lambda: FakePair("b", missing="install it"))  # type: ignore[arg-type]
    monkeypatch.setattr("benchmarks.shared.measurement.Children", lambda logs: world)
    options = ["--peers", "a,b", "--rounds", "1", "--times", "2", "--signal", "TERM", "--out", str(tmp_path)]
    found = CliRunner().invoke(failovers.command, options, standalone_mode=False)
    assert found.return_value == 1, found.output
    assert "the leader receives SIGTERM every 5 s" in found.output
    assert json.loads((tmp_path / "failover.json").read_text())["samples"]["reasons"] == {"b": "install it"}
    assert "| a pair |" in (tmp_path / "failover.md").read_text()
    assert CliRunner().invoke(failovers.command, ["--peers", "x"]).exit_code == 2
