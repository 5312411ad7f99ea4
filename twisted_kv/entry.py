"""A value with its revision, as reads return it and as the error ``Conflict`` contains it."""

from __future__ import annotations

from typing import Any

import msgspec


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A key with its value and the numbers of its changes.

    Attributes:
        key, value: as in every call.
        revision: number of the last change, as counted by the shard of the key.
        created: number of the change that created the key.
        version: number of changes since then, 1 for a new key.
        ttl: seconds until the key expires, at most a minute too many; None: never.
        lease: number of the lease with which the key ends; 0: none.
    """

    key: str
    value: Any
    revision: int
    created: int
    version: int
    ttl: float | None = None
    lease: int = 0
