"""docs/reference/logs.md lists every event that a server logs, with its level and fields."""

import re
import runpy
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[2]
DOCUMENT = (ROOT / "docs" / "reference" / "logs.md").read_text()
MEMBER = frozenset({"kind", "gid", "node"})
"""The fields for which ``*member*`` stands in the document."""
GENERATOR = runpy.run_path(str(ROOT / "docs" / "generate.py"))


@pytest.fixture(scope="module")
def calls() -> list[Any]:
    return list(GENERATOR["log_calls"]())


def fields_in(text: str) -> frozenset[str]:
    """Return the fields that a cell or a pair of parentheses lists."""
    return frozenset(re.findall(r"`(\w+)`", text)) | (MEMBER if "*member*" in text else frozenset())


TABLE, _, LISTS = DOCUMENT.partition("## Other events\n")
ROWS = {
    event: (level.strip(), fields_in(fields))
    for events, level, fields in re.findall(r"^\| ((?:`\w+` )+)\|([^|]*)\|([^|]*)\|", TABLE, re.MULTILINE)
    for event in re.findall(r"\w+", events)
} | {
    event: (level, fields_in(fields))
    for level, events in re.findall(r"^- \*\*(\w+):\*\*(.+?\.)$", LISTS, re.MULTILINE | re.DOTALL)
    for event, fields in re.findall(r"`(\w+)`(?: \(([^)]*)\))?[,.]", events)
}


def test_something_was_found(calls: list[Any]) -> None:
    assert len(calls) > 40


def test_everything_logged_is_an_event_with_a_stable_name(calls: list[Any]) -> None:
    for call in calls:
        assert call.event is not None and re.fullmatch(r"[a-z]+(_[a-z]+)*", call.event), call.place


def test_every_event_is_documented_with_its_fields(calls: list[Any]) -> None:
    for call in calls:
        assert call.event in ROWS, call.place
        level, fields = ROWS[call.event]
        assert call.level in level, call.event
        of_member = MEMBER if call.has_member_fields else frozenset()
        assert fields == {*call.fields, *of_member}, call.event


def test_the_document_explains_the_fields_of_a_member() -> None:
    [listed] = re.findall(r"^\*member\* .*stands for the fields (.*)$", DOCUMENT, re.MULTILINE)
    assert frozenset(re.findall(r"`(\w+)`", listed)) == MEMBER


def test_every_documented_event_exists(calls: list[Any]) -> None:
    assert ROWS.keys() == {call.event for call in calls}


def test_one_name_is_one_event(calls: list[Any]) -> None:
    """Two calls with one name differ only in their text."""
    known: dict[str | None, set[str]] = {}
    for call in calls:
        assert known.setdefault(call.event, {*call.fields}) == {*call.fields}, call.place


def test_no_key_and_no_value_is_logged(calls: list[Any]) -> None:
    """Hazard S12."""
    assert not {field for call in calls for field in call.fields} & {
        "key",
        "value",
        "keys",
        "values",
        "body",
        "command",
    }
