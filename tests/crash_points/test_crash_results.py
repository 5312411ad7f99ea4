"""A hunt continues with stored results only for the same program and options."""

from collections import Counter

import pytest

from tests.crash_points import crash_results
from tests.crash_points.crash_points import Failures, Points
from tests.crash_points.crash_recording import Call
from tests.crash_points.crash_results import Results

OPTIONS = {"seed": 0, "every": 1}
POINTS = Points("votes", writes=3, refused=Counter({"why": 2}), violations=[("text", "votes --point 3")])
FAILURES = Failures("votes", {"write EIO": Counter({"stopped": 4})}, runs=4, states=9)


@pytest.fixture
def file(tmp_path):
    results = Results(tmp_path / "results.jsonl", OPTIONS)
    results.add(("votes", None), POINTS)
    results.add(("votes", Call.WRITE), FAILURES)
    return tmp_path / "results.jsonl"


def test_results_are_read_back(file):
    found = Results(file, dict(OPTIONS)).found
    assert found == {("votes", None): POINTS, ("votes", Call.WRITE): FAILURES}
    assert isinstance(found["votes", Call.WRITE].ended["write EIO"], Counter)


def test_results_of_other_options_are_ignored(file):
    assert not Results(file, OPTIONS | {"seed": 1}).found


def test_results_of_another_program_are_ignored(file, monkeypatch):
    monkeypatch.setattr(crash_results, "program_digest", lambda: "another")
    assert not Results(file, OPTIONS).found


def test_an_incomplete_line_is_removed(file):
    complete = file.read_text()
    file.write_text(complete[:-10])
    results = Results(file, OPTIONS)
    assert set(results.found) == {("votes", None)}
    results.add(("votes", Call.WRITE), FAILURES)
    assert file.read_text() == complete
