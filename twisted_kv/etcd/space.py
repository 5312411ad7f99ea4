"""Spaces: each holds the keys of one endpoint, in one shard.

A key K of etcd, which is bytes, is stored as ``{etcd:NAME}`` and K decoded by Latin-1: one character for each byte,
which keeps the order. The tag in braces puts all keys of a space into the same shard, so that transactions and
revisions are possible over all of them.
"""

from __future__ import annotations

from typing import Final

from twisted_kv.etcd.errors import EMPTY_KEY, EtcdError
from twisted_kv.state_machine.key_ranges import end_of_prefix

FROM_KEY: Final = b"\0"
"""The end of a range that contains all keys from its first one on."""


class Space:
    """The keys of one space.

    Attributes:
        prefix: with which all keys are stored. It is no key of etcd itself, since those have at least one byte.
        end: the key before which a range ends that contains all keys from its first one on.

    >>> space = Space("default")
    >>> space.bounds(b"job/", b"job0")
    ('{etcd:default}job/', '{etcd:default}job0')
    >>> space.key_of("{etcd:default}job/1")
    b'job/1'
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.prefix = f"{{etcd:{name}}}"
        end = end_of_prefix(self.prefix)
        assert end is not None, "a prefix that ends with a brace has an end"
        self.end = end

    def bounds(self, key: bytes, range_end: bytes) -> tuple[str, str | None]:
        """Return the stored form of a key, and of the key before which the range ends; None: it is only this key."""
        if not key:
            raise EtcdError(*EMPTY_KEY)
        start = self.prefix + key.decode("latin-1")
        if not range_end:
            return start, None
        return start, self.end if range_end == FROM_KEY else self.prefix + range_end.decode("latin-1")

    def key_of(self, stored: str) -> bytes:
        """Return the key of a stored one. One that no client of etcd has put is returned in UTF-8."""
        key = stored[len(self.prefix) :]
        try:
            return key.encode("latin-1")
        except UnicodeEncodeError:
            return key.encode()
