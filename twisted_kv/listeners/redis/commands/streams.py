"""Redis streams: the Stream class, entry IDs, and code shared by the stream commands.

A stream is a tree of ids and entries. An id is a number of 128 bits: the milliseconds, and then the sequence number.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import msgspec

from twisted_kv.listeners.redis.arguments import integer
from twisted_kv.listeners.redis.commands.containers import Container, Entries, check_count
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import (
    NO_ARRAY,
    REPLY_BYTES_MAX,
    SYNTAX,
    RedisError,
    Reply,
    Shaped,
    shown,
)
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.state_machine.redis_values.stored_keys import name_of
from twisted_kv.state_machine.redis_values.tree import TreeNode

STREAM: Final = "stream"
COUNTERS_BYTES: Final = 48
ID_MAX: Final = 2**128 - 1
FIELDS: Final = msgspec.msgpack.Decoder(list[bytes])

_PART_MAX: Final = 2**64 - 1
_ID: Final = re.compile(rb"([0-9]{1,20})(?:-([0-9]{1,20}))?")
_INVALID_ID: Final = "ERR Invalid stream ID specified as stream command argument"


class Stream(Container):
    """The stream at a key. Unlike other collections, it continues to exist when it is empty.

    Attributes:
        last_id: the highest ID ever added.
        added: the number of entries ever added.
        deleted_id: the highest id that XDEL has removed.
        groups: its second tree, with the consumer groups (redis/commands/consumer_groups).
    """

    def __init__(self, view: View, key: str, is_new: bool = False) -> None:
        super().__init__(view, key, STREAM, is_new)
        counters = bytes(COUNTERS_BYTES) if self.item is None else self.item.value
        self.last_id, self.added, self.deleted_id = [int.from_bytes(counters[at : at + 16]) for at in (0, 16, 32)]
        self.groups = self.open_tree(1)

    def roots(self) -> tuple[TreeNode, ...]:
        return (self.tree.root, self.groups.root) if self.groups else (self.tree.root,)

    def store(self) -> None:
        """Store the stream in the view."""
        self.save(counters=b"".join(map(stored_id, (self.last_id, self.added, self.deleted_id))))

    def rank(self, id_: int) -> int:
        """Return the number of entries with lower ids."""
        return len(self) if id_ > ID_MAX else self.tree.rank(stored_id(id_))

    def between(self, start: int, stop: int) -> list[Reply]:
        """Return the entries in a range of positions, in reply format."""
        return replied(*self.entries(start, stop))

    def first_id(self) -> int:
        """Return the id of the first entry; 0 if it has none."""
        return int.from_bytes(b"".join(self.tree.slice(0, 1)[0]))

    def after(self, id_: int, count: int) -> Entries:
        """Return up to ``count`` entries with IDs above ``id_``, or all of them if ``count`` is 0."""
        start = self.rank(id_ + 1)
        return ([], []) if start == len(self) else self.entries(start, start + count if count else len(self))


class ReadOptions(NamedTuple):
    """The arguments of XREAD and XREADGROUP.

    Attributes:
        keys, ids: the stored keys, and the ID argument for each.
        entries_max: the maximum number of entries per stream, or 0 for all.
        seconds: the BLOCK timeout, or None if the command does not block.
        names: the group name and the consumer name.
    """

    keys: list[str]
    ids: Sequence[bytes]
    entries_max: int
    seconds: float | None
    names: Sequence[bytes]
    needs_ack: bool


def read_options(client: RedisClient, words: Sequence[bytes], has_group: bool) -> ReadOptions:
    """Parse [GROUP group consumer] [NOACK] [COUNT number] [BLOCK ms] STREAMS key… id…"""
    count, seconds, place, needs_ack = 0, None, 0, True
    names: Sequence[bytes] = ()
    while (option := b"".join(words[place : place + 1]).upper()) != b"STREAMS" or place + 1 == len(words):
        values = words[place + 1 : place + {b"NOACK": 1, b"GROUP": 3}.get(option, 2)]
        if option == b"COUNT" and values:
            count = max(0, integer(values[0]))
        elif option == b"BLOCK" and values:
            if (seconds := integer(values[0], "ERR timeout is not an integer or out of range") / 1000) < 0:
                raise RedisError("ERR timeout is negative")
        elif option != b"NOACK" and (option != b"GROUP" or len(values) < 2):
            raise RedisError(SYNTAX)
        elif not has_group:
            raise RedisError(
                f"ERR The {shown(option)} option is only supported by XREADGROUP. You called XREAD instead."
            )
        else:
            names, needs_ack = values or names, needs_ack and option != b"NOACK"
        place += 1 + len(values)
    rest = words[place + 1 :]
    if len(rest) % 2:
        raise RedisError("ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.")
    if has_group and not names:
        raise RedisError("ERR Missing GROUP option for XREADGROUP")
    keys = [client.key(word) for word in rest[: len(rest) // 2]]
    return ReadOptions(keys, rest[len(keys) :], count, seconds, names, needs_ack)


def read_reply(found: Iterable[tuple[str, Sequence[bytes], Sequence[bytes | None]]]) -> Reply:
    """Build the reply to XREAD from (stored key, IDs, entries) tuples. Return None if there are none."""
    items: list[Reply] = []
    count = size = 0
    for key, ids, values in found:
        count, size = count + len(ids), size + sum([len(value or b"") for value in values])
        check_count(count)
        if size > REPLY_BYTES_MAX:
            raise RedisError(f"ERR the reply has more than {REPLY_BYTES_MAX} bytes")
        items += [name_of(key), replied(ids, values)]
    return Shaped("keyed", items) if items else None


def parse_id(word: bytes, default_sequence: int = 0) -> int:
    """Parse a stream ID."""
    found = _ID.fullmatch(word)
    if found is None or max(parts := (int(found[1]), int(found[2] or default_sequence))) > _PART_MAX:
        raise RedisError(_INVALID_ID)
    return parts[0] << 64 | parts[1]


def end_of_range(word: bytes, is_highest: bool) -> int:
    """Parse one bound of an ID range, and return the lowest or highest ID that the range includes."""
    if word in (b"-", b"+"):
        return 0 if word == b"-" else ID_MAX
    id_ = parse_id(word.removeprefix(b"("), _PART_MAX if is_highest else 0)
    id_ += (-1 if is_highest else 1) if word.startswith(b"(") else 0
    if not 0 <= id_ <= ID_MAX:
        raise RedisError(f"ERR invalid {'end' if is_highest else 'start'} ID for the interval")
    return id_


def replied(ids: Sequence[bytes], values: Sequence[bytes | None]) -> list[Reply]:
    """Convert entries to reply format. None stands for a deleted entry."""
    return [
        [id_text(int.from_bytes(id_)), NO_ARRAY if fields is None else FIELDS.decode(fields)]
        for id_, fields in zip(ids, values, strict=True)
    ]


def stored_id(id_: int) -> bytes:
    """Convert an ID to its stored form, which is its key in the tree."""
    return id_.to_bytes(16)


def id_text(id_: int) -> bytes:
    """Convert an ID to reply format."""
    return b"%d-%d" % divmod(id_, 1 << 64)
