import json
import re
from pathlib import Path

import pytest

from benchmarks.shared.load_task_and_outcome import Outcome, Task

GO = Path(__file__).resolve().parent.parent.parent / "benchmarks" / "loads" / "etcd" / "main.go"


def test_tasks_and_outcomes_are_read_back() -> None:
    task = Task(("a", "b"), "put", clients=3, connections=2, seconds=1.5, keys=7, seed=4)
    assert Task.from_argument(task.as_argument()) == task
    outcome = Outcome(1.0, 0.5, [1, 2], 1, "no")
    assert Outcome.from_line(outcome.as_line()) == outcome


@pytest.mark.parametrize("line", ["", "end", "[]", '{"seconds": 1}', '{"seconds": 1, "odd": 2}', "{"])
def test_invalid_outcomes(line: str) -> None:
    with pytest.raises(ValueError, match="not the outcome of a load"):
        Outcome.from_line(line)


def test_the_load_in_go_has_the_same_fields() -> None:
    """Its source is compared, because it is built only where Go is installed."""
    source = GO.read_text()
    task, outcome = (
        re.search(rf"^type {name} struct {{(.*?)^}}", source, re.DOTALL | re.M) for name in ("task", "outcome")
    )
    assert task is not None
    assert outcome is not None
    assert set(re.findall(r'json:"(\w+)"', task[1])) == set(json.loads(Task((), "put").as_argument()))
    assert set(re.findall(r'json:"(\w+)"', outcome[1])) == set(json.loads(Outcome(0, 0, []).as_line()))
