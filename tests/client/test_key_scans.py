"""Scans are complete and in order, however the keys are spread over groups, and whatever moves between two pages."""

import random
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.client.calls.key_scans import (
    LONG_PAGES,
    KeyIterator,
    KeyScan,
    PageRequest,
    end_of_prefix,
    merge_pages,
    shards_of_prefix,
)
from twisted_kv.client.settings import CLIENT_SETTINGS
from twisted_kv.errors import BadRequest, WrongType
from twisted_kv.state_machine.commands import RangePage, ReadRange
from twisted_kv.state_machine.group.range_reads import read_range
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.shards.migration import Serving
from twisted_kv.state_machine.shards.shard_table import ShardTable

SHARDS = 4
KEYS = st.text("ab/", min_size=1, max_size=4)
MANY_KEYS = {a + b + c for a in "ab/" for b in "ab/" for c in "ab/"}


@pytest.mark.slow
@settings(max_examples=200)
@example(MANY_KEYS, "", None, None, False, None, 4, 0)  # few random examples have several pages from several groups
@example(MANY_KEYS, "", None, None, True, None, 4, 0)
@given(
    st.sets(KEYS, max_size=60),
    st.sampled_from(["", "a", "a/", "{b}"]),
    st.none() | KEYS,
    st.none() | KEYS,
    st.booleans(),
    st.none() | st.integers(0, 9),
    st.integers(1, 6),
    st.integers(0, 1 << 32),
)
def test_every_key_once_and_in_order(
    keys: set[str],
    prefix: str,
    start: str | None,
    end: str | None,
    reverse: bool,
    limit: int | None,
    page_keys: int,
    seed: int,
) -> None:
    chance = random.Random(seed)
    copies = ShardTable()
    for shard in range(SHARDS):
        copies.set_state(shard, None, 1, Serving())
    for key in keys:
        copies.serving[shard_of(key, SHARDS)].contents.keys.change(key, key.upper())

    async def read_page(request: PageRequest, timeout: float) -> RangePage:
        """Shards are on other groups for each page, and groups return pages of different sizes."""
        groups: dict[int, list[int]] = {}
        for shard in range(SHARDS):
            groups.setdefault(chance.randrange(3), []).append(shard)
        pages = [
            read_range(
                ReadRange(tuple(some), *request.bounds, reverse, chance.randint(1, page_keys), 1000, request.what),
                copies,
                SHARDS,
            )
            for some in groups.values()
        ]
        page = merge_pages(pages, request)
        assert page.count <= request.keys_max
        return page

    expected = [
        key
        for key in sorted(keys, reverse=reverse)
        if key.startswith(prefix) and (start is None or key >= start) and (end is None or key < end)
    ][:limit]
    assert read_all(KeyIterator(read_page, KeyScan("keys", prefix, start, end, reverse, limit), 1.0)) == expected
    items = read_all(KeyIterator(read_page, KeyScan("items", prefix, start, end, reverse, limit), 1.0))
    assert items == [(key, key.upper()) for key in expected]


def test_later_pages_are_longer() -> None:
    """Unless the first one was empty because the keys were not sorted yet."""
    scan = KeyScan("keys", "", None, None, False, 6000)
    sizes = []
    for count in (0, CLIENT_SETTINGS.page_keys, LONG_PAGES * CLIENT_SETTINGS.page_keys, 0):
        assert scan.request is not None
        sizes.append((scan.request.keys_max, scan.request.is_continued))
        scan.take(RangePage((), (), count, ("k", None)))
    assert sizes == [(1000, False), (1000, False), (4000, True), (1000, True)]


def test_several_tasks_share_an_iterator() -> None:
    """Each key goes to one of them, also if they ask for the same page at the same time."""
    requests: list[tuple[PageRequest, Deferred[RangePage]]] = []

    def read_page(request: PageRequest, timeout: float) -> Deferred[RangePage]:
        requests.append((request, Deferred()))
        return requests[-1][1]

    async def work(found: KeyIterator[str]) -> None:
        async for key in found:
            taken.append(key)

    taken: list[str] = []
    iterator: KeyIterator[str] = KeyIterator(read_page, KeyScan("keys", "", None, None, False, None), 1.0)
    workers = [ensureDeferred(work(iterator)) for _ in range(3)]
    for request, page in requests:  # grows
        is_first = request.bounds[0] == ""
        page.callback(RangePage(("a", "b"), (), 2, ("b\0", None)) if is_first else RangePage(("c",), (), 1, None))
    assert [worker.result for worker in workers] == [None] * 3
    assert taken == ["a", "b", "c"]


def read_all(found: KeyIterator[Any]) -> list[Any]:
    """Run an iterator that waits for nothing."""

    async def collect() -> list[Any]:
        return [each async for each in found]

    with pytest.raises(StopIteration) as ended:
        collect().send(None)
    result: list[Any] = ended.value.value
    return result


@given(st.text(max_size=3), st.text(max_size=6))
def test_the_end_of_a_prefix_is_above_all_that_begin_with_it(prefix: str, text: str) -> None:
    end = end_of_prefix(prefix)
    assert (text >= prefix and (end is None or text < end)) == text.startswith(prefix)


def test_a_whole_tag_names_one_shard() -> None:
    assert [*shards_of_prefix("x{tag}", 128)] == [shard_of("{tag}", 128)]
    for prefix in ("", "x{tag", "{}x", "}{"):
        assert [*shards_of_prefix(prefix, 128)] == [*range(128)]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [((b"a", None, None, False, None), WrongType)]
    + [(("", None, end, False, None), WrongType) for end in (1, 0, b"")]
    + [(("", None, None, False, limit), BadRequest) for limit in (-1, 1.0, True, -(10**5000))],
)
def test_invalid_arguments(arguments: Any, error: type[Exception]) -> None:
    with pytest.raises(error):
        KeyScan("keys", *arguments)
