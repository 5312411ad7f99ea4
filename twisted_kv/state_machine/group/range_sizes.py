"""Sums the sizes of the keys in a range by prefix, one page at a time, for ``twisted-kv usage``.

A page is at most one slice of work, and the server keeps nothing between pages. Transaction locks are ignored, so
the sizes are available even while a transaction is stuck.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from heapq import nlargest
from itertools import accumulate, chain, compress, islice, repeat
from operator import add, getitem
from typing import Any

from twisted_kv.common.constants import REDIS_PAGE_MARK, REDIS_PREFIXES
from twisted_kv.state_machine.commands import RANGE_SIZES, KeyRange, RangePage, RangeSizes, ReadRange
from twisted_kv.state_machine.key_prefixes import next_level, next_levels
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.records import value_sizes
from twisted_kv.state_machine.operations import size_of
from twisted_kv.state_machine.shards.shard_table import ShardTable


def read_sizes(query: ReadRange, copies: ShardTable, shards: int, readable: Iterable[str]) -> RangePage:
    """Return the next page of a query for "sizes". While the keys are being sorted, the page is empty.

    Args:
        shards: the number of shards in the cluster.
        readable: the prefixes that the caller may read, in ascending order and without overlap.
    """
    tables = {shard: copies.serving[shard].contents.keys.records for shard in query.shards if shard in copies.serving}
    missing = tuple(sorted({*query.shards} - tables.keys()))
    if not tables or not (order := copies.order_of(tables, shards)).advance():
        return RangePage((), (RANGE_SIZES.encode(RangeSizes()), 0), 0, (query.start, query.end), missing)
    ranges = [_within(query, prefix) for prefix in readable]
    keys = [*islice(chain.from_iterable(order.range(*bounds) for bounds in ranges), copies.settings.sizes_keys)]
    if sum(map(len, keys)) > copies.settings.page_bytes:
        del keys[bisect_left([*accumulate(map(len, keys))], copies.settings.page_bytes) + 1 :]
    keys_left = sum([order.count(*bounds) for bounds in ranges]) - len(keys)
    rest = (keys[-1] + "\0", query.end) if keys_left else None
    owners = shards_of(keys, shards)
    if len(tables) < len(copies.serving):  # the order may contain the keys of all served shards
        is_requested = [shard in tables for shard in owners]
        keys, owners = [*compress(keys, is_requested)], [*compress(owners, is_requested)]
    lookups: dict[int, Any] = {shard: each.parts[0] if len(each.parts) == 1 else each for shard, each in tables.items()}
    records: list[Any] = [*map(getitem, map(lookups.__getitem__, owners), keys, strict=False)]
    text, length = "".join(keys), max(0, min(query.length_max, len(query.start)))
    sizes: list[int] = [
        *map(add, value_sizes(records), map(len, keys) if text.isascii() else map(size_of, keys), strict=False)
    ]
    found = RangeSizes(_sum_by_prefix(keys, sizes, length), sum(sizes))
    indexes = _sum_collections(keys, sizes, found.collections) if REDIS_PAGE_MARK in text else range(len(keys))
    found.largest = {keys[index]: sizes[index] for index in nlargest(query.keys_max, indexes, key=sizes.__getitem__)}
    return RangePage((), (RANGE_SIZES.encode(found), keys_left), len(keys), rest, missing)


def _within(query: ReadRange, prefix: str) -> KeyRange:
    """Return the intersection of the query's range with the keys that begin with ``prefix``."""
    ends = [end for end in (query.end, end_of_prefix(prefix)) if end is not None]
    return max(query.start, prefix), min(ends, default=None)


def _sum_by_prefix(keys: Sequence[str], sizes: Sequence[int], length: int) -> dict[str, tuple[int, int]]:
    """Return the number and total size of these sorted keys for each prefix one level down (key_prefixes)."""
    if keys and (level := next_level(keys[0], length)) and keys[-1].startswith(level):
        return {level: (len(keys), sum(sizes))}
    levels = next_levels(keys, length)
    sums = dict(zip(levels, zip(repeat(1), sizes), strict=True))
    for level, count in Counter(levels).items() if len(sums) < len(keys) else ():
        if count > 1:
            first = bisect_left(keys, level)
            sums[level] = count, sum(sizes[first : first + count])
    sums.pop("", None)
    return sums


def _sum_collections(keys: Sequence[str], sizes: Sequence[int], collections: dict[str, int]) -> Sequence[int]:
    """Add the pages of Redis collections to ``collections``, and return the indexes of the other keys."""
    others = []
    for index, key in enumerate(keys):
        owner, mark, _ = key.partition(REDIS_PAGE_MARK)
        if mark and owner.startswith(REDIS_PREFIXES):
            collections[owner] = collections.get(owner, 0) + sizes[index]
        else:
            others.append(index)
    return others
