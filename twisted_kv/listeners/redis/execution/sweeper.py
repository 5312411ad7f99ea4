"""Deletes pages that no collection refers to, after DEL, SET, an expiry or the removal of a large range.

The listener that removes a collection sweeps it immediately. Pages have no time to live, so the listener that writes a
collection with a deadline schedules a sweep for that time.

Before a key gets pages, it is also added to a registry. Every listener scans the registry periodically, so pages are
deleted even if their key was removed without being read, or if a server has died.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from math import inf
from typing import Final

from sortedcontainers import SortedList
from twisted.internet.defer import Deferred, TimeoutError, ensureDeferred

from twisted_kv.client.calls.key_scans import KeyScan
from twisted_kv.common.constants import REDIS_REGISTER
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import Conflict, KVError, Unavailable
from twisted_kv.listeners.redis.execution.background import ListenerTasks
from twisted_kv.listeners.redis.execution.commits import Commit
from twisted_kv.listeners.redis.settings import RedisSettings
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.operations import PUT
from twisted_kv.state_machine.redis_values.paged_values import decode_page
from twisted_kv.state_machine.redis_values.stored_keys import (
    GENERATION_LENGTH,
    from_stored,
    garbage_mark,
    prefix_of_pages,
)
from twisted_kv.state_machine.redis_values.tree import NUMBER_BYTES, TreeNode
from twisted_kv.state_machine.transactions import Step

REGISTER: Final = REDIS_REGISTER
"""The prefix of registry entries. The collection's key follows it, and the value is the registration time."""
PAUSE_SECONDS: Final = 10.0
"""The delay between two passes through the registry."""
STEP_SECONDS: Final = 1.0
"""The delay after a step of a pass that found nothing to delete."""
EXPIRY_LAG_MS: Final = 2000
"""The store has usually deleted a key this long after its deadline."""
KEYS_MAX: Final = 100_000
"""The limit on queued sweeps, and separately on scheduled ones. Other keys are left to the registry scan."""
ENTRY_MS_MIN: Final = 120_000
"""An entry without pages is kept this long, because the transaction that writes them may still be in flight."""
REGISTER_SECONDS: Final = 0.5
"""A command waits this long for its entry. The registry is in one group, which the command may not otherwise need."""


class Sweeper:
    """Registers the keys that have pages, and deletes unused pages in the background."""

    def __init__(self, background: ListenerTasks, settings: RedisSettings) -> None:
        self._settings = settings
        self._background = background
        self._registered: OrderedDict[str, int] = OrderedDict()
        self._unregistered: dict[str, list[Deferred[None]]] = {}
        self._is_register_slow = False
        self._abandoned: OrderedDict[str, None] = OrderedDict()
        # The keys that workers are sweeping, and whether each has gained more unused pages meanwhile.
        self._in_progress: dict[str, bool] = {}
        self._worker_count = 0
        self._due_at: dict[str, int] = {}
        self._schedule_order = SortedList()
        self._has_timer = False
        self._skipped_until: dict[int, float] = {}
        self._position = ""
        self._has_work = False
        background.start(self._sweep_register)

    async def register(self, keys: Iterable[str]) -> None:
        """Add keys to the registry. If that takes too long, it continues in the background."""
        oldest, is_idle = self._background.now() - ENTRY_MS_MIN // 4, not self._unregistered
        new = [key for key in keys if self._registered.get(key, 0) < oldest]
        if not new:
            return
        done: Deferred[None] = Deferred()
        for key in new:
            self._unregistered.setdefault(key, [])
        if not self._is_register_slow:
            self._unregistered[new[-1]].append(done)
        if is_idle:
            self._background.start(self._write_register)
        if not self._is_register_slow:
            try:
                await done.addTimeout(REGISTER_SECONDS, self._background.clock)
            except TimeoutError:
                self._is_register_slow = bool(self._unregistered)

    async def _write_register(self) -> None:
        while keys := [*islice(self._unregistered, self._settings.swept_pages)]:
            now = self._background.now()
            steps = [Step(PUT, REGISTER + key, str(now)) for key in keys]
            # Register even in a full group, because removing many members can start a new generation.
            await Commit({}, steps, shard_count=1, uses_reserve=True).send(self._background.clerk())
            for key in keys:
                self._registered[key] = now
                self._registered.move_to_end(key)
            self._is_register_slow = False
            waiting = [done for key in keys for done in self._unregistered.pop(key)]
            is_last = not self._unregistered
            for done in waiting:
                if not done.called:
                    done.callback(None)
            if is_last:  # the commands may have started another task
                return

    async def has_keys(self, prefix: str) -> bool:
        """Return whether some key with this prefix may have pages."""
        return bool(await self._first_keys(REGISTER + prefix, "", 1))

    def sweep_soon(self, keys: Iterable[str]) -> None:
        """Queue these keys for a sweep, which deletes their unused pages."""
        for key in keys:
            if key in self._in_progress:
                self._in_progress[key] = True
                continue
            if len(self._abandoned) < KEYS_MAX:
                self._abandoned[key] = None
            if self._worker_count < self._settings.sweepers_max:
                self._background.start(self._sweep_abandoned)

    def sweep_after(self, deadlines: Mapping[str, int]) -> None:
        """Delete the pages of collections after they expire. The deadlines are in ms since 1970."""
        now = self._background.now()
        for key, deadline in deadlines.items():
            # A key that is written again right after each expiry would otherwise be postponed forever.
            if self._due_at.get(key, inf) - EXPIRY_LAG_MS <= now:
                self.sweep_soon([key])
            self._schedule(key, deadline + EXPIRY_LAG_MS)

    def _schedule(self, key: str, due_at: int) -> None:
        """Set the time of a key's next sweep. If too many are scheduled, the latest is left to the registry scan."""
        if (previous := self._due_at.get(key)) is not None:
            self._schedule_order.remove((previous, key))
        self._due_at[key] = due_at
        self._schedule_order.add((due_at, key))
        if len(self._due_at) > KEYS_MAX:
            del self._due_at[self._schedule_order.pop()[1]]
        if not self._has_timer:
            self._has_timer = True
            self._background.start(self._sweep_scheduled)

    async def _sweep_scheduled(self) -> None:
        try:
            while self._due_at:
                await self._background.sleep(STEP_SECONDS)
                while self._due_at and self._schedule_order[0][0] <= self._background.now():
                    _, key = self._schedule_order.pop(0)
                    del self._due_at[key]
                    self.sweep_soon([key])
        finally:
            self._has_timer = False

    async def _sweep_abandoned(self) -> None:
        # The count changes here, because ListenerTasks restarts this task after an error of the store.
        self._worker_count += 1
        try:
            while self._abandoned:
                key, _ = self._abandoned.popitem(last=False)
                self._in_progress[key] = False
                try:
                    await self._sweep_key(key)
                finally:
                    if self._in_progress.pop(key):
                        self._abandoned[key] = None
        finally:
            self._worker_count -= 1

    async def _sweep_register(self) -> None:
        while True:
            await self._background.sleep(0 if self._has_work else STEP_SECONDS if self._position else PAUSE_SECONDS)
            now = self._background.now()
            while self._registered and next(iter(self._registered.values())) <= now - ENTRY_MS_MIN:
                self._registered.popitem(last=False)
            self._has_work = False
            entries = await self._first_keys(REGISTER, self._position, self._settings.swept_keys)
            keys = [entry.removeprefix(REGISTER) for entry in entries]
            self._has_work = any(await gather([ensureDeferred(self._sweep_key(key)) for key in keys]))
            self._position = entries[-1] + "\0" if len(entries) == self._settings.swept_keys else ""

    async def _sweep_key(self, key: str) -> bool:
        """Sweep a key, and remove its entry if it has no pages. Return whether anything was deleted.

        After an error, the next registry scan finds the key again.
        """
        started_at, has_pages, has_deleted = self._background.now(), True, False
        with self._using_group_of(key) as is_up:
            if is_up:
                has_pages, has_deleted = await self._sweep(key)
        if has_pages:
            return has_deleted
        with self._using_group_of(REGISTER) as is_up:
            clerk = self._background.clerk()
            if is_up and (entry := await clerk.entry(REGISTER + key)) is not None:
                if (removable_at := int(entry.value) + ENTRY_MS_MIN) <= started_at:
                    has_deleted |= await clerk.delete(entry.key, if_revision=entry.revision)
                elif key not in self._due_at:
                    self._schedule(key, removable_at)
        return has_deleted

    @contextmanager
    def _using_group_of(self, key: str) -> Iterator[bool]:
        """A context manager that suppresses store errors. It yields False if the key's group was recently unreachable.

        Otherwise the keys of a group that is down would keep all workers waiting.
        """
        router, clock = self._background.clerk().router, self._background.clock
        started_at = clock.seconds()
        try:
            yield started_at >= self._skipped_until.get(router.gid_of(key), 0.0)
        except KVError:
            if (waited := clock.seconds() - started_at) > STEP_SECONDS:
                self._skipped_until[router.gid_of(key)] = clock.seconds() + min(waited, PAUSE_SECONDS)

    async def _sweep(self, key: str) -> tuple[bool, bool]:
        """Delete the pages of a key's earlier generations.

        Return whether it still has pages, and whether any were deleted.
        """
        clerk, prefix = self._background.clerk(), prefix_of_pages(key)
        start, count, has_pages, has_deleted = "", 1, False, False
        while pages := await self._first_keys(prefix, start, count):
            if pages[0] == garbage_mark(key):
                await self._sweep_generation(key)
                has_deleted = True
                continue
            generation = pages[0][: len(prefix) + GENERATION_LENGTH]
            # The key is read after the pages, and before each step, because ``load`` and ``restore`` can bring a
            # generation back.
            if (item := from_stored(key, await clerk.get(key))).pages == generation:
                start, count, has_pages = end_of_prefix(generation) or "", 1, True
                if item.has_expired(now := self._background.now()):  # the clock of its group is late
                    self._schedule(key, now + max(EXPIRY_LAG_MS, now - item.deadline))
            elif count < self._settings.swept_pages:
                count = self._settings.swept_pages
            else:
                await clerk.delete_many([page for page in pages if page.startswith(generation)])
                has_deleted = True
        return has_pages, has_deleted

    async def _sweep_generation(self, key: str) -> None:
        """Delete the pages that a large removal has left unreachable, by mark and sweep.

        A page is written together with the root that refers to it. So a page that a later root does not reach is dead.
        """
        clerk = self._background.clerk()
        mark, prefix = await clerk.entry(garbage_mark(key)), from_stored(key, await clerk.get(key)).pages
        reached: set[str] = set()
        start = ""
        while prefix and (pages := await self._first_keys(prefix, start, self._settings.swept_pages)):
            stored = await clerk.get(key)
            item = from_stored(key, stored)
            if item.pages != prefix:
                break
            if await self._mark(prefix, item.roots, reached):
                await clerk.delete_many([page for page in pages if page[len(prefix) :] not in reached])
                start = pages[-1] + "\0"
            elif await clerk.get(key) == stored:
                raise Unavailable("the collection lacks a page")  # it is being restored, or damaged
        if mark is not None:
            with suppress(Conflict):  # another removal has left pages meanwhile
                await clerk.delete(mark.key, if_revision=mark.revision)

    async def _mark(self, prefix: str, nodes: Sequence[TreeNode], reached: set[str]) -> bool:
        """Add the page numbers below these nodes to ``reached``, children first. Return False if a page is missing."""
        for node in [node for node in nodes if node.height]:
            new = [number for child in node.values if (number := child[:NUMBER_BYTES].hex()) not in reached]
            if node.height == 1:
                reached.update(new)
                continue
            found = await self._background.clerk().get_many([prefix + number for number in new])
            for number in new:
                page = decode_page(found.get(prefix + number, ""))
                if page is None or not await self._mark(prefix, [page], reached):
                    return False
                reached.add(number)
        return True

    async def _first_keys(self, prefix: str, start: str, count: int) -> list[str]:
        scan = KeyScan("keys", prefix, start, None, False, count)
        keys: list[str] = []
        while scan.request is not None:
            keys += scan.take(await self._background.clerk().router.read_page(scan.request))
        return keys
