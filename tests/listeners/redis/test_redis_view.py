from types import SimpleNamespace

import pytest

from tests.support.request_checks import check_transaction
from twisted_kv.errors import BadRequest, ValueTooLarge
from twisted_kv.listeners.redis.execution.commits import Commit
from twisted_kv.listeners.redis.execution.view import BATCH_KEYS, View
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.keys.transaction_execution import execute_transaction
from twisted_kv.state_machine.redis_values.stored_keys import Item
from twisted_kv.state_machine.redis_values.tree import NotRead
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import STEPS_MAX, TRANSACTIONS, Step


@pytest.mark.slow
@pytest.mark.parametrize(("count", "changed"), [(1, 0), (128, 127), (129, 0), (129, 128), (BATCH_KEYS, 300)])
def test_nothing_is_written_if_any_used_key_has_changed(count: int, changed: int) -> None:
    keys, table = [*map(str, range(count))], KeyTable()
    commit = Commit(dict.fromkeys(keys, 0), [Step("p", key, "new") for key in keys], 1)
    assert check_transaction("0", commit._argument, 100, 1) is None
    for succeeds in (True, False):
        effect = finish(execute_transaction(TRANSACTIONS.decode(commit._argument), table, 100))
        assert (commit._has_succeeded(effect.outcome.value), len(effect.changed)) == (succeeds, count * succeeds)
        table.change(str(changed), "other")


def test_a_key_that_was_put_need_not_be_read() -> None:
    view = View(SimpleNamespace(guess_key=lambda key, now: None), 0)
    view.put("a", b"1")
    assert view.get("a") == Item(b"1") and not view.must_load
    with pytest.raises(NotRead):
        view.get("b")
    assert view.must_load


def test_limits() -> None:
    steps = [Step("d", str(number)) for number in range(STEPS_MAX + 1)]
    TRANSACTIONS.decode(Commit({}, steps[1:], 1)._argument)
    with pytest.raises(BadRequest):
        Commit({}, steps, 1)
    view = View(None, 0)
    view.put("large", bytes(view.settings.handled_bytes_max // 100))
    with pytest.raises(ValueTooLarge):
        for _ in range(100):
            view.get("large")
