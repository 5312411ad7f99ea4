"""Which transactions are refused before they are logged."""

import pytest

from tests.support.request_checks import check_transaction, check_whole
from twisted_kv.state_machine.commands import Operation
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.keys import transaction_checks
from twisted_kv.state_machine.slices import SLICE_WORK
from twisted_kv.state_machine.transactions import (
    DEPTH_MAX,
    STEPS_MAX,
    TRANSACTIONS,
    Condition,
    Step,
    Transaction,
)

LIMIT = 100


@pytest.mark.parametrize(
    ("start", "end", "error"),
    [("{t}", "{t~", None), ("{t}a", "{t}b", None), ("user/", "user0", "BadRequest"), ("{t}a", "{u}", "BadRequest")],
)
def test_a_range_must_be_in_one_shard(start: str, end: str, error: str | None) -> None:
    """A range without a tag would silently leave out the keys of other shards."""
    for part in (
        Transaction((), (Step("g", start, end=end),)),
        Transaction((Condition(start, "version", "=", end=end),)),
    ):
        refused = check_transaction(start, TRANSACTIONS.encode(part), LIMIT, 128)
        assert (refused and refused.error) == error
        assert check_transaction(start, TRANSACTIONS.encode(part), LIMIT, 1) is None


def test_the_depth_is_limited() -> None:
    nested = Transaction((), (Step("g", "k"),))
    for _ in range(DEPTH_MAX - 1):
        nested = Transaction((), (Step("t", "k", steps=nested),))
    assert check_transaction("k", TRANSACTIONS.encode(nested), LIMIT, 128) is None
    refused = check_transaction("k", TRANSACTIONS.encode(Transaction((), (Step("t", "k", steps=nested),))), LIMIT, 128)
    assert refused is not None and refused.error == "BadRequest"


def test_a_read_must_not_write() -> None:
    inner = Transaction((), (Step("g", "k"), Step("d", "k")))
    for steps in (inner, Transaction((), (Step("t", "k", steps=inner),))):
        refused = check_transaction("k", TRANSACTIONS.encode(steps), LIMIT, 128, only_reads=True)
        assert refused is not None and "only read" in refused.text


def operation(transaction: Transaction, key: str = "{t}a") -> Operation:
    return Operation("t", key, TRANSACTIONS.encode(transaction), 1, 1, 1)


def test_invalid_requests_are_refused_before_they_are_logged() -> None:
    shards = 128
    assert shard_of("x", shards) != shard_of("{t}a", shards)
    right = Transaction((Condition("{t}c", "value", "=", 0, ""),), (Step("p", "{t}b", "1"), Step("g", "{t}b")))
    assert check_whole(operation(right), LIMIT, shards) is None
    refused = {
        "WrongType": [
            operation(Transaction((), (Step("i", "{t}b", "1.5"),))),
            operation(Transaction((), (Step("d", "{t}b", "1"),))),
        ],
        "KeyTooLong": [operation(Transaction((Condition("", "version", "=", 1),)))],
        "ValueTooLarge": [operation(Transaction((), (Step("p", "{t}b", "x" * 101),)))],
        "BadRequest": [
            operation(Transaction((), (Step("p", "x", "1"),))),
            operation(Transaction((), (Step("?", "{t}b", "1"),))),
            operation(Transaction((Condition("{t}c", "value", "="),))),
            operation(Transaction((), (Step("g", "{t}b"),) * (STEPS_MAX + 1))),
            Operation("t", "{t}a", "text", 1, 1, 1),
            Operation("t", "{t}a", b"garbage", 1, 1, 1),
        ],
    }
    for error, requests in refused.items():
        for request in requests:
            answer = check_whole(request, LIMIT, shards)
            assert answer is not None and answer.error == error, (request, answer)


@pytest.mark.pure
def test_millions_of_inner_steps_are_refused_without_being_decoded(monkeypatch: pytest.MonkeyPatch) -> None:
    inner = Step("t", "k", steps=Transaction((), (Step("g", "k"),) * STEPS_MAX))
    encoded = TRANSACTIONS.encode(Transaction((), (inner,) * 5))
    monkeypatch.setattr(transaction_checks, "TRANSACTIONS", None)
    assert "at most 200000 conditions and steps in all" in check_transaction("k", encoded, LIMIT, 1).text


def test_a_long_check_pauses_often() -> None:
    encoded = TRANSACTIONS.encode(Transaction((), tuple(Step("p", f"k{number}", "") for number in range(5000))))
    amounts = [*transaction_checks.check_steps(None, encoded, LIMIT, 128)]
    assert sum(amounts) > 4 * SLICE_WORK and max(amounts) < SLICE_WORK
