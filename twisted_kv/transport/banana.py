"""Encodes and decodes Banana, Perspective Broker's wire format, with limits on bytes, items and depth.

Twisted's decoder limits the size of each element but not their total, so an unauthenticated client can make it use
seconds of CPU time and hundreds of megabytes. This decoder adds up the *declared* lengths of lists, and fails at the
first token that exceeds the limit.

This implementation is also faster. The decoder does not copy the rest of the buffer for every token, and the encoder
does not hash long strings.
"""

import copyreg
import struct
from collections.abc import Callable, Mapping
from types import MethodType
from typing import Any, Final, NamedTuple

from twisted.persisted.styles import pickleMethod
from twisted.spread.banana import SIZE_LIMIT, Banana, BananaError

# Importing Twisted's Banana replaces the way methods are pickled in the whole process. The replacement cannot unpickle
# class methods, on which objects such as Django's tasks rely.
if copyreg.dispatch_table.get(MethodType) is pickleMethod:
    del copyreg.dispatch_table[MethodType]

Expression = Any
"""bytes, int, float, or a list of expressions."""

PREFIX_MAX: Final = 10
"""The maximum number of base-128 digits in a length or integer (70 bits). This also limits integer hash collisions."""

LIST: Final = 0x80
INT: Final = 0x81
STRING: Final = 0x82
NEG: Final = 0x83
FLOAT: Final = 0x84
LONGINT: Final = 0x85
LONGNEG: Final = 0x86
VOCAB: Final = 0x87

VOCABULARY: Final[Mapping[bytes, int]] = Banana.outgoingVocabulary
"""Strings that the "pb" profile sends as numbers."""

_WORDS: Final = {number: word for word, number in VOCABULARY.items()}
_WORD_BYTES_MAX: Final = max(map(len, VOCABULARY))
_INT_LIMIT: Final = 1 << 31
_LONGINT_LIMIT: Final = 1 << 7 * 64


class Budget(NamedTuple):
    """The limits on one expression's bytes, declared list items and nesting depth."""

    bytes_max: int
    items_max: int
    depth_max: int


class EncodedList:
    """A jellied list that is encoded in parts, so that a long one does not block the reactor."""

    def __init__(self) -> None:
        self.count = 0
        self.pieces: list[bytes] = []

    def extend(self, expressions: list[Expression]) -> None:
        """Add items."""
        self.count += len(expressions)
        self.pieces.append(b"".join([encode(each, {}) for each in expressions]))


DecodeFrequent = Callable[[bytes, int, Budget], tuple[int, Expression | None] | None]
"""Decodes a frequent message in one step (transport/fast_codec)."""


class ProtocolViolation(Exception):
    """The other side violated the protocol or a limit, so the connection must be closed."""


def encode(expression: Expression, words: Mapping[bytes, int] = VOCABULARY) -> bytes:
    """Encode an expression. Tuples become lists.

    Args:
        words: the strings to send as numbers. There are none until the profile is negotiated.
    Raises:
        BananaError: a string or list is too long for Twisted's decoder, or a value has an unsupported type.
    """
    pieces: list[bytes] = []
    _encode(expression, words, pieces.append)
    return b"".join(pieces)


def _encode(item: Expression, words: Mapping[bytes, int], append: Callable[[bytes], None]) -> None:
    kind = type(item)
    if kind is bytes:
        number = words.get(item) if len(item) <= _WORD_BYTES_MAX else None
        if number is not None:
            append(token(number, VOCAB))
            return
        if len(item) > SIZE_LIMIT:
            raise BananaError(f"a string of {len(item)} bytes; at most {SIZE_LIMIT} can be sent")
        append(token(len(item), STRING))
        append(item)
    elif kind is list or kind is tuple:
        if len(item) > SIZE_LIMIT:
            raise BananaError(f"a list of {len(item)} items; at most {SIZE_LIMIT} can be sent")
        append(token(len(item), LIST))
        for part in item:
            _encode(part, words, append)
    elif kind is int:
        if not -_LONGINT_LIMIT < item < _LONGINT_LIMIT:
            raise BananaError("an integer of more than 448 bits")
        if item >= 0:
            append(token(item, INT if item < _INT_LIMIT else LONGINT))
        else:
            append(token(-item, NEG if item >= -_INT_LIMIT else LONGNEG))
    elif kind is float:
        append(b"%c%b" % (FLOAT, struct.pack("!d", item)))
    elif kind is EncodedList:
        append(token(1 + item.count, LIST))
        _encode(b"list", words, append)
        for piece in item.pieces:
            append(piece)
    else:
        raise BananaError(f"a {kind.__name__} is no expression")


def token(number: int, kind: int) -> bytes:
    """Encode a number in base 128, lowest digit first, followed by its type byte."""
    if number < 128:
        return bytes((number, kind))
    if number < 1 << 14:
        return bytes((number & 0x7F, number >> 7, kind))
    digits = bytearray()
    while number:
        digits.append(number & 0x7F)
        number >>= 7
    digits.append(kind)
    return bytes(digits)


class Decoder:
    """Decodes a stream of bytes.

    Args:
        budget: the limits on each expression. It may be replaced between expressions.
        receive: called with each complete expression. It may be replaced between expressions.
        recognize: decodes frequent messages in one step.

    Attributes:
        size: the size in bytes of the current or last expression.
        closed: if set, all further input is ignored.
    """

    def __init__(
        self, budget: Budget, receive: Callable[[Expression], None], recognize: DecodeFrequent | None = None
    ) -> None:
        self.budget = budget
        self.size = 0
        self.closed = False
        self.receive = receive
        self._recognize = recognize
        self._lists: list[tuple[int, list[Expression]]] = []
        self._items = 0
        # The pieces of an incomplete token, and the number of bytes needed to continue. They are joined only once that
        # many have arrived, so that a long string that arrives byte by byte is not copied each time.
        self._pieces: list[bytes] = []
        self._held = 0
        self._needed = 1

    @property
    def unfinished(self) -> bool:
        """Whether an expression has been partly received."""
        return bool(self._held or self._lists)

    def feed(self, data: bytes) -> None:
        """Decode the next bytes.

        Raises:
            ProtocolViolation: a token is unknown or exceeds a limit. The decoder must not be used any more.
        """
        if self._held:
            self._pieces.append(data)
            self._held += len(data)
            if self._held < self._needed:
                return
            data = b"".join(self._pieces)
            self._pieces.clear()
        position = self._decode(data)
        self._held = len(data) - position
        if self._held:
            self._pieces.append(data[position:])

    def _decode(self, data: bytes) -> int:
        """Decode all complete tokens in ``data``, and return the offset at which the undecoded remainder starts."""
        start, end = 0, len(data)
        while start < end and not self.closed:
            if not self._lists and self._recognize is not None:
                known = self._recognize(data, start, self.budget)
                if known is not None:
                    stop, expression = known
                    if stop - start > self.budget.bytes_max:
                        raise ProtocolViolation(f"an expression of more than {self.budget.bytes_max} bytes")
                    if expression is None:
                        self._needed = stop - start
                        return start
                    self.size = stop - start
                    start = stop
                    self.receive(expression)
                    continue
            number = shift = 0
            position = start
            while True:
                if position == end:
                    self._needed = end - start + 1
                    return start
                byte = data[position]
                position += 1
                if byte >= LIST:
                    break
                if shift >= 7 * PREFIX_MAX:
                    raise ProtocolViolation(f"more than {PREFIX_MAX} digits in an integer or a length")
                number |= byte << shift
                shift += 7
            stop = position + (number if byte == STRING else 8 if byte == FLOAT else 0)
            if not self._lists:
                self.size = self._items = 0
            size = self.size + stop - start
            if size > self.budget.bytes_max:
                raise ProtocolViolation(f"an expression of more than {self.budget.bytes_max} bytes")
            if stop > end:
                self._needed = stop - start
                return start
            self.size = size
            start = stop
            if byte == STRING:
                self._on_item(data[position:stop])
            elif byte == LIST:
                self._on_list(number)
            elif byte == VOCAB:
                self._on_item(_word(number))
            elif byte in (INT, LONGINT):
                self._on_item(number)
            elif byte in (NEG, LONGNEG):
                self._on_item(-number)
            elif byte == FLOAT:
                self._on_item(struct.unpack("!d", data[position:stop])[0])
            else:
                raise ProtocolViolation(f"unknown type byte {byte:#x}")
        self._needed = 1
        return start

    def _on_list(self, count: int) -> None:
        self._items += count
        if self._items > self.budget.items_max:
            raise ProtocolViolation(f"an expression of more than {self.budget.items_max} items")
        if count == 0:
            self._on_item([])
            return
        self._lists.append((count, []))
        if len(self._lists) > self.budget.depth_max:
            raise ProtocolViolation(f"an expression nested more than {self.budget.depth_max} deep")

    def _on_item(self, item: Expression) -> None:
        while self._lists:
            count, items = self._lists[-1]
            items.append(item)
            if len(items) < count:
                return
            self._lists.pop()
            item = items
        self.receive(item)


def _word(number: int) -> bytes:
    word = _WORDS.get(number)
    if word is None:
        raise ProtocolViolation(f"unknown word {number} of the vocabulary")
    return word
