"""Deletes the pages that no collection has any more, after DEL, SET or an expiry.

Before a key gets pages, it is entered in a register. Every listener goes through the register from time to time, so
pages are also deleted if their key was removed without being read, or if a server has died.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from twisted_kv.client.calls.key_scans import KeyScan
from twisted_kv.errors import Conflict, KVError, Unavailable
from twisted_kv.redis.execution.background import ListenerTasks
from twisted_kv.redis.execution.pages import GENERATION_LENGTH
from twisted_kv.redis.execution.stored_keys import from_stored, prefix_of_pages
from twisted_kv.state_machine.key_ranges import end_of_prefix

REGISTER: Final = "{redis:paged}"
"""The prefix of its entries. The key of a collection follows; the value is the time of the entry."""
PAUSE_SECONDS: Final = 10.0
ENTRY_MS_MIN: Final = 120_000
"""An entry stays for so long without pages, since the transaction that writes them may still be under way."""
KEYS_PER_STEP: Final = 50
SUSPECTED_MAX: Final = 100_000
PAGES_PER_STEP: Final = 500


class Sweeper:
    """The sweeper of a listener."""

    def __init__(self, background: ListenerTasks) -> None:
        self._background = background
        self._registered: dict[str, int] = {}
        self._abandoned: dict[str, None] = {}
        self._position = ""
        self._suspected: dict[str, float] = {}
        background.start(self._sweep_register)

    async def register(self, keys: Iterable[str]) -> None:
        """Enter keys in the register. Raises Unavailable if that is not certain."""
        now, clerk = self._background.now(), self._background.clerk()
        new = [key for key in keys if self._registered.get(key, 0) < now - ENTRY_MS_MIN // 4]
        try:
            await clerk.put_many({REGISTER + key: str(now) for key in new})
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
            await self._sweep(key, is_abandoned=True)
            del self._abandoned[key]

    async def _sweep_register(self) -> None:
        has_work = False
        while True:
            await self._background.sleep(0 if has_work else PAUSE_SECONDS)
            now = self._background.now()
            self._registered = {key: at for key, at in self._registered.items() if at > now - ENTRY_MS_MIN}
            entries = await self._first_keys(REGISTER, self._position, KEYS_PER_STEP)
            suspected = len(self._suspected)
            has_work = any([await self._sweep_entry(entry) for entry in entries]) or len(self._suspected) != suspected
            self._position = entries[-1] + "\0" if len(entries) == KEYS_PER_STEP else ""

    async def _sweep_entry(self, name: str) -> bool:
        """Sweep the key of an entry; return whether the entry was removed, since the key has no pages."""
        clerk = self._background.clerk()
        entry = await clerk.entry(name)
        if entry is None or await self._sweep(name.removeprefix(REGISTER)):
            return False
        if int(entry.value) > self._background.now() - ENTRY_MS_MIN:
            return False
        try:
            return await clerk.delete(name, if_revision=entry.revision)
        except Conflict:
            return False

    async def _sweep(self, key: str, is_abandoned: bool = False) -> bool:
        """Delete the pages of former generations of a key; return whether it still has pages."""
        clerk, prefix = self._background.clerk(), prefix_of_pages(key)
        start, has_pages = "", False
        while pages := await self._first_keys(prefix, start, 1):
            generation = pages[0][: len(prefix) + GENERATION_LENGTH]
            # The key is read after the page. So if it has another generation, this one has ended and never returns.
            if from_stored(key, await clerk.get(key)).pages == generation or not (
                is_abandoned or self._is_due(generation)
            ):
                start, has_pages = end_of_prefix(generation) or "", True
                continue
            while pages := await self._first_keys(generation, "", PAGES_PER_STEP):
                await clerk.delete_many(pages)
            self._suspected.pop(generation, None)
        return has_pages

    def _is_due(self, generation: str) -> bool:
        """Return whether pages have had no key for some time. A restore can write them a moment before their key."""
        now = self._background.clock.seconds()
        if len(self._suspected) > SUSPECTED_MAX:  # other listeners have deleted most of them
            self._suspected = dict([*self._suspected.items()][SUSPECTED_MAX // 2 :])
        return now - self._suspected.setdefault(generation, now) >= PAUSE_SECONDS

    async def _first_keys(self, prefix: str, start: str, count: int) -> list[str]:
        scan = KeyScan("keys", prefix, start, None, False, count)
        keys: list[str] = []
        while scan.request is not None:
            keys += scan.take(await self._background.clerk()._read_page(scan.request))
        return keys
