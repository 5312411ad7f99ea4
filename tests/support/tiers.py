"""Decides which tests a call of pytest runs. tests/README.md describes the tiers."""

import re
import zlib
from argparse import ArgumentTypeError

import pytest

SEPARATE_MARKS = ("long", "shim", "hosts", "console", "bugs")
"""Tests with these marks have stages of their own in .ci/run."""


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
    """The pytest plugin that gives the mark ``slow`` to tests that start processes, and carries out ``--part``."""

    def __init__(self, config: pytest.Config) -> None:
        config.option.markexpr = config.option.markexpr or default_selection(config)
        self._config = config

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        for item in items:
            marks = {mark.name for mark in item.iter_markers()}
            if "process" in marks and not marks & {"quick", *SEPARATE_MARKS}:
                item.add_marker("slow")
        if self._config.option.part:
            part, parts = self._config.option.part
            # By a hash, so that a test stays in its part when others are added.
            items[:] = [item for item in items if zlib.crc32(item.name.encode()) % parts == part - 1]
