"""The commands on the bits of strings (https://redis.io/docs/latest/commands/?group=bitmap)."""

import re
from collections.abc import Sequence
from functools import partial, reduce
from operator import and_, or_, xor
from typing import Final, NamedTuple

from twisted_kv.listeners.redis.arguments import integer
from twisted_kv.listeners.redis.commands.string_commands import check_length, get, slice_of
from twisted_kv.listeners.redis.execution.jobs import Command, spend
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import SYNTAX, RedisError, Reply
from twisted_kv.state_machine.redis_values.stored_keys import Item

_BIT_OFFSET: Final = "ERR bit offset is not an integer or out of range"
_BITS_MAX: Final = 2**32
_OPERATORS: Final = {b"AND": and_, b"OR": or_, b"XOR": xor, b"NOT": xor}
_FIELD_TYPE: Final = re.compile(rb"i(?:[1-9]|[1-5][0-9]|6[0-4])|u(?:[1-9]|[1-5][0-9]|6[0-3])")


class _Field(NamedTuple):
    """A range of bits in a string, interpreted as an integer."""

    offset: int
    width: int = 1
    is_signed: bool = False

    @property
    def lowest(self) -> int:
        return -(1 << self.width - 1) if self.is_signed else 0

    def wrap(self, number: int) -> int:
        return (number - self.lowest) % (1 << self.width) + self.lowest

    def read(self, value: bytes | bytearray) -> int:
        number, shift, _, _ = self._surroundings(value)
        return self.wrap(number >> shift)

    def write(self, value: bytearray, new: int) -> None:
        """Set this field in ``value``, extending the value if it is too short."""
        number, shift, start, stop = self._surroundings(value)
        check_length(stop)
        value += bytes(max(0, stop - len(value)))
        value[start:stop] = (number ^ ((number >> shift ^ new) % (1 << self.width) << shift)).to_bytes(stop - start)

    def _surroundings(self, value: bytes | bytearray) -> tuple[int, int, int, int]:
        """Return the bytes containing the field as an integer, the bit count after it, and their byte range."""
        start, stop = self.offset // 8, (self.offset + self.width + 7) // 8
        return (
            int.from_bytes(value[start:stop].ljust(stop - start, b"\0")),
            -(self.offset + self.width) % 8,
            start,
            stop,
        )


_Step = tuple[bytes, _Field, int, bytes]
"""An operation (GET, SET or INCRBY), its field, its operand and its overflow mode."""


def getbit(view: View, key: str, offset: bytes) -> int:
    """GETBIT key offset"""
    return _Field(_offset(offset)).read(get(view, key) or b"")


def setbit(view: View, key: str, offset: bytes, wanted: bytes) -> Reply:
    """SETBIT key offset 0|1"""
    field = _Field(_offset(offset))
    if wanted not in (b"0", b"1"):
        raise RedisError("ERR bit is not an integer or out of range")
    return _run_steps(view, key, [(b"SET", field, int(wanted), b"WRAP")])[0]


def bitcount(view: View, key: str, *words: bytes) -> int:
    """BITCOUNT key [first last [BYTE | BIT]]"""
    value = get(view, key)
    if value is None:
        return 0
    if len(words) not in (0, 2, 3):
        raise RedisError(SYNTAX)
    return _bits_in(value, words)[0].bit_count()


def bitpos(view: View, key: str, wanted: bytes, *words: bytes) -> Reply:
    """BITPOS key 0|1 [first [last [BYTE | BIT]]]"""
    if (bit := integer(wanted)) not in (0, 1):
        raise RedisError("ERR The bit argument must be 1 or 0.")
    value = get(view, key)
    if value is None:
        return -bit
    if len(words) > 3:
        raise RedisError(SYNTAX)
    bits, start, stop = _bits_in(value, words)
    found = bits if bit else bits ^ (1 << stop - start) - 1
    # If the range has no end, the value counts as padded with zeros.
    return stop - found.bit_length() if found or (not bit and len(words) < 2 and start < stop) else -1


def bitop(view: View, name: bytes, destination: str, *keys: str) -> Reply:
    """BITOP AND|OR|XOR|NOT destination key…"""
    if name.upper() not in _OPERATORS:
        raise RedisError(SYNTAX)
    if name.upper() == b"NOT" and len(keys) > 1:
        raise RedisError("ERR BITOP NOT must be called with a single source key.")
    view.require(keys)
    values = sorted([get(view, key) or b"" for key in keys], key=len)  # each step copies the longest value so far
    spend(sum(map(len, values)) // 4096)
    length = len(values[-1])
    values += [b"\xff" * length] if name.upper() == b"NOT" else []
    result = reduce(_OPERATORS[name.upper()], [int.from_bytes(value, "little") for value in values])
    view.put(destination, result.to_bytes(length, "little")) if length else view.delete(destination)
    return length


def bitfield(only_reads: bool, view: View, key: str, *words: bytes) -> Reply:
    """BITFIELD and BITFIELD_RO key [GET type offset | SET or INCRBY type offset number | OVERFLOW WRAP|SAT|FAIL]…"""
    steps = _field_steps(words)
    if only_reads and any(step[0] != b"GET" for step in steps):
        raise RedisError("ERR BITFIELD_RO only supports the GET subcommand")
    return _run_steps(view, key, steps)


def _run_steps(view: View, key: str, steps: Sequence[_Step]) -> list[Reply]:
    item = view.string(key) or Item(b"")
    value = bytearray(item.value)
    replies: list[Reply] = []
    for name, field, number, overflow in steps:
        old = field.read(value)
        new = old + number if name == b"INCRBY" else number if field.is_signed else number % 2**64
        if name == b"GET":
            replies.append(old)
        elif overflow == b"FAIL" and new != field.wrap(new):
            field.write(value, old)  # the value is still extended
            replies.append(None)
        else:
            new = field.wrap(new) if overflow != b"SAT" else max(field.lowest, min(new, field.wrap(field.lowest - 1)))
            field.write(value, new)
            replies.append(old if name == b"SET" else new)
    if value != item.value:
        view.put(key, bytes(value), item.deadline)
    return replies


def _field_steps(words: Sequence[bytes]) -> list[_Step]:
    steps, overflow, place = [], b"WRAP", 0
    while place < len(words):
        name = words[place].upper()
        length = {b"OVERFLOW": 2, b"GET": 3, b"SET": 4, b"INCRBY": 4}.get(name, len(words) + 1)
        given, place = words[place + 1 : place + length], place + length
        if place > len(words):
            raise RedisError(SYNTAX)
        if name == b"OVERFLOW":
            if (overflow := given[0].upper()) not in (b"WRAP", b"SAT", b"FAIL"):
                raise RedisError("ERR Invalid OVERFLOW type specified")
            continue
        if not _FIELD_TYPE.fullmatch(given[0]):
            raise RedisError(
                "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
            )
        width = int(given[0][1:])
        offset = _offset(given[1][1:], width) if given[1].startswith(b"#") else _offset(given[1])
        steps.append(
            (name, _Field(offset, width, given[0][:1] == b"i"), integer(given[2]) if given[2:] else 0, overflow)
        )
    return steps


def _offset(word: bytes, unit: int = 1) -> int:
    offset = unit * integer(word, _BIT_OFFSET)
    if not 0 <= offset < _BITS_MAX:
        raise RedisError(_BIT_OFFSET)
    return offset


def _bits_in(value: bytes, words: Sequence[bytes]) -> tuple[int, int, int]:
    """Parse the range [first [last [BYTE | BIT]]]. Return its bits as a number, and its start and stop in bits."""
    first, last = [*map(integer, words[:2]), *(0, -1)[len(words) :]]
    unit = {b"BYTE": 8, b"BIT": 1}.get(words[2].upper() if words[2:] else b"BYTE")
    if unit is None:
        raise RedisError(SYNTAX)
    bits = 8 * len(value)
    start, stop, _ = slice_of(first, last, bits // unit).indices(bits // unit)
    start, stop = start * unit, max(start, stop) * unit
    return int.from_bytes(value) >> bits - stop & (1 << stop - start) - 1, start, stop


COMMANDS: Final[dict[bytes, Command]] = {
    b"getbit": Command(getbit, 3),
    b"setbit": Command(setbit, 4),
    b"bitcount": Command(bitcount, -2),
    b"bitpos": Command(bitpos, -3),
    b"bitop": Command(bitop, -4, slice(1, None, 1)),
    b"bitfield": Command(partial(bitfield, False), -2),
    b"bitfield_ro": Command(partial(bitfield, True), -2),
}
