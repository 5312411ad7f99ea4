"""The order of keys follows their changes, however much of it was sorted when they happened."""

import gc
import random
from itertools import pairwise
from weakref import ref

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from twisted_kv.state_machine.keys import key_order
from twisted_kv.state_machine.keys.key_order import CHANGES_MIN, KeyOrder
from twisted_kv.state_machine.large_dict import sublists_of
from twisted_kv.state_machine.rows import SORTED_AT_ONCE

RUN_KEYS, STEP_KEYS = 2 * SORTED_AT_ONCE, SORTED_AT_ONCE // 10

KEYS = st.sampled_from(["", "a", "ab", "b", "é", "\ud7ff", "\ue000", "\U0010ffff", "z"])


@pytest.mark.slow
@settings(max_examples=200)
@given(
    st.sets(KEYS),
    st.sets(KEYS),
    st.lists(st.tuples(KEYS, st.booleans()) | st.none(), max_size=30),
    KEYS,
    st.none() | KEYS,
)
def test_the_order_is_that_of_the_present_keys(
    one: set[str], other: set[str], steps: list[tuple[str, bool] | None], start: str, end: str | None
) -> None:
    """Also if a key is changed before its table was read, or named as changed though it is not."""
    other -= one
    order = KeyOrder([one, other], lambda key: key in one or key in other)
    for step in steps:
        if step is None:
            order.advance()
            continue
        key, exists = step
        if exists and key not in other:
            one.add(key)
        elif not exists:
            one.discard(key)
            other.discard(key)
        order.record(key)
    expected = sorted(key for key in one | other if key >= start and (end is None or key < end))
    assert list(order.range(start, end)) == expected
    assert list(order.range(start, end, reverse=True)) == expected[::-1]
    assert order.count(start, end) == len(expected)


def test_a_step_sorts_a_limited_number_of_keys() -> None:
    """Keys that are added meanwhile take further steps."""
    names = [f"{number:06}" for number in range(2 * RUN_KEYS + 8 * STEP_KEYS + 1)]
    random.Random(1).shuffle(names)
    present = set(names[: 2 * RUN_KEYS + 1])
    order = KeyOrder([present], present.__contains__)
    assert not order.advance()
    added = names[len(present) :]
    present.update(added)
    order.record_all(added)
    sizes = [0]
    while not order.advance():
        sizes.append(len(order._sorted))
    sizes.append(len(order._sorted))
    assert max(after - before for before, after in pairwise(sizes)) <= 4 * STEP_KEYS
    assert [*order.range("", None)] == sorted(names)


def test_an_order_that_nobody_uses_takes_no_more_memory() -> None:
    """For example after one scan, if locks then create and delete keys all the time."""
    present = {"a"}
    order = KeyOrder([present], present.__contains__)
    assert order.advance()
    for number in range(CHANGES_MIN):
        order.record(f"{number}")
    assert not order.is_outdated
    for _ in range(3):
        order.record("b")
        assert order.is_outdated and not order._changed and not order._sorted


@pytest.mark.slow
def test_the_keys_of_a_large_order_are_left_out_of_garbage_collections() -> None:
    """These would visit all of them. An unused order is still freed."""
    names = [f"{number:06}" for number in range(key_order.HIDDEN_KEYS + 1)]
    order, connection = KeyOrder([names], names.__contains__), KeyOrder([], bool)
    connection.itself, closed = connection, ref(connection)
    assert [*order.range("", None)] == names
    assert not any(map(gc.is_tracked, sublists_of(order._sorted)[:-1]))
    sorted_keys = ref(order._sorted)
    del order, connection
    assert sorted_keys() is None
    gc.collect()
    assert closed() is None, "other cycles are still collected"
