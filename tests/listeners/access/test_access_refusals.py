"""Number of refusals by role and reason."""

import pytest

from twisted_kv.listeners.access.refusals import REASONS, ROLES, UNAUTHENTICATED, RefusalCounters
from twisted_kv.listeners.access.roles import CallerRole


def test_counts_grow() -> None:
    counters = RefusalCounters()
    assert counters.refused == {}
    for _ in range(2):
        counters.count("user", "rights")
    counters.count(UNAUTHENTICATED, "login")
    assert counters.refused == {("user", "rights"): 2, (UNAUTHENTICATED, "login"): 1}


def test_only_known_roles_and_reasons_are_counted() -> None:
    """Roles and reasons are labels of a metric: a name that a client chose must not become one."""
    assert {*ROLES} == {UNAUTHENTICATED, *(role.name.lower() for role in CallerRole)}
    for role, reason in (("bob", REASONS[0]), (UNAUTHENTICATED, "bob")):
        with pytest.raises(AssertionError):
            RefusalCounters().count(role, reason)
