"""A hash of a set of keys and values, independent of their order.

It is the sum, modulo 2**64, of one hash for each key with its value. So it can be updated when a key changes, and the
hashes of several shards can be added. It detects accidental differences between replicas and backups, but a client
could deliberately create two different sets with the same hash.

Members of different versions compare these hashes and stop if they differ, so the computation must never change under
the same message name.
"""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Final

from twisted_kv.state_machine.rows import Value

MASK: Final = (1 << 64) - 1


def hash_item(key: str, value: Value) -> int:
    """Return the hash of one key with its value.

    >>> hash_item("k", "v") != hash_item("k", b"v") != hash_item("kv", b"")
    True
    """
    named = key.encode()
    kind, body = (b"s", value.encode()) if isinstance(value, str) else (b"b", value)
    hashed = blake2b(b"%b%d:%b" % (kind, len(named), named), digest_size=8)
    hashed.update(body)
    return int.from_bytes(hashed.digest(), "big")


def hash_items(values: Mapping[str, Value]) -> int:
    """Return the hash of some keys with their values.

    >>> hash_items({"k": "é", "é": b"v"}) == (hash_item("k", "é") + hash_item("é", b"v")) & MASK
    True
    """
    return sum(map(hash_item, values, values.values(), strict=False)) & MASK


def format_hash(content: int) -> str:
    """Format a hash as 16 hexadecimal digits.

    >>> format_hash(255)
    '00000000000000ff'
    """
    return f"{content:016x}"
