"""The keys of a shard: revisions, sizes, and rows from which they are restored."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.settings import machine_settings
from twisted_kv.common.entry import Entry
from twisted_kv.state_machine.keys.footprints import Footprint
from twisted_kv.state_machine.keys.key_order import KeyOrder
from twisted_kv.state_machine.keys.key_table import (
    KEY_SPACE,
    NO_END,
    REVISION_ROW,
    REVISION_SPACE,
    KeyTable,
)
from twisted_kv.state_machine.keys.records import next_record
from twisted_kv.state_machine.slices import finish

IN_PARTS = machine_settings(large_keys=2)

KEYS = st.sampled_from(["a", "é", "z"])
VALUES = st.none() | st.sampled_from(["", "1", "2é", b"3", "1 1 1\n"])
SAVE = "save"


class Model:
    """What a table must contain: key → [value, revision, created, version]."""

    def __init__(self) -> None:
        self.entries: dict[str, list[Any]] = {}
        self.revision = 1

    def change(self, key: str, value: str | bytes | None) -> None:
        self.revision += 1
        if value is None:
            self.entries.pop(key, None)
        elif key in self.entries:
            _, _, created, version = self.entries[key]
            self.entries[key] = [value, self.revision, created, version + 1]
        else:
            self.entries[key] = [value, self.revision, self.revision, 1]


def size(part: str | bytes) -> int:
    return len(part.encode() if isinstance(part, str) else part)


def check(table: KeyTable, model: Model) -> None:
    assert {key: table.get(key) for key in table} == {key: value for key, (value, *_) in model.entries.items()}
    assert {key: table.entry(key) for key in table} == {key: Entry(key, *rest) for key, rest in model.entries.items()}
    assert len(table) == len(model.entries) and table.revision == model.revision
    assert table.bytes == sum(size(key) + size(value) for key, (value, *_) in model.entries.items())


@pytest.mark.slow
@settings(max_examples=300)
@given(st.lists(st.tuples(KEYS, VALUES) | st.just(SAVE), max_size=30))
def test_every_change_gets_the_next_revision_and_checkpoints_restore_all(steps: list[Any]) -> None:
    table, model = KeyTable(IN_PARTS), Model()
    stored: dict[str, dict[str, Any]] = {}
    for step in [*steps, SAVE]:
        if step == SAVE:
            for space, rows in table.take_changes().items():
                stored[space] = {
                    name: value for name, value in (stored.get(space, {}) | rows).items() if value is not None
                }
            restored = KeyTable(IN_PARTS)
            # This is stored with the copy.
            restored.revision = table.revision
            for space, rows in stored.items():
                restored.load(space, rows)
            check(restored, model)
            assert restored.digest() == table.digest() and restored.take_changes() == {}
        elif step[1] is not None or table.get(step[0]) is not None:
            table.change(*step)
            model.change(*step)
        check(table, model)


@pytest.mark.parametrize("written_at", [0, 249, 250, 600, None])
def test_many_deletions_at_once_have_the_effect_of_single_ones(written_at: int | None) -> None:
    keys = [f"redis:{'é' * (number % 2)}{number}" for number in range(1000)]
    at_once, singly = KeyTable(IN_PARTS), KeyTable(IN_PARTS)
    for table in (at_once, singly):
        for number, key in enumerate(keys):
            table.change(key, ["", "2😀", b"3"][number % 3])
            table.expiries.set(key, number % 7)
            if number == 400:  # the times to live of the later keys have not begun
                finish(table.expiries.advance(0))
        table.take_changes()
        table.group_order = KeyOrder(table.records.parts, table.__contains__)
        assert table.order.count("", None) == table.group_order.count("", None) == 1000
    changed: dict[str, Any] = dict.fromkeys(["absent", *keys[:700]])
    if written_at is not None:
        changed[keys[written_at]] = next_record(None, "new", at_once.revision + 1)
    finish(at_once.store_all(changed, dict.fromkeys(changed, NO_END)))
    singly.revision += 1
    for key, record in changed.items():
        singly.store(key, record)
        singly.expiries.set(key, 0)

    def state(table: KeyTable) -> list[Any]:
        sizes = [table.bytes, table.wide_bytes, table.databases.sums, table.group_order.is_outdated]
        sizes += [table.expiries.name_bytes, table.expiries.of_database("redis:"), table.expiries.next_deadline()]
        return [*sizes, table.digest(), [*table.order.range("", None)], table.take_changes()]

    assert state(at_once) == state(singly) and len(at_once) == 300 + (written_at is not None)


def test_rows_of_a_change_are_those_that_the_next_checkpoint_writes() -> None:
    """Except for the revision, which is stored with the copy."""
    table = KeyTable(IN_PARTS)
    table.change("old", "1")
    table.take_changes()
    expected = {*table.rows_of("old"), *table.rows_of("new")}
    table.change("old", "2")
    table.change("new", "1")
    taken = table.take_changes()
    expected.remove((REVISION_SPACE, REVISION_ROW))
    assert {(space, name) for space, rows in taken.items() for name in rows} == expected
    assert table.row_value(REVISION_SPACE, REVISION_ROW) == "4"
    for space, name in expected:
        assert table.row_value(space, name) == taken[space][name]


def test_received_rows_replace_what_is_there() -> None:
    source, copy = KeyTable(IN_PARTS), KeyTable(IN_PARTS)
    source.change("a", "1")
    source.change("b", "1")
    copy.install(KEY_SPACE, {name: source.row_value(KEY_SPACE, name) for name in "ab"})
    source.change("a", "2")
    source.change("b", None)
    source.change("c", b"3")
    changed = source.take_changes() | {REVISION_SPACE: {REVISION_ROW: None}}
    for space, rows in changed.items():
        copy.install(space, {name: source.row_value(space, name) for name in rows})
    assert copy.digest() == source.digest() and copy.bytes == source.bytes
    assert copy.take_changes()[KEY_SPACE].keys() == {"a", "b", "c"}


def test_memory_is_freed_in_parts() -> None:
    table = KeyTable(IN_PARTS)
    table.change("a", "1")
    for name in "bcd":
        table.change(name, "1")
    assert [table.free(2), table.free(2)] == [True, False]
    assert len(table) == 0


@pytest.mark.pure
def test_tables_that_grow_equally_fast_are_split_at_different_times() -> None:
    """Each split blocks the reactor for some milliseconds."""
    sizes = []
    for shard in range(32):
        table = KeyTable(machine_settings(large_keys=200))
        while len(table.records.parts) == 1:
            table.change(f"key/{len(table) * 32 + shard:09}", "v")
        sizes.append(len(table))
    assert len({*sizes}) > 20 and 100 < min(sizes) <= max(sizes) <= 201


@pytest.mark.parametrize("every", [1, 10])
def test_expiring_keys_are_found_in_order_whether_they_are_many_or_few(every: int) -> None:
    table, names = KeyTable(IN_PARTS), [f"{number:03}" for number in range(100)]
    for name in names:
        table.change(name, "v")
    for name in reversed(names[::every]):
        table.expiries.set(name, 1000)
    footprint = Footprint(["000", 7], [("010", "060")])
    found = finish(table.find_expiring(footprint, lambda key: table.expiries.get(key) and key))
    assert found == ["000", *names[10:60:every]]
