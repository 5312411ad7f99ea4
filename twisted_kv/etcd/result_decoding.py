"""Decodes the result of a transaction in slices: it can have half a million entries."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from twisted_kv.codec import Codec
from twisted_kv.constants import KIB
from twisted_kv.state_machine.slices import KEY_WORK, Work
from twisted_kv.state_machine.transactions import TRANSACTION_RESULTS, TransactionResult

DECODED_AT_ONCE: Final = 256 * KIB
_WHOLE: Final[Codec[msgspec.Raw]] = Codec(msgspec.Raw)
_ELEMENTS: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])
_LIST_TYPES: Final = frozenset([*range(0x90, 0xA0), 0xDC, 0xDD])
"""The first bytes of arrays in MessagePack."""


def decode_result(encoded: bytes) -> Work[TransactionResult]:
    """Return what TRANSACTION_RESULTS decodes."""
    if len(encoded) <= DECODED_AT_ONCE:
        return TRANSACTION_RESULTS.decode(encoded)
    succeeded, results, revision = yield from _decode(_WHOLE.decode(encoded))
    return TransactionResult(succeeded, tuple(results), revision)


def _decode(raw: msgspec.Raw) -> Work[Any]:
    yield 2 * KEY_WORK + 4 * len(raw)
    if len(raw) <= DECODED_AT_ONCE or memoryview(raw)[0] not in _LIST_TYPES:
        value = msgspec.msgpack.decode(raw)
        # An entry begins with its key. The garbage collector visits it only once if it is a tuple.
        return tuple(value) if type(value) is list and value and type(value[0]) is str else value
    elements = _ELEMENTS.decode(raw)
    for place, element in enumerate(elements):
        elements[place] = yield from _decode(element)
    return elements
