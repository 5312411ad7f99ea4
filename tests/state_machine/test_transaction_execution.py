"""Reads of ranges with a limit or without values, and comparisons of values in bytes."""

from itertools import pairwise
from typing import Any

import pytest

from twisted_kv.common.entry import Entry
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.keys.key_table import KEY_SPACE, KeyTable
from twisted_kv.state_machine.keys.transaction_checks import check_parts
from twisted_kv.state_machine.keys.transaction_execution import execute_transaction
from twisted_kv.state_machine.settings import MACHINE_SETTINGS
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTION_RESULTS, Condition, Step, Transaction


@pytest.fixture
def table() -> KeyTable:
    """``a`` to ``d`` have the revisions 2 to 5."""
    table = KeyTable()
    for key, value in (("a", "é"), ("b", b"\xff"), ("c", b"text"), ("d", "")):
        table.change(key, value)
    return table


def run(table: KeyTable, *steps: Step, when: tuple[Condition, ...] = ()) -> Any:
    transaction = Transaction(when, steps)
    assert check_parts(transaction, 100) is None
    _, _, outcome = finish(execute_transaction(transaction, table, 100))
    assert isinstance(outcome, Done)
    return TRANSACTION_RESULTS.decode(outcome.value)


def test_a_limited_read_counts_all_keys(table: KeyTable) -> None:
    (count, entries), (only_count, none) = run(
        table, Step("g", "a", end="d", keys_max=2), Step("g", "a", end="z", keys_max=0)
    ).results
    assert (count, [Entry(*entry).key for entry in entries]) == (3, ["a", "b"])
    assert (only_count, none) == (4, [])


@pytest.mark.parametrize("keys_max", [2**63 - 1, 2**63, 2**64 - 1])
def test_every_limit_of_a_read_can_be_executed(table: KeyTable, keys_max: int) -> None:
    """An exception would stop every replica that applies the transaction, also after a restart."""
    ((count, entries),) = run(table, Step("g", "a", end="z", keys_max=keys_max)).results
    assert count == len(entries) == 4


@pytest.mark.slow
def test_the_keys_of_a_range_are_sorted_in_slices() -> None:
    """Every replica executes the transaction. To sort a million keys takes longer than an election timeout."""
    names = [f"{number:05d}" for number in range(5 * 2 * MACHINE_SETTINGS.sorted_keys)]
    table = KeyTable()
    table.load(KEY_SPACE, dict.fromkeys(reversed(names), "2 2 1\n"))
    read = Step("g", "00009", end="00012", keys_max=2)
    sizes = [len(table.order._sorted) for _ in execute_transaction(Transaction((), (read,)), table, 100)]
    assert max(
        after - before for before, after in pairwise([0, *sizes])
    ) <= MACHINE_SETTINGS.sorted_keys // 10 and sizes[-1] == len(names)
    count, entries = run(table, read).results[0]
    assert (count, [Entry(*entry).key for entry in entries]) == (3, ["00009", "00010"])


def test_a_limited_read_sees_earlier_steps(table: KeyTable) -> None:
    read = Step("g", "a", end="z", keys_max=1)
    assert run(table, Step("d", "a"), Step("p", "x", ""), read).results[-1][0] == 4


def test_entries_without_values(table: KeyTable) -> None:
    one, several = run(table, Step("g", "a", lacks_values=True), Step("g", "b", end="c", lacks_values=True)).results
    assert (Entry(*one), Entry(*several[0])) == (Entry("a", "", 2, 2, 1), Entry("b", "", 3, 3, 1))


def test_only_reading_a_range_can_be_limited() -> None:
    for step in (Step("d", "a", end="b", keys_max=1), Step("g", "a", keys_max=1), Step("g", "a", end="b", keys_max=-1)):
        assert check_parts(Transaction((), (step,)), 100) is not None
    assert check_parts(Transaction((Condition("a", "bytes", "=", text="x"),)), 100) is not None


@pytest.mark.parametrize(
    ("key", "relation", "data", "holds"),
    [
        ("a", "=", "é".encode(), True),
        ("a", "<", b"\xff", True),
        ("b", ">", "é".encode(), True),
        ("c", "=", b"text", True),
        ("c", "!=", b"text", False),
        ("d", "=", b"", True),
        ("none", "!=", b"", False),
        ("none", "<", b"x", False),
    ],
)
def test_text_and_bytes_are_compared_as_bytes(
    table: KeyTable, key: str, relation: Any, data: bytes, holds: bool
) -> None:
    assert run(table, when=(Condition(key, "bytes", relation, data=data),)).succeeded is holds
