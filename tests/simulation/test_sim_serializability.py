"""The checker of transactions accepts every serial history, and reports each kind of anomaly."""

from contextlib import ExitStack, suppress
from random import Random

import pytest

from twisted_kv.errors import OutcomeUnknown, Unavailable
from twisted_kv.testing import NotSerializable, TransactionHistory


def record(history, appends="", error=None, **reads):
    """Record a transaction. ``appends``: such as "a1 b1". A read is a text with one character for each item."""
    with suppress(OutcomeUnknown, Unavailable), history.transaction() as recorded:
        fill(recorded, appends, reads)
        if error is not None:
            raise error("no answer")


def fill(recorded, appends, reads):
    for key, item in appends.split():
        recorded.appends(key, item)
    for key, items in reads.items():
        recorded.read(key, items)


def concurrent(*transactions):
    """Return the history of transactions that all overlap in time; each is (appends, reads)."""
    history = TransactionHistory()
    with ExitStack() as running:
        for appends, reads in transactions:
            fill(running.enter_context(history.transaction()), appends, reads)
    return history


ANOMALIES = {
    "half a transaction": ([("a1 b1", {}), ("", {"a": "1", "b": ""})], "cycle"),
    "write skew": ([("a1", {"b": ""}), ("b1", {"a": ""})], "cycle"),
    "lost update": ([("a1", {"a": ""}), ("a2", {"a": ""})], "cycle"),
    "writes in two orders": ([("a1 b1", {}), ("a2 b2", {}), ("", {"a": "12", "b": "21"})], "cycle"),
    "long fork": ([("a1", {}), ("b1", {}), ("", {"a": "1", "b": ""}), ("", {"a": "", "b": "1"})], "cycle"),
    "a read of its own future": ([("a1", {"a": "1"})], "cycle"),
    "executed twice": ([("a1", {}), ("", {"a": "11"})], "twice"),
    "an invented item": ([("", {"a": "1"})], "nobody has appended"),
    "two orders of a key": ([("a1", {}), ("a2", {}), ("", {"a": "1"}), ("", {"a": "21"})], "not the beginning"),
}


@pytest.mark.parametrize("name", ANOMALIES)
def test_an_anomaly_is_reported(name):
    transactions, text = ANOMALIES[name]
    with pytest.raises(NotSerializable, match=text):
        concurrent(*transactions).check()


def test_a_read_must_see_what_returned_before_it_began():
    concurrent(("a1", {}), ("", {"a": ""})).check()
    history = TransactionHistory()
    record(history, "a1")
    record(history, a="")
    with pytest.raises(NotSerializable, match="returned before the start of"):
        history.check()


def test_an_unknown_outcome_takes_effect_later_or_never_but_not_in_part():
    history = TransactionHistory()
    record(history, "a1 b1", OutcomeUnknown)
    record(history, a="", b="")
    record(history, a="1")
    history.check()
    record(history, b="")
    assert history.anomalies()


def test_a_failed_transaction_has_no_effect():
    history = TransactionHistory()
    record(history, "a1", Unavailable)
    record(history, a="1")
    assert "failed" in history.anomalies()[0]


def test_balances_keep_their_sum():
    history = TransactionHistory()
    with history.transaction() as recorded:
        recorded.read_balances([3, 4])
    assert not history.anomalies() and history.anomalies(total=8)
    with history.transaction() as recorded:
        recorded.read_balances([3, 5])
    assert history.anomalies()


def test_equal_items_are_a_mistake_of_the_test():
    with pytest.raises(ValueError, match="equal items"):
        concurrent(("a1", {}), ("a1", {})).check()


def test_a_serial_execution_is_accepted_in_whatever_order_it_was_recorded():
    random, lists, transactions = Random(1), dict.fromkeys("abcd", ""), []
    for item in map(chr, range(200, 300)):
        reads, written = {key: lists[key] for key in random.sample("abcd", 2)}, random.sample("abcd", 2)
        lists |= {key: lists[key] + item for key in written}
        transactions.append((" ".join(key + item for key in written), reads))
    concurrent(*random.sample(transactions, len(transactions))).check()


def range_history(*transactions):
    """Return the anomalies of overlapping transactions, each given as what it has read of a range, and its new key."""
    history = TransactionHistory()
    with ExitStack() as stack:
        for read, added in transactions:
            recorded = stack.enter_context(history.transaction())
            if added:
                recorded.adds("p/", added)
            if read is not None:
                recorded.read_range("p/", read)
    return "\n".join(history.anomalies())


@pytest.mark.parametrize(
    ("transactions", "anomaly"),
    [
        ([([], "p/a"), (["p/a"], "p/b"), (1, ""), (2, "p/c"), (None, "p/d")], ""),
        ([([], "p/a"), ([], "p/b")], "in a cycle"),
        ([(0, "p/a"), (0, "p/b")], "in a cycle"),
        ([(None, "p/a"), (None, "p/b"), (["p/a"], ""), (["p/b"], "")], "in a cycle"),
        ([(["p/a"], "")], "which nobody has added"),
        ([(None, "p/a"), (2, "")], "should have found 0 to 1 keys"),
    ],
    ids=["serial", "a phantom", "a phantom of a count", "two orders", "an unknown key", "too many"],
)
def test_reads_of_ranges(transactions, anomaly):
    found = range_history(*transactions)
    assert anomaly in found and bool(found) == bool(anomaly)
