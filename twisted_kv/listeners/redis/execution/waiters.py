"""The clients that wait in a blocking command, and the order in which they are served.

A command that fills a key serves the clients waiting for it at the same listener, in its own transaction. A watch on
the key reports other listeners' writes. Each listener also announces when its clients started waiting, and leaves one
member for each client that has waited longer elsewhere. An announcement only delays a pop, so a lost or stale one
affects the order but not the data.

Between listeners, the order holds for clients that arrive more than about 0.2 s apart.
The clients of a listener that has died delay the others for up to 3 s.
"""

import secrets
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall

from twisted_kv.client.coordination.live_dict import LiveDict
from twisted_kv.client.coordination.shard_changes import next_changes
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS, WATCH_POLL_SECONDS
from twisted_kv.errors import KVError
from twisted_kv.listeners.redis.execution.background import RETRY_SECONDS, ListenerTasks
from twisted_kv.listeners.redis.execution.jobs import Blocked, QueuedCommand, run_one
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import NO_ARRAY, RedisError, Reply
from twisted_kv.state_machine.commands import FROM_NOW_ON, ShardPosition
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.listener_keys import REDIS_WAITERS

PREFIX: Final = REDIS_WAITERS
TICK_SECONDS: Final = 0.05
RENEWAL_MS: Final = 1000
ANNOUNCEMENT_MS: Final = 3000
"""An announcement is valid this long, so a dead server's clients delay the others for this time."""
ANNOUNCED_MAX: Final = 32
"""The maximum number of waiting clients announced per key."""
KEYS_MAX: Final = 2000
"""The maximum number of keys that a listener's clients wait for. Each key needs a long poll at its leader."""
RESERVED_KEYS: Final = 500
RESERVED_KEYS_PER_USER: Final = 16
"""A user who waits for at most this many keys may use a reserve beyond KEYS_MAX.

One user therefore cannot lock out the others.
"""
SERVED_MAX: Final = 64
"""The maximum number of waiters served by one transaction."""
RESERVED_MS: Final = 1000
"""A member is reserved this long for a waiter that has stalled a batch. Its destination's group may be down."""

_Arrivals = dict[str, list[int]]
"""Maps each type and key to the arrival times of its waiters, ascending, in ms since 1970."""
_ANNOUNCEMENTS: Final = msgspec.msgpack.Decoder(tuple[int, _Arrivals])


class IUserStore(Protocol):
    """The interface that waiters need from a user's RedisStore (redis/store)."""

    async def execute(self, jobs: Sequence[QueuedCommand], is_shared: bool = True) -> list[Reply]:
        """Return the replies to some jobs."""

    def withdraw_cancelled(self) -> None:
        """Withdraw the writes of clients that have left, if that is still possible."""


class Waiter:
    """A blocked client.

    Attributes:
        reply: its reply if the current transaction succeeds, or None if no transaction is serving it.
        stalled_at: when its command stalled a batch, or 0 if never. No shared batch serves it afterwards.
        has_access: returns whether its login is still valid. If not, it is skipped until its connection is closed.
        is_overdue: whether its timeout has passed.
        is_gone: whether it has stopped waiting.
        done: fires with a list of its reply, as ``RedisStore.execute``; it can be cancelled.
    """

    def __init__(
        self, store: IUserStore, blocked: Blocked, arrival: int, on_cancelled: Callable[[Waiter], None]
    ) -> None:
        self.store = store
        self.blocked = blocked
        self.arrival = arrival
        self.reply: Reply = None
        self.stalled_at = 0
        self.has_access: Callable[[], bool] = lambda: True
        self.is_overdue = self.is_gone = False
        self.timeout: IDelayedCall | None = None
        self.done: Deferred[list[Reply]] = Deferred(lambda _: on_cancelled(self))


class Waiters:
    """Keeps the blocked clients of a listener, and serves them when their keys are filled.

    Attributes:
        by_key: the waiters of each key, in the order of their arrival.
        count: the number of waiters.
    """

    def __init__(self, background: ListenerTasks) -> None:
        self._background = background
        self._name = PREFIX + secrets.token_hex(8)
        self._watched: set[str] = set()
        self._waking: set[tuple[IUserStore, str]] = set()
        self._held: set[str] = set()
        self._announcements: LiveDict | None = None
        self._seen: dict[str, Any] = {}
        self._elsewhere: list[tuple[int, _Arrivals]] = []
        self._is_ticking = self._has_changed = False
        self._announced_at = self._needing = 0
        self.by_key: dict[str, dict[Waiter, None]] = {}
        self.count = 0

    def add(self, store: IUserStore, blocked: Blocked, has_access: Callable[[], bool]) -> Waiter:
        """Register a blocking command that found no data, and return its Waiter."""
        new_count = len({*blocked.keys} - self.by_key.keys())
        if new_count and len(self.by_key) + new_count > KEYS_MAX and not self._fits_reserve(store, new_count):
            raise RedisError(f"ERR the clients of a server can wait for at most {KEYS_MAX} keys")
        waiter = Waiter(store, blocked, self._background.now(), self._on_cancelled)
        waiter.has_access = has_access
        if blocked.seconds:
            waiter.timeout = self._background.clock.callLater(blocked.seconds, self._on_timeout, waiter)
        self.count += 1
        self._needing += blocked.needs_keys
        self._has_changed = True
        for key in dict.fromkeys(blocked.keys):
            self.by_key.setdefault(key, {})[waiter] = None
            if key in self._watched:
                self._wake([key])  # it may have been filled since the command has read it
            else:
                self._watched.add(key)
                self._background.start(self._watch, key)
        if not self._is_ticking:
            self._is_ticking = True
            self._background.start(self._tick)
            self._background.start(self._announce)
        return waiter

    def _fits_reserve(self, store: IUserStore, new_count: int) -> bool:
        own_count = sum(any(each.store is store for each in waiters) for waiters in self.by_key.values())
        has_few = own_count + new_count <= RESERVED_KEYS_PER_USER
        return has_few and len(self.by_key) + new_count <= KEYS_MAX + RESERVED_KEYS

    def interrupt(self, waiter: Waiter, reply: Reply) -> bool:
        """End a wait with ``reply``, unless a transaction is serving the waiter. Return whether the wait has ended."""
        if waiter.reply is None:
            self._end(waiter, reply)
        return waiter.is_gone

    async def serve(self, store: IUserStore, view: View, served_max: int = SERVED_MAX) -> None:
        """Serve a store's waiters from the filled keys, including keys that the waiters themselves fill."""
        while view.filled:
            key = next(iter(view.filled))
            del view.filled[key]
            if key in self.by_key:
                await self._serve_key(store, view, key, served_max)

    def settle(self, served: Sequence[Waiter], has_succeeded: bool, error: Exception | None = None) -> None:
        """Complete or release the waiters that a transaction served. ``error`` is set if its outcome is unknown."""
        for waiter in served:
            if has_succeeded or error is not None:
                self._end(waiter, error or waiter.reply)
            else:
                self._held.update(waiter.blocked.keys)
                self._release(waiter)

    def note_stall(self, served: Sequence[Waiter]) -> None:
        """Record that the batch serving these waiters has stalled."""
        if served and served[-1].reply is NO_ARRAY:  # its command has not ended
            served[-1].stalled_at = self._background.now()

    async def _serve_key(self, store: IUserStore, view: View, key: str, served_max: int) -> None:
        ahead = 0
        for waiter in [*self.by_key[key]]:
            item, kind = await run_one(view, View.get, key), waiter.blocked.kind
            view.check_abandoned()
            if item is None and not self._needing:
                return
            is_absent = item is None or item.kind != kind
            if waiter.is_gone or (is_absent and not waiter.blocked.needs_keys) or waiter in view.served:
                continue
            if not waiter.has_access():
                continue
            is_first = kind == "stream" or item.roots[0].size > ahead + self._count_elsewhere(key, waiter)
            is_free = waiter.store is store and waiter.reply is None and not (waiter.stalled_at and view.is_shared)
            if not is_free or not is_first or len(view.served) >= (served_max if view.is_shared else 1):
                if not waiter.stalled_at or self._background.now() - waiter.stalled_at < RESERVED_MS:
                    ahead += 1
                self._held.add(key)
                continue
            if waiter.stalled_at:  # if it stalls again, the later waiters need another read
                self._held.add(key)
            waiter.reply = NO_ARRAY  # no other transaction may serve it while this one reads
            view.served.append(waiter)
            reply = await run_one(view, waiter.blocked.take, key)
            view.check_abandoned()  # if so, the waiter was already released
            waiter.reply = reply
            if reply is None:
                self._release(view.served.pop())

    def _count_elsewhere(self, key: str, waiter: Waiter) -> int:
        """Return how many clients of other listeners have waited for this key longer than ``waiter``."""
        name, oldest = f"{waiter.blocked.kind} {key}", self._background.now() - ANNOUNCEMENT_MS
        return sum([bisect_left(each.get(name, ()), waiter.arrival) for at, each in self._elsewhere if at > oldest])

    def _release(self, waiter: Waiter) -> None:
        waiter.reply = None
        if waiter.is_overdue:
            self._end(waiter, NO_ARRAY)

    def _on_timeout(self, waiter: Waiter) -> None:
        waiter.is_overdue, waiter.timeout = True, None
        self.interrupt(waiter, NO_ARRAY)

    def _on_cancelled(self, waiter: Waiter) -> None:
        self._remove(waiter)
        if waiter.reply is not None:
            waiter.store.withdraw_cancelled()

    def _end(self, waiter: Waiter, reply: Reply) -> None:
        if not waiter.is_gone:
            self._remove(waiter)
            waiter.done.callback([reply])

    def _remove(self, waiter: Waiter) -> None:
        waiter.is_gone = self._has_changed = True
        self.count -= 1
        self._needing -= waiter.blocked.needs_keys
        if waiter.timeout is not None:
            waiter.timeout.cancel()
        for key in {*waiter.blocked.keys}:
            del self.by_key[key][waiter]
            if not self.by_key[key]:
                del self.by_key[key]

    def _wake(self, keys: Iterable[str]) -> None:
        """Read keys, and serve their waiters."""
        for key in keys:
            for store in dict.fromkeys([waiter.store for waiter in self.by_key.get(key, ())]):
                if (store, key) in self._waking:
                    self._held.add(key)  # an earlier job on the same view may have read the key already
                else:
                    self._waking.add((store, key))
                    self._background.start(self._read_for, store, key)

    async def _read_for(self, store: IUserStore, key: str, served_max: int = SERVED_MAX) -> None:
        def serve(view: View) -> Reply:
            self._waking.discard((store, key))  # a later change needs another read
            view.get(key)
            view.filled[key] = None
            return self.serve(store, view, served_max)

        waiters = self.by_key.get(key, ())
        is_shared = not any(each.stalled_at and each.store is store and each.reply is None for each in waiters)
        (error,) = await store.execute([QueuedCommand(serve, (), (key,))], is_shared)
        if error is not None:
            self._waking.discard((store, key))
            first = next(
                (each for each in self.by_key.get(key, ()) if each.store is store and each.reply is None), None
            )
            if first is None or type(error) is not RedisError or error.code == "TRYAGAIN":
                await self._background.sleep(RETRY_SECONDS)
            elif served_max > 1:  # the refusal may concern another waiter, or the size of all together
                await self._read_for(store, key, 1)
            else:
                self._end(first, error)
            self._held.add(key)

    async def _watch(self, key: str) -> None:
        clerk, clock = self._background.clerk(), self._background.clock
        position: ShardPosition | None = None
        seconds = 1.0  # short at first, since the request stays after the waiters have gone
        while key in self.by_key:
            shard = shard_of(key, await clerk.router.count_shards(clock.seconds() + CALL_TIMEOUT_SECONDS))
            asked = position or ShardPosition(shard, FROM_NOW_ON)
            page = await next_changes(clerk.router, clock, (key, key + "\0"), [asked], seconds=seconds)
            is_needed = bool(page.changes) and any(waiter.blocked.needs_keys for waiter in self.by_key.get(key, ()))
            if position is None or is_needed or any(change.new for change in page.changes):
                self._wake([key])
            position = None if page.lost else page.positions[0]
            seconds = min(2 * seconds, WATCH_POLL_SECONDS)
        self._watched.remove(key)

    async def _tick(self) -> None:
        """While clients are waiting, read the announcements and retry keys whose members were left for others."""
        while self._is_ticking:
            await self._background.sleep(TICK_SECONDS)
            held, self._held = self._held, set()
            self._read_announcements()
            self._wake(held)

    def _read_announcements(self) -> None:
        if self._announcements is None:
            self._announcements = self._background.clerk().live_dict(PREFIX)
        with suppress(KVError, msgspec.DecodeError, TypeError):  # not loaded yet, or a Clerk wrote one
            present = self._announcements.copy()
            present.pop(self._name, None)
            if present != self._seen:
                self._seen, self._elsewhere = present, [_ANNOUNCEMENTS.decode(data) for data in present.values()]

    async def _announce(self) -> None:
        clerk = self._background.clerk()
        while self.by_key or self._has_changed:
            await self._background.sleep(TICK_SECONDS)
            now = self._background.now()
            if self._has_changed or abs(now - self._announced_at) > RENEWAL_MS:
                self._has_changed = False
                if arrivals := self._arrivals():
                    self._announced_at = now
                    await clerk.put(self._name, msgspec.msgpack.encode((now, arrivals)), ttl=ANNOUNCEMENT_MS / 1000)
                elif self._announced_at:
                    self._announced_at = 0
                    await clerk.delete(self._name)
        self._is_ticking = False

    def _arrivals(self) -> _Arrivals:
        arrivals: _Arrivals = {}
        for key, waiters in self.by_key.items():
            for waiter in [*waiters][:ANNOUNCED_MAX]:
                if waiter.blocked.kind != "stream":
                    arrivals.setdefault(f"{waiter.blocked.kind} {key}", []).append(waiter.arrival)
        return arrivals
