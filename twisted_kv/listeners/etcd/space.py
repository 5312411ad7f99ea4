"""Maps etcd keys to stored keys. A *space* holds all keys that one etcd endpoint serves, in a single shard.

An etcd key is bytes. It is stored as ``{etcd:NAME}`` followed by the key decoded as Latin-1, which preserves the order.
The hash tag puts all keys of a space into the same shard, so that transactions and revisions can cover all of them.
"""

from typing import Final

from twisted_kv.listeners.etcd.errors import EMPTY_KEY, EtcdError
from twisted_kv.state_machine.key_ranges import end_of_prefix

FROM_KEY: Final = b"\0"
"""The range end that means "all keys from the start key onward"."""


class Space:
    """The keys of one space.

    Attributes:
        prefix: the prefix of all stored keys. It is not an etcd key itself, since those have at least one byte.
        end: the exclusive upper bound of all stored keys.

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
        """Return the stored forms of a range's start and exclusive end. The end is None for a single key."""
        if not key:
            raise EtcdError(*EMPTY_KEY)
        start = self.prefix + key.decode("latin-1")
        if not range_end:
            return start, None
        return start, self.end if range_end == FROM_KEY else self.prefix + range_end.decode("latin-1")

    def key_of(self, stored: str) -> bytes:
        """Return the etcd key for a stored key. A key outside Latin-1, written by a Clerk, is returned in UTF-8."""
        key = stored[len(self.prefix) :]
        try:
            return key.encode("latin-1")
        except UnicodeEncodeError:
            return key.encode()
