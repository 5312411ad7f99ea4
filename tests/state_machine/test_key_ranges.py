from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.state_machine.key_ranges import common_prefix, end_of_prefix, merge_ranges, range_of

TEXT = st.text("ab\ud7ff\ue000\U0010ffff", max_size=4)
RANGES = st.lists(st.tuples(TEXT, st.none() | TEXT).filter(lambda each: each[1] is None or each[0] < each[1]))


@given(TEXT, TEXT)
def test_the_end_of_a_prefix_is_above_all_keys_that_begin_with_it(prefix: str, key: str) -> None:
    end = end_of_prefix(prefix)
    assert (key >= prefix and (end is None or key < end)) == key.startswith(prefix)


@given(TEXT, TEXT, TEXT)
def test_all_keys_of_a_range_have_the_common_prefix(start: str, end: str, key: str) -> None:
    prefix = common_prefix(start, end)
    assert start.startswith(prefix)
    if start <= key < end:
        assert key.startswith(prefix)
    longer = start[: len(prefix) + 1]
    following = end_of_prefix(longer)
    assert longer == prefix or (following is not None and end > following), "it is the longest"


@pytest.mark.slow
@given(RANGES, TEXT)
def test_merged_ranges_contain_the_same_keys(ranges: list[tuple[str, str | None]], key: str) -> None:
    merged = merge_ranges(ranges)
    containing = [(start, end) for start, end in merged if start <= key and (end is None or key < end)]
    assert bool(containing) == any(start <= key and (end is None or key < end) for start, end in ranges)
    assert range_of(merged, key) == (containing[0] if containing else None)
    assert all(end is not None and end < start for (_, end), (start, _) in pairwise(merged))
