"""Encodes values for the network, the log and the database rows.

Format: version (1 byte), CRC-32 of the rest (4 bytes, big endian), MessagePack. Length, version and checksum are
checked before the MessagePack is decoded.
"""

from collections.abc import Callable
from typing import Any, Final, TypeForm

import msgspec
from zlib_ng.zlib_ng import crc32

FORMAT_VERSION: Final = 1
_HEADER_BYTES: Final = 5


_encode = msgspec.msgpack.Encoder().encode


class Malformed(ValueError):
    """The bytes are not an encoded value of the expected type; the text says why."""


class Codec[T]:
    """Encodes and decodes values of one type, usually a union of tagged Structs.

    Args:
        shape: the type (or union of tagged ``msgspec.Struct`` types) that ``decode`` returns.
        bytes_max: longer inputs are refused before decoding.
        validate: checks the MessagePack before it is decoded; raises Malformed to refuse it.

    >>> Codec(tuple[int, str]).decode(Codec(tuple[int, str]).encode((1, "a")))
    (1, 'a')
    """

    def __init__(
        self, shape: TypeForm[T], bytes_max: int = 1 << 26, validate: Callable[[memoryview], None] | None = None
    ) -> None:
        self._decode = msgspec.msgpack.Decoder(shape).decode
        self._bytes_max = bytes_max
        self._validate = validate

    def encode(self, value: T) -> bytes:
        """Return the encoded value with its header.

        Raises:
            Malformed: a string in the value is not valid Unicode.
        """
        try:
            packed = _encode(value)
        except UnicodeEncodeError as error:
            raise Malformed(f"a string is not valid Unicode: {error.reason}") from None
        return b"%c%b%b" % (FORMAT_VERSION, crc32(packed).to_bytes(4, "big"), packed)

    def decode(self, data: Any) -> T:
        """Return the value of encoded bytes.

        Raises:
            Malformed: the input is too long, truncated, damaged, or of another version or type.
        """
        if not isinstance(data, bytes):
            raise Malformed(f"expected bytes, not {type(data).__name__}")
        if len(data) > self._bytes_max:
            raise Malformed(f"{len(data)} bytes, more than {self._bytes_max}")
        if len(data) <= _HEADER_BYTES:
            raise Malformed(f"truncated to {len(data)} bytes")
        if data[0] != FORMAT_VERSION:
            raise Malformed(f"format version {data[0]}, this is {FORMAT_VERSION}")
        packed = memoryview(data)[_HEADER_BYTES:]
        if crc32(packed) != int.from_bytes(data[1:_HEADER_BYTES], "big"):
            raise Malformed("the checksum does not match")
        try:
            if self._validate is not None:
                self._validate(packed)
            value: T = self._decode(packed)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise Malformed(str(error)) from None
        return value
