"""``twisted-kv usage``: adds up the sizes of keys by prefix across all groups, and keeps the largest prefixes.

Each group reports its sums in key order (state_machine/group/range_sizes). A prefix's sum is complete once all groups
have been read past that prefix, and is then either ranked or discarded. Reading pauses in a group that is far ahead of
the other groups, so memory use does not grow with the number of prefixes.

If a shard moves, reading continues from the same key in its new group. A key that exists throughout is therefore
counted exactly once.
"""

from collections.abc import Collection, Iterable, Mapping
from heapq import nsmallest
from itertools import chain
from typing import Final, NamedTuple

from twisted.internet.defer import ensureDeferred

from twisted_kv.client.calls.key_scans import shards_of_prefix
from twisted_kv.client.calls.range_reader import Covered
from twisted_kv.client.calls.router import Router
from twisted_kv.common.constants import REDIS_PAGE_MARK
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.key_pages import Progress
from twisted_kv.state_machine.commands import RANGE_SIZES, RangePage
from twisted_kv.state_machine.operations import check_key
from twisted_kv.state_machine.readable_ranges import fingerprint
from twisted_kv.state_machine.shards.memory_need import KEY_OVERHEAD_BYTES

INCOMPLETE_MAX: Final = 5000
"""With more incomplete sums than this, only the group that is furthest behind is read."""
_SEND_SECONDS: Final = 0.001
"""The time for the reactor to send the requests before a merge blocks it."""
_ALL_READABLE: Final = fingerprint([""])


class Size(NamedTuple):
    """A number of stored keys, and the total size of their names and values."""

    keys: int = 0
    bytes: int = 0

    @property
    def memory(self) -> int:
        """The estimated memory on each replica, in bytes."""
        return self.bytes + KEY_OVERHEAD_BYTES * self.keys


class UsageReport:
    """The sizes of the keys with one prefix.

    Args:
        limit: the number of prefixes and keys to keep.

    Attributes:
        total: the size of all keys.
        prefixes: the prefixes one level down that need the most memory, largest first.
        prefix_count: the number of all prefixes one level down.
        largest_keys: maps the largest keys to their sizes in bytes, largest first. For a large Redis collection, the
            size is that of all its pages.
        is_restricted: whether the user may read only some of the store's keys.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.total = Size()
        self.prefixes: dict[str, Size] = {}
        self.prefix_count = 0
        self.largest_keys: dict[str, int] = {}
        self.is_restricted = False
        self._open_prefixes: dict[str, tuple[int, int]] = {}
        self._open_collections: dict[str, int] = {}

    @property
    def other(self) -> Size:
        """The size of the keys that have none of the listed prefixes."""
        listed = self.prefixes.values()
        keys, size = sum(each.keys for each in listed), sum(each.bytes for each in listed)
        return Size(self.total.keys - keys, self.total.bytes - size)

    @property
    def incomplete(self) -> int:
        """The number of sums to which later pages may add."""
        return len(self._open_prefixes) + len(self._open_collections)

    def add(self, page: RangePage) -> None:
        """Add a page from one group."""
        sizes = RANGE_SIZES.decode(page.values[0])
        self.total = Size(self.total.keys + page.count, self.total.bytes + sizes.bytes)
        self.is_restricted |= any(each != _ALL_READABLE for each in page.permissions)
        old, new = self._open_prefixes, sizes.prefixes
        both = {name: (old[name][0] + new[name][0], old[name][1] + new[name][1]) for name in old.keys() & new.keys()}
        old.update(new)
        old.update(both)
        for key, size in sizes.collections.items():
            self._open_collections[key] = self._open_collections.get(key, 0) + size
        self._rank_keys(sizes.largest)

    def complete(self, position: str | None) -> None:
        """Rank the sums that are complete, given that all keys before ``position`` have been added.

        A ``position`` of None means that all keys have been added.
        """
        prefixes, collections = self._open_prefixes, self._open_collections
        self._open_prefixes, self._open_collections = {}, {}
        if position is not None:
            for name in [name for name in prefixes if name >= position[: len(name)]]:
                self._open_prefixes[name] = prefixes.pop(name)
            for key in [key for key in collections if key + REDIS_PAGE_MARK >= position[: len(key) + 1]]:
                self._open_collections[key] = collections.pop(key)
        self.prefix_count += len(prefixes)
        least = min(each.memory for each in self.prefixes.values()) if len(self.prefixes) == self._limit else 0
        self.prefixes |= {
            name: Size(keys, size)
            for name, (keys, size) in prefixes.items()
            if size + KEY_OVERHEAD_BYTES * keys > least
        }
        self.prefixes = dict(nsmallest(self._limit, self.prefixes.items(), key=lambda item: (-item[1].memory, item[0])))
        self._rank_keys(collections)

    def _rank_keys(self, sizes: Mapping[str, int]) -> None:
        known = self.largest_keys
        known |= {key: size for key, size in sizes.items() if size > known.get(key, 0)}
        self.largest_keys = dict(nsmallest(self._limit, known.items(), key=lambda item: (-item[1], item[0])))


class _Cursor(NamedTuple):
    """Shards whose keys before ``start`` have been counted."""

    start: str
    shards: Collection[int]
    keys_left: int = 0


async def measure_usage(
    router: Router, prefix: str, limit: int, timeout: float, on_progress: Progress, incomplete_max: int = INCOMPLETE_MAX
) -> UsageReport:
    """Return the sizes of the readable keys with a prefix. ``timeout`` applies to each page.

    Raises:
        CommandRefused: the prefix is invalid.
        KVError: a shard is unavailable.
    """
    if prefix and (refused := check_key(prefix)):
        raise CommandRefused(f"no key can have this prefix: {refused.text}")
    report = UsageReport(limit)
    cursors = [_Cursor(prefix, shards_of_prefix(prefix, await router.count_shards(router.deadline_after(timeout))))]

    async def read(cursor: _Cursor) -> list[Covered[RangePage]]:
        return await router.reader.sizes(prefix, cursor.start, cursor.shards, limit, router.deadline_after(timeout))

    async def merge(pages: Iterable[Covered[RangePage]], position: str | None) -> list[Covered[RangePage]]:
        await router.pause(_SEND_SECONDS)
        for page, _ in pages:
            report.add(page)
        report.complete(position)
        return []

    pages: list[Covered[RangePage]] = []
    while cursors or pages:
        count = 1 if report.incomplete > incomplete_max else len(cursors)
        # The previous pages are merged while the servers work on the next ones.
        steps = [*map(read, cursors[:count]), merge(pages, cursors[0].start if cursors else None)]
        done = report.total.keys + sum(page.count for page, _ in pages)
        on_progress(done, done / max(1, done + sum(cursor.keys_left for cursor in cursors)))
        pages = [*chain.from_iterable(await wait_for_all([*map(ensureDeferred, steps)]))]
        cursors[:count] = [_Cursor(page.rest[0], shards, page.values[1]) for page, shards in pages if page.rest]
        cursors.sort(key=lambda cursor: cursor.start)
    return report
