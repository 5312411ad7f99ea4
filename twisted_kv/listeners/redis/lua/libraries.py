"""The libraries that scripts expect and that Lua lacks: cjson, cmsgpack, struct, bit, and ``redis.sha1hex``.

Source: https://redis.io/docs/latest/develop/programmability/lua-api/#runtime-libraries. Lua strings are bytes here. An
exception's message becomes the error in the script.
"""

import hashlib
import json
import math
import re
import struct
from collections.abc import Callable, Iterator
from functools import partial, reduce
from operator import and_, or_, xor
from typing import Any, Final

import msgpack
from lupa.lua51 import lua_type

PACKED_DEPTH_MAX: Final = 16
"""cmsgpack packs deeper tables as nil, so that it terminates on a cycle."""

_JSON_SETTINGS: Final = {
    "encode_max_depth": 1000,
    "decode_max_depth": 1000,
    "encode_number_precision": 14,
    "encode_invalid_numbers": False,
    "encode_keep_buffer": True,
    "encode_sparse_array": False,
}
_ESCAPED: Final = re.compile(rb'[\x00-\x1f"\\/\x7f]')
_STRUCT_OPTION: Final = re.compile(rb"([^ ])([0-9]*)")
_INTEGER_SIZES: Final = {b"b": 1, b"h": 2, b"i": 4, b"l": 8, b"t": 8}


class Libraries:
    """The libraries of one Lua runtime.

    Attributes:
        null: the value of ``cjson.null``.
    """

    def __init__(self, lua: Any) -> None:
        self._lua = lua
        self._settings: dict[str, Any] = {}
        self.null = lua.eval("newproxy()")

    def reset(self) -> None:
        """Reset the settings that a script has changed."""
        self._settings = {**_JSON_SETTINGS}

    def functions(self) -> dict[bytes, dict[bytes, Callable[..., Any]]]:
        """Return the library functions, by library name and function name."""
        settings = {name.encode(): partial(self._configure, name) for name in _JSON_SETTINGS}
        return {
            b"redis": {b"sha1hex": _sha1hex},
            b"cjson": {b"encode": self._encode_json, b"decode": self._decode_json, **settings},
            b"cmsgpack": {
                b"pack": lambda *values: b"".join([_pack_value(value, 0) for value in values]),
                b"unpack": lambda data: self._unpack(data, 0)[1:],
                b"unpack_one": lambda data, offset=0: self._unpack(data, 1, offset),
                b"unpack_limit": self._unpack,
            },
            b"struct": {b"pack": _pack_struct, b"unpack": _unpack_struct, b"size": _size_of_struct},
            b"bit": _BIT_FUNCTIONS,
        }

    def _configure(self, name: str, value: Any = None, *_: Any) -> Any:
        if value is not None:
            self._settings[name] = value not in (False, b"off") if type(_JSON_SETTINGS[name]) is bool else int(value)
        return self._settings[name]

    def _encode_json(self, value: Any, depth: int = 1) -> bytes:
        if value is None or type(value) is bool or lua_type(value) == "userdata":
            return b"true" if value is True else b"false" if value is False else b"null"
        if type(value) is bytes:
            return b'"%b"' % _ESCAPED.sub(_escape, value)
        if type(value) in (int, float):
            if not math.isfinite(value) and not self._settings["encode_invalid_numbers"]:
                raise ValueError("Cannot serialise number: must not be NaN or Inf")
            return b"%.*g" % (min(self._settings["encode_number_precision"], 17), value)
        if lua_type(value) != "table":
            raise ValueError(f"Cannot serialise {lua_type(value)}: type not supported")
        if depth > self._settings["encode_max_depth"]:
            raise ValueError(f"Cannot serialise, excessive nesting ({depth})")
        items = [*value.items()]
        if items and all(type(key) is int and key > 0 for key, _ in items):
            length, by_place = max(key for key, _ in items), dict(items)
            if length <= max(10, 2 * len(items)):
                return b"[%b]" % b",".join([self._encode_json(by_place.get(at + 1), depth + 1) for at in range(length)])
            if not self._settings["encode_sparse_array"]:
                raise ValueError("Cannot serialise table: excessively sparse array")
        if not all(type(key) in (bytes, int, float) for key, _ in items):
            raise ValueError("Cannot serialise table: table key must be a number or string")
        names = [self._encode_json(key if type(key) is bytes else b"%.14g" % key) for key, _ in items]
        pairs = [
            b"%b:%b" % (name, self._encode_json(item, depth + 1)) for name, (_, item) in zip(names, items, strict=True)
        ]
        return b"{%b}" % b",".join(pairs)

    def _decode_json(self, text: bytes) -> Any:
        decoded = json.loads(_text(text).decode(errors="surrogateescape"), parse_int=float, strict=False)
        return self._to_lua(decoded, self.null, self._settings["decode_max_depth"])

    def _unpack(self, data: bytes, count: int, offset: int = 0) -> tuple[Any, ...]:
        """Return the next offset, or -1 at the end, followed by up to ``count`` values, or all if it is 0."""
        data = _text(data)
        unpacker = msgpack.Unpacker(raw=True, strict_map_key=False, max_buffer_size=len(data) + 1)
        unpacker.feed(data[offset:])
        values: list[Any] = []
        while offset + unpacker.tell() < len(data) and (not count or len(values) < count):
            try:
                values.append(self._to_lua(unpacker.unpack(), None, _JSON_SETTINGS["decode_max_depth"]))
            except msgpack.OutOfData:
                raise ValueError("Missing bytes in input.") from None
            except msgpack.FormatError:
                raise ValueError("Bad data format in input.") from None
        rest = offset + unpacker.tell()
        return rest if rest < len(data) else -1, *values

    def _to_lua(self, value: Any, null: Any, depth_left: int) -> Any:
        if type(value) in (list, dict):
            if depth_left < 1:
                raise ValueError("Found too many nested data structures")
            convert = partial(self._to_lua, null=null, depth_left=depth_left - 1)
            pairs = value.items() if type(value) is dict else enumerate(value, 1)
            return self._lua.table_from({convert(key): convert(item) for key, item in pairs})
        if type(value) is str:
            return value.encode(errors="surrogateescape")
        if type(value) in (int, float):
            return float(value)
        if value is not None and type(value) not in (bytes, bool):
            raise ValueError("Bad data format in input.")
        return null if value is None else value


def _escape(found: re.Match[bytes]) -> bytes:
    return {b"/": b"\\/", b"\x7f": b"\\u007f"}.get(found[0]) or json.dumps(found[0].decode())[1:-1].encode()


def _sha1hex(*words: Any) -> bytes:
    if len(words) != 1:
        raise ValueError("wrong number of arguments")
    return hashlib.sha1(_text(b"" if words[0] is None else words[0]), usedforsecurity=False).hexdigest().encode()


def _text(value: Any) -> bytes:
    """Return a string or a number as a string, and raise a TypeError for any other value.

    Every argument that is indexed must pass through this function. A table would pass the index, a Python object, to
    its metamethod.
    """
    return value if type(value) is bytes else b"%.14g" % value


# ── cmsgpack ───────────────────────────────────────────────────────────────────────────────────────

_PACKER: Final = msgpack.Packer(use_bin_type=False)


def _pack_value(value: Any, depth: int) -> bytes:
    packed: bytes
    if type(value) is float and value.is_integer() and abs(value) < 2**63:
        packed = _PACKER.pack(int(value))
    elif type(value) is float:
        is_short = math.isinf(value) or (abs(value) < 3e38 and struct.unpack("f", struct.pack("f", value))[0] == value)
        packed = msgpack.packb(value, use_single_float=is_short)
    elif type(value) is bytes and 32 <= len(value) < 256:
        packed = b"\xd9%c%b" % (len(value), value)  # the packer has this form only for valid UTF-8
    elif lua_type(value) != "table" or depth >= PACKED_DEPTH_MAX:
        packed = _PACKER.pack(value if type(value) in (bytes, int, bool) else None)
    elif (items := dict(value.items())).keys() == {*range(1, len(items) + 1)}:
        parts = [_pack_value(items[place + 1], depth + 1) for place in range(len(items))]
        packed = _PACKER.pack_array_header(len(items)) + b"".join(parts)
    else:
        parts = [_pack_value(part, depth + 1) for pair in items.items() for part in pair]
        packed = _PACKER.pack_map_header(len(items)) + b"".join(parts)
    return packed


# ── struct ─────────────────────────────────────────────────────────────────────────────────────────


def _struct_fields(text: bytes) -> Iterator[tuple[bytes, int, Any, int]]:
    """Yield the letter, the size, the byte order and the alignment of each field of a format."""
    order, alignment = "little", 1
    for letter, digits in _STRUCT_OPTION.findall(text):
        if letter in b"<>=":
            order = "big" if letter == b">" else "little"
        elif letter == b"!":
            alignment = int(digits or 8)
        elif letter in b"xcs":
            yield letter, int(digits or letter != b"s"), order, 1
        elif letter in b"fd" or letter.lower() in _INTEGER_SIZES:
            size = int(digits or {b"f": 4, b"d": 8}.get(letter) or _INTEGER_SIZES[letter.lower()])
            if not 0 < size <= 32 or alignment < 1:
                raise ValueError(f"integral size {size} is out of limits")
            yield letter, size, order, min(size, alignment)
        else:
            raise ValueError(f"invalid format option '{letter.decode('latin-1')}'")


def _float_format(letter: bytes, order: str) -> bytes:
    return (b">" if order == "big" else b"<") + letter


def _pack_struct(text: bytes, *values: Any) -> bytes:
    packed, rest = b"", iter(values)
    for letter, size, order, alignment in _struct_fields(text):
        packed += bytes(-len(packed) % alignment)
        value = b"\0" if letter == b"x" else next(rest, None)
        if value is None:
            raise ValueError("bad argument to 'pack' (value expected)")
        if letter in b"xcs":
            if len(value := _text(value)) < size:
                raise ValueError("bad argument to 'pack' (string too short)")
            packed += value[: size or None] + (b"\0" if letter == b"s" else b"")
        elif letter in b"fd":
            packed += struct.pack(_float_format(letter, order), float(value))
        else:
            packed += (int(float(value)) % (1 << 8 * size)).to_bytes(size, order)
    return packed


def _unpack_struct(text: bytes, data: bytes, position: int = 1) -> tuple[Any, ...]:
    values: list[Any] = []
    data, start = _text(data), position - 1
    for letter, size, order, alignment in _struct_fields(text):
        start += -start % alignment
        if letter == b"s":
            size = (data + b"\0").index(b"\0", start) - start + 1
        elif letter == b"c" and not size:  # the previous value is the length
            size = int(values.pop())
        part, start = data[start : start + size], start + size
        if len(part) != size or position < 1:
            raise ValueError("bad argument to 'unpack' (data string too short)")
        if letter in b"fd":
            values += struct.unpack(_float_format(letter, order), part)
        elif letter in b"cs":
            values.append(part[: size - (letter == b"s")])
        elif letter != b"x":
            values.append(float(int.from_bytes(part, order, signed=letter.islower())))
    return *values, start + 1


def _size_of_struct(text: bytes) -> int:
    total = 0
    for _, size, _, alignment in _struct_fields(text):
        if not size:
            raise ValueError("bad argument to 'size' (options 's' and 'c0' have no fixed size)")
        total += -total % alignment + size
    return total


# ── bit: all numbers have 32 bits ──────────────────────────────────────────────────────────────────


def _on_bits(function: Callable[..., int]) -> Callable[..., int]:
    """Wrap a function so that its arguments are unsigned and its result is signed."""
    return lambda *numbers: (function(*map(_unsigned, numbers)) + 2**31) % 2**32 - 2**31


def _unsigned(number: Any) -> int:
    return round(float(number)) % 2**32


def _to_hex(number: Any, digits: int = 8) -> bytes:
    text = (b"%08X" if digits < 0 else b"%08x") % _unsigned(number)
    return text[8 - min(abs(digits), 8) :]


_BIT_FUNCTIONS: Final[dict[bytes, Callable[..., Any]]] = {
    b"tobit": _on_bits(lambda bits: bits),
    b"tohex": _to_hex,
    b"bnot": _on_bits(lambda bits: ~bits),
    b"band": _on_bits(lambda *numbers: reduce(and_, numbers)),
    b"bor": _on_bits(lambda *numbers: reduce(or_, numbers)),
    b"bxor": _on_bits(lambda *numbers: reduce(xor, numbers)),
    b"lshift": _on_bits(lambda bits, by: bits << by % 32),
    b"rshift": _on_bits(lambda bits, by: bits >> by % 32),
    b"arshift": _on_bits(lambda bits, by: (bits ^ 2**31) - 2**31 >> by % 32),
    b"rol": _on_bits(lambda bits, by: bits << by % 32 | bits >> -by % 32),
    b"ror": _on_bits(lambda bits, by: bits >> by % 32 | bits << -by % 32),
    b"bswap": _on_bits(lambda bits: int.from_bytes(bits.to_bytes(4), "little")),
}
