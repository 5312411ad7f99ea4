"""Transactions as plain values: each mistake is named."""

from typing import Any

import pytest

from twisted_kv.client.calls.plain_transactions import parse_transaction, plain_entry, plain_result
from twisted_kv.client.calls.transactions import Append, Delete, Get, Increment, Is, Put, Transacted
from twisted_kv.common.entry import Entry
from twisted_kv.errors import BadRequest


def test_every_part() -> None:
    plain = {
        "when": [{"key": "a", "revision": 3, "exists": True}, {"key": "b", "value_base64": "/w=="}],
        "then": [
            {"put": "a", "value": "1", "ttl": 5},
            {"append": "a", "value_base64": "/w=="},
            {"increment": "n", "by": 2},
        ],
        "otherwise": [{"delete": "a"}, {"get": "a"}, {"increment": "n"}],
    }
    assert parse_transaction(plain) == (
        [Is("a", revision=3, exists=True), Is("b", value=b"\xff")],
        [Put("a", "1", 5), Append("a", b"\xff"), Increment("n", 2)],
        [Delete("a"), Get("a"), Increment("n")],
    )
    assert parse_transaction({}) == ([], [], [])


@pytest.mark.parametrize(
    ("plain", "text"),
    [
        ([], "a transaction is an object with when, then, otherwise"),
        ({"if": []}, "a transaction is an object with"),
        ({"thne": []}, "cannot have 'thne'"),
        ({"then": [{"put": "a", "value": "1", "value_base64": ""}]}, r"then\[0\] has both value and value_base64"),
        ({"then": {"put": "a"}}, "then is a list of objects"),
        ({"then": ["a"]}, "then is a list of objects"),
        ({"then": [{"put": "a"}]}, r"then\[0\] has no value"),
        ({"then": [{"get": "a", "delete": "a"}]}, r"then\[0\] needs one of put, append"),
        ({"then": [{"get": "a"}, {"delete": "a", "value": "b"}]}, r"then\[1\] cannot have 'value'"),
        ({"then": [{"put": "a", "key": "b", "value": "c"}]}, r"then\[0\] cannot have 'key'"),
        ({"otherwise": [{"get": 1}]}, r"otherwise\[0\]: a key is text"),
        ({"when": [{"revision": 1}]}, r"when\[0\] has no key"),
        ({"when": [{"key": "a", "lease": 1}]}, r"when\[0\] cannot have 'lease'"),
        ({"when": [{"key": "a", "value_base64": "?"}]}, "not base64"),
    ],
)
def test_mistakes(plain: Any, text: str) -> None:
    with pytest.raises(BadRequest, match=text):
        parse_transaction(plain)


def test_results_are_plain() -> None:
    entry = Entry("a", "1", 5, 4, 2)
    plain = {"key": "a", "value": "1", "revision": 5, "created": 4, "version": 2, "ttl": None}
    assert plain_result(Transacted(True, (None, 7, entry), 5)) == {
        "succeeded": True,
        "results": [None, 7, plain],
        "revision": 5,
    }
    assert plain_entry(None) is None
