"""The model of a shard's handover has no bad schedule, needs each of its rules, and has a seeded bug for each."""

import tomllib
from pathlib import Path

import pytest

from tests.models.handover_model import RULES, SCENARIOS, Model, search


def test_each_rule_has_a_seeded_bug():
    bugs = tomllib.loads((Path(__file__).parents[1] / "mutants/bugs/migration.toml").read_text())["bug"]
    assert {f"migration-{name}" for name in RULES} <= {bug["name"] for bug in bugs}


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_each_rule_is_needed(rule):
    assert search(Model(SCENARIOS[RULES[rule]], rule))[1] is not None


@pytest.mark.long
@pytest.mark.parametrize("name", SCENARIOS)
def test_no_schedule_is_bad(name):
    assert search(Model(SCENARIOS[name]))[1] is None
