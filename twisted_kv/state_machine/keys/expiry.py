"""The expiry times of a shard's keys and leases.

Expiry is decided in the log. A replicated clock counts the time during which the group has had a leader. Only the
leader advances it, by logging a *clock entry*, and never faster than real time (replica/tasks/expiry_clock.py). A key's
time to live starts at the first clock entry after the put, so no key expires early, even if the servers' clocks are
wrong.

A shard's clock is paused while the shard moves. A key can be attached to a lease instead of having its own time to live
(state_machine/keys/leases).
"""

import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, MutableMapping
from functools import lru_cache
from typing import Any, Final

import msgspec

from twisted_kv.state_machine.keys.database_counts import COUNTED_MARK, DatabaseCounts, count_alike
from twisted_kv.state_machine.large_dict import discard, large_sorted_list, store_hashes, with_room
from twisted_kv.state_machine.object_sizes import memory_size, shrink, shrink_now
from twisted_kv.state_machine.rows import EncodedRows, Rows, Value
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, MachineSettings
from twisted_kv.state_machine.slices import KEY_WORK, STEP_WORK, Work, in_order

EXPIRY_SPACE: Final = "expiry"
CLOCK_ROW: Final = ""
"""The name of the row that stores the shard's clock. No key can have this name."""


class Expiry(msgspec.Struct, frozen=True, order=True, gc=False):
    """When a key or a lease expires. Instances sort by deadline, and then by name.

    Attributes:
        deadline: the expiry time on the shard's clock, or None if the time to live starts at the next clock entry.
        name: the key, or the lease's number as text.
        ttl_ms: its time to live.
        lease: for a key, its lease. Such a key has no time to live of its own.
        owner: for a lease, the user who may change it.
    """

    deadline: int | None
    name: str
    ttl_ms: int
    lease: int
    owner: str


class _ExpiryRow(msgspec.Struct, omit_defaults=True):
    """The stored form of an Expiry, encoded as JSON."""

    ttl_ms: int
    deadline: int | None = None
    lease: int = 0
    owner: str = ""


class ShardClock(msgspec.Struct, frozen=True):
    """A shard's clock, which is stored as JSON.

    Attributes:
        now: its time in ms.
        group: the group's clock time when ``now`` was last updated, or None if the shard's clock is paused until the
            next clock entry.
    """

    now: int = 0
    group: int | None = None


_UNUSED: Final = ShardClock()
_EXPIRIES: Final = msgspec.json.Decoder(_ExpiryRow)
_CLOCKS: Final = msgspec.json.Decoder(ShardClock)


class ExpiryTable:
    """The expiry times of either the keys or the leases of a shard copy.

    Attributes:
        entries: name → when it expires. Only this class may change it.
        name_bytes: the memory of all names and owners.
    """

    __slots__ = (
        "_begun",
        "_changed",
        "_clock",
        "_deadlines",
        "_expiring",
        "_keys_of_lease",
        "_listener",
        "_settings",
        "_times",
        "_waiting",
        "entries",
        "name_bytes",
    )

    def __init__(self, settings: MachineSettings = MACHINE_SETTINGS) -> None:
        self._settings = settings
        self._clock = _UNUSED
        self.entries: dict[str, Expiry] = {}
        self.name_bytes = 0
        self._waiting: dict[str, None] = {}
        self._keys_of_lease: dict[int, dict[str, None]] = {}
        self._deadlines = large_sorted_list()
        self._changed: MutableMapping[str, Expiry | ShardClock | None] = {}
        self._listener: Callable[[str], None] | None = None
        # How many keys expire, how many have a deadline, and the sum of the deadlines and of the other times to live.
        self._expiring, self._begun, self._times = DatabaseCounts(), DatabaseCounts(), DatabaseCounts()

    def __len__(self) -> int:
        return len(self.entries)

    def __iter__(self) -> Iterator[str]:
        return iter(self.entries)

    def get(self, name: str) -> Expiry | None:
        """Return the Expiry of a key or lease, or None if it never expires."""
        return self.entries.get(name)

    def set(self, name: str, ttl_ms: int, lease: int = 0, owner: str = "") -> None:
        """Set the time to live of a key or lease, or attach a key to a lease. If both are 0, remove the expiry."""
        former = self._remove(name)
        if former is not None:
            name = former.name  # share the string object with the key table
        elif not ttl_ms and not lease:
            return
        if ttl_ms or lease:
            self._add(None, name, ttl_ms, lease, owner)
        self._mark(name)
        if not self.entries:
            self._set_clock(_UNUSED)

    def remove_all(self, names: Collection[str]) -> None:
        """Remove the expiry of these names. For Redis cache entries, this is faster than calling ``set`` for each."""
        removed = [expiry for name in names if (expiry := self.entries.get(name)) is not None]
        deadlines = [expiry.deadline for expiry in removed if expiry.deadline is not None]
        names = [expiry.name for expiry in removed]
        if len(deadlines) < len(removed) or self._listener is not None or not count_alike(names):
            for name in names:
                self.set(name, 0)
            return
        for expiry in removed:
            del self.entries[expiry.name]
            self._deadlines.discard(expiry)
        shrink_now(self.entries)
        self.name_bytes -= sum(map(memory_size, names))
        for counts, amount in ((self._expiring, len(names)), (self._begun, len(names)), (self._times, sum(deadlines))):
            counts.add(removed[0].name, -amount)
        self._changed = with_room(self._changed, len(names), self._settings.large_keys)
        self._changed.update(dict.fromkeys(names))
        if not self.entries:
            self._set_clock(_UNUSED)

    def keys_of(self, lease: int) -> Collection[str]:
        """Return the keys that are attached to a lease."""
        return self._keys_of_lease.get(lease, ())

    def lease_of(self, key: str) -> int:
        """Return the lease of a key; 0: none."""
        expiry = self.entries.get(key)
        return 0 if expiry is None else expiry.lease

    def remaining_ms(self, name: str) -> int | None:
        """Return the time until a key or lease expires, as of the last clock entry, or None without a time to live."""
        expiry = self.entries.get(name)
        if expiry is None or expiry.lease:
            return None
        return expiry.ttl_ms if expiry.deadline is None else expiry.deadline - self._clock.now

    def of_database(self, prefix: str) -> tuple[int, int]:
        """Return how many keys in a Redis database have a time to live, and the sum of their ``remaining_ms``."""
        begun, times = self._begun.sums.get(prefix, 0), self._times.sums.get(prefix, 0)
        return self._expiring.sums.get(prefix, 0), times - begun * self._clock.now

    def next_deadline(self) -> int | None:
        """Return the time on the group's clock at which something next expires, or None if nothing does.

        0 means that the clock should advance immediately, because a time to live has not started yet.
        """
        if self._waiting or (self._deadlines and self._clock.group is None):
            return 0
        return (self._clock.group or 0) + self._deadlines[0].deadline - self._clock.now if self._deadlines else None

    def count_due(self, group: int, count_keys: Callable[[str], int] = lambda _: 1) -> int:
        """Return roughly how many keys ``advance`` would process."""
        now = self._clock.now + (0 if self._clock.group is None else group - self._clock.group)
        keys = 0
        for expiry in self._deadlines:
            if keys >= self._settings.replicated.expired_keys or expiry.deadline > now:
                break
            keys += count_keys(expiry.name)
        return keys + len(self._waiting)

    def is_overdue(self, name: str) -> bool:
        """Return whether the deadline of a key or lease has passed."""
        expiry = self.entries.get(name)
        return expiry is not None and expiry.deadline is not None and expiry.deadline <= self._clock.now

    def advance(
        self,
        group: int,
        count_keys: Callable[[str], int] = lambda _: 1,
        is_locked: Callable[[str], bool] = lambda _: False,
    ) -> Work[list[str]]:
        """Advance to the group's time ``group``. Return the expired keys or leases, which the caller must delete.

        Args:
            count_keys: returns how many keys would be deleted along with a name. Once the total reaches
                ``expired_keys``, the remaining names are left for a later call.
            is_locked: returns whether a transaction has locked a name. A locked name is skipped, both here and by
                ``next_deadline``. The caller must delete it when the lock is released (see ``is_overdue``).
        """
        if not self.entries:
            return []
        now = self._clock.now + (0 if self._clock.group is None else group - self._clock.group)
        self._set_clock(ShardClock(now, group))
        due: list[str] = []
        keys = 0
        while keys < self._settings.replicated.expired_keys and self._deadlines and self._deadlines[0].deadline <= now:
            name = self._deadlines.pop(0).name
            if not is_locked(name):
                due.append(name)
                keys += count_keys(name)
            yield 2 * KEY_WORK
        # Use an order that does not depend on restarts, because changes are numbered while the shard moves.
        names = yield from in_order(self._waiting, self._settings.sorted_keys)
        for name in names:
            waiting = self.entries[name]
            self.entries[name] = begun = msgspec.structs.replace(waiting, deadline=_shared(now + waiting.ttl_ms))
            self._deadlines.add(begun)
            self._count(waiting, -1)
            self._count(begun, 1)
            self._mark(name)
            yield STEP_WORK
        self._waiting = {}
        return due

    def stop_clock(self) -> None:
        """Pause the clock until the next clock entry, because the shard has arrived from another group."""
        if self._clock.group is not None:
            self._set_clock(ShardClock(self._clock.now))

    def set_listener(self, listener: Callable[[str], None] | None) -> None:
        """Call ``listener`` with the name of each row that changes from now on."""
        self._listener = listener

    def _add(self, deadline: int | None, name: str, ttl_ms: int, lease: int, owner: str) -> None:
        self.entries[name] = expiry = Expiry(_shared(deadline), name, _shared(ttl_ms), _shared(lease), owner)
        store_hashes(self.entries)
        self.name_bytes += memory_size(name) + len(owner)
        self._count(expiry, 1)
        if lease:
            self._keys_of_lease.setdefault(expiry.lease, {})[name] = None
        elif deadline is None:
            self._waiting[name] = None
            store_hashes(self._waiting)
        else:
            self._deadlines.add(expiry)

    def _remove(self, name: str) -> Expiry | None:
        expiry = self.entries.pop(name, None)
        if expiry is None:
            return None
        shrink(self.entries)
        self.name_bytes -= memory_size(name) + len(expiry.owner)
        self._count(expiry, -1)
        if expiry.lease:
            keys = self._keys_of_lease[expiry.lease]
            del keys[name]
            shrink(keys)
            if not keys:
                del self._keys_of_lease[expiry.lease]
                shrink(self._keys_of_lease)
        elif expiry.deadline is None:
            del self._waiting[name]
            shrink(self._waiting)
        else:
            self._deadlines.discard(expiry)
        return expiry

    def _count(self, expiry: Expiry, sign: int) -> None:
        if COUNTED_MARK in expiry.name and not expiry.lease:
            self._expiring.add(expiry.name, sign)
            self._begun.add(expiry.name, 0 if expiry.deadline is None else sign)
            self._times.add(expiry.name, sign * (expiry.ttl_ms if expiry.deadline is None else expiry.deadline))

    def _set_clock(self, clock: ShardClock) -> None:
        self._clock = clock
        self._mark(CLOCK_ROW)

    def _mark(self, name: str) -> None:
        self._changed = with_room(self._changed, 1, self._settings.large_keys)
        self._changed[name] = self._row(name)
        if self._listener is not None:
            self._listener(name)

    # ── rows ───────────────────────────────────────────────────────────────────────────────────────

    def names(self) -> list[str]:
        """Return the names of all rows."""
        return [*self.entries, *([] if self._clock == _UNUSED else [CLOCK_ROW])]

    def _row(self, name: str) -> Expiry | ShardClock | None:
        if name != CLOCK_ROW:
            return self.entries.get(name)
        # The clock of a shard that is arriving can come before its keys.
        return None if self._clock == _UNUSED else self._clock

    def row_value(self, name: str) -> str | None:
        """Return the current value of a row, or None if there is no such row."""
        row = self._row(name)
        return None if row is None else _encode(row)

    def take_changes(self) -> Rows:
        """Return the rows that changed since the last call; None: deleted."""
        changed, self._changed = self._changed, {}
        return EncodedRows(changed, _encode)

    def install(self, rows: Mapping[str, Value | None]) -> None:
        """Store rows received from a shard's source group, for the next checkpoint to write. None deletes a row."""
        self.load(rows)
        self._changed = with_room(self._changed, len(rows), self._settings.large_keys)
        self._changed.update({name: self._row(name) for name in rows})

    def load(self, rows: Mapping[str, Value | None]) -> None:
        """Restore stored rows. A value replaces one that was loaded before; None deletes the row."""
        for name, value in rows.items():
            if name == CLOCK_ROW:
                self._clock = _UNUSED if value is None else _CLOCKS.decode(value)
                continue
            self._remove(name)
            if value is not None:
                row = _EXPIRIES.decode(value)
                self._add(row.deadline, name, row.ttl_ms, row.lease, row.owner)

    def digest(self) -> int:
        """Return a hash of all rows, independent of their order."""
        total = 0
        for name in self.names():
            total += zlib.crc32(f"{name}/{self.row_value(name)}".encode())
        return total

    def free(self, keys_max: int) -> bool:
        """Delete at most ``keys_max`` keys of a discarded table; return whether any are left."""
        discard(self._keys_of_lease.values())
        self._deadlines, self._keys_of_lease, self._changed = large_sorted_list(), {}, {}
        for _ in range(min(keys_max, len(self.entries))):
            self.entries.popitem()
        return bool(self.entries)


@lru_cache(4096)
def _shared(number: Any) -> Any:
    """Return a cached equal number, so that entries share one object. Each int takes 32 bytes."""
    return number


def _encode(row: Expiry | ShardClock) -> str:
    stored = _ExpiryRow(row.ttl_ms, row.deadline, row.lease, row.owner) if isinstance(row, Expiry) else row
    return msgspec.json.encode(stored).decode()
