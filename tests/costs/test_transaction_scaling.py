"""Transactions on two random keys get faster with more groups, if each server has the same processor."""

from functools import cache

import pytest

from tests.costs.slow_servers import Load, run_load

pytestmark = pytest.mark.long
CALLERS_PER_GROUP = 64


@cache
def rate_of(groups, clerks, hot_share=0.0):
    load = Load(groups=groups, clerks=clerks, callers=CALLERS_PER_GROUP * groups, seconds=2, hot_share=hot_share)
    result = run_load(load)
    assert not result.errors and not result.wrong_accounts
    return result.rate


@pytest.mark.parametrize("clerks", [1, 100])
@pytest.mark.parametrize("groups", [8, 16])
def test_twice_as_many_groups_commit_more_transactions(groups, clerks):
    assert rate_of(groups, clerks) > 1.25 * rate_of(groups // 2, clerks)


def test_a_key_that_is_hot_only_across_many_clerks_does_not_collapse_the_throughput():
    """Each Clerk uses the key too rarely to notice that it is hot."""
    assert rate_of(8, 100, hot_share=0.05) > 0.5 * rate_of(8, 100)
