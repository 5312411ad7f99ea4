"""Pages of a range of keys, from several shards."""

from collections.abc import Iterable
from typing import Literal

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.inspected_cluster import InspectedCluster
from tests.support.settings import machine_settings
from twisted_kv.client.calls import range_reader
from twisted_kv.simulation.cluster.authenticated_clients import authenticated_user
from twisted_kv.state_machine.commands import OtherRange, RangePage, ReadRange
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.group.range_reads import PAGE_KEYS_MAX, read_range
from twisted_kv.state_machine.settings import MACHINE_SETTINGS
from twisted_kv.state_machine.shards.migration import Serving
from twisted_kv.state_machine.shards.shard_table import ShardTable

IN_PARTS = machine_settings(large_keys=2)

SHARDS = 4
KEYS = st.text("ab", min_size=1, max_size=4)
READABLE = st.sampled_from([None, (), ("",), ("b",), ("aa", "abb", "ba")])


def shards_with(keys: Iterable[str], served: int = SHARDS) -> ShardTable:
    """Return a group that serves the first shards of the cluster."""
    copies = ShardTable(IN_PARTS)
    for shard in range(served):
        copies.set_state(shard, None, 1, Serving())
    for key in keys:
        if (copy := copies.serving.get(shard_of(key, SHARDS))) is not None:
            copy.contents.keys.change(key, key.upper())
    return copies


def read_all(copies: ShardTable, query: ReadRange, readable: tuple[str, ...] | None) -> list[RangePage]:
    pages = []
    left: tuple[str, str | None] | None = (query.start, query.end)
    while left is not None:
        asked = ReadRange(query.shards, *left, query.reverse, query.keys_max, query.bytes_max, query.what)
        page = read_range(asked, copies, SHARDS, readable)
        pages.append(page)
        assert page.rest != left, "each page makes progress"
        left = page.rest
    return pages


@pytest.mark.slow
@settings(max_examples=300)
@given(
    st.sets(KEYS, max_size=40),
    st.sets(st.integers(0, SHARDS - 1)),
    st.text("ab", max_size=2),
    st.none() | KEYS,
    st.booleans(),
    st.integers(1, 12),
    st.integers(0, 30),
    READABLE,
)
def test_pages_together_have_every_key_once_and_in_order(
    keys: set[str],
    shards: set[int],
    start: str,
    end: str | None,
    reverse: bool,
    keys_max: int,
    bytes_max: int,
    readable: tuple[str, ...] | None,
) -> None:
    """The last shard is served by another group."""
    copies = shards_with(keys, served=SHARDS - 1)
    served = {key for key in keys if shard_of(key, SHARDS) in shards - {SHARDS - 1}}
    expected = sorted(
        key
        for key in served
        if key >= start and (end is None or key < end) and (readable is None or key.startswith(readable))
    )
    if reverse:
        expected.reverse()

    def query(what: Literal["items", "keys", "count"]) -> ReadRange:
        return ReadRange(tuple(shards), start, end, reverse, keys_max, bytes_max, what)

    pages = read_all(copies, query("items"), readable)
    assert {page.missing for page in pages} == {(SHARDS - 1,) if SHARDS - 1 in shards else ()}
    assert [key for page in pages for key in page.keys] == expected
    assert [value for page in pages for value in page.values] == [key.upper() for key in expected]
    assert all(len(page.keys) <= keys_max for page in pages)
    assert [key for page in read_all(copies, query("keys"), readable) for key in page.keys] == expected
    assert sum(page.count for page in read_all(copies, query("count"), readable)) == len(expected)


@pytest.mark.slow
@settings(max_examples=100)
@given(
    st.sets(KEYS, max_size=40),
    st.lists(
        st.builds(
            OtherRange,
            KEYS,
            st.none() | KEYS,
            st.booleans(),
            st.integers(1, 9),
            st.sampled_from(["items", "keys", "count"]),
            st.sampled_from([(), (0,), (0, 1), (SHARDS - 1,)]),
        )
    ),
    READABLE,
)
def test_several_ranges_have_the_pages_that_each_has_alone(
    keys: set[str], others: list[OtherRange], readable: tuple[str, ...] | None
) -> None:
    copies, shards = shards_with(keys, served=SHARDS - 1), tuple(range(SHARDS))
    first = ReadRange(shards, "", None, False, 10, 10_000, "items")
    page = read_range(msgspec.structs.replace(first, others=tuple(others)), copies, SHARDS, readable)
    assert (page.others is None) == (not others)
    found_others = page.others or ()
    for other, found in zip((OtherRange("", None, False, 10, "items"), *others), (page, *found_others), strict=True):
        alone = ReadRange(
            other.shards or shards, other.start, other.end, other.reverse, other.keys_max, 10_000, other.what
        )
        assert msgspec.structs.replace(found, others=None) == read_range(alone, copies, SHARDS, readable)


def test_an_answer_with_several_ranges_has_a_limited_size() -> None:
    """Also if each range is small, or has keys of other shards, or many readable prefixes."""
    copies = shards_with(f"{number:05}" for number in range(PAGE_KEYS_MAX))
    while not copies.order_of(copies.serving.keys(), SHARDS).advance():
        pass
    other = OtherRange("", None, False, 1000, "keys")
    query = ReadRange(tuple(range(SHARDS)), "", None, False, 1000, 50, "keys", others=(other,) * 20)
    assert len(read_range(query, copies, SHARDS).others or ()) == 9
    assert len(read_range(msgspec.structs.replace(query, shards=(0, 1)), copies, SHARDS).others or ()) <= 5
    many = msgspec.structs.replace(query, others=(other,) * 1000)
    assert len(read_range(many, copies, SHARDS, [f"x{number:02}" for number in range(50)]).others or ()) == 199
    items = msgspec.structs.replace(query, what="items", others=(OtherRange("", None, False, 1, "items"),) * 20)
    page = read_range(items, copies, SHARDS)
    assert (page.count, page.others) == (5, ())


@pytest.mark.pure
def test_each_value_is_read_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a page of a group with many shards would block the reactor."""
    copies, read = shards_with(()), []
    for key in [f"{number:03}" for number in range(200)]:
        copies.serving[shard_of(key, SHARDS)].contents.keys.change(key, b"x")
    monkeypatch.setattr(
        "twisted_kv.state_machine.group.range_reads.value_in", lambda record: read.append(record) or b"x"
    )
    page = read_range(ReadRange(tuple(range(SHARDS)), "", None, False, 200, 10_000, "items"), copies, SHARDS)
    assert page.count == 200 and len(read) == 200


def test_a_page_waits_until_the_keys_are_sorted() -> None:
    """Otherwise the first scan after a large shard has arrived would block the reactor."""
    names = [f"{number:05}" for number in range(2 * MACHINE_SETTINGS.sorted_keys + 1)]
    copies = shards_with(names)
    query = ReadRange(tuple(range(SHARDS)), "0", None, False, 2, 100, "keys")
    empty = 0
    while not (page := read_range(query, copies, SHARDS)).count:
        assert page == RangePage((), (), 0, ("0", None))
        empty += 1
    assert page.keys == ("00000", "00001") and empty > 5


def test_a_page_with_many_keys_of_other_shards_ends_early() -> None:
    names = [name for number in range(3 * PAGE_KEYS_MAX) if shard_of(name := f"{number:05}", SHARDS) > 1]
    copies = shards_with(names[: PAGE_KEYS_MAX + 1])
    while not copies.order_of(copies.serving.keys(), SHARDS).advance():
        pass
    query = ReadRange((0, 1), "", None, False, 2, 100, "keys")
    assert read_range(query, copies, SHARDS) == RangePage((), (), 0, (names[PAGE_KEYS_MAX - 1] + "\0", None))
    assert read_range(query, copies, SHARDS, ["x"]) == RangePage((), (), 0, None)


@pytest.mark.slow
@pytest.mark.parametrize("reverse", [False, True])
def test_no_page_names_an_unreadable_key(monkeypatch: pytest.MonkeyPatch, reverse: bool) -> None:
    pages, merge = [], range_reader.merge_pages
    monkeypatch.setattr(range_reader, "merge_pages", lambda some, request: pages.extend(some) or merge(some, request))
    with InspectedCluster(groups=1, members=1, controllers=1, shards=SHARDS) as cluster:
        keys = ["a/1", "c/1", *[f"b/secret{number}" for number in range(PAGE_KEYS_MAX)]]
        cluster.run(cluster.clerk().put_many(dict.fromkeys(keys, "")))
        cluster.run(cluster.controller_clerk().set_user("app", reads=["a/", "c/"]))
        cluster.pass_time(2)
        clerk = cluster.plain_clerk("app", authenticated_user("app"))

        async def scan() -> list[str]:
            return [key async for key in clerk.keys(reverse=reverse)]

        assert cluster.run(scan()) == sorted(keys[:2], reverse=reverse)
    assert pages and "secret" not in repr(pages)
