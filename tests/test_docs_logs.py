"""docs/reference/logs.md lists every event that a server logs, with its level and fields."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).resolve().parent.parent
DOCUMENT = (ROOT / "docs" / "reference" / "logs.md").read_text()
MEMBER = frozenset({"kind", "gid", "node"})
"""The fields for which ``*member*`` stands in the document."""
LEVELS = ("debug", "info", "warn", "error", "failure", "critical")
LOGGERS = re.compile(r"(^|\.)(_?log|_events|\w*logger|Logger\(.*\))$")
ELSEWHERE = ("simulation", "cli", "adapters")
"""Packages that are not part of a server."""


class Call(NamedTuple):
    """A call of a logger in the source."""

    place: str
    level: str
    event: str | None
    fields: frozenset[str]
    has_member_fields: bool


@pytest.fixture(scope="module")
def calls() -> list[Call]:
    return list(calls_in_source())


def calls_in_source() -> Iterator[Call]:
    for path in sorted((ROOT / "twisted_kv").rglob("*.py")):
        if path.relative_to(ROOT / "twisted_kv").parts[0] in ELSEWHERE or path.name == "rate_limited_log.py":
            continue
        for node in ast.walk(ast.parse(path.read_text())):
            if (
                isinstance(node, ast.Call)
                and isinstance(node.func, ast.Attribute)
                and node.func.attr in LEVELS
                and LOGGERS.search(ast.unparse(node.func.value))
            ):
                named = {keyword.arg: keyword.value for keyword in node.keywords}
                event = named.get("event")
                yield Call(
                    f"{path.name}:{node.lineno}",
                    "critical" if node.func.attr == "failure" else node.func.attr,
                    event.value if isinstance(event, ast.Constant) else None,
                    frozenset(name for name in named if name is not None) - {"event"},
                    None in named,
                )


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


def test_something_was_found(calls: list[Call]) -> None:
    assert len(calls) > 40


def test_everything_logged_is_an_event_with_a_stable_name(calls: list[Call]) -> None:
    for call in calls:
        assert call.event is not None and re.fullmatch(r"[a-z]+(_[a-z]+)*", call.event), call.place


def test_every_event_is_documented_with_its_fields(calls: list[Call]) -> None:
    for call in calls:
        assert call.event in ROWS, call.place
        level, fields = ROWS[call.event]
        assert call.level.replace("warn", "warning") in level, call.event
        of_member = MEMBER if call.has_member_fields else frozenset()
        assert fields == call.fields | of_member, call.event


def test_the_document_explains_the_fields_of_a_member() -> None:
    [listed] = re.findall(r"^\*member\* .*stands for the fields (.*)$", DOCUMENT, re.MULTILINE)
    assert frozenset(re.findall(r"`(\w+)`", listed)) == MEMBER


def test_every_documented_event_exists(calls: list[Call]) -> None:
    assert ROWS.keys() == {call.event for call in calls}


def test_one_name_is_one_event(calls: list[Call]) -> None:
    """Two calls with one name differ only in their text."""
    known: dict[str | None, frozenset[str]] = {}
    for call in calls:
        assert known.setdefault(call.event, call.fields) == call.fields, call.place


def test_no_key_and_no_value_is_logged(calls: list[Call]) -> None:
    """Hazard S12."""
    assert not {field for call in calls for field in call.fields} & {
        "key",
        "value",
        "keys",
        "values",
        "body",
        "command",
    }
