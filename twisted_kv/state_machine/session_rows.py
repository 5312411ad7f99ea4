"""Values of the rows in which sessions are stored (state_machine/sessions)."""

import msgspec

from twisted_kv.common.codec import Codec
from twisted_kv.state_machine.commands import Done, ErrorOutcome

Result = tuple[int, Done | ErrorOutcome]
"""The digest of the request, and its outcome."""


class Head(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of a session, with its small results listed by sequence number."""

    nonce: bytes
    floor: int
    used: int
    results: tuple[tuple[int, Result], ...]


COUNTERS: Codec[tuple[int, int]] = Codec(tuple[int, int])
HEADS: Codec[Head] = Codec(Head)
RESULTS: Codec[Result] = Codec(Result)
