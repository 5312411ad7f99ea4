"""The descriptions of both consensus cores are complete."""

import inspect
import re
import sys

import pytest

from twisted_kv.simulation.checkers.checkers import CHECKERS
from twisted_kv.simulation.checkers.core_kinds import MESSAGE_PURPOSES, DurableState
from twisted_kv.simulation.cluster.member_factory import CORE_KINDS


@pytest.mark.parametrize("kind", CORE_KINDS.values(), ids=CORE_KINDS)
def test_each_core_has_messages_for_all_purposes_and_checkers_for_all_invariants(kind):
    assert set(kind.messages) == set(MESSAGE_PURPOSES)
    assert all(kind.messages.values())
    rules = re.findall(
        r'InvariantViolated\(\s*"([^"]+)"', inspect.getsource(sys.modules[kind.make_invariants.__module__])
    )
    assert set(rules) == set(kind.checkers)
    assert set(kind.checkers.values()) <= set(CHECKERS)


def test_durable_state_as_text():
    assert str(DurableState(3, 2, 7, 1, {7})) == "term 3, a vote for 2 and entries up to 7"
