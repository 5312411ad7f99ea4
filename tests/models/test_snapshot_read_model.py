"""The model of reads across groups has no bad schedule, needs each of its rules, and has a seeded bug for each."""

import tomllib
from pathlib import Path

import pytest

from tests.models.snapshot_read_model import RULES, search


def test_each_rule_has_a_seeded_bug():
    bugs = tomllib.loads((Path(__file__).parents[1] / "mutants/bugs/reads.toml").read_text())["bug"]
    assert {f"reads-{name}" for name in RULES} <= {bug["name"] for bug in bugs}


@pytest.mark.long
@pytest.mark.parametrize("rule", RULES)
def test_each_rule_is_needed(rule):
    assert search(rule)[2]


@pytest.mark.long
def test_no_schedule_is_bad():
    _, finished, schedule = search()
    assert finished and schedule is None
