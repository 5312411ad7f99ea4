"""The stored form of Redis' keys and values.

A key is the prefix of its database, and its bytes decoded by Latin-1. From database 1 on the prefix is a tag, so all
keys of a database are in one shard. Those of database 0 are spread over all shards.

A value is text if it is valid UTF-8, else bytes. The store deletes a key up to a second after its time to live, and
knows the remaining time only roughly, whereas Redis' clients count on milliseconds. So the value of a key that expires
begins with a line that has its deadline. A command that finds a key after its deadline deletes it before it treats it
as absent (redis/shard_queue).
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import msgspec

from twisted_kv.state_machine.rows import Value

DATABASES: Final = 16
PREFIXES: Final = ("redis:", *[f"{{redis:{number}}}" for number in range(1, DATABASES)])
"""By the number of the database."""

_MARK: Final = b"\0expires="
_DEADLINE_LINE: Final = re.compile(_MARK + rb"([0-9]{1,19})\n")
DEADLINE_LENGTH_MAX: Final = len(_MARK) + 20
"""Of the line with the deadline."""


class Item(msgspec.Struct, frozen=True, gc=False):
    """A value. ``deadline``: when it expires, in ms since 1970; 0: never."""

    value: bytes
    deadline: int = 0

    def has_expired(self, now: int) -> bool:
        """Return whether its deadline has passed."""
        return 0 < self.deadline < now


def to_stored(item: Item) -> Value:
    r"""Return the stored form of a value.

    >>> to_stored(Item(b"a")), to_stored(Item(b"\xff", 1700000000000))
    ('a', b'\x00expires=1700000000000\n\xff')
    """
    value = item.value
    if item.deadline or value.startswith(_MARK):
        value = b"%b%d\n%b" % (_MARK, item.deadline, value)
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value


def from_stored(stored: Value) -> Item:
    """Return a stored value."""
    value = stored.encode() if isinstance(stored, str) else stored
    line = _DEADLINE_LINE.match(value)
    return Item(value) if line is None else Item(value[line.end() :], int(line[1]))


def values_of(found: Sequence[Value | None], now: int) -> list[bytes | None] | None:
    """Return the values of ``from_stored``, faster, with None for absent keys; or None if some key has expired."""
    values: list[bytes | None] = []
    for stored in found:
        if stored is None:
            values.append(None)
        elif type(stored) is str and stored[:1] != "\0":
            values.append(stored.encode())
        elif (item := from_stored(stored)).has_expired(now):
            return None
        else:
            values.append(item.value)
    return values


def key_of(stored: str, prefix: str) -> bytes:
    """Return the key of a stored one. One that no client of Redis can have put is returned in UTF-8."""
    key = stored[len(prefix) :]
    try:
        return key.encode("latin-1")
    except UnicodeEncodeError:
        return key.encode()
