import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.keys.range_index import RangeIndex

TEXT = st.text("abc", max_size=3)
BOUNDS = st.one_of(
    TEXT.map(lambda prefix: (prefix, end_of_prefix(prefix))),
    TEXT.map(lambda key: (key, f"{key}\0")),
    st.tuples(TEXT, TEXT).filter(lambda each: each[0] < each[1]),
)


@pytest.mark.slow
@given(st.lists(st.tuples(BOUNDS, st.integers(0, 3), st.booleans()), max_size=12), TEXT)
def test_it_finds_all_items_whose_ranges_contain_a_key(
    ranges: list[tuple[tuple[str, str | None], int, bool]], key: str
) -> None:
    index: RangeIndex[int] = RangeIndex()
    kept = {(bounds, item) for bounds, item, is_kept in ranges if is_kept}
    for bounds, item, _ in ranges:
        index.add(bounds, item)
    for bounds, item in {(bounds, item) for bounds, item, _ in ranges} - kept:
        index.remove(bounds, item)
    expected = sorted(item for (start, end), item in kept if start <= key and (end is None or key < end))
    assert sorted(index.items_at(key)) == expected
    for bounds, item in kept:
        index.remove(bounds, item)
    assert vars(index) == vars(RangeIndex()), "nothing is left in memory"


def test_a_search_looks_only_at_the_prefixes_of_the_key() -> None:
    """With a thousand watches of other keys, a change would else stall the server."""
    index: RangeIndex[int] = RangeIndex()
    for number in range(1000):
        index.add((f"k{number:03}/", f"k{number:03}0"), number)
        index.add((f"k{number:03}", f"k{number:03}\0"), number)
    assert max(len(ranges) for ranges in index._ranges.values()) == 1
    assert list(index.items_at("k007/x")) == [7]
