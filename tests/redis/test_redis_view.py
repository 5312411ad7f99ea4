from __future__ import annotations

import pytest

from twisted_kv.errors import BadRequest, ValueTooLarge
from twisted_kv.redis.stored_keys import Item
from twisted_kv.redis.view import CHANGES_MAX, HANDLED_BYTES_MAX, KEYS_MAX, View
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.keys.transaction_checks import check_parts
from twisted_kv.state_machine.keys.transaction_execution import execute_transaction
from twisted_kv.state_machine.transactions import TRANSACTIONS


@pytest.mark.parametrize(("count", "changed"), [(1, 0), (128, 127), (129, 0), (129, 128), (KEYS_MAX, 300)])
def test_nothing_is_written_if_any_used_key_has_changed(count: int, changed: int) -> None:
    view, table = View({}, 0), KeyTable()
    for number in range(count):
        view.get(str(number))
        view.put(str(number), b"new")
    transaction = TRANSACTIONS.decode(TRANSACTIONS.encode(view.transaction()))
    assert check_parts(transaction, 100) is None
    for succeeds in (True, False):
        effect = execute_transaction(transaction, table, 100)
        assert (view.has_succeeded(effect.outcome.value), len(effect.changed)) == (succeeds, count * succeeds)
        table.change(str(changed), "other")


def test_a_key_that_was_put_need_not_be_read() -> None:
    view = View({}, 0)
    view.put("a", b"1")
    assert view.get("a") == Item(b"1") and view.is_complete
    assert view.get("b") is None and not view.is_complete


def test_limits() -> None:
    view = View({}, 0)
    for number in range(CHANGES_MAX):
        view.delete(str(number))
    view.check_size()
    TRANSACTIONS.decode(TRANSACTIONS.encode(view.transaction()))
    view.put("large", bytes(HANDLED_BYTES_MAX // 100))
    with pytest.raises(BadRequest):
        view.check_size()
    with pytest.raises(ValueTooLarge):
        for _ in range(100):
            view.get("large")
