"""The order of creation, compared with a sorted list, while keys change and indexes are made in parts."""

from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.settings import machine_settings
from twisted_kv.state_machine.keys import creation_order
from twisted_kv.state_machine.keys.key_table import KEY_SPACE, KeyTable
from twisted_kv.state_machine.keys.transaction_checks import check_parts
from twisted_kv.state_machine.keys.transaction_execution import execute_transaction
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTION_RESULTS, ByAge, Step, Transaction

NAMES = ["a", "b1", "b2", "b3", "b4", "c", "c1", "d"]
STEPS = st.sampled_from([Step("p", key, "v") for key in NAMES] + [Step("d", key) for key in NAMES])
RANGES = st.sampled_from([("b", "c"), ("b", "c"), ("c", "e"), ("a", "c1"), ("b2", "b4"), ("c", "b")])
EVENTS = st.one_of(
    st.tuples(st.just("change"), st.lists(STEPS, max_size=4), RANGES, st.integers(0, 16)),
    st.tuples(st.just("prepare"), RANGES, st.integers(1, 6)),
    st.tuples(st.just("load")),
)


@pytest.mark.slow
@given(st.lists(EVENTS, min_size=5))
def test_the_order_follows_every_change(events: list[Any]) -> None:
    with patch.multiple(creation_order, SHORT_KEYS=1):
        follow(events)


def follow(events: list[Any]) -> None:
    table = KeyTable(machine_settings(sorted_keys=50))  # an index is built one key at a time
    for key in reversed(NAMES):
        table.change(key, "v")
    for event in events:
        match event:
            case ("load",):  # as a snapshot does
                table.load(KEY_SPACE, {"b2": "2 2 1\nloaded"})
            case ("prepare", bounds, pauses):
                for _ in zip(range(pauses), table.creation_orders.prepare(table, *bounds), strict=False):
                    pass
            case ("change", steps, (start, end), below):
                read = Step("g", start, end=end, by_age=ByAge(3, below))
                changed, ends, done = finish(execute_transaction(Transaction((), (*steps, read)), table, 100))
                finish(table.store_all(changed, ends))
                aged = [(entry.created, key) for key in table if start <= key < end and (entry := table.entry(key))]
                expected = sorted([pair for pair in aged if not below or pair[0] < below], reverse=bool(below))
                found = TRANSACTION_RESULTS.decode(done.value).results[-1]
                assert [entry[0] for entry in found] == [key for _, key in expected[:3]]
        assert sum(len(index.order) for index in table.creation_orders._indexes) <= len(table)


def test_an_index_ends_with_its_last_key() -> None:
    table, keys = KeyTable(), [f"a{number}" for number in range(20)]
    for key in keys:
        table.change(key, "v")
    assert [*finish(table.creation_orders.by_age(table, "a", "b"))] == keys
    assert table.creation_orders.starts == ["a"]
    for key in keys:
        table.change(key, None)
    assert not table.creation_orders.starts


def test_a_transaction_reads_by_age_also_what_it_has_changed() -> None:
    table = KeyTable()
    for key in ("b", "a", "c"):
        table.change(key, key)

    def read(*before: Step, **by_age: int) -> list[str]:
        step = Step("g", "a", end="z", by_age=ByAge(**by_age))
        assert check_parts(Transaction((), (*before, step)), 100) is None
        done = finish(execute_transaction(Transaction((), (*before, step)), table, 100)).outcome
        return [entry[0] for entry in TRANSACTION_RESULTS.decode(done.value).results[-1]]  # type: ignore[union-attr]

    assert read(keys_max=2) == ["b", "a"]
    assert read(keys_max=9, created_below=4) == ["a", "b"]
    assert read(keys_max=1, created_below=4) == ["a"]
    assert read(Step("d", "a"), Step("p", "d", "new"), keys_max=9) == ["b", "c", "d"]
    assert read(Step("d", "a"), Step("p", "d", "new"), keys_max=1, created_below=5) == ["c"]
    refused = [
        Step("g", "a", by_age=ByAge(1)),
        Step("g", "a", end="z", by_age=ByAge(-1)),
        Step("d", "a", by_age=ByAge(1)),
    ]
    assert all(check_parts(Transaction((), (step,)), 100) is not None for step in refused)
