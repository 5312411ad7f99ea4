"""The reaction of a node to an event is computed once, and events without effect are left out."""

import pytest

from twisted_kv.simulation.cores.model_checker.core_adapters import CORE_ADAPTERS, Disk
from twisted_kv.simulation.cores.model_checker.reactions import NodeReactions

pytestmark = pytest.mark.pure


@pytest.mark.parametrize("core", CORE_ADAPTERS)
def test_a_reaction_is_computed_once(core, monkeypatch):
    reactions = NodeReactions(CORE_ADAPTERS[core], frozenset({1, 2, 3}))
    node = reactions._nodes[reactions._event_runner.start(1, Disk())]
    campaign, crash = reactions._events["elapse", "timeout"], reactions._events["crash", False]
    outcome = reactions._react(node, campaign, False)
    assert outcome.node != node and len(outcome.messages) == 2
    assert reactions._react(node, crash, False) is None
    monkeypatch.setattr(reactions, "_event_runner", None)
    assert reactions._react(node, campaign, False) is outcome
