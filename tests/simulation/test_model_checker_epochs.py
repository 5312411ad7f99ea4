"""The model checker changes the voters, and finds nodes that break the rules of epochs and of groups of two."""

import time

import pytest

from twisted_kv.simulation.cores.model_checker import model as model_module
from twisted_kv.simulation.cores.model_checker.core_adapters import CORE_ADAPTERS, RaftAdapter
from twisted_kv.simulation.cores.model_checker.engine import exhaust, explore
from twisted_kv.simulation.cores.model_checker.epochs import EpochRunner, Later
from twisted_kv.simulation.cores.model_checker.model import ClusterModel, ModelStep
from twisted_kv.simulation.cores.model_checker.run import PLANS

pytestmark = pytest.mark.pure


@pytest.mark.parametrize("core", CORE_ADAPTERS)
@pytest.mark.parametrize(
    "change", [pytest.param("additions", marks=pytest.mark.slow), pytest.param("removals", marks=pytest.mark.long)]
)
def test_every_order_of_events_with_one_election(core: str, change: str) -> None:
    search = exhaust(ClusterModel(CORE_ADAPTERS[core], {"elections": 1, change: 1}), clock=time.process_time)
    assert search.exhausted and search.path is None


@pytest.mark.long
@pytest.mark.parametrize("core", CORE_ADAPTERS)
def test_a_node_leads_after_the_change(core: str) -> None:
    """So the second epoch really takes place."""
    model = ClusterModel(CORE_ADAPTERS[core], {"elections": 2, "additions": 1})

    def is_led(state: bytes) -> bool:
        begun = [node.disk.membership is not None for node in model.nodes(state)]
        return any(view.is_leader and later for view, later in zip(model.views(state), begun, strict=True))

    search = explore(model, clock=time.process_time, goal=is_led)
    assert search.path is not None and search.path.text == ""


@pytest.mark.slow
@pytest.mark.parametrize("core", CORE_ADAPTERS)
def test_a_wiped_node_votes_again_in_the_plan_of_replacements(core: str) -> None:
    """So it covers both changes of the voters, and the election after each."""
    model = ClusterModel(CORE_ADAPTERS[core], PLANS["replacements"])
    state = model.initial()
    for event in ("campaign", "wipe", "remove", "campaign", "copy", "add", "campaign"):
        state = settled(model, next(after for step, after in unheld_steps(model, state) if step.event[0] == event))
    records = [node.disk.membership.members for node in model.nodes(state)]
    assert [(len(members.voters), members.epoch) for members in records] == [(3, 2)] * 3
    assert model.views(state)[0].is_leader and len({view.commit for view in model.views(state)}) == 1


def unheld_steps(model: ClusterModel, state: bytes) -> list[tuple[ModelStep, bytes]]:
    return [(step, after) for step, after in model.steps(state) if not step.held]


def settled(model: ClusterModel, state: bytes) -> bytes:
    """Return the state after all messages have arrived."""
    seen = {state}
    while True:
        arrivals = [after for step, after in unheld_steps(model, state) if step.event[0] in ("step", "follow")]
        found = [after for after in arrivals if after not in seen]
        if not found:
            return state
        seen.add(state := found[0])


@pytest.mark.long
def test_a_node_that_accepts_messages_of_the_other_epoch_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their majorities are others."""

    class Mixing(EpochRunner):
        def is_obsolete(self, message, receiver):  # type: ignore[no-untyped-def]
            return False

        def _apply_event(self, event):  # type: ignore[no-untyped-def]
            kind, *rest = event
            if kind in ("step", "late") and hasattr(rest[0], "sender"):
                message = rest[0].message if isinstance(rest[0], Later) else rest[0]
                event = kind, Later(message, self._record(self._disk).members.epoch)
            super()._apply_event(event)

    monkeypatch.setattr(model_module, "EpochRunner", Mixing)
    search = exhaust(ClusterModel(RaftAdapter(), {"elections": 2, "additions": 1}), clock=time.process_time)
    assert search.path is not None and search.path.text.startswith("committed never lost: ")
    assert any("in epoch" in step for step in search.path.descriptions)


@pytest.mark.slow
@pytest.mark.parametrize("core", CORE_ADAPTERS)
def test_every_order_of_events_when_both_servers_of_two_leave(core: str) -> None:
    budgets = {"elections": 1, "proposals": 1, "departures": 2}
    search = exhaust(ClusterModel(CORE_ADAPTERS[core], budgets), clock=time.process_time)
    assert search.exhausted and search.path is None


@pytest.mark.slow
@pytest.mark.parametrize("core", CORE_ADAPTERS)
def test_a_decision_that_is_given_twice_is_found(core: str, monkeypatch: pytest.MonkeyPatch) -> None:
    class Twice(EpochRunner):
        def shared_events(self, node, nodes):  # type: ignore[no-untyped-def]
            return super().shared_events(node, [node])

    monkeypatch.setattr(model_module, "EpochRunner", Twice)
    search = exhaust(ClusterModel(CORE_ADAPTERS[core], {"elections": 2, "departures": 2}), clock=time.process_time)
    assert search.path is not None and sum("end its epoch alone" in step for step in search.path.descriptions) == 2


def test_limits_that_cannot_be_combined_are_refused() -> None:
    with pytest.raises(ValueError, match="compactions: there can be none while the voters change"):
        ClusterModel(RaftAdapter(), {"removals": 1, "compactions": 1})
