"""Throttles password logins, so that guessing is slow and a flood from one address does not lock out other clients.

Each combination of user name and client address has a token bucket, which failed logins drain. In this module,
``place`` is the client's address.

A Perspective Broker client hashes its password itself. For other clients, the server computes the hash in a thread,
which takes time and memory. Only a few of those logins are therefore checked at a time, in arrival order. The number of
logins in progress is limited for each address, and for each name at an address. A failed login counts as in progress
for another REFUSED_SECONDS. Logins beyond an address's limit wait instead of failing, because many users on one machine
may start together.

If the server recognizes a user's previous password, it rejects the login but does not count it as a failure. Such a
login is not a guess, and programs that still use the old password would otherwise lock out the users of the new one.

Accounts are never locked, because an attacker could then lock out their owner. Clients behind a proxy share one
address.
"""

import os
from collections import Counter
from collections.abc import Callable, Coroutine, Hashable
from typing import Any, Final

from twisted.internet.defer import Deferred, DeferredSemaphore
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.errors import NotAuthorized, Overloaded, Unavailable
from twisted_kv.transport.rate_limit import SLOTS_KEY_BYTES, HashedKeys, TokenBuckets

LOGINS_AT_ONCE: Final = 20
LOGINS_PER_SECOND: Final = 0.2
"""The allowed rate of failed logins for one user name and client address. Successful logins do not count."""
HASHED_AT_ONCE: Final = 2
PER_NAME_MAX: Final = 2
PER_ADDRESS_MAX: Final = 4
IN_PROGRESS_MAX: Final = 256
"""The limit for all addresses together. The last of these logins waits for about 5 s."""
WAITING_MAX: Final = 64
"""The limit on waiting logins per address. Across all addresses, they have a separate limit of IN_PROGRESS_MAX."""
REFUSED_SECONDS: Final = 1.0


class LoginThrottle:
    """The logins of one server."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._logins = TokenBuckets(clock, LOGINS_AT_ONCE, LOGINS_PER_SECOND)
        self._slots = HashedKeys(os.urandom(SLOTS_KEY_BYTES))
        self._hash_slots = DeferredSemaphore(HASHED_AT_ONCE)
        self._in_progress: Counter[Hashable] = Counter()
        self._address_slots: dict[str, DeferredSemaphore] = {}

    def begin(self, place: str, name: str) -> None:
        """Count a login as failed in advance. The caller undoes this with ``forgive`` if the login succeeds.

        Raises Overloaded if too many logins with this name have failed from the address ``place``.
        """
        if wait := self._logins.take(self._slots.of(place, name)):
            text = "too many failed logins by this name from this address; try again later, or use a certificate"
            raise Overloaded(text, wait)

    def forgive(self, place: str, name: str) -> None:
        """Undo ``begin`` for a login that succeeded, could not be checked, or used a previous password."""
        self._logins.give_back(self._slots.of(place, name))

    async def run[T](self, place: str, name: str, check: Callable[[], Coroutine[Deferred[Any], Any, T]]) -> T:
        """Run a login check once the limits allow it, and return its result.

        Raises:
            NotAuthorized: the login failed. This is raised after a delay.
            Unavailable: this server could not check the login. This is also raised after a delay.
            Overloaded: there are too many logins, so nothing was checked.
        """
        pool = ("waiting" if self._in_progress[place] >= PER_ADDRESS_MAX else "admitted",)
        keys: tuple[Hashable, ...] = (pool, place, self._slots.of(place, name))
        limits = (IN_PROGRESS_MAX, PER_ADDRESS_MAX + WAITING_MAX, PER_NAME_MAX)
        if any(self._in_progress[key] >= limit for key, limit in zip(keys, limits, strict=True)):
            raise Overloaded("too many logins in progress from this address; try again soon", REFUSED_SECONDS)
        self.begin(place, name)
        self._in_progress.update(keys)
        slots = self._address_slots.setdefault(place, DeferredSemaphore(PER_ADDRESS_MAX))
        try:
            return await slots.run(lambda: Deferred.fromCoroutine(self._check(place, name, check)))
        finally:
            self._in_progress.subtract(keys)
            self._in_progress = +self._in_progress
            if not self._in_progress[place]:
                del self._address_slots[place]

    async def _check[T](self, place: str, name: str, check: Callable[[], Coroutine[Deferred[Any], Any, T]]) -> T:
        try:
            found = await self._hash_slots.run(lambda: Deferred.fromCoroutine(check()))
            self.forgive(place, name)
            return found
        except (NotAuthorized, Unavailable) as error:
            await deferLater(self._clock, REFUSED_SECONDS)
            if isinstance(error, Unavailable):
                self.forgive(place, name)
            raise
