"""What the state machine of a full group refuses. Whole clusters are in scenarios/test_full_memory."""

import pytest

from tests.state_machine.scripted_groups import Group, History, append, put, put_steps
from twisted_kv.errors import GroupFull, by_name
from twisted_kv.state_machine.commands import Done, ErrorOutcome, SetFull
from twisted_kv.state_machine.keys.growth import from_reserve
from twisted_kv.state_machine.transactions import Step

FULL = SetFull(1, 1 << 30)


@pytest.fixture
def group():
    group = Group(1)
    group.configure(History(1).assign(1))
    group.open(0)
    return group


def test_a_retry_gets_the_result_of_the_first_attempt(group):
    [executed] = group.write(append("k", "v", 1))
    group.apply(FULL)
    [again, refused] = group.write(append("k", "v", 1), append("k", "w", 2))
    assert again == executed and isinstance(refused, ErrorOutcome)
    group.apply(SetFull())
    assert group.write(append("k", "w", 2)) == (refused,), "the client was told that this write has no effect"
    assert group.get("k") == Done("v")


def test_the_refusal_has_an_error_that_older_clients_know(group):
    group.apply(FULL)
    [refused] = group.write(put("k", "v", 1))
    assert refused.error == "Unavailable" and "limit of 1024 MiB" in refused.text
    assert type(by_name(refused.error, refused.text)) is GroupFull


@pytest.mark.parametrize("state", [FULL, SetFull()])
def test_the_state_is_stored(group, state):
    group.apply(FULL)
    group.checkpoint()
    group.apply(state)
    group.checkpoint()
    group.restart()
    assert isinstance(group.write(put("k", "v", 1))[0], ErrorOutcome) == (state is FULL)


@pytest.mark.parametrize(
    ("step", "uses_reserve"),
    [
        (Step("p", "lock/{a}/7", ""), True),
        (Step("p", "election/{a}/7", "me"), True),
        (Step("p", "queue/{a}/running/7", ""), True),
        (from_reserve(Step("p", "any", "")), True),
        (Step("p", "queue/{a}/value/7", ""), False),
        (Step("p", "lock/a", ""), False),
    ],
)
@pytest.mark.parametrize("has_reserve", [True, False])
def test_the_reserve_is_for_coordination(group, step, uses_reserve, has_reserve):
    group.apply(SetFull(1, 1 << 30, has_reserve))
    [outcome] = group.write(put_steps(step.key, (step,), 1))
    assert isinstance(outcome, Done) == (uses_reserve and has_reserve)
