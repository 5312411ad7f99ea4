"""One write of a client, with the numbers that make it execute exactly once (state_machine/sessions)."""

from typing import TYPE_CHECKING, Literal

import msgspec

from twisted_kv.state_machine.operations import VERBS
from twisted_kv.state_machine.rows import Value

if TYPE_CHECKING:
    Verb = str
else:
    Verb = Literal[VERBS]


class Operation(msgspec.Struct, frozen=True, array_like=True):
    """One write to one key.

    Attributes:
        verb: one of ``operations.VERBS``.
        key: 1 to KEY_BYTES_MAX bytes of UTF-8.
        value: str or bytes; None for delete.
        session: the client's session in the shard of the key, as returned by Open.
        sequence: number of this operation in the session, from 1; the same in every retry.
        floor: the lowest sequence whose result the client still needs.
    """

    verb: Verb
    key: str
    value: Value | None
    session: int
    sequence: int
    floor: int
