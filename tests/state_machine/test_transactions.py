"""Transactions: conditions, steps, ranges, one revision for all changes, and nothing changed by a refused one."""

from typing import Any

import pytest

from tests.support.settings import machine_settings
from twisted_kv.common.entry import Entry
from twisted_kv.state_machine.commands import Done, ErrorOutcome, Operation
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.keys.permissions import keys_read, keys_written
from twisted_kv.state_machine.keys.transaction_execution import execute_transaction
from twisted_kv.state_machine.operations import fnv1a
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import (
    TRANSACTION_RESULTS,
    TRANSACTIONS,
    Condition,
    Step,
    Transaction,
    TransactionResult,
)

LIMIT = 100


@pytest.fixture
def table() -> KeyTable:
    """``a`` was changed twice (revisions 2 and 3), ``b`` once (4)."""
    table = KeyTable()
    for key, value in (("a", "0"), ("a", "5"), ("b", b"x")):
        table.change(key, value)
    return table


def run(table: KeyTable, transaction: Transaction) -> TransactionResult:
    changed, ttls, outcome = finish(execute_transaction(transaction, table, LIMIT))
    assert isinstance(outcome, Done)
    if changed:
        finish(table.store_all(changed, ttls))
    return TRANSACTION_RESULTS.decode(outcome.value)


@pytest.mark.parametrize(
    ("condition", "holds"),
    [
        (("a", "revision", "=", 3), True),
        (("a", "revision", "=", 2), False),
        (("a", "revision", "<", 4), True),
        (("a", "created", "=", 2), True),
        (("a", "version", ">", 1), True),
        (("a", "version", "!=", 2), False),
        (("none", "revision", "=", 0), True),
        (("none", "version", ">", 0), False),
        (("a", "value", "=", 0, "5"), True),
        (("a", "value", "<", 0, "6"), True),
        (("a", "value", "=", 0, None, b"5"), False),
        (("b", "value", "=", 0, None, b"x"), True),
        (("none", "value", "=", 0, ""), False),
        (("none", "value", "!=", 0, ""), True),
        (("none", "value", "<", 0, "z"), False),
    ],
)
def test_conditions(table: KeyTable, condition: tuple[Any, ...], holds: bool) -> None:
    result = run(table, Transaction((Condition(*condition),), (Step("g", "a"),), (Step("g", "b"),)))
    found = Entry("a", "5", 3, 2, 2) if holds else Entry("b", b"x", 4, 4, 1)
    assert (result.succeeded, Entry(*result.results[0])) == (holds, found)
    assert result.revision == table.revision == 4, "reads change nothing"


def test_all_changes_have_one_revision_and_later_steps_see_them(table: KeyTable) -> None:
    steps = (
        Step("a", "a", "0"),
        Step("g", "a"),
        Step("i", "n", "7"),
        Step("i", "n", "-2"),
        Step("d", "b"),
        Step("g", "b"),
        Step("h", "b", "x"),
    )
    result = run(table, Transaction((), steps))
    assert result == TransactionResult(True, (None, ["a", "50", 5, 2, 3, None, 0], "7", "5", True, None, ""), 5)
    assert table.entry("n") == Entry("n", "5", 5, 5, 2)
    assert (table.entry("b"), table.revision) == (Entry("b", str(fnv1a(b"x")), 5, 5, 1), 5)


def test_a_refused_step_undoes_all(table: KeyTable) -> None:
    before = table.digest()
    for last, error in ((Step("a", "b", "text"), "WrongType"), (Step("a", "a", "x" * LIMIT), "ValueTooLarge")):
        changed, _, outcome = finish(execute_transaction(Transaction((), (Step("p", "a", "1"), last)), table, LIMIT))
        assert isinstance(outcome, ErrorOutcome) and outcome.error == error and repr(last.key) in outcome.text
        assert not changed and table.digest() == before


def test_a_refusal_does_not_depend_on_the_version_of_python(table: KeyTable) -> None:
    """It is stored in the session. The second character is not in the Unicode database of Python 3.11."""
    for character in ("\U0001f600", "\U0001fae8"):
        table.change(f"é{character}", "text")
        outcome = finish(execute_transaction(Transaction((), (Step("i", f"é{character}", "1"),)), table, LIMIT)).outcome
        assert isinstance(outcome, ErrorOutcome) and outcome.text.startswith(f"'é\\U{ord(character):08x}': ")


def test_the_size_of_the_results_is_limited() -> None:
    table = KeyTable(machine_settings(result_bytes=20))
    table.change("large", "x" * 6)
    one, two = (
        finish(execute_transaction(Transaction((), (Step("g", "large"),) * count), table, LIMIT)) for count in (1, 2)
    )
    assert isinstance(one.outcome, Done)
    assert isinstance(two.outcome, ErrorOutcome) and two.outcome.error == "ValueTooLarge"


def test_the_names_of_keys_count_for_the_size_of_the_results() -> None:
    table = KeyTable(machine_settings(result_bytes=50))
    table.change("x" * 50, "")
    outcome = finish(execute_transaction(Transaction((), (Step("g", "x", end="y"),)), table, LIMIT)).outcome
    assert isinstance(outcome, ErrorOutcome) and outcome.error == "ValueTooLarge"


@pytest.mark.parametrize(
    ("condition", "holds"),
    [
        (Condition("a", "version", ">", 0, end="c"), True),
        (Condition("a", "version", "=", 2, end="c"), False),
        (Condition("a", "version", "=", 2, end="b"), True),
        (Condition("c", "version", "=", 0, end="d"), True),
        (Condition("c", "version", ">", 0, end="d"), False),
        (Condition("b", "version", "=", 0, end="a"), True),
    ],
)
def test_a_condition_on_a_range_is_about_all_of_its_keys(table: KeyTable, condition: Condition, holds: bool) -> None:
    """Without any it is about an absent key."""
    assert run(table, Transaction((condition,))).succeeded is holds


def test_steps_on_ranges_see_earlier_steps(table: KeyTable) -> None:
    steps = (
        Step("p", "aa", "new"),
        Step("d", "b"),
        Step("g", "a", end="c"),
        Step("d", "a", end="b", tells_old=True),
        Step("d", "a", end="z"),
        Step("g", "a", end="c"),
    )
    old = [["a", "5", 3, 2, 2, None, 0], ["aa", "new", 5, 5, 1, None, 0]]
    assert run(table, Transaction((), steps)).results == (None, True, old, old, 0, [])
    assert (table.revision, len(table)) == (5, 0)


def test_the_old_entry_is_the_result_if_requested(table: KeyTable) -> None:
    steps = (Step("p", "a", "6", tells_old=True), Step("d", "a", tells_old=True), Step("p", "a", "", tells_old=True))
    results = run(table, Transaction((), steps)).results
    assert results == (["a", "5", 3, 2, 2, None, 0], ["a", "6", 5, 2, 3, None, 0], None)


def test_conditions_of_inner_transactions_are_checked_before_the_first_step(table: KeyTable) -> None:
    """As in etcd, which decides first what is executed."""
    inner = Transaction((Condition("n", "value", "=", 0, "1"),), (Step("p", "b", "yes"),), (Step("p", "b", "no"),))
    outer = Transaction((), (Step("i", "n", "1"), Step("t", "n", steps=inner), Step("g", "b")))
    assert run(table, outer).results == ("1", [False, [None], 5], ["b", "no", 5, 4, 2, None, 0])


def test_a_refused_inner_step_undoes_all(table: KeyTable) -> None:
    before = table.digest()
    inner = Transaction((), (Step("a", "b", "text"),))
    changed, _, outcome = finish(
        execute_transaction(Transaction((), (Step("p", "a", ""), Step("t", "a", steps=inner))), table, LIMIT)
    )
    assert isinstance(outcome, ErrorOutcome) and not changed and table.digest() == before


def operation(transaction: Transaction, key: str = "{t}a") -> Operation:
    return Operation("t", key, TRANSACTIONS.encode(transaction), 1, 1, 1)


def test_what_a_transaction_reads_and_writes() -> None:
    asked = operation(
        Transaction((Condition("c", "version", "=", 1),), (Step("g", "r"), Step("p", "w", "")), (Step("i", "n", "1"),))
    )
    assert [*keys_read(asked)] == ["c", "r", "n"]
    assert [*keys_written(asked)] == ["w", "n"]
    inner = Transaction((), (Step("d", "{t}a", end="{t}b"), Step("p", "{t}c", "", tells_old=True)))
    nested = operation(Transaction((), (Step("t", "k", steps=inner), Step("g", "{t}d", end="{t}e"))))
    assert [*keys_read(nested)] == ["{t}c", "{t}d"]
    assert [*keys_written(nested)] == ["{t}a", "{t}c"]
    assert [*keys_read(Operation("h", "k", "", 1, 1, 1))] == ["k"]
    assert [*keys_read(Operation("p", "k", "", 1, 1, 1))] == []
