"""A write of many keys has the effect of single writes, and needs the rights and the locks of all its keys."""

import dataclasses

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.state_machine.bulk_writes import BULK_KEYS_MAX, BULK_WRITES, BulkWrite, check_bulk_write
from twisted_kv.state_machine.commands import LOCKED, Done, ErrorOutcome, Operation
from twisted_kv.state_machine.commit_commands import LockedPart
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.keys.permissions import _keys_to_check, keys_written
from twisted_kv.state_machine.settings import MACHINE_SETTINGS
from twisted_kv.state_machine.shards.shard import Shard
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTIONS, Step, Transaction
from twisted_kv.state_machine.users import User, Users

LIMIT = 100
KEYS = st.sampled_from(["a", "b", "é", "redis:a", "queue/{q}/waiting/1"])
CHANGES = st.dictionaries(KEYS, st.tuples(st.none() | st.text(max_size=3) | st.binary(max_size=3), st.integers(0, 2)))


def bulk(values, ttls_ms=(), sequence=1) -> Operation:
    return Operation("b", "a", BULK_WRITES.encode(BulkWrite(values, ttls_ms)), 1, sequence, sequence)


def new_shard() -> Shard:
    shard = Shard()
    assert shard.sessions.open(bytes(16), "") == 1
    return shard


@given(st.lists(CHANGES, max_size=4), st.booleans(), st.booleans())
def test_it_has_the_effect_of_single_writes(writes, is_watched: bool, is_moving: bool) -> None:
    together, singly, sequence = new_shard(), new_shard(), 0
    for shard in (together, singly):
        finish(shard.keep_history(is_watched))
        if is_moving:
            shard.track_changes()
    for number, changes in enumerate(writes, 1):
        existed = sum(value is None and key in singly.keys for key, (value, _) in changes.items())
        for key, (value, ttl_ms) in changes.items():
            text, data = (value, None) if isinstance(value, str) else (None, value)
            step = Step("d", key) if value is None else Step("p", key, text, data, ttl_ms)
            sequence += 1
            operation = Operation("t", key, TRANSACTIONS.encode(Transaction((), (step,))), 1, sequence, sequence)
            finish(singly.execute(operation, LIMIT))
        values, ttls_ms = {key: each[0] for key, each in changes.items()}, tuple(each[1] for each in changes.values())
        for _ in range(2):  # the second one is a retry
            assert finish(together.execute(bulk(values, ttls_ms, number), LIMIT)) == Done(existed)
        assert (together.keys.digest(), together.bytes) == (singly.keys.digest(), singly.bytes)
        assert together.keys.databases.sums == singly.keys.databases.sums
        one, other = ({row[1:] for row in each.changes_after(0) if row[1] != "session"} for each in (together, singly))
        assert one == other


def test_it_waits_for_a_lock_on_any_of_its_keys() -> None:
    shard, part = new_shard(), TRANSACTIONS.encode(Transaction((), (Step("g", "c"),)))
    shard.keys.locks.set((0, 1, 1), LockedPart(1, part, "", ()))
    assert finish(shard.execute(bulk({"a": "1", "c": "1"}), LIMIT)) is LOCKED and not len(shard.keys)
    assert finish(shard.execute(bulk({"a": "1", "b": "1"}), LIMIT)) == Done(0)


def test_it_needs_the_right_for_each_of_its_keys() -> None:
    may_write = Users(1, (User("bob", writes=("a",)),)).may_write
    assert not _keys_to_check(may_write, "user:bob", keys_written, bulk({"a1": "", "a2": None}))
    assert "b" in _keys_to_check(may_write, "user:bob", keys_written, bulk({"a1": "", "b": None, "a2": ""}))


@pytest.mark.parametrize(
    ("operation", "error"),
    [
        (bulk({"a": "x" * (LIMIT + 1)}), "ValueTooLarge"),
        (bulk({"a": 7}), "WrongType"),
        (bulk({"": "x"}), "KeyTooLong"),
        (bulk({"a": "x", "d": "x"}), "BadRequest"),
        (bulk({"a": "x"}, (1, 2)), "BadRequest"),
        (bulk({"a": "x"}, (-1,)), "BadRequest"),
        (bulk({f"{{a}}{number}": "" for number in range(BULK_KEYS_MAX + 1)}), "BadRequest"),
        (msgspec.structs.replace(bulk({}), value="text"), "BadRequest"),
        (msgspec.structs.replace(bulk({}), value=None), "BadRequest"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_an_invalid_one_is_not_logged(operation: Operation, error: str) -> None:
    refused = check_bulk_write(operation, LIMIT, 16)
    assert isinstance(refused, ErrorOutcome) and refused.error == error


@pytest.mark.parametrize("large_keys", [4, 1000])
def test_adding_new_keys_together_equals_changing_each(large_keys):
    settings = dataclasses.replace(MACHINE_SETTINGS, large_keys=large_keys)
    together, singly = KeyTable(settings), KeyTable(settings)
    values = {"a": "x\n", "é": "é", "b": b"\t\n", "c": "", "redis:r": b"", "queue/{q}/waiting/1": "1"}

    def state(table):
        counts = table.bytes, table.wide_bytes, table.may_have_queues, table.revision, table.digest()
        finish(table.order.sort())
        return dict(table.records.items()), [*table.keys_between("", "\uffff")], counts, table.take_changes()

    for suffix in "123":  # the revisions get a second digit
        new = {key + suffix: value for key, value in values.items()}
        assert together.add_new(new)
        for key, value in new.items():
            singly.change(key, value)
        assert not together.add_new({"other": "", "a1": ""}) and not together.add_new({"other": "", "deleted": None})
        assert state(together) == state(singly)
