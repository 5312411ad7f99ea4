"""When which keys or leases of one shard copy expire.

Expiry is decided in the log. A replicated clock counts the time during which the group had a leader; only the leader
advances it, by a log entry, and never faster than time passes (replica/tasks/expiry_clock.py). The time to live of a
key begins with the next such entry after the put, so no key expires early, whatever the clocks of the servers do.

The clock of a shard stands still while the shard moves. A key can belong to a lease in place of having a time to live
of its own (state_machine/keys/leases).
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from heapq import heapify, heappop, heappush
from typing import Final

import msgspec

from twisted_kv.state_machine.rows import Value

EXPIRY_SPACE: Final = "expiry"
CLOCK_ROW: Final = ""
"""No key has this name."""
EXPIRED_AT_ONCE: Final = 2000
"""Once so many keys of a shard are due, the next entry of the clock deletes the others."""
DELETED_MAX: Final = 1000
"""So many deadlines of deleted keys may be left, and in addition as many as there are keys that expire."""


class Expiry(msgspec.Struct, omit_defaults=True):
    """When a key or a lease expires. The value of its row, as JSON.

    Attributes:
        ttl_ms: its time to live.
        deadline: time of the shard's clock; None: the time to live begins with the next entry of the clock.
        lease: of a key: the lease with which it ends. It then has no time of its own.
        owner: of a lease: the user who may change it.
    """

    ttl_ms: int
    deadline: int | None = None
    lease: int = 0
    owner: str = ""


class ShardClock(msgspec.Struct):
    """The clock of a shard. The value of its row, as JSON.

    Attributes:
        now: its time in ms.
        group: time of the group's clock up to which ``now`` counts; None: count from its next entry on.
    """

    now: int = 0
    group: int | None = None


_UNUSED: Final = ShardClock()
_EXPIRIES: Final = msgspec.json.Decoder(Expiry)
_CLOCKS: Final = msgspec.json.Decoder(ShardClock)


class ExpiryTable:
    """What expires: the keys of a shard copy, or its leases.

    Attributes:
        entries: name → when it expires; to be changed only here.
    """

    __slots__ = ("_changed", "_clock", "_deadlines", "_keys_of_lease", "_listener", "_queued", "_waiting", "entries")

    def __init__(self) -> None:
        self._clock = ShardClock()
        self.entries: dict[str, Expiry] = {}
        self._waiting: dict[str, None] = {}
        self._keys_of_lease: dict[int, dict[str, None]] = {}
        # A heap with one entry for each name, which may be earlier than its deadline: a time to live that begins again
        # and again would need an entry each time. ``_queued`` has the time in the entry of each name.
        self._deadlines: list[tuple[int, str]] = []
        self._queued: dict[str, int] = {}
        self._changed: dict[str, None] = {}
        self._listener: Callable[[str], None] | None = None

    def __len__(self) -> int:
        return len(self.entries)

    def __iter__(self) -> Iterator[str]:
        return iter(self.entries)

    def get(self, name: str) -> Expiry | None:
        """Return when something expires; None: never."""
        return self.entries.get(name)

    def set(self, name: str, ttl_ms: int, lease: int = 0, owner: str = "") -> None:
        """Let something expire after this time, or a key with its lease; 0 and no lease: never."""
        if self._remove(name) is None and not ttl_ms and not lease:
            return
        if ttl_ms or lease:
            self._add(name, Expiry(ttl_ms, None, lease, owner))
        self._mark(name)
        if not self.entries:
            self._clock, self._deadlines, self._queued = ShardClock(), [], {}
            self._mark(CLOCK_ROW)

    def keys_of(self, lease: int) -> Collection[str]:
        """Return the keys that end with a lease."""
        return self._keys_of_lease.get(lease, ())

    def lease_of(self, key: str) -> int:
        """Return the lease of a key; 0: none."""
        expiry = self.entries.get(key)
        return 0 if expiry is None else expiry.lease

    def remaining_ms(self, name: str) -> int | None:
        """Return the time until something expires, as of the last entry of the clock; None: it has none of its own."""
        expiry = self.entries.get(name)
        if expiry is None or expiry.lease:
            return None
        return expiry.ttl_ms if expiry.deadline is None else expiry.deadline - self._clock.now

    def next_deadline(self) -> int | None:
        """Return the time of the group's clock at which it should advance next; None: nothing expires.

        0: at once, since a time to live has not begun.
        """
        if self._waiting or (self.entries and self._deadlines and self._clock.group is None):
            return 0
        first = self._first_deadline()
        return None if first is None else (self._clock.group or 0) + first - self._clock.now

    def is_overdue(self, name: str) -> bool:
        """Return whether the deadline of something has passed."""
        expiry = self.entries.get(name)
        return expiry is not None and expiry.deadline is not None and expiry.deadline <= self._clock.now

    def advance(
        self,
        group: int,
        count_keys: Callable[[str], int] = lambda _: 1,
        is_locked: Callable[[str], bool] = lambda _: False,
    ) -> list[str]:
        """Advance to a time of the group's clock; return what is due, which the caller deletes.

        Args:
            count_keys: returns how many keys are deleted with a name. From EXPIRED_AT_ONCE on, the others follow later.
            is_locked: such names are left out, also by ``next_deadline``. The caller deletes them when it releases the
                lock (``is_overdue``).
        """
        if not self.entries:
            return []
        clock = self._clock
        clock.now += 0 if clock.group is None else group - clock.group
        clock.group = group
        self._mark(CLOCK_ROW)
        if len(self._deadlines) > 2 * len(self.entries) + DELETED_MAX:
            self._forget_deleted()
        due: dict[str, None] = {}
        keys = 0
        while keys < EXPIRED_AT_ONCE and (first := self._first_deadline()) is not None and first <= clock.now:
            _, name = heappop(self._deadlines)
            del self._queued[name]
            if not is_locked(name):
                due[name] = None
                keys += count_keys(name)
        # In an order that does not depend on restarts, since changes are numbered while the shard moves.
        for key in sorted(self._waiting):
            self._set_deadline(key, clock.now + self.entries[key].ttl_ms)
            self._mark(key)
        self._waiting = {}
        return list(due)

    def stop_clock(self) -> None:
        """Count from the next entry of the clock on, because the shard has come from another group."""
        if self._clock.group is not None:
            self._clock.group = None
            self._mark(CLOCK_ROW)

    def set_listener(self, listener: Callable[[str], None]) -> None:
        """Call ``listener`` with the name of each row that changes from now on."""
        self._listener = listener

    def _add(self, name: str, expiry: Expiry) -> None:
        self.entries[name] = expiry
        if expiry.lease:
            self._keys_of_lease.setdefault(expiry.lease, {})[name] = None
        elif expiry.deadline is None:
            self._waiting[name] = None
        else:
            self._set_deadline(name, expiry.deadline)

    def _remove(self, name: str) -> Expiry | None:
        expiry = self.entries.pop(name, None)
        if expiry is not None:
            self._waiting.pop(name, None)
            if expiry.lease:
                keys = self._keys_of_lease[expiry.lease]
                del keys[name]
                if not keys:
                    del self._keys_of_lease[expiry.lease]
        return expiry

    def _first_deadline(self) -> int | None:
        """Return the earliest deadline, which is then the first of the heap; None: there is none."""
        while self._deadlines:
            queued, name = self._deadlines[0]
            expiry = self.entries.get(name)
            deadline = None if expiry is None else expiry.deadline
            is_current = self._queued.get(name) == queued
            if is_current and deadline == queued:
                return deadline
            heappop(self._deadlines)
            if is_current:
                del self._queued[name]
                if deadline is not None:
                    self._set_deadline(name, deadline)
        return None

    def _forget_deleted(self) -> None:
        """Delete the deadlines that do not count any more; they would stay until their time."""
        self._queued = {name: queued for name, queued in self._queued.items() if name in self.entries}
        self._deadlines = [(queued, name) for name, queued in self._queued.items()]
        heapify(self._deadlines)

    def _set_deadline(self, name: str, deadline: int) -> None:
        self.entries[name].deadline = deadline
        queued = self._queued.get(name)
        if queued is None or deadline < queued:
            self._queued[name] = deadline
            heappush(self._deadlines, (deadline, name))

    def _mark(self, name: str) -> None:
        self._changed[name] = None
        if self._listener is not None:
            self._listener(name)

    # ── rows ───────────────────────────────────────────────────────────────────────────────────────

    def names(self) -> list[str]:
        """Return the names of all rows."""
        return [*self.entries, *([] if self._clock == _UNUSED else [CLOCK_ROW])]

    def row_value(self, name: str) -> str | None:
        """Return the present value of a row, or None if there is no such row."""
        # The clock of a shard that is arriving can come before its keys.
        row = self.entries.get(name) if name != CLOCK_ROW else self._clock
        return None if row is None or row == _UNUSED else msgspec.json.encode(row).decode()

    def take_changes(self) -> dict[str, Value | None]:
        """Return the rows that changed since the last call; None: deleted."""
        changed, self._changed = self._changed, {}
        return {name: self.row_value(name) for name in changed}

    def install(self, rows: Mapping[str, Value | None]) -> None:
        """Store rows of another group; a value of None deletes the row. The next checkpoint writes them."""
        self._changed.update(dict.fromkeys(rows))
        self.load(rows)

    def load(self, rows: Mapping[str, Value | None]) -> None:
        """Restore stored rows. A value replaces one that was loaded before; None deletes the row."""
        for name, value in rows.items():
            if name == CLOCK_ROW:
                self._clock = ShardClock() if value is None else _CLOCKS.decode(value)
                continue
            self._remove(name)
            if value is not None:
                self._add(name, _EXPIRIES.decode(value))

    def digest(self) -> int:
        """Return a hash of all rows, independent of their order."""
        total = 0
        for name in self.names():
            total += zlib.crc32(f"{name}/{self.row_value(name)}".encode())
        return total

    def free(self, keys_max: int) -> bool:
        """Delete at most ``keys_max`` keys of a discarded table; return whether any are left."""
        self._deadlines, self._queued = self._deadlines[:-keys_max], {}
        self._keys_of_lease = {}
        for _ in range(min(keys_max, len(self.entries))):
            self.entries.popitem()
        return bool(self.entries or self._deadlines)
