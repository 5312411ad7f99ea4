"""The circuit breaker of caches with READ_TIMEOUT, which all threads of a process share.

After one call has failed, reads are misses and ``set`` is skipped, so that no other request waits. A background thread
checks the store meanwhile. When the store responds again, the thread deletes the keys whose ``set`` was skipped,
because their older values are stale.
"""

import os
import threading
import time
from collections.abc import Collection
from itertools import islice
from typing import Final

from twisted_kv.blocking import Clerk, Closed, KVError, OutcomeUnknown, Overloaded, Unavailable
from twisted_kv.django.connection import get_clerk, log

OUTAGES: Final = (Unavailable, Overloaded, OutcomeUnknown)
CHECK_SECONDS: Final = 1.0
CHECKED_KEYS_MAX: Final = 100
STALE_KEYS_MAX: Final = 10_000


class CacheOutage:
    """Tracks whether the store is unavailable.

    Attributes:
        is_current: whether caches should leave the store alone.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget the outage. A forked process does not have the thread that would end it."""
        self.is_current = False
        self._lock = threading.Lock()
        self._is_checking = False
        self._check: tuple[list[str], float | None] = ([], None)
        self._stale: set[str] = set()
        self._forgotten = 0

    def begin(self, names: Collection[str], timeout: float, error: KVError) -> None:
        """Start an outage, which lasts until these keys can be read within ``timeout`` seconds."""
        with self._lock:
            if self.is_current:
                return
            self.is_current, self._check = True, ([*islice(names, CHECKED_KEYS_MAX)], timeout)
            self._start_checking()
        log.warning("The cache is bypassed until the store responds within READ_TIMEOUT: %s", error.text)

    def delete_later(self, names: Collection[str]) -> None:
        """Delete these keys when the store responds again."""
        with self._lock:
            for name in names:
                if len(self._stale) < STALE_KEYS_MAX:
                    self._stale.add(name)
                elif name not in self._stale:
                    self._forgotten += 1
            self._start_checking()

    def _start_checking(self) -> None:
        if not self._is_checking:
            threading.Thread(target=self._run, args=[get_clerk()], name="twisted-kv cache", daemon=True).start()
            self._is_checking = True

    def _run(self, clerk: Clerk) -> None:
        while True:
            try:
                self._recover(clerk)
            except Closed:  # the settings have changed, or the process is ending
                with self._lock:
                    self.is_current, self._is_checking, self._stale = False, False, set()
                return
            except KVError:
                pass
            with self._lock:
                self._is_checking = self.is_current or bool(self._stale)
                if not self._is_checking:
                    return

    def _recover(self, clerk: Clerk) -> None:
        """Wait, and end the outage if the store responds. Raises KVError if it does not."""
        time.sleep(CHECK_SECONDS)
        names, timeout = self._check
        clerk.get_many(names, timeout=timeout)
        self._delete_stale(clerk)
        with self._lock:
            was_current, self.is_current = self.is_current, False
            forgotten, self._forgotten = self._forgotten, 0
        if was_current:
            log.info("The cache is in use again.")
        if forgotten:
            log.warning("%d values were not cached during the outage, and older ones may remain.", forgotten)
        self._delete_stale(clerk)  # more writes were skipped during the first deletion

    def _delete_stale(self, clerk: Clerk) -> None:
        with self._lock:
            stale, self._stale = self._stale, set()
        try:
            clerk.delete_many(stale)
        except OUTAGES:
            self.delete_later(stale)
            raise


outage: Final = CacheOutage()
os.register_at_fork(after_in_child=outage.reset)
