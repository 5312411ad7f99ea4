"""Tests pass settings and use public attributes (tests/README.md), because other ways obstruct every redesign."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PATCHED_CONSTANT = r'''(patch\.object|setattr|patch)\(\s*[^\n]*[".]_?[A-Z][A-Z_0-9]{3,}"'''
ASSIGNED_CONSTANT = r"^ *[a-z_.]+\._?[A-Z][A-Z_0-9]{3,} = "
PRIVATE_ATTRIBUTE = r"^.*(?<!self)(?<!cls)\._(?!(?:replace|asdict|fields|make)\b)[a-z]"
"""The exceptions are the public methods of a NamedTuple."""


def find(folder, pattern):
    texts = {file: file.read_text(encoding="utf-8") for file in sorted((ROOT / folder).rglob("*.py"))}
    return [
        f"{file.relative_to(ROOT)}: {match[0].strip()}"
        for file, text in texts.items()
        for match in re.finditer(pattern, text, re.MULTILINE)
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("folder", "pattern", "count_max"),
    [
        pytest.param("tests", PATCHED_CONSTANT, 29, id="patched constants"),
        pytest.param("tests", ASSIGNED_CONSTANT, 6, id="assigned constants"),
        pytest.param("tests", PRIVATE_ATTRIBUTE, 580, id="private attributes"),
        pytest.param("twisted_kv", f"{PATCHED_CONSTANT}|{ASSIGNED_CONSTANT}", 0, id="constants in the package"),
    ],
)
def test_coupling_to_the_implementation_does_not_grow(folder, pattern, count_max):
    """Lower a limit when you remove such lines. Do not raise it."""
    found = find(folder, pattern)
    assert len(found) <= count_max, "\n".join(found)
