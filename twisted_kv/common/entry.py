"""The Entry class: a key's value and metadata, as returned by reads and carried by ``Conflict``."""

from typing import Any

import msgspec


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A key with its value and metadata.

    Attributes:
        key, value: the key and its value.
        revision: the revision of the key's last change. Each shard counts revisions separately.
        created: the revision at which the key was created.
        version: the number of writes to the key since it was created, starting at 1.
        ttl: the number of seconds until the key expires, overestimated by at most a minute. None if it never expires.
        lease: the ID of the lease that the key is attached to, or 0 if there is none.
    """

    key: str
    value: Any
    revision: int
    created: int
    version: int
    ttl: float | None = None
    lease: int = 0
