"""A hash of a set of keys and values, independent of their order.

It is the sum, modulo 2**64, of one hash for each key with its value. So it can be updated when a key changes, and the
hashes of several shards can be added. It detects accidental differences between replicas and backups, but a client
could deliberately create two different sets with the same hash.

Members of different versions compare these hashes and stop if they differ, so the computation must never change under
the same message name.
"""

import struct
from collections.abc import Mapping
from hashlib import blake2b
from typing import Final

from twisted_kv.state_machine.rows import Value

MASK: Final = (1 << 64) - 1
_EMPTY: Final = blake2b(digest_size=8)


def hash_item(key: str, value: Value) -> int:
    """Return the hash of one key with its value.

    >>> hash_item("k", "v") != hash_item("k", b"v") != hash_item("kv", b"")
    True
    """
    _update(hashed := _EMPTY.copy(), key, value)
    return int.from_bytes(hashed.digest(), "big")


def _update(hashed: blake2b, key: str, value: Value) -> None:
    named = key.encode()
    kind, body = (b"s", value.encode()) if isinstance(value, str) else (b"b", value)
    hashed.update(b"%b%d:%b" % (kind, len(named), named))
    hashed.update(body)


def hash_items(values: Mapping[str, Value]) -> int:
    """Return the hash of some keys with their values.

    >>> hash_items({"k": "é", "é": b"v"}) == (hash_item("k", "é") + hash_item("é", b"v")) & MASK
    True
    """
    digests = []
    for key, value in values.items():
        hashed = _EMPTY.copy()  # faster than a new object
        if isinstance(value, str) and key.isascii():
            hashed.update(f"s{len(key)}:{key}{value}".encode())
        else:
            _update(hashed, key, value)
        digests.append(hashed.digest())
    total: int = sum(struct.unpack(f">{len(digests)}Q", b"".join(digests)))
    return total & MASK


def format_hash(content: int) -> str:
    """Format a hash as 16 hexadecimal digits.

    >>> format_hash(255)
    '00000000000000ff'
    """
    return f"{content:016x}"
