"""The cost table covers every public call, no cost has grown, and a seeded increase is detected."""

import re
from pathlib import Path
from typing import Any

import pytest

from tests.costs import run
from tests.costs.calls import ROWS, SHORT_ROWS
from twisted_kv.client.clerk import Clerk

API = Path(__file__).parents[2] / "docs" / "reference" / "autodoc.inc"
ADVICE = "if this is intended, run `python -m tests.costs.run --update`"
LONG_ROWS = [row for row in ROWS if row not in SHORT_ROWS]


def test_each_public_call_has_a_row() -> None:
    (listed,) = re.findall(r"autoclass:: twisted_kv\.Clerk\n +:members: (.*)", API.read_text())
    assert {*listed.split(", ")} - {row.name.partition(":")[0] for row in ROWS} == set()


def test_the_table_has_each_row_for_each_number_of_groups() -> None:
    table = run.read_table()
    assert [*table] == [(row.name, groups) for row in ROWS for groups in run.GROUPS], ADVICE
    assert run.format_table(table) == run.TABLE.read_text()


@pytest.mark.pure
@pytest.mark.parametrize(
    ("groups", "rows"),
    [
        pytest.param(1, ROWS, marks=pytest.mark.slow, id="1"),
        pytest.param(4, SHORT_ROWS, marks=pytest.mark.slow, id="4"),
        pytest.param(16, SHORT_ROWS, marks=pytest.mark.slow, id="16"),
        pytest.param(4, LONG_ROWS, marks=pytest.mark.long, id="4, long rows"),
        pytest.param(16, LONG_ROWS, marks=pytest.mark.long, id="16, long rows"),
        pytest.param(64, ROWS, marks=pytest.mark.long, id="64"),
    ],
)
def test_no_cost_has_grown(groups: int, rows: Any) -> None:
    assert run.differences(run.read_table(), run.measure(groups, rows)) == [], ADVICE


@pytest.mark.slow
@pytest.mark.pure
def test_seeded_increases_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    get = Clerk.get
    monkeypatch.setattr(Clerk, "entry", lambda clerk, key: get(clerk, key).addCallback(lambda _: get(clerk, "absent")))
    monkeypatch.setattr(Clerk, "exists", lambda clerk, key: get(clerk, key))
    monkeypatch.setattr(Clerk, "get", lambda clerk, key: clerk.put(key, "x" * 100))
    rows = [row for row in ROWS if row.name in ("get", "entry", "exists", "put")]
    found = "\n".join(run.differences(run.read_table(), run.measure(1, rows)))
    assert "get, 1 groups: entries 0 -> 1" in found
    assert "entry, 1 groups: round_trips 2 -> 4" in found and "entry, 1 groups: requests 1 -> 2" in found
    assert "exists, 1 groups: bytes" in found
    assert "put" not in found
