"""Plans are complete: every fault exists, clusters can be built as required, and README.md lists all plans."""

import re
from pathlib import Path

import pytest

from twisted_kv.simulation.nemesis.nemesis import Nemesis
from twisted_kv.simulation.nemesis.plans import PLANS
from twisted_kv.simulation.runner import many_runs


@pytest.mark.parametrize("plan", PLANS.values(), ids=PLANS)
def test_every_fault_of_a_plan_exists(plan):
    for fault, weight in plan.faults.items():
        assert callable(getattr(Nemesis, fault))
        assert weight > 0


def test_every_fault_is_used_by_a_plan():
    other_methods = {"start", "calm", "on_elected", "reach_crash_point"}
    public = {name for name in dir(Nemesis) if not name.startswith("_")} - other_methods
    assert public == {fault for plan in PLANS.values() for fault in plan.faults}


def test_the_readme_lists_every_plan():
    page = Path(__file__).with_name("README.md").read_text().partition("## `twisted-kv explore`")[0]
    assert sorted(re.findall(r"^\| `([\w-]+)` \|", page, re.MULTILINE)) == sorted(many_runs.NAMED_PLANS)


def test_only_plans_without_faults_are_gentle():
    assert [name for name, plan in PLANS.items() if plan.has_no_faults] == ["calm", "churn", "crossings"]


@pytest.mark.parametrize("plan", PLANS.values(), ids=PLANS)
def test_groups_change_addresses_only_in_plans_without_churn(plan):
    """Groups that still fetch shards from a group that has left would not find its new addresses."""
    assert plan.churn_seconds is None or "change_addresses" not in plan.faults


@pytest.mark.parametrize("plan", PLANS.values(), ids=PLANS)
def test_plans_have_at_least_one_of_everything(plan):
    shape = plan.shape
    for counts in (shape.controllers, shape.groups, shape.members, shape.administrators, shape.log_bytes_max):
        assert counts
        assert min(counts) >= 1
    assert not shape.one_process or shape.members == shape.controllers == (1,)
