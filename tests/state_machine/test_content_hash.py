"""Hashes of shard copies are computed in slices while keys change, and returned as of one log index."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.settings import machine_settings
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Configure, Open, Operation, Write
from twisted_kv.state_machine.configuration import GroupEntry, empty_configuration, next_configuration, shard_of
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.keys.key_value_hash import MASK, hash_item
from twisted_kv.state_machine.rows import Batch
from twisted_kv.state_machine.shards.content_hash import IDLE_TICKS_MAX, REQUESTS_MAX, HashJob
from twisted_kv.state_machine.shards.shard import Shard
from twisted_kv.state_machine.slices import KEY_WORK

IN_PARTS = machine_settings(large_keys=2)

SHARDS = 4
KEYS = [f"k{number}" for number in range(8)]


def expected_hash(data: dict[str, Any]) -> int:
    return sum(hash_item(*item) for item in data.items()) & MASK


@pytest.mark.slow
@settings(max_examples=200)
@given(
    st.dictionaries(st.sampled_from(KEYS), st.text(max_size=3)),
    st.lists(st.dictionaries(st.sampled_from(KEYS), st.none() | st.text(max_size=3)) | st.integers(1, 3), max_size=30),
)
def test_writes_update_a_hash_that_is_half_done(data: dict[str, Any], steps: list[dict[str, str | None] | int]) -> None:
    """Compared with hashing everything again."""
    keys = KeyTable(IN_PARTS)
    for key, value in data.items():
        keys.change(key, value)
    count = HashJob(keys)
    for step in steps:
        if isinstance(step, int):
            count.advance(step * 2 * KEY_WORK)
            continue
        written = {key: new for key, new in step.items() if new is not None or key in data}
        for key, new in written.items():
            count.update(key, data.get(key), new)
        for key, new in written.items():
            keys.change(key, new)
        data = {key: value for key, value in (data | written).items() if value is not None}
        assert count.content in (None, expected_hash(data))
    while count.content is None:
        assert 0 < count.advance(1) < 3 * KEY_WORK or count.content is not None
    assert count.content == expected_hash(data)


class Group:
    """A GroupMachine that serves all shards."""

    def __init__(self) -> None:
        self.machine = GroupMachine(1, settings=IN_PARTS)
        self.index = 0
        self.sequences = 0
        configuration = next_configuration(empty_configuration(SHARDS), [GroupEntry(1, 1, ("e",))], (1,) * SHARDS)
        self.apply(Configure("c", configuration, True))
        self.apply(Open(tuple(range(SHARDS)), b"n" * 16))

    def apply(self, command: Any) -> None:
        self.index += 1
        self.machine.apply(self.index, GROUP_COMMANDS.encode(command))

    def write(self, key: str, value: str | None, verb: Any = "p") -> None:
        self.sequences += 1
        self.apply(Write((Operation(verb, key, value, 1, self.sequences, self.sequences),)))

    def count(self) -> None:
        while not self.machine.content_hashes.advance(6 * KEY_WORK):
            pass


def held(group: Group) -> dict[int, int]:
    contents = group.machine.content_hashes.current()
    assert contents is not None
    return {each.shard: each.content for each in contents}


def expected(data: dict[str, Any]) -> dict[int, int]:
    shards: dict[int, dict[str, Any]] = {shard: {} for shard in range(SHARDS)}
    for key, value in data.items():
        shards[shard_of(key, SHARDS)][key] = value
    return {shard: expected_hash(found) for shard, found in shards.items()}


def test_the_hash_depends_only_on_keys_and_values() -> None:
    """Two machines reach the same keys in different ways; one starts hashing before, the other afterwards."""
    one, two = Group(), Group()
    one.count()
    for key in KEYS:
        one.write(key, "x")
        one.write(key, "y", "a")
        two.write(key, "xy")
    one.write("gone", "x")
    one.write("gone", None, "d")
    one.write("k0", "z", "h")
    two.write("k0", one.machine.shard_table.serving[shard_of("k0", SHARDS)].contents.keys.get("k0"))  # type: ignore[arg-type]
    two.count()
    assert held(one) == held(two)
    two.write("k1", "other")
    assert held(one) != held(two)


def test_hashes_are_stored_as_of_the_requested_entry() -> None:
    group = Group()
    data = {}
    for key in KEYS[:4]:
        group.write(key, "x")
        data[key] = "x"
    group.count()
    requested = group.index + 1
    group.machine.content_hashes.request_at(requested)
    group.write("k4", "x")
    data["k4"] = "x"
    first = group.machine.content_hashes.hashes_at(requested)
    group.write("k5", "later")
    assert first is not None
    assert {each.shard: each.content for each in first} == expected(data)
    assert group.machine.content_hashes.hashes_at(requested) == first
    assert sum(each.keys for each in first) == len(data)
    assert all(each.owned for each in first)


def test_a_request_is_dropped_if_hashing_was_not_done_in_time() -> None:
    group = Group()
    group.write("k", "x")
    group.machine.content_hashes.request_at(group.index)
    group.write("k", "y")
    group.count()
    assert group.index - 1 not in group.machine.content_hashes.requests


def test_requests_are_limited_and_forgotten_when_idle() -> None:
    group = Group()
    group.count()
    for index in range(100, 100 + 2 * REQUESTS_MAX):
        group.machine.content_hashes.request_at(index)
    assert len(group.machine.content_hashes.requests) == REQUESTS_MAX
    for _ in range(IDLE_TICKS_MAX):
        group.machine.free_memory()
    assert group.machine.content_hashes.current() is not None
    group.machine.free_memory()
    assert group.machine.content_hashes.current() is None
    assert not group.machine.content_hashes.requests
    group.write("k", "x")
    group.count()
    assert held(group) == expected({"k": "x"})


def test_replacing_the_state_drops_the_requests() -> None:
    group = Group()
    group.count()
    group.machine.content_hashes.request_at(group.index)
    group.machine.clear()
    assert not group.machine.content_hashes.requests


def test_received_rows_update_the_hash() -> None:
    shard = Shard(IN_PARTS)
    count = shard.get_hash_job()
    for rows in ({"a": "2 2 1\n1", "b": b"3 3 1\n2"}, {"a": "4 2 2\n3", "c": None}, {"b": None}):
        shard.install([Batch(0, 1, "key", rows)])
    assert count.content == shard.content == expected_hash({"a": "3"})
    shard.forget_hash()
    assert shard.content is None
