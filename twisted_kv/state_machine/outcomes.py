"""Outcomes of operations on keys and of other requests of clients."""

from typing import Any, Final

import msgspec


class Done(msgspec.Struct, frozen=True, array_like=True, tag="ok"):
    """The request was executed, once.

    Attributes:
        value: the result of the operation (state_machine/operations). For a transaction it is the encoded result, and
            for a lease it is described in LeaseChange. For a read it is the key's value, or None if the key is absent.
    """

    value: Any = None


class ErrorOutcome(msgspec.Struct, frozen=True, array_like=True, tag="no"):
    """The request was not and will not be executed. ``error`` is the name of a class in twisted_kv.errors."""

    error: str
    text: str


class WrongGroup(msgspec.Struct, frozen=True, array_like=True, tag="wg"):
    """The request was not executed: this group does not serve the shard, or a key is locked.

    Attributes:
        num: the number of the configuration that this group has applied. It is 0 if the group has applied none, or if
            its gid belongs to another group in that configuration.
        gid: the group that is believed to serve the shard, or 0 if the client must ask the controllers.
        is_locked: whether a key is locked.
        shard: in the outcome of a step of two-phase commit, the shard that is not served.
        is_throttled: whether a write must wait for its user's rate limit. ``is_locked`` is then also set, so that older
            clients resend the write in a long poll, too.
    """

    num: int
    gid: int
    is_locked: bool = False
    shard: int = -1
    is_throttled: bool = False


class Expired(msgspec.Struct, frozen=True, array_like=True, tag="ex"):
    """The request was not executed: the session is unknown, or the sequence is below its floor.

    Whether an earlier attempt of the same request was executed is no longer known.
    """


class Undecided(msgspec.Struct, frozen=True, array_like=True, tag="ud"):
    """A transaction over several groups has begun, and may take effect. Its result will be stored in its session."""


Outcome = Done | ErrorOutcome | WrongGroup | Expired | Undecided

LOCKED: Final = WrongGroup(1, 0, is_locked=True)
"""The outcome for a locked key. It names configuration 1, because 0 would mean that the group has none."""
THROTTLED: Final = WrongGroup(1, 0, is_locked=True, is_throttled=True)
TOO_MANY_THROTTLED: Final = ErrorOutcome("Overloaded", "too many calls are waiting for the user's rate limit")
UNDECIDED: Final = Undecided()
