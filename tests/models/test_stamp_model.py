"""The model of stamps has no bad schedule, and needs each of its rules."""

import tomllib
from pathlib import Path

import pytest

from tests.models.stamp_model import RULES, search


def test_each_rule_has_a_seeded_bug():
    bugs = tomllib.loads((Path(__file__).parents[1] / "mutants/bugs/archive.toml").read_text())["bug"]
    assert {f"archive-{name}" for name in RULES} <= {bug["name"] for bug in bugs}


@pytest.mark.slow
@pytest.mark.parametrize("name", RULES)
def test_each_rule_is_needed(name):
    assert search(name)[1] is not None


@pytest.mark.long
def test_no_schedule_is_bad():
    assert search()[1] is None
