"""The model of two-phase commit has no bad schedule, needs each of its rules, and has a seeded bug for each."""

import tomllib
from pathlib import Path

import pytest

from tests.models.two_phase_commit_model import RULES, SCENARIOS, Model, search


def test_each_rule_has_a_seeded_bug():
    bugs = tomllib.loads((Path(__file__).parents[1] / "mutants/bugs/transactions.toml").read_text())["bug"]
    assert {f"transactions-{name}" for name in RULES} <= {bug["name"] for bug in bugs}


@pytest.mark.long
def test_each_rule_is_needed():
    assert [name for name, (scenario, _) in RULES.items() if not search(Model(SCENARIOS[scenario], name))[1]] == []


@pytest.mark.long
@pytest.mark.parametrize("name", SCENARIOS)
def test_no_schedule_is_bad(name):
    assert search(Model(SCENARIOS[name]))[1] is None
