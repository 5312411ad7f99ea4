"""Random values for the inputs: extreme numbers and texts, values of any msgspec type, and damaged bytes.

All choices come from one random.Random, so a seed identifies an input.
"""

import zlib
from collections.abc import Callable, Sequence
from functools import cache
from random import Random
from typing import Any

import msgspec
from msgspec import Raw, inspect, msgpack

from twisted_kv.common.codec import FORMAT_VERSION

SMALL = (0, 1, 1, 1, 2, 2, 3, 4, 5, 7, 100, 101)
EXTREME = (-1, -2, -(1 << 31), -(1 << 63), 1 << 31, 1 << 32, (1 << 53) + 1, 1 << 62, (1 << 62) + 1, (1 << 63) - 1)
BEYOND_SQLITE = (1 << 63, (1 << 64) - 1)
TEXTS = ("a", "b", "k", "key", "{t}a", "{t}b", "{}", "}{", "", "\x00", "é", "\u2028", "𝄞" * 5, "a" * 4096, "é" * 4097)
PIECES = (b"", b"\x00", b"\xff", b"\x80", b"\xc1", b"\xdd\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff", b"\x7f" * 9)


def one_of[T](random: Random, choices: Sequence[T]) -> T:
    """Return one of the choices; the same on every Python version."""
    return choices[int(random.random() * len(choices))]


def weighted[T](random: Random, choices: Sequence[tuple[float, T]]) -> T:
    """Return one of the choices, drawn by weight."""
    drawn = random.random() * sum(weight for weight, _ in choices)
    for weight, choice in choices:
        drawn -= weight
        if drawn < 0:
            return choice
    return choices[-1][1]


def up_to(random: Random, most: int) -> int:
    """Return a number from 0 to ``most``; small ones are more likely."""
    return int((most + 1) * random.random() ** 3)


def seal(packed: bytes) -> bytes:
    """Return the bytes with a valid header of codec.py."""
    return b"%c%b%b" % (FORMAT_VERSION, zlib.crc32(packed).to_bytes(4, "big"), packed)


class Values:
    """Random values of given types.

    Args:
        ints, texts: values that have a meaning for the target; used most of the time.
        valid: only values that the type allows and a decoder must accept.
    """

    def __init__(
        self, random: Random, ints: Sequence[int] = (), texts: Sequence[str] = (), valid: bool = False
    ) -> None:
        self.random = random
        self._ints = tuple(ints)
        self._texts = tuple(texts)
        self._valid = valid
        self._draws: dict[type, Callable[[Any, int], Any]] = {
            inspect.IntType: lambda kind, depth: self._within(kind, self.number()),
            inspect.StrType: lambda kind, depth: self.text()[: kind.max_length if valid else None],
            inspect.BytesType: lambda kind, depth: self.octets(),
            inspect.BoolType: lambda kind, depth: random.random() < 0.5,
            inspect.FloatType: lambda kind, depth: self._within(kind, one_of(random, (0.0, -1.0, 1e308, 0.1))),
            inspect.NoneType: lambda kind, depth: None,
            inspect.AnyType: lambda kind, depth: self.anything(),
            inspect.RawType: lambda kind, depth: Raw(msgpack.encode(self.anything())),
            inspect.LiteralType: lambda kind, depth: one_of(random, kind.values),
            inspect.EnumType: lambda kind, depth: one_of(random, list(kind.cls)),
            inspect.UnionType: lambda kind, depth: self._drawn(one_of(random, kind.types), depth),
            inspect.StructType: self._struct,
            inspect.NamedTupleType: self._struct,
            inspect.VarTupleType: lambda kind, depth: tuple(self._several(kind, depth)),
            inspect.ListType: self._several,
            inspect.TupleType: lambda kind, depth: tuple([self._drawn(item, depth) for item in kind.item_types]),
            inspect.DictType: lambda kind, depth: {
                self._drawn(kind.key_type, depth): self._drawn(kind.value_type, depth) for _ in range(up_to(random, 3))
            },
        }

    def of(self, shape: Any) -> Any:
        """Return a value of a type. Without ``valid``, it may violate the type's constraints."""
        return self._drawn(_inspected(shape), 0)

    def of_kind(self, kind: Any) -> Any:
        """Return a value of a type of msgspec.inspect."""
        return self._drawn(kind, 0)

    def number(self) -> int:
        draw = self.random.random()
        if draw < 0.5 and self._ints:
            return one_of(self.random, self._ints)
        if draw < 0.85:
            return one_of(self.random, SMALL)
        return one_of(self.random, EXTREME if draw < 0.97 else BEYOND_SQLITE)

    def text(self) -> str:
        if self._texts and self.random.random() < 0.5:
            return one_of(self.random, self._texts)
        return one_of(self.random, TEXTS)

    def octets(self) -> bytes:
        return self.random.randbytes(one_of(self.random, (0, 1, 4, 15, 16, 16, 17, 32, 300)))

    def anything(self, depth: int = 0) -> Any:
        """Return a value for a field without a type; mostly text or bytes."""
        draw = self.random.random()
        if draw < 0.45:
            return self.text()
        if draw < 0.75:
            return self.octets()
        if draw < 0.8 or depth > 3 or self._valid:
            return one_of(self.random, (None, True, False, self.number(), 1.5))
        if draw < 0.9:
            return [self.anything(depth + 1) for _ in range(up_to(self.random, 4))]
        return {self.text(): self.anything(depth + 1) for _ in range(up_to(self.random, 3))}

    def _drawn(self, kind: Any, depth: int) -> Any:
        return self._draws[type(kind)](kind, depth)

    def _within(self, kind: Any, drawn: float) -> float:
        number = drawn
        if self._valid:
            number = max(number, kind.ge if kind.ge is not None else number)
            number = min(number, kind.le if kind.le is not None else number)
            number = min(number, kind.lt - 1 if kind.lt is not None else number)
        return type(drawn)(number)

    def _struct(self, kind: Any, depth: int) -> Any:
        return kind.cls(*[self._drawn(field.type, depth + 1) for field in kind.fields])

    def _several(self, kind: Any, depth: int) -> list[Any]:
        count = max(up_to(self.random, 5 if depth < 3 else 1), (kind.min_length or 0) if self._valid else 0)
        return [self._drawn(kind.item_type, depth) for _ in range(count)]


_inspected = cache(inspect.type_info)


def mutate(random: Random, data: bytes, others: Sequence[bytes] = ()) -> bytes:
    """Return the bytes with random changes: flipped, cut, doubled, spliced, overwritten."""
    broken_bytes = bytearray(data)
    for _ in range(1 + up_to(random, 3)):
        at = int(random.random() * (len(broken_bytes) + 1))
        draw = random.random()
        if draw < 0.4 and broken_bytes:
            broken_bytes[at % len(broken_bytes)] ^= 1 << int(random.random() * 8)
        elif draw < 0.55:
            del broken_bytes[at:]
        elif draw < 0.65:
            broken_bytes[at:at] = random.randbytes(1 + up_to(random, 8))
        elif draw < 0.75:
            broken_bytes[at:at] = one_of(random, PIECES)
        elif draw < 0.85:
            del broken_bytes[at : at + 1 + up_to(random, 8)]
        elif draw < 0.92 or not others:
            broken_bytes[at:at] = broken_bytes[at // 2 : at]
        else:
            other = one_of(random, others)
            broken_bytes[at:] = other[int(random.random() * (len(other) + 1)) :]
    return bytes(broken_bytes)


def replace_value(random: Random, packed: bytes) -> bytes:
    """Return MessagePack with one value replaced by one of another type."""
    values = Values(random)

    def walk(value: Any, left: list[int]) -> Any:
        left[0] -= 1
        if left[0] == 0:
            return one_of(random, (None, -1, 1 << 63, "", b"", [], [[]], {}, {"a": 1}, 1.5, values.anything()))
        return [walk(part, left) for part in value] if isinstance(value, list) else value

    tree = msgspec.msgpack.decode(packed)
    return msgspec.msgpack.encode(walk(tree, [1 + int(random.random() * _count(tree))]))


def _count(tree: Any) -> int:
    return 1 + sum(map(_count, tree)) if isinstance(tree, list) else 1


def bomb(random: Random) -> bytes:
    """Return MessagePack that is expensive to decode: deeply nested, wide, with hash collisions, or with wrong declared
    sizes."""
    size = 1 << (8 + int(random.random() * 8))
    draw = random.random()
    if draw < 0.2:
        return b"\x91" * size + b"\xc0"
    if draw < 0.4:
        return b"\xdd" + (4 * size).to_bytes(4, "big") + one_of(random, (b"\x80", b"\x90", b"\xc0")) * 4 * size
    if draw < 0.5:
        return one_of(random, (b"\xdd", b"\xdf", b"\xc6", b"\xdb")) + b"\x7f\xff\xff\xff" + b"\xc0" * 64
    return collision(size.bit_length() - 1)


def collision(bits: int) -> bytes:
    """Return a map with 2 ** bits keys of equal hash: tuples of -1 and -2, which have the same hash."""
    size = 1 << bits
    keys = [bytes([0xDC, 0, bits, *(0xFF - (number >> bit & 1) for bit in range(bits))]) for number in range(size)]
    return b"\xdf" + size.to_bytes(4, "big") + b"".join(key + b"\xc0" for key in keys)
