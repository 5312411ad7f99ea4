"""The order of a comparison, with simulated processes."""

import io
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest

from benchmarks.peers.measured_system import Missing, Peer
from benchmarks.shared import rounds
from benchmarks.shared.comparison_rows import Row
from benchmarks.shared.load_task_and_outcome import Outcome, Task
from benchmarks.shared.rounds import Plan, Record, Run
from tests.benchmarks.fake_processes import FakeChildren

PLAN = Plan((Row("put", 2), Row("get", 2)), 2, 1.0, 0.5, 10, 256)
GOOD = Outcome(1.0, 0.0, [5, 6]).as_line()


class Children(FakeChildren):
    """Loads print predefined outcomes."""

    def __init__(self) -> None:
        super().__init__()
        self.outputs: dict[str, str] = {}

    def start_with_output(self, name: str, command: list[str]) -> Any:
        self.events.append(" ".join(command))
        output = self.outputs.get(" ".join(command), GOOD)
        return SimpleNamespace(stdout=io.BytesIO(f"begin\nend\n{output}\n".encode()))

    def wait(self, name: str, seconds: float) -> int:
        return self.status

    def pids(self) -> dict[str, int]:
        return {"server": 1}


class FakePeer(Peer):
    title: ClassVar[str] = "a fake system"
    guarantee: ClassVar[str] = ""

    def __init__(self, letter: str, **options: Any) -> None:
        self.name = letter  # type: ignore[misc]
        self.missing = options.get("missing", "")
        self.stores_values = options.get("stores_values", True)  # type: ignore[misc]
        self.refused = options.get("refused", "")

    def prepare(self, directory: Path) -> str:
        if self.missing:
            raise Missing(self.missing)
        return "1.0"

    def start(self, children: Any, directory: Path) -> None:
        children.events.append(f"{self.name} start {directory.name}")

    def initialize(self, children: Any) -> None:
        children.events.append(f"{self.name} joined")

    def endpoints(self) -> tuple[str, ...]:
        return ()

    def load(self, task: Task) -> list[str]:
        return [self.name, task.kind]

    def unsupported(self, row: Row) -> str | None:
        return "no such thing" if row.kind == self.refused else None


@pytest.fixture(autouse=True)
def fake_measurements(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    ticks = iter(range(1000))
    monkeypatch.setattr(rounds, "busy_cores", lambda: 0.25)
    monkeypatch.setattr(rounds, "cpu_seconds_with_children", lambda _: float(next(ticks)))
    yield


def run(*peers: FakePeer, children: Children | None = None) -> tuple[list[str], Record]:
    children = children or Children()
    record = Record()
    Run(PLAN, peers, Path("servers"), children, record, lambda _: None).run()  # type: ignore[arg-type]
    return children.events, record


def test_systems_alternate_and_are_filled_once() -> None:
    events, record = run(FakePeer("a"), FakePeer("b"))
    first = [[f"{x} start {x}", f"{x} joined", f"{x} ready", f"{x} fill", f"{x} put", f"{x} get", "stop"] for x in "ab"]
    later = [[f"{x} start {x}", f"{x} ready", f"{x} put", f"{x} get", "stop"] for x in "ab"]
    assert events == [*first[0], *first[1], *later[0], *later[1]]
    assert [(each.system, each.row, each.round) for each in record.samples] == [
        (system, row, number) for number in range(2) for system in "ab" for row in ("put 2", "get 2")
    ]
    assert record.others == [0.25] * 4
    assert record.samples[0].server_cpu_us == {"server": 500_000.0}


def test_unsupported_rows_are_omitted() -> None:
    events, record = run(FakePeer("a", stores_values=False, refused="get"))
    assert "a fill" not in events
    assert "a get" not in events
    assert record.unsupported_rows == {("a", "get 2"): "no such thing"}
    assert record.reasons == {}


def test_missing_systems_are_reported_and_the_others_run() -> None:
    events, record = run(FakePeer("a", missing="install it"), FakePeer("b"))
    assert record.reasons == {"a": "install it"}
    assert {each.system for each in record.samples} == {"b"}
    assert not any(each.startswith("a ") for each in events)


@pytest.mark.parametrize(
    ("output", "why"),
    [
        ("nonsense", "not the outcome of a load"),
        (Outcome(1.0, 0.0, [], 3, "Unavailable: no leader").as_line(), "nothing was answered: Unavailable: no leader"),
    ],
)
def test_a_failed_system_is_stopped_and_the_others_run(output: str, why: str) -> None:
    children = Children()
    children.outputs["a get"] = output
    events, record = run(FakePeer("a"), FakePeer("b"), children=children)
    assert why in record.reasons["a"]
    assert record.reasons["a"].startswith("round 1: ")
    assert events.count("a start a") == 1
    assert events[events.index("a get") + 1] == "stop"
    assert [each.row for each in record.samples if each.system == "a"] == ["put 2"]
    assert len([each for each in record.samples if each.system == "b"]) == 4


def test_the_output_of_a_failed_load_is_reported() -> None:
    children = Children()
    children.status = 1
    _, record = run(FakePeer("a"), children=children)
    assert record.reasons["a"] == "round 1: the load ready ended with status 1: last output"


def test_servers_are_stopped_when_the_run_is_ended() -> None:
    class Ending(FakePeer):
        def start(self, children: Any, directory: Path) -> None:
            raise KeyboardInterrupt

    children = Children()
    with pytest.raises(KeyboardInterrupt):
        run(Ending("a"), children=children)
    assert children.events == ["stop"]
