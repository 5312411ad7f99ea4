"""The order of creation, compared with a sorted list, while keys change with and without a history."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.state_machine.keys.creation_order import RANGES_MAX
from twisted_kv.state_machine.keys.key_table import KEY_SPACE, KeyTable
from twisted_kv.state_machine.keys.transaction_checks import check_parts
from twisted_kv.state_machine.keys.transaction_execution import execute_transaction
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTION_RESULTS, ByAge, Step, Transaction

KEYS = st.sampled_from(["a", "b1", "b2", "b3", "c"])


@given(st.lists(st.one_of(st.tuples(st.just("put"), KEYS), st.tuples(st.just("delete"), KEYS), st.sampled_from("hrl"))))
def test_the_order_follows_every_change(changes: list[object]) -> None:
    table = KeyTable()
    for change in changes:
        if change == "h":
            table.start_history()
        elif change == "l":  # as a snapshot does
            table.load(KEY_SPACE, {"b2": "2 2 1\nloaded"})
        elif change == "r":
            present = [(entry.created, key) for key in table if "b" <= key < "c" and (entry := table.entry(key))]
            assert [*table.creation_orders.oldest_first(table, "b", "c")] == sorted(present)
        else:
            verb, key = change
            table.change(key, "v" if verb == "put" else None)
    present = [(entry.created, key) for key in table if "b" <= key < "c" and (entry := table.entry(key))]
    assert [*table.creation_orders.oldest_first(table, "b", "c")] == sorted(present)


def test_few_ranges_are_remembered() -> None:
    table = KeyTable()
    table.change("b", "v")
    for number in range(3 * RANGES_MAX):
        assert [*table.creation_orders.oldest_first(table, "a", f"c{number}")] == [(2, "b")]
    assert len(table.creation_orders._ranges) == RANGES_MAX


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
