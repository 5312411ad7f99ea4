"""The consumer groups of a stream, stored as entries in the stream's second tree (``Stream.groups``).

| key | value |
|---|---|
| ``g``, name of a group | its last delivered id, and how many entries it has read |
| ``c``, group, name of a consumer | when the consumer was last seen |
| ``p``, group, id of a pending entry | its Delivery |
| ``o``, group, consumer, id of a pending entry | empty |

A name is replaced by a fixed-length hash unless it is the last part of the key. The groups, a group's consumers, its
pending entries and one consumer's pending entries are therefore each a range of the tree, which can be counted and
located in O(log n).
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Final, NamedTuple

import msgspec

from twisted_kv.listeners.redis.commands.containers import Entries, check_count, entries_of
from twisted_kv.listeners.redis.commands.streams import ID_MAX, Stream, stored_id
from twisted_kv.listeners.redis.replies import RedisError
from twisted_kv.state_machine.redis_values.tree import each

NAME_BYTES_MAX: Final = 1024
"""The maximum length of a group or consumer name. Each pending entry stores its consumer's name."""

_Id = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
_Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class Delivery(NamedTuple):
    """A pending entry's consumer, its last delivery time in ms since 1970, and its delivery count."""

    consumer: bytes
    at: _Number
    times: _Number


class DumpedGroup(NamedTuple):
    """A group in the reply of DUMP."""

    name: bytes
    last_id: _Id
    entries_read: _Number | None
    consumers: dict[bytes, _Number]
    pending: dict[_Id, Delivery]


_POSITIONS: Final = msgspec.msgpack.Decoder(tuple[bytes, int | None])
_DELIVERIES: Final = msgspec.msgpack.Decoder(Delivery)


class _Range:
    """The entries of ``Stream.groups`` whose keys start with a given prefix."""

    def __init__(self, stream: Stream, prefix: bytes) -> None:
        self._stream = stream
        self.prefix = prefix

    def __len__(self) -> int:
        start, stop = self.positions()
        return stop - start

    def positions(self, lowest: bytes = b"") -> list[int]:
        """Return the start and stop positions of the range, skipping keys whose suffix is less than ``lowest``."""
        end = (int.from_bytes(self.prefix) + 1).to_bytes(len(self.prefix))
        return each(self._stream.groups.rank, (self.prefix + lowest, end))

    def read(self, lowest: bytes = b"", count: int | None = None) -> Entries:
        """Return up to ``count`` entries, starting at ``lowest``, with the prefix removed from their keys."""
        start, stop = self.positions(lowest)
        keys, values = entries_of(self._stream.groups, start, stop if count is None else min(stop, start + count))
        return [key[len(self.prefix) :] for key in keys], values

    def clear(self) -> None:
        """Remove the range's entries, without reading them."""
        start, stop = self.positions()
        if start < stop:
            self._stream.groups = self._stream.groups.splice(start, stop)


class ConsumerGroup:
    """A consumer group. ``Stream.store`` writes its changes to the view. Pending IDs are in their stored form.

    Attributes:
        last_id: the ID of the last delivered entry.
        entries_read: that entry's position among all entries ever added to the stream, or None if unknown.
    """

    def __init__(self, stream: Stream, name: bytes, last_id: int, entries_read: int | None) -> None:
        self.stream = stream
        self.name = _checked(name)
        self.last_id = last_id
        self.entries_read = entries_read
        self._hash = _hash_of(name)
        self._consumers = _Range(stream, b"c" + self._hash)
        self._pending = _Range(stream, b"p" + self._hash)

    def save(self) -> None:
        """Write the group's position, creating the group if it is new."""
        self._update({b"g" + self.name: msgspec.msgpack.encode((stored_id(self.last_id), self.entries_read))})

    def destroy(self) -> None:
        """Remove the group, with its consumers and pending entries."""
        for part in (self._consumers, self._pending, _Range(self.stream, b"o" + self._hash)):
            part.clear()
        self._update({b"g" + self.name: None})

    def advance(self, ids: Sequence[bytes]) -> None:
        """Advance the group's position past the entries ``ids``, which were just delivered."""
        first_id = self.stream.first_id()
        for id_ in map(int.from_bytes, ids):
            if self.entries_read is not None and not self._has_gaps_from(id_, first_id):
                self.entries_read += 1
            else:
                self.entries_read = self._number_of(id_, first_id)
            self.last_id = id_
        self.save()

    def lag(self) -> int | None:
        """Return the number of undelivered entries, or None if deletions have made it unknown."""
        read, first_id = self.entries_read, self.stream.first_id()
        if read is None or not self.stream.added or self._has_gaps_from(self.last_id, first_id):
            read = self._number_of(self.last_id, first_id)
        return None if read is None else self.stream.added - read

    def count_consumers(self) -> int:
        """Return the number of its consumers."""
        return len(self._consumers)

    def consumers(self) -> dict[bytes, int]:
        """Return the time at which each consumer was last seen, by name."""
        return {name: int(seen) for name, seen in zip(*self._consumers.read(), strict=True)}

    def has_consumer(self, name: bytes) -> bool:
        """Return whether a consumer exists."""
        return self.stream.groups.get(self._consumers.prefix + name) is not None

    def see_consumer(self, name: bytes, now: int) -> None:
        """Note that a consumer is active, and create it if it is new."""
        self._update({self._consumers.prefix + _checked(name): b"%d" % now})

    def remove_consumer(self, name: bytes) -> int:
        """Remove a consumer with its pending entries; return their number."""
        owned = self._owned(name)
        ids, _ = owned.read()
        owned.clear()
        keys = [self._pending.prefix + id_ for id_ in ids]
        self.stream.groups = self.stream.groups.update(dict.fromkeys(keys), present={*keys})
        self._update({self._consumers.prefix + name: None})
        return len(ids)

    def count_pending(self, consumer: bytes | None = None) -> int:
        """Return the number of pending entries of the group, or of one consumer."""
        return len(self._pending if consumer is None else self._owned(consumer))

    def last_pending(self) -> bytes:
        """Return the highest pending id, which must exist."""
        _, stop = self._pending.positions()
        return self.stream.groups.slice(stop - 1, stop)[0][0][len(self._pending.prefix) :]

    def pending(self, lowest: int, count: int | None, consumer: bytes | None = None) -> dict[bytes, Delivery]:
        """Return up to ``count`` pending entries, starting at ID ``lowest``, optionally for one consumer only."""
        if lowest > ID_MAX:
            return {}
        if consumer is not None:
            return self.deliveries(self._owned(consumer).read(stored_id(lowest), count)[0])
        ids, values = self._pending.read(stored_id(lowest), count)
        return dict(zip(ids, map(_DELIVERIES.decode, values), strict=True))

    def deliveries(self, ids: Sequence[bytes]) -> dict[bytes, Delivery]:
        """Return the Delivery of each given entry that is pending."""
        check_count(len(ids))
        values = each(self.stream.groups.get, [self._pending.prefix + id_ for id_ in ids])
        return {id_: _DELIVERIES.decode(value) for id_, value in zip(ids, values, strict=True) if value is not None}

    def set_pending(self, changes: Mapping[bytes, Delivery | None]) -> int:
        """Assign entries to consumers, or end their delivery with None. Return how many were pending before."""
        former = self.deliveries([*changes])
        old, new = dict(self._entries_for(former.items())), dict(self._entries_for(changes.items()))
        changed = {key: new.get(key) for key in old | new if old.get(key) != new.get(key)}
        self.stream.groups = self.stream.groups.update(changed, present=old)
        return len(former)

    def _entries_for(self, deliveries: Iterable[tuple[bytes, Delivery | None]]) -> Iterator[tuple[bytes, bytes]]:
        for id_, delivery in deliveries:
            if delivery is not None:
                yield self._pending.prefix + id_, msgspec.msgpack.encode(delivery)
                yield self._owned(delivery.consumer).prefix + id_, b""

    def _owned(self, consumer: bytes) -> _Range:
        return _Range(self.stream, b"o" + self._hash + _hash_of(consumer))

    def _update(self, changes: Mapping[bytes, bytes | None]) -> None:
        self.stream.groups = self.stream.groups.update(changes)

    def _has_gaps_from(self, id_: int, first_id: int) -> bool:
        """Return whether XDEL may have removed an entry within the stream, at or after an id."""
        return 0 < first_id <= self.stream.deleted_id >= id_

    def _number_of(self, id_: int, first_id: int) -> int | None:
        """Return how many entries were added up to and including an ID, or None if that is unknown.

        As in Redis, it is known only at the ends of the stream.
        """
        stream = self.stream
        if not stream.added or id_ == stream.last_id or (id_ < stream.last_id and not stream):
            return stream.added
        if id_ <= first_id and stream.deleted_id < first_id:
            return stream.added - len(stream) + (id_ == first_id)
        return None


def find_group(stream: Stream, name: bytes) -> ConsumerGroup | None:
    """Return a group of a stream, if it exists."""
    value = stream.groups.get(b"g" + name)
    return None if value is None else _group_from(stream, name, value)


def count_groups(stream: Stream) -> int:
    """Return the number of the groups of a stream."""
    return len(_Range(stream, b"g"))


def all_groups(stream: Stream) -> list[ConsumerGroup]:
    """Return the groups of a stream, in the order of their names."""
    return [_group_from(stream, *pair) for pair in zip(*_Range(stream, b"g").read(), strict=True)]


def dump_groups(stream: Stream) -> list[DumpedGroup]:
    """Return the groups of a stream for DUMP."""
    return [
        DumpedGroup(group.name, stored_id(group.last_id), group.entries_read, group.consumers(), group.pending(0, None))
        for group in all_groups(stream)
    ]


def restore_groups(stream: Stream, groups: Sequence[DumpedGroup]) -> None:
    """Add the groups of DUMP to a new stream."""
    check_count(sum([1 + len(group.consumers) for group in groups]))
    for name, last_id, entries_read, consumers, pending in groups:
        group = ConsumerGroup(stream, name, int.from_bytes(last_id), entries_read)
        group.save()
        for consumer, seen in ({one.consumer: one.at for one in pending.values()} | consumers).items():
            group.see_consumer(consumer, seen)
        group.set_pending(pending)


def _group_from(stream: Stream, name: bytes, value: bytes) -> ConsumerGroup:
    last_id, entries_read = _POSITIONS.decode(value)
    return ConsumerGroup(stream, name, int.from_bytes(last_id), entries_read)


def _checked(name: bytes) -> bytes:
    if len(name) > NAME_BYTES_MAX:
        raise RedisError(f"ERR the name of a group or a consumer has at most {NAME_BYTES_MAX} bytes")
    return name


def _hash_of(name: bytes) -> bytes:
    return hashlib.blake2b(name, digest_size=8).digest()
