"""Decides which tests a call of pytest runs. CONTRIBUTING.md describes the tiers.

A test is slow if it starts processes, or if durations.tsv lists it. ``pytest --record-durations`` writes that file. It
names modules without their folders, so a module can be moved.
"""

from __future__ import annotations

import re
import zlib
from argparse import ArgumentTypeError
from collections import defaultdict
from pathlib import Path

import pytest

DURATIONS = Path(__file__).parents[1] / "durations.tsv"
QUICK_SECONDS = 0.2
"""A test function is slow if all its cases together take longer."""
SEPARATE_MARKS = ("long", "shim", "hosts", "console", "bugs")
"""Tests with these marks have stages of their own in .ci/run."""


def function_of(test_id: str) -> str:
    """Return the module and the function of a test, without folder and parameters."""
    return test_id.partition("[")[0].rpartition("/")[2]


def read_durations() -> dict[str, float]:
    words = DURATIONS.read_text().split()
    return dict(zip(words[::2], map(float, words[1::2]), strict=True))


def parse_part(text: str) -> tuple[int, int]:
    """Return K and N of ``--part K/N``."""
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise ArgumentTypeError(f"{text!r} is not K/N with K from 1 to N, such as 2/10")
    return int(found[1]), int(found[2])


def default_selection(config: pytest.Config) -> str:
    """Return the expression of marks for a call without ``-m``: the more exact the arguments, the more is run."""
    if all("::" in argument for argument in config.args):
        return ""
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    return " and ".join(f"not {mark}" for mark in (SEPARATE_MARKS if has_paths else ("slow", *SEPARATE_MARKS)))


class Tiers:
    """The pytest plugin that sets the mark ``slow``, and carries out ``--part`` and ``--record-durations``."""

    def __init__(self, config: pytest.Config) -> None:
        config.option.markexpr = config.option.markexpr or default_selection(config)
        self._config = config
        self._measured: dict[str, float] = defaultdict(float)

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        listed = read_durations()
        for item in items:
            marks = {mark.name for mark in item.iter_markers()}
            if ("process" in marks or function_of(item.nodeid) in listed) and not marks & {"quick", *SEPARATE_MARKS}:
                item.add_marker("slow")
        if self._config.option.part:
            part, parts = self._config.option.part
            # By a hash, so that a test stays in its part when others are added.
            items[:] = [item for item in items if zlib.crc32(item.name.encode()) % parts == part - 1]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        # Fixtures do not count: the first test of a module would be charged for those that all its tests share.
        if report.when == "call" and not any(mark in report.keywords for mark in ("process", *SEPARATE_MARKS)):
            self._measured[function_of(report.nodeid)] += report.duration

    def pytest_sessionfinish(self) -> None:
        if self._config.option.record_durations and not hasattr(self._config, "workerinput"):
            # Tests that were not run keep their lines.
            known = read_durations() | self._measured
            slow = {name: seconds for name, seconds in known.items() if seconds >= QUICK_SECONDS}
            DURATIONS.write_text("".join(f"{name}\t{seconds:.1f}\n" for name, seconds in sorted(slow.items())))
