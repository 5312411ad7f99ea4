"""Reads keys and pages with the permissions of one user.

A key whose deadline has passed is deleted before any command sees it, on the condition that it is unchanged. Otherwise
another server could still extend its deadline after this one has replied that it is absent.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.task import deferLater

from twisted_kv.client.calls.key_scans import KeyScan, forbidden_range
from twisted_kv.client.calls.snapshot_reads import Results, VersionedKeys, read_until_stable
from twisted_kv.client.clerk import Clerk
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import OutcomeUnknown, Unavailable
from twisted_kv.listeners.redis.execution.caches import Guesses
from twisted_kv.listeners.redis.execution.commits import Commit
from twisted_kv.listeners.redis.execution.shard_reads import ShardReads
from twisted_kv.listeners.redis.execution.shared import SharedParts
from twisted_kv.listeners.redis.execution.view import BATCH_KEYS, Found, Outdated, PageMissing, Pages, Version
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.operations import DELETE
from twisted_kv.state_machine.redis_values.paged_values import decode_page
from twisted_kv.state_machine.redis_values.stored_keys import (
    FIRST_LINE_LENGTH_MAX,
    PAGE_MARK,
    Item,
    from_stored,
    values_of,
)
from twisted_kv.state_machine.redis_values.tree import TreeNode
from twisted_kv.state_machine.transactions import Step

PAGES_PER_READ: Final = 128
ITERATION_SECONDS: Final = 0.02
"""Commands that do not wait for the store yield to the reactor after this long."""


class KeyReader:
    """Reads keys and pages from the store for a view (an IViewSource). Methods raise the errors of a Clerk."""

    def __init__(self, clerk: Clerk, shared: SharedParts) -> None:
        self._clerk = clerk
        self._background = shared.background
        self._clock = shared.background.clock
        self._group_clock = shared.group_clock
        self._cache = shared.pages
        self._values = ShardReads(clerk, shared, False, self.begin_iteration)
        self._entries = ShardReads(clerk, shared, True, self.begin_iteration)
        self._iteration_began = 0.0
        self.guesses = Guesses(shared.keys, clerk.router.caller)

    def flush(self) -> None:
        """Send the queued reads."""
        self._values.flush()
        self._entries.flush()

    async def count_shards(self) -> int:
        """Return the number of shards of the cluster."""
        return await self._clerk.router.count_shards(self._clock.seconds() + CALL_TIMEOUT_SECONDS)

    @property
    def has_one_group(self) -> bool:
        """Whether one group has all shards, as far as the Clerk knows."""
        router = self._clerk.router
        return len(router.leaders_of(range(router.known_shards))) <= 1

    async def read_strings(self, keys: Sequence[str], now: int) -> list[bytes | None] | None:
        """Return a snapshot of the keys' string values, or None if the slower ``read_keys`` is needed."""
        if len(keys) == 1 or self.has_one_group:
            stored, is_snapshot = await self._values.read(keys)
            return values_of(stored, now) if stored is not None and is_snapshot else None
        part = VersionedKeys(lambda keys, versions, _: self._entries.read(keys, versions), keys)
        if not await read_until_stable(self._clock, [part], self._clock.seconds() + CALL_TIMEOUT_SECONDS):
            return None
        return values_of([each.value if type(each) is Entry else None for each in part.found], now)

    async def read_keys(self, keys: Sequence[str], now: int) -> tuple[Found, bool]:
        while True:
            read, is_snapshot = await self._entries.read(keys)
            entries = await self._read_singly(keys) if read is None else read
            found: Found = {}
            expired: dict[str, int] = {}
            for key, entry in zip(keys, entries, strict=True):
                if entry is None or type(entry) is int:
                    found[key] = entry or 0, None
                    continue
                item = from_stored(key, entry.value)
                if item.deadline and self._group_clock.is_in_doubt and entry.ttl is not None:
                    item = replace(
                        item, deadline=self._group_clock.corrected(item.deadline, int(1000 * entry.ttl), now)
                    )
                found[key] = entry.revision, item
                if item.has_expired(now):
                    expired[key] = entry.revision
            if not expired:
                return found, len(keys) == 1 or (read is not None and is_snapshot)
            await self._delete_if_unchanged(expired)

    async def _read_singly(self, keys: Sequence[str]) -> list[Any]:
        """Read keys with the Clerk, which retries, and return the results in the form of ``ShardReads.read``."""
        entries = dict(zip(keys, await wait_for_all([self._clerk.entry(key) for key in keys]), strict=True))
        if absent := [key for key, entry in entries.items() if entry is None]:  # WATCH needs their versions
            entries.update(zip(absent, (await self._entries.read(absent))[0] or (), strict=False))
        return [entries[key] for key in keys]

    async def read_versions(self, keys: Sequence[str], now: int) -> dict[str, Version]:
        """Like ``read_keys``, for any number of keys, but return only their versions."""
        versions: dict[str, Version] = {}
        for first in range(0, len(keys), BATCH_KEYS):
            found, _ = await self.read_keys(keys[first : first + BATCH_KEYS], now)
            versions |= {key: version for key, (version, _) in found.items()}
        return versions

    async def confirm(self, used: Mapping[str, Any]) -> bool:
        """Return whether the servers confirm that keys with these versions formed a snapshot.

        Raises:
            Outdated: one of the keys has changed.
        """
        part = VersionedKeys(self._read_changes, [*used], [*used.values()])
        is_stable = await read_until_stable(self._clock, [part], self._clock.seconds() + CALL_TIMEOUT_SECONDS)
        if part.is_outdated:
            raise Outdated
        return is_stable

    async def _read_changes(self, keys: Sequence[str], versions: Sequence[int], _deadline: float) -> Results:
        """Like ``ShardReads.read``, for any number of keys, and waiting for locked keys."""
        results: list[Any] = []
        is_snapshot = False
        for first in range(0, len(keys), BATCH_KEYS):
            some = keys[first : first + BATCH_KEYS]
            read, is_snapshot = await self._entries.read(some, versions[first : first + BATCH_KEYS])
            if read is None:
                read, is_snapshot = await self._read_singly(some), False
                if None in read:
                    return None, False
            results += read
        return results, is_snapshot and len(keys) <= BATCH_KEYS

    async def read_pages(self, keys: Sequence[str]) -> Pages:
        keys = keys[:PAGES_PER_READ]
        stored, _ = await self._values.read(keys)
        if stored is None:
            stored = await wait_for_all([self._clerk.get(key, None) for key in keys])
        pages: Pages = {}
        for key, data in zip(keys, stored, strict=True):
            if data is not None and (node := decode_page(data)) is not None:
                pages[key] = node, len(data)
                self._cache.add(key, *pages[key])
        if len(pages) < len(keys):
            raise PageMissing(next(key for key in keys if key not in pages))
        return pages

    def guess_key(self, key: str, now: int) -> tuple[Version, Item | None] | None:
        state = self.guesses.get(key)
        if state is None or state.value is None:
            return None if state is None else (0, None)
        item = from_stored(key, state.value)
        return (
            None if item.has_expired(now) or (item.deadline and self._group_clock.is_in_doubt) else (state.value, item)
        )

    def cached_page(self, key: str) -> TreeNode | None:
        return self._cache.get(key)

    def value_bytes_max(self) -> int:
        return self._clerk.router.value_bytes_max

    def begin_iteration(self) -> None:
        """Note that a new reactor iteration has begun."""
        self._iteration_began = self._clock.seconds()

    def is_iteration_over(self) -> bool:
        return self._clock.seconds() - self._iteration_began > ITERATION_SECONDS

    async def next_iteration(self) -> None:
        await deferLater(self._clock, 0)
        self.begin_iteration()

    async def run_in_thread(self, work: Callable[[], Any]) -> Any:
        return await self._background.run_in_thread(work)

    async def scan(self, prefix: str, start: str | None, count: int, now: int) -> tuple[dict[str, str], str | None]:
        """Return up to ``count`` keys with a prefix, with their types, and the next ``start`` (None at the end).

        Keys that have expired at ``now`` are deleted and left out.
        """
        request = KeyScan("items", prefix, start, None, False, count).request
        if request is None:
            return {}, None
        page = await self._clerk.router.read_page(replace(request, length_max=FIRST_LINE_LENGTH_MAX))
        if page.is_forbidden:
            raise forbidden_range(prefix)
        stored = zip(page.keys, page.values, strict=True)
        items = {key: from_stored(key, value, is_cut=True) for key, value in stored if PAGE_MARK not in key}
        expired = [key for key, item in items.items() if item.has_expired(now)]
        for first in range(0, len(expired), BATCH_KEYS):
            found, _ = await self.read_keys(expired[first : first + BATCH_KEYS], now)
            for key in [key for key, (_, item) in found.items() if item is None]:
                del items[key]
        start = None if page.rest is None else page.rest[0]
        if start is not None and PAGE_MARK in start:
            start = end_of_prefix(start[: start.index(PAGE_MARK) + 1])
        return {key: item.kind for key, item in items.items()}, start

    async def _delete_if_unchanged(self, expired: dict[str, int]) -> None:
        """Delete expired keys as the server, because the user may have only read permission."""
        shard_count = await self.count_shards()
        by_shard: dict[int, dict[str, int]] = {}
        for key, shard in zip(expired, shards_of([*expired], shard_count), strict=True):
            by_shard.setdefault(shard, {})[key] = expired[key]
        commits = [Commit(some, [Step(DELETE, key) for key in some], shard_count) for some in by_shard.values()]
        try:
            await wait_for_all([commit.send(self._background.clerk()) for commit in commits])
        except OutcomeUnknown as error:
            raise Unavailable(f"an expired key could not be deleted: {error.text}") from None
