"""Conditions and steps as a user writes them, their form in a request, and the results."""

from typing import Any

import pytest

from twisted_kv.client.calls.transactions import (
    Append,
    Delete,
    Get,
    Increment,
    Is,
    Put,
    Transacted,
    decode_result,
    encode_transaction,
)
from twisted_kv.common.entry import Entry
from twisted_kv.errors import BadRequest, WrongType
from twisted_kv.state_machine.transactions import (
    TRANSACTION_RESULTS,
    TRANSACTIONS,
    Condition,
    Step,
    Transaction,
    TransactionResult,
)

VERY_LONG = 10**5000
"""Python refuses to convert it to text."""


def test_each_part_becomes_what_servers_execute() -> None:
    when = [Is("a", revision=3, value="x"), Is("b", exists=True), Is("c", exists=False, version=0, created=0)]
    then = [Put("a", b"1"), Append("a", "2"), Delete("b")]
    key, _, encoded = encode_transaction(when, then, [Increment("n", -2), Get("a")], 100)
    conditions = (
        Condition("a", "revision", "=", 3),
        Condition("a", "value", "=", 0, "x"),
        Condition("b", "revision", ">", 0),
        Condition("c", "created", "=", 0),
        Condition("c", "version", "=", 0),
        Condition("c", "revision", "=", 0),
    )
    steps = (Step("p", "a", None, b"1"), Step("a", "a", "2"), Step("d", "b"))
    expected = Transaction(conditions, steps, (Step("i", "n", "-2"), Step("g", "a")))
    assert (key, TRANSACTIONS.decode(encoded)) == ("a", expected)


def test_results_have_the_types_of_their_steps() -> None:
    then, otherwise = [Put("a", "1"), Delete("b"), Increment("n"), Get("a"), Get("z")], [Get("a")]
    answer = TransactionResult(True, (None, True, "7", Entry("a", "1", 5, 5, 1), None), 5)
    expected = Transacted(True, (None, True, 7, Entry("a", "1", 5, 5, 1), None), 5)
    assert decode_result(TRANSACTION_RESULTS.encode(answer), then, otherwise) == expected
    refused = TRANSACTION_RESULTS.encode(TransactionResult(False, (None,), 5))
    assert decode_result(refused, then, otherwise) == Transacted(False, (None,), 5)


@pytest.mark.parametrize(
    ("when", "then", "error"),
    [
        ([Is("a", revision="1")], [], WrongType),  # type: ignore[arg-type]
        ([Is("a", revision=True)], [], WrongType),
        ([Is("a", value=1)], [], WrongType),
        ([Is("a", version=1 << 63)], [], BadRequest),
        ([Is("a", version=VERY_LONG)], [], BadRequest),
        ([Is("a", exists=VERY_LONG)], [], WrongType),  # type: ignore[arg-type]
        ([Is("a", value="\ud800")], [], WrongType),
        ([], [Increment("a", 1.5)], WrongType),  # type: ignore[arg-type]
        ([], [Put("a", None)], WrongType),
    ],
)
def test_invalid_parts(when: Any, then: Any, error: type[Exception]) -> None:
    with pytest.raises(error):
        encode_transaction(when, then, [], 100)


@pytest.mark.parametrize(
    ("parts", "text"),
    [
        (([], [Put("a", "1"), Put("b", None)], []), "then[1] for the key 'b': a value is text or bytes, not NoneType"),
        (
            ([Is("a", revision=1.0)], [Delete("a")], [Get("a"), Get("b")]),
            "when[0] for the key 'a': 1.0 is not a whole number",
        ),  # type: ignore[arg-type]
        (([], [Get("a")], [Get("a"), Get("")]), "otherwise[1]: the key is empty; 1 to 4096 bytes are allowed"),
        (
            ([], [Delete("a"), Put("a", "x" * 101)], []),
            "then[1] for the key 'a': the value has 101 bytes, the limit is 100",
        ),
        (
            ([], [Delete("a"), None], []),
            "then[1]: a step must be a Put, Append, Delete, Increment, Get, Enqueue or Publish, not NoneType",
        ),
        (([], [Put("a", "1", ttl=-1)], []), "a time to live must be above 0 and at most 100 years"),
    ],
)
def test_the_error_names_the_part_if_there_are_several(parts: Any, text: str) -> None:
    """A plain put with a time to live is a transaction of one step, which its caller does not know."""
    with pytest.raises(BadRequest) as caught:
        encode_transaction(*parts, 100)
    assert caught.value.text == text


def test_a_result_is_true_if_the_conditions_held() -> None:
    assert Transacted(True, (), 0) and not Transacted(False, (None,), 1)
