"""A client that reads shared keys with pages of scans, which followers answer, too."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final

from twisted.internet.defer import CancelledError
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.calls.key_scans import PAGE_KEYS, PageRequest
from twisted_kv.client.clerk import Clerk
from twisted_kv.errors import KVError
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.workloads.workload import Actor, SharedKeys
from twisted_kv.simulation.world.world import between, chance

KEYS_PER_PAGE: Final = 3
PAUSE_SECONDS: Final = (0.0, 0.2)


class ScanningClient(Actor):
    """Reads one page after another. Each counts as a get of some shared keys, present or not."""

    def __init__(
        self,
        name: str,
        make_clerk: Callable[[], Clerk],
        history: CallHistory,
        clock: IReactorTime,
        random: Random,
        keys: SharedKeys,
        timeout: float,
    ) -> None:
        super().__init__(clock, random)
        self._name = name
        self._clerk = make_clerk()
        self._history = history
        self._keys = keys
        self._timeout = timeout

    async def _act(self) -> None:
        names = sorted({self._keys.pick(self._random) for _ in range(KEYS_PER_PAGE)})
        calls = [self._history.begin(self._name, "get", name, None, self._clock.seconds()) for name in names]
        # A later page of a scan, whose first page was full.
        request = PageRequest((names[0], None), chance(self._random, 0.5), PAGE_KEYS, "items", is_continued=True)
        try:
            page = await self._clerk._read_page(request, timeout=self._timeout)
        except (KVError, CancelledError):
            found = None
        else:
            # With more keys, the page would end before some of these.
            found = dict(zip(page.keys, page.values, strict=True)) if page.rest is None else None
        for call in calls:
            if found is None:
                self._history.failed(call)
            else:
                self._history.succeeded(call, found.get(call.key))
        await deferLater(self._clock, between(self._random, *PAUSE_SECONDS))
