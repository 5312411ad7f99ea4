"""The hash of a set of keys and values."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.state_machine.keys.key_value_hash import MASK, format_hash, hash_item

VALUES = st.text() | st.binary()


@pytest.mark.slow
@given(st.dictionaries(st.text(), VALUES, max_size=8), st.randoms(use_true_random=False))
def test_the_hash_does_not_depend_on_the_order(data: dict[str, str | bytes], chance: random.Random) -> None:
    items = [*data.items()]
    chance.shuffle(items)
    assert sum(hash_item(*item) for item in items) & MASK == sum(hash_item(*item) for item in data.items()) & MASK


@pytest.mark.slow
@given(st.tuples(st.text(), VALUES), st.tuples(st.text(), VALUES))
def test_another_key_value_or_type_changes_the_hash(one: tuple[str, str | bytes], two: tuple[str, str | bytes]) -> None:
    assert (hash_item(*one) == hash_item(*two)) == (one == two)


def test_the_hash_of_an_example_is_fixed() -> None:
    """Backups contain these hashes, and members of different versions compare them."""
    assert format_hash(hash_item("k", "v")) == "7346adbec007ded9"
