"""Outcomes of operations on keys and of other requests of clients."""

from __future__ import annotations

from typing import Any

import msgspec


class Done(msgspec.Struct, frozen=True, array_like=True, tag="ok"):
    """The request was executed, once.

    Attributes:
        value: the result of the operation (state_machine/operations); for a transaction the encoded result; for a lease
            as in LeaseChange; for a read the value, None if there is none.
    """

    value: Any = None


class Refused(msgspec.Struct, frozen=True, array_like=True, tag="no"):
    """The request was not and will not be executed. ``error`` is the name of a class in twisted_kv.errors."""

    error: str
    text: str


class WrongGroup(msgspec.Struct, frozen=True, array_like=True, tag="wg"):
    """The request was not executed: this group does not serve the shard.

    Attributes:
        num: number of the configuration that this group has applied; 0: none, or another group has its gid there.
        gid: the group that serves the shard as far as this one knows; 0: unknown, ask the controllers.
    """

    num: int
    gid: int


class Expired(msgspec.Struct, frozen=True, array_like=True, tag="ex"):
    """The request was not executed: the session is unknown, or the sequence is below its floor.

    Whether an earlier attempt of the same request was executed is no longer known.
    """


Outcome = Done | Refused | WrongGroup | Expired
