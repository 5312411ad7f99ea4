"""The stored form of Redis' keys and values.

A stored key is its database's prefix followed by its bytes decoded as Latin-1. Except in database 0, the prefix is a
hash tag, so all keys of a database are in one shard. Database 0 is spread over all shards.

A value is text if it is valid UTF-8, else bytes. The store deletes a key up to a second after its time to live, and
knows the remaining time only roughly, whereas Redis' clients count on milliseconds. The value of an expiring key
therefore begins with a line that contains its exact deadline. A command that finds a key after its deadline deletes it
before it treats it as absent (listeners/redis/execution/key_reader).

The value of a collection begins with this line too, which then also names its type. The roots of its trees follow
(``tree``). Every other node is stored as a *page*, under a separate key. A page's key begins with the collection's key,
so that the same permissions apply, and contains a hash tag, so that it is in the same shard. The pages of one
collection share a random *generation*.
"""

import re
from collections.abc import Sequence
from typing import Final

import msgspec

from twisted_kv.common.constants import REDIS_PAGE_MARK, REDIS_PREFIXES
from twisted_kv.state_machine.key_shards import has_whole_tag
from twisted_kv.state_machine.redis_values.tree import NUMBER_BYTES, TreeNode
from twisted_kv.state_machine.rows import Value

PREFIXES: Final = REDIS_PREFIXES
"""The key prefix of each database, indexed by its number."""
DATABASES: Final = len(PREFIXES)

PAGE_MARK: Final = REDIS_PAGE_MARK
"""The character that follows the collection's key in a page's key. It is outside Latin-1, so no Redis key has it."""
GENERATION_LENGTH: Final = 12
STRING: Final = "string"

_MARK: Final = b"\0expires="
_FIRST_LINE: Final = re.compile(_MARK + rb"([0-9]{1,19})(?: (hash|list|set|zset|stream))?\n")
FIRST_LINE_LENGTH_MAX: Final = len(_MARK) + 27
_COLLECTIONS: Final = msgspec.msgpack.Decoder(tuple[bytes, tuple[TreeNode, ...], str])


class Item(msgspec.Struct, frozen=True, gc=False):
    """A value of any type.

    Attributes:
        value: a string's content, or the counters of a stream or list.
        deadline: when it expires, in ms since 1970, or 0 for never.
        kind: the reply to TYPE.
        roots: the roots of a collection's trees.
        pages: the key prefix of its pages, including the generation, or "" if none are stored.
    """

    value: bytes
    deadline: int = 0
    kind: str = STRING
    roots: tuple[TreeNode, ...] = ()
    pages: str = ""

    def has_expired(self, now: int) -> bool:
        """Return whether its deadline has passed."""
        return 0 < self.deadline < now


def prefix_of_pages(key: str) -> str:
    r"""Return the common key prefix of a collection's pages, across all generations.

    A few keys with stray braces get their pages in other shards. Their transactions are slower, but still correct.

    >>> prefix_of_pages("redis:a"), prefix_of_pages("{redis:1}a")
    ('redis:a\uffff{redis:a}', '{redis:1}a\uffff')
    """
    return key + PAGE_MARK if has_whole_tag(key) else f"{key}{PAGE_MARK}{{{key}}}"


def garbage_mark(key: str) -> str:
    """Return the marker key that exists while a collection's current generation has unreferenced pages.

    It has the form of a page of another generation, so older servers delete it, and a dump leaves it out.
    """
    return prefix_of_pages(key) + "0" * (GENERATION_LENGTH + 2 * NUMBER_BYTES)


def to_stored(key: str, item: Item) -> Value:
    r"""Return the stored form of a value.

    >>> to_stored("k", Item(b"a")), to_stored("k", Item(b"\xff", 1700000000000))
    ('a', b'\x00expires=1700000000000\n\xff')
    """
    value = item.value
    if item.roots:
        body = msgspec.msgpack.encode((value, item.roots, item.pages.removeprefix(prefix_of_pages(key))))
        return b"%b%d %b\n%b" % (_MARK, item.deadline, item.kind.encode(), body)
    if item.deadline or value.startswith(_MARK):
        value = b"%b%d\n%b" % (_MARK, item.deadline, value)
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value


def from_stored(key: str, stored: Value, is_cut: bool = False) -> Item:
    """Decode a stored value. With ``is_cut`` it may be truncated, and only its deadline and kind are valid."""
    value = stored.encode() if isinstance(stored, str) else stored
    line = _FIRST_LINE.match(value)
    if line is None:
        return Item(value)
    if line[2] is None or is_cut:
        return Item(value[line.end() :], int(line[1]), STRING if line[2] is None else line[2].decode())
    try:
        counters, roots, generation = _COLLECTIONS.decode(value[line.end() :])
    except msgspec.DecodeError:  # a Clerk wrote this value
        return Item(value)
    return Item(counters, int(line[1]), line[2].decode(), roots, generation and prefix_of_pages(key) + generation)


def values_of(found: Sequence[Value | None], now: int) -> list[bytes | None] | None:
    """Quickly decode string values, with None for absent keys. Return None if any is expired or not a string."""
    values: list[bytes | None] = []
    for stored in found:
        if stored is None:
            values.append(None)
        elif type(stored) is str and stored[:1] != "\0":
            values.append(stored.encode())
        elif (item := from_stored("", stored, is_cut=True)).has_expired(now) or item.kind != STRING:
            return None
        else:
            values.append(item.value)
    return values


def name_of(stored: str) -> bytes:
    """Return a key without its database prefix. A key outside Latin-1, written by a Clerk, is returned in UTF-8."""
    key = stored[stored.index("}") + 1 :] if stored[0] == "{" else stored[len(PREFIXES[0]) :]
    try:
        return key.encode("latin-1")
    except UnicodeEncodeError:
        return key.encode()
