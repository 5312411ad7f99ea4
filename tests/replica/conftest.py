"""Fixtures: groups of real members, closed when the test ends, and logged errors."""

import pytest
from twisted.logger import LogLevel, globalLogPublisher

from tests.replica.member_group import Group


@pytest.fixture
def make_group(tmp_path, knobs):
    groups = []

    def make(**facts):
        groups.append(Group(tmp_path / f"group-{len(groups)}", settings=knobs.member, **facts))
        return groups[-1]

    yield make
    for group in groups:
        group.close()


@pytest.fixture
def logged_lines():
    """Return the formats of the logged errors."""
    lines = []

    def observe(event):
        if event["log_level"] is LogLevel.error:
            lines.append(event["log_format"])

    globalLogPublisher.addObserver(observe)
    yield lines
    globalLogPublisher.removeObserver(observe)


@pytest.fixture
def events():
    """Return all logged events."""
    found = []
    globalLogPublisher.addObserver(found.append)
    yield found
    globalLogPublisher.removeObserver(found.append)
