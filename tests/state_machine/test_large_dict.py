"""A LargeDict behaves as a dict does, but never grows or is freed at once."""

from collections import deque
from sys import getsizeof

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.state_machine import large_dict
from twisted_kv.state_machine.large_dict import (
    LARGE_KEYS,
    LargeDict,
    free_some,
    large_sorted_list,
    store_hashes,
    sublists_of,
    with_room,
)

KEYS = st.text("abc", max_size=3)


@pytest.mark.slow
@given(st.lists(st.tuples(KEYS, st.integers())), KEYS)
def test_it_has_the_keys_and_the_order_of_a_dict(items, asked):
    expected, mapping = {}, {}
    for key, value in items:
        mapping = with_room(mapping, 1, 3)
        expected[key] = mapping[key] = value
    assert ([*mapping.items()], [*mapping], len(mapping)) == ([*expected.items()], [*expected], len(expected))
    assert (asked in mapping, mapping.get(asked)) == (asked in expected, expected.get(asked))


@pytest.mark.slow
@given(st.lists(st.dictionaries(KEYS, st.integers(), max_size=3)), st.sampled_from([list, sorted]))
def test_it_is_updated_as_a_dict_is(updates, order):
    expected, mapping = {"b": 0}, LargeDict({"b": 0}, 4)
    for items in [dict(order(each.items())) for each in updates]:
        expected.update(items)
        mapping.update(items)
    assert [*mapping.items()] == [*expected.items()] == [(key, mapping[key]) for key in expected]


def test_sortedcontainers_stores_the_items_in_its_private_sublists():
    """If this fails with a new version of the library, large sorted lists would be freed in one long pause."""
    items = large_sorted_list()
    items.update(range(5000))
    items.add(5000)
    assert [item for sublist in sublists_of(items) for item in sublist] == [*range(5001)]
    sizes = [len(sublist) for sublist in sublists_of(items)]
    assert max(sizes) <= 2000
    large_dict._discarded.clear()
    del items
    assert [len(sublist) for sublist in large_dict._discarded] == sizes


def test_it_grows_and_is_freed_in_parts():
    large_dict._discarded.clear()
    mapping = LargeDict({}, part_keys := large_dict.FREED_AT_ONCE // 2)
    mapping.update({f"{number:06}": None for number in range(4 * part_keys)})
    del mapping
    assert max(map(len, large_dict._discarded)) == part_keys
    free_some()
    assert sum(map(len, large_dict._discarded)) == 2 * part_keys


def test_a_key_is_found_at_once_whatever_their_order():
    class Key(str):
        def __hash__(self):
            hashed.append(self)
            return super().__hash__()

    mapping, hashed = LargeDict({}, 10), []
    mapping.update({f"{number * 379 % 1000:03}": None for number in range(1000)})
    assert Key("500x") not in mapping and len(hashed) < 10


def test_discarded_containers_cannot_pile_up(monkeypatch):
    monkeypatch.setattr(large_dict, "_discarded", deque([range(large_dict.FREED_AT_ONCE)] * 1000))
    free_some()
    assert len(large_dict._discarded) == 990


def test_a_large_dict_of_texts_stores_their_hashes():
    plain, table = {}, {}
    for number in range(2 * LARGE_KEYS):
        plain[str(number)] = table[str(number)] = None
        store_hashes(table)
    assert table == plain and getsizeof(table) > getsizeof(plain)
