"""Keys with a time to live: none is deleted early, also after a restart or a move of its shard."""

from sys import getsizeof

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.state_machine.group_examples import K0, K1, serving_both
from tests.state_machine.scripted_groups import VALUE_BYTES_MAX, Group, History, append, put, put_steps, put_ttl, settle
from tests.support.request_checks import check_whole
from twisted_kv.common.entry import Entry
from twisted_kv.simulation.checkers.model_keys import ModelKeys
from twisted_kv.state_machine.commands import AdvanceClock, Done, ErrorOutcome, Read
from twisted_kv.state_machine.keys.expiry import ExpiryTable
from twisted_kv.state_machine.settings import MACHINE_SETTINGS
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import Step


def ready() -> tuple[History, dict[int, Group]]:
    """Return a history and groups, of which group 1 serves both shards with one key each, whose sequence is 1."""
    history, groups = serving_both()
    return history, groups


def ttl(group: Group, key: str = K0) -> float | None:
    """Return the time to live of a key that exists."""
    (found,) = group.machine.query(Read((key,), entries=True))
    assert isinstance(found.value, Entry)
    return found.value.ttl


def test_the_time_to_live_begins_after_the_put() -> None:
    _, groups = ready()
    group = groups[1]
    assert group.machine.next_deadline() is None
    assert isinstance(group.write(put_ttl(K0, "a", 1000, 2))[0], Done)
    assert (ttl(group), group.machine.next_deadline()) == (1.0, 0)
    assert group.apply(AdvanceClock(0, 5000)) == Done(True)
    assert (ttl(group), group.machine.next_deadline()) == (1.0, 6000)
    group.checkpoint()
    assert group.apply(AdvanceClock(5000, 5999)) == Done(True)
    assert ttl(group) == 0.001
    group.restart()
    assert group.apply(AdvanceClock(5000, 9000)) == Done(False), "another leader has advanced the clock already"
    assert ttl(group) == 0.001
    assert group.apply(AdvanceClock(5999, 6000)) == Done(True)
    assert group.get(K0) == Done(None)
    assert group.get(K1) == Done("v")
    assert group.machine.next_deadline() is None
    group.checkpoint()
    group.restart()


def test_a_put_replaces_the_time_to_live_and_an_append_keeps_it() -> None:
    _, groups = ready()
    group = groups[1]
    group.write(put_ttl(K0, "a", 1000, 2))
    group.apply(AdvanceClock(0, 100))
    group.write(append(K0, "b", 3, floor=3))
    assert ttl(group) == 1.0
    group.apply(AdvanceClock(100, 600))
    group.write(put_ttl(K0, "c", 2000, 4))
    assert ttl(group) == 2.0
    group.apply(AdvanceClock(600, 1100))
    assert ttl(group) == 2.0
    group.write(put(K0, "d", 5, floor=5))
    assert ttl(group) is None
    assert group.machine.next_deadline() is None
    group.apply(AdvanceClock(1100, 10_000))
    assert group.get(K0) == Done("d")


def test_a_large_number_of_keys_expires_in_parts() -> None:
    _, groups = ready()
    group = groups[1]
    for sequence, first in enumerate(range(0, MACHINE_SETTINGS.replicated.expired_keys + 1, 1000), 2):
        steps = tuple(Step("p", f"{{{K0}}}{number}", "x", None, 10) for number in range(first, first + 1000))
        group.write(put_steps(f"{{{K0}}}", steps, sequence))
    group.apply(AdvanceClock(0, 1))
    count = sum(shard["keys"] for shard in group.machine.shards_status())
    group.apply(AdvanceClock(1, 100))
    assert (
        sum(shard["keys"] for shard in group.machine.shards_status())
        == count - MACHINE_SETTINGS.replicated.expired_keys
    )
    deadline = group.machine.next_deadline()
    assert deadline is not None and deadline <= 100
    group.apply(AdvanceClock(100, 100))
    assert sum(shard["keys"] for shard in group.machine.shards_status()) == 2


def test_times_to_live_move_with_the_shard() -> None:
    """The time of the move does not count, since no clock counts it."""
    history, groups = ready()
    groups[1].write(put_ttl(K0, "a", 1000, 2))
    groups[1].apply(AdvanceClock(0, 7000))
    groups[1].apply(AdvanceClock(7000, 7400))
    history.assign(2, 1)
    settle(groups, history)
    groups[2].checkpoint()
    groups[2].restart()
    assert (ttl(groups[2]), groups[2].machine.next_deadline()) == (0.6, 0)
    groups[2].apply(AdvanceClock(0, 90_000))
    assert ttl(groups[2]) == 0.6
    groups[2].apply(AdvanceClock(90_000, 90_599))
    assert groups[2].get(K0) == Done("a")
    groups[2].apply(AdvanceClock(90_599, 90_600))
    assert groups[2].get(K0) == Done(None)


def test_the_clock_of_a_shard_may_arrive_before_its_keys() -> None:
    source, copy, stored = ExpiryTable(), ExpiryTable(), ExpiryTable()
    source.set("a", 1000)
    finish(source.advance(500))
    finish(source.advance(900))
    for name in source.names():
        copy.install({name: source.row_value(name)})
        stored.load(copy.take_changes())
    assert stored.digest() == copy.digest() == source.digest()
    assert stored.remaining_ms("a") == 600


def test_a_time_to_live_that_begins_again_needs_no_more_memory() -> None:
    """Sessions that are used all day would need as many entries as uses."""
    table = ExpiryTable()
    for now in range(0, 100_000, 100):
        table.set("session", 1_000_000)
        table.set("other", 500)
        finish(table.advance(now))
    assert table.next_deadline() == 99_900 + 500
    assert len(table._deadlines) < 5
    assert finish(table.advance(100_400)) == ["other"]
    table.set("other", 0)
    assert table.next_deadline() == 1_099_900
    assert finish(table.advance(1_099_900)) == ["session"]


def test_a_key_that_is_deleted_before_its_time_needs_no_more_memory() -> None:
    """Such as the sessions of a web site that last a month, unless their users log out."""
    table = ExpiryTable()
    table.set("kept", 60_000)
    for now in range(20):
        names = [f"{now}/{number}" for number in range(1000)]
        for name in names:
            table.set(name, 1_000_000)
        assert finish(table.advance(now)) == []
        for name in names:
            table.set(name, 0)
    assert len(table._deadlines) == 1 and getsizeof(table.entries) < 3000
    assert table.next_deadline() == 60_000 and finish(table.advance(60_000)) == ["kept"]


def test_rows_have_the_format_of_earlier_releases() -> None:
    """And those that a checkpoint has taken do not change any more, although they are encoded later."""
    table = ExpiryTable()
    table.set("begun", 500, owner="ann")
    finish(table.advance(70))
    table.set("waiting", 900)
    table.set("leased", 0, 12)
    taken = table.take_changes()
    finish(table.advance(90))
    table.set("leased", 0)
    assert dict(taken) == {
        "": '{"now":0,"group":70}',
        "begun": '{"ttl_ms":500,"deadline":500,"owner":"ann"}',
        "waiting": '{"ttl_ms":900}',
        "leased": '{"ttl_ms":0,"lease":12}',
    }


def test_a_restarted_replica_numbers_the_changes_alike() -> None:
    """The destination of a moving shard may continue at any replica of the source."""
    running, restarted = ExpiryTable(), ExpiryTable()
    for key in ("b", "c", "a"):
        running.set(key, 1000)
    restarted.load(dict(sorted(running.take_changes().items())))
    orders: list[list[str]] = [[], []]
    for table, order in zip((running, restarted), orders, strict=True):
        table.set_listener(order.append)
        for time in (500, 2000):
            for key in finish(table.advance(time)):
                table.set(key, 0)
    assert orders[0] == orders[1] and len(orders[0]) > 6


@pytest.mark.parametrize(("verb", "ttl_ms"), [("p", -1), ("p", 10**15), ("a", 5), ("g", 5)])
def test_wrong_times_to_live_are_refused(verb: str, ttl_ms: int) -> None:
    steps = (Step(verb, K0, None if verb == "g" else "x", None, ttl_ms),)
    refused = check_whole(put_steps(K0, steps, 1), VALUE_BYTES_MAX, 2)
    assert isinstance(refused, ErrorOutcome) and "time to live" in refused.text


actions = st.one_of(
    st.tuples(st.just("put"), st.sampled_from([0, 1, 5, 30]), st.integers(0, 2)),
    st.tuples(st.sampled_from(["append", "delete"]), st.just(0), st.integers(0, 2)),
    st.tuples(st.just("wait"), st.integers(0, 40), st.just(0)),
    st.tuples(st.just("restart"), st.booleans(), st.just(0)),
)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.lists(actions, max_size=30))
def test_as_the_model(steps: list[tuple[str, int, int]]) -> None:
    """The model counts what is left of each time to live; the group computes deadlines."""
    _, groups = ready()
    group, model, now = groups[1], ModelKeys(), 0
    model.execute("p", K0, "v", VALUE_BYTES_MAX)
    names = [K0, f"{{{K0}}}1", f"{{{K0}}}2"]
    for sequence, (action, number, place) in enumerate(steps, 2):
        if action == "wait":
            group.apply(AdvanceClock(now, now + number))
            now += number
            model.advance_clock(now)
        elif action == "restart":
            if number:
                group.checkpoint()
            group.restart()
        else:
            step = Step(action[0], names[place], "" if action == "delete" else "x", None, number)
            operation = put_steps(names[place], (step,), sequence)
            assert group.write(operation) == (
                model.execute(operation.verb, operation.key, operation.value, VALUE_BYTES_MAX),
            )
        stored = group.machine.query(Read(tuple(names), entries=True))
        assert stored == tuple(Done(model.entry(name)) for name in names)
