"""The model of batched commit has no bad schedule, and needs each of its rules."""

import tomllib
from pathlib import Path

import pytest

from tests.models.batch_commit_model import QUICK, RULES, SCENARIOS, BatchModel
from tests.models.two_phase_commit_model import search


def test_each_rule_has_a_seeded_bug():
    bugs = tomllib.loads((Path(__file__).parents[1] / "mutants/bugs/batches.toml").read_text())["bug"]
    assert {f"batches-{name}" for name in RULES} <= {bug["name"] for bug in bugs}


@pytest.mark.slow
@pytest.mark.parametrize("name", RULES)
def test_each_rule_is_needed(name):
    assert search(BatchModel(SCENARIOS[RULES[name][0]], name))[1] is not None


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.slow if name in QUICK else pytest.mark.long) for name in SCENARIOS]
)
def test_no_schedule_is_bad(name):
    assert search(BatchModel(SCENARIOS[name]))[1] is None
