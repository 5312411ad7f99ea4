"""Deletes the pages that no collection has any more, after DEL, SET or an expiry.

Before a key gets pages, it is entered in a register. Every listener goes through the register from time to time, so
pages are also deleted if their key was removed without being read, or if a server has died.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from twisted_kv.client.calls.key_scans import KeyScan
from twisted_kv.constants import REDIS_REGISTER
from twisted_kv.errors import Conflict, GroupFull, KVError, Unavailable
from twisted_kv.redis.execution.background import ListenerTasks
from twisted_kv.redis.execution.commits import Commit
from twisted_kv.redis_values.stored_keys import GENERATION_LENGTH, from_stored, prefix_of_pages
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.transactions import Step

REGISTER: Final = REDIS_REGISTER
"""The prefix of its entries. The key of a collection follows; the value is the time of the entry."""
PAUSE_SECONDS: Final = 10.0
ENTRY_MS_MIN: Final = 120_000
"""An entry stays for so long without pages, since the transaction that writes them may still be under way."""
KEYS_PER_STEP: Final = 50
PAGES_PER_STEP: Final = 500


class Sweeper:
    """The sweeper of a listener."""

    def __init__(self, background: ListenerTasks) -> None:
        self._background = background
        self._registered: dict[str, int] = {}
        self._abandoned: dict[str, None] = {}
        self._position = ""
        self._has_work = False
        background.start(self._sweep_register)

    async def register(self, keys: Iterable[str]) -> None:
        """Enter keys in the register. Raises Unavailable if that is not certain."""
        now, clerk = self._background.now(), self._background.clerk()
        new = [key for key in keys if self._registered.get(key, 0) < now - ENTRY_MS_MIN // 4]
        try:
            if new:  # also in a full group, since the removal of many members can begin a generation
                steps = [Step("p", REGISTER + key, str(now)) for key in new]
                await Commit({}, steps, shard_count=1, uses_reserve=True).send(clerk)
        except GroupFull:
            raise
        except KVError as error:
            raise Unavailable(f"a large collection could not be registered: {error.text}") from None
        self._registered.update(dict.fromkeys(new, now))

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
            generation = pages[0][: len(prefix) + GENERATION_LENGTH]
            # The key is read after the pages, and before each step: ``load`` and ``restore`` bring a generation back.
            if from_stored(key, await clerk.get(key)).pages == generation:
                start, count, has_pages = end_of_prefix(generation) or "", 1, True
                continue
            await clerk.delete_many([page for page in pages if page.startswith(generation)])
            count, self._has_work = PAGES_PER_STEP, True
        return has_pages

    async def _first_keys(self, prefix: str, start: str, count: int) -> list[str]:
        scan = KeyScan("keys", prefix, start, None, False, count)
        keys: list[str] = []
        while scan.request is not None:
            keys += scan.take(await self._background.clerk()._read_page(scan.request))
        return keys
