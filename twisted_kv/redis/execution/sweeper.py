"""Deletes the pages that no collection has any more, after DEL, SET, an expiry or the removal of a large range.

Before a key gets pages, it is entered in a register. Every listener goes through the register from time to time, so
pages are also deleted if their key was removed without being read, or if a server has died.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from twisted.internet.defer import Deferred, TimeoutError

from twisted_kv.client.calls.key_scans import KeyScan
from twisted_kv.constants import REDIS_REGISTER
from twisted_kv.errors import Conflict, KVError, Unavailable
from twisted_kv.redis.execution.background import ListenerTasks
from twisted_kv.redis.execution.commits import Commit
from twisted_kv.redis_values.paged_values import decode_page
from twisted_kv.redis_values.stored_keys import GENERATION_LENGTH, from_stored, garbage_mark, prefix_of_pages
from twisted_kv.redis_values.tree import NUMBER_BYTES, TreeNode
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.operations import PUT
from twisted_kv.state_machine.transactions import Step

REGISTER: Final = REDIS_REGISTER
"""The prefix of its entries. The key of a collection follows; the value is the time of the entry."""
PAUSE_SECONDS: Final = 10.0
ENTRY_MS_MIN: Final = 120_000
"""An entry stays for so long without pages, since the transaction that writes them may still be under way."""
KEYS_PER_STEP: Final = 50
PAGES_PER_STEP: Final = 500
REGISTER_SECONDS: Final = 0.5
"""A command waits so long for its entry. The register is in one group, which the command may not need otherwise."""


class Sweeper:
    """Registers the keys that have pages, and deletes unused pages in the background."""

    def __init__(self, background: ListenerTasks) -> None:
        self._background = background
        self._registered: dict[str, int] = {}
        self._unregistered: dict[str, list[Deferred[None]]] = {}
        self._is_register_slow = False
        self._abandoned: dict[str, None] = {}
        self._position = ""
        self._has_work = False
        background.start(self._sweep_register)

    async def register(self, keys: Iterable[str]) -> None:
        """Enter keys in the register. If that takes long, it goes on in the background."""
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
        while keys := [*islice(self._unregistered, PAGES_PER_STEP)]:
            now = self._background.now()
            steps = [Step(PUT, REGISTER + key, str(now)) for key in keys]
            # Also in a full group, since the removal of many members can begin a generation.
            await Commit({}, steps, shard_count=1, uses_reserve=True).send(self._background.clerk())
            self._registered.update(dict.fromkeys(keys, now))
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
        """Delete the pages that these keys have left behind."""
        is_idle = not self._abandoned
        self._abandoned.update(dict.fromkeys(keys))
        if is_idle and self._abandoned:
            self._background.start(self._sweep_abandoned)

    async def _sweep_abandoned(self) -> None:
        while self._abandoned:
            key = next(iter(self._abandoned))
            with suppress(KVError):  # its group may be down; the register leads to it again
                await self._sweep(key)
            del self._abandoned[key]

    async def _sweep_register(self) -> None:
        while True:
            await self._background.sleep(0 if self._has_work else PAUSE_SECONDS)
            now = self._background.now()
            self._registered = {key: at for key, at in self._registered.items() if at > now - ENTRY_MS_MIN}
            entries = await self._first_keys(REGISTER, self._position, KEYS_PER_STEP)
            self._has_work = False
            for entry in entries:
                with suppress(Unavailable):
                    await self._sweep_entry(entry)
            self._position = entries[-1] + "\0" if len(entries) == KEYS_PER_STEP else ""

    async def _sweep_entry(self, name: str) -> None:
        """Sweep the key of an entry, and remove the entry if the key has no pages."""
        clerk = self._background.clerk()
        entry = await clerk.entry(name)
        if entry is None or await self._sweep(name.removeprefix(REGISTER)):
            return
        if int(entry.value) <= self._background.now() - ENTRY_MS_MIN:
            with suppress(Conflict):
                self._has_work |= await clerk.delete(name, if_revision=entry.revision)

    async def _sweep(self, key: str) -> bool:
        """Delete the pages of former generations of a key; return whether it still has pages."""
        clerk, prefix = self._background.clerk(), prefix_of_pages(key)
        start, count, has_pages = "", 1, False
        while pages := await self._first_keys(prefix, start, count):
            if pages[0] == garbage_mark(key):
                await self._sweep_generation(key)
                continue
            generation = pages[0][: len(prefix) + GENERATION_LENGTH]
            # The key is read after the pages, and before each step: ``load`` and ``restore`` bring a generation back.
            if from_stored(key, await clerk.get(key)).pages == generation:
                start, count, has_pages = end_of_prefix(generation) or "", 1, True
                continue
            await clerk.delete_many([page for page in pages if page.startswith(generation)])
            count, self._has_work = PAGES_PER_STEP, True
        return has_pages

    async def _sweep_generation(self, key: str) -> None:
        """Delete the pages that a collection has lost by a large removal: mark and sweep.

        A page is written together with the root that refers to it. So a page that a later root does not reach is dead.
        """
        clerk = self._background.clerk()
        mark, prefix = await clerk.entry(garbage_mark(key)), from_stored(key, await clerk.get(key)).pages
        reached: set[str] = set()
        start = ""
        while prefix and (pages := await self._first_keys(prefix, start, PAGES_PER_STEP)):
            stored = await clerk.get(key)
            item = from_stored(key, stored)
            if item.pages != prefix:
                break
            if await self._mark(prefix, item.roots, reached):
                await clerk.delete_many([page for page in pages if page[len(prefix) :] not in reached])
                start, self._has_work = pages[-1] + "\0", True
            elif await clerk.get(key) == stored:
                raise Unavailable("the collection lacks a page")  # it is being restored, or damaged
        if mark is not None:
            with suppress(Conflict):  # another removal has left pages meanwhile
                await clerk.delete(mark.key, if_revision=mark.revision)

    async def _mark(self, prefix: str, nodes: Sequence[TreeNode], reached: set[str]) -> bool:
        """Add the numbers of the pages below some nodes, each after those below it. Return False if a page is gone."""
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
