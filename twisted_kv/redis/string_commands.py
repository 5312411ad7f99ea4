"""The commands on strings (https://redis.io/docs/latest/commands/?group=string), as functions of a view.

Keys are given in their stored form. A function raises its RedisError before it changes anything.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Final

from twisted_kv.constants import VALUE_BYTES_CEILING
from twisted_kv.redis.arguments import INTEGER_MAX, INTEGER_MIN, add_floats, integer
from twisted_kv.redis.key_commands import TIME_OPTIONS, deadline_of, exists, invalid_time
from twisted_kv.redis.replies import OK, SYNTAX, RedisError, Reply, wrong_arity
from twisted_kv.redis.stored_keys import Item
from twisted_kv.redis.view import View

_EMPTY: Final = Item(b"")
_ZERO: Final = Item(b"0")
_BIT_OFFSET: Final = "ERR bit offset is not an integer or out of range"
_BIT: Final = "ERR bit is not an integer or out of range"
_BITS_MAX: Final = 2**32
_SET_OPTIONS: Final = ({b"NX", b"XX"}, {b"KEEPTTL", *TIME_OPTIONS}, {b"GET"})
_GETEX_OPTIONS: Final = ({b"PERSIST", *TIME_OPTIONS},)


def get(view: View, key: str) -> bytes | None:
    """GET key"""
    item = view.get(key)
    return None if item is None else item.value


def mget(view: View, *keys: str) -> Reply:
    """MGET key…"""
    return [get(view, key) for key in keys]


def set_(view: View, key: str, value: bytes, *words: bytes) -> Reply:
    """SET key value [NX | XX] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]"""
    if not words:
        view.put(key, value)
        return OK
    options = _parse_options(words, _SET_OPTIONS)
    deadline = _deadline_in(view, "set", options)
    old = None if options.keys() <= TIME_OPTIONS.keys() else view.get(key)
    is_refused = (b"XX" if old is None else b"NX") in options
    if not is_refused:
        view.put(key, value, old.deadline if old is not None and b"KEEPTTL" in options else deadline)
    if b"GET" in options:
        return None if old is None else old.value
    return None if is_refused else OK


def setex(name: str, unit: bytes, view: View, key: str, time: bytes, value: bytes) -> Reply:
    """SETEX and PSETEX key time value"""
    view.put(key, value, _deadline_in(view, name, {unit: time}))
    return OK


def getset(view: View, key: str, value: bytes) -> Reply:
    """GETSET key value"""
    return set_(view, key, value, b"GET")


def getdel(view: View, key: str) -> Reply:
    """GETDEL key"""
    value = get(view, key)
    if value is not None:
        view.delete(key)
    return value


def getex(view: View, key: str, *words: bytes) -> Reply:
    """GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]"""
    options = _parse_options(words, _GETEX_OPTIONS)
    item = view.get(key)
    if item is None:
        return None
    deadline = _deadline_in(view, "getex", options)
    if deadline or (options and item.deadline):
        view.put(key, item.value, deadline)
    return item.value


def mset(view: View, *pairs: Any) -> Reply:
    """MSET key value…"""
    if len(pairs) % 2:
        raise wrong_arity("mset")
    return put_all(view, pairs[::2], pairs[1::2])


def put_all(view: View, keys: Sequence[str], values: Sequence[bytes]) -> Reply:
    """Store a value for each key."""
    for key, value in zip(keys, values, strict=True):
        view.put(key, value)
    return OK


def msetnx(view: View, *pairs: Any) -> Reply:
    """SETNX key value, and MSETNX key value…"""
    if len(pairs) % 2:
        raise wrong_arity("msetnx")
    if exists(view, *pairs[::2]):
        return 0
    mset(view, *pairs)
    return 1


def append(view: View, key: str, value: bytes) -> Reply:
    """APPEND key value"""
    old = view.get(key) or _EMPTY
    view.put(key, old.value + value, old.deadline)
    return len(old.value) + len(value)


def strlen(view: View, key: str) -> Reply:
    """STRLEN key"""
    return len((view.get(key) or _EMPTY).value)


def incrby(view: View, key: str, by: bytes = b"1") -> int:
    """INCR key, and INCRBY key number"""
    added, old = integer(by), view.get(key) or _ZERO
    total = integer(old.value) + added
    if not INTEGER_MIN <= total <= INTEGER_MAX:
        raise RedisError("ERR increment or decrement would overflow")
    view.put(key, b"%d" % total, old.deadline)
    return total


def decrby(view: View, key: str, by: bytes = b"1") -> Reply:
    """DECR key, and DECRBY key number"""
    if integer(by) == INTEGER_MIN:
        raise RedisError("ERR decrement would overflow")
    return incrby(view, key, b"%d" % -int(by))


def incrbyfloat(view: View, key: str, by: bytes) -> Reply:
    """INCRBYFLOAT key number"""
    old = view.get(key) or _ZERO
    total = add_floats(old.value, by)
    view.put(key, total, old.deadline)
    return total


def getrange(view: View, key: str, first: bytes, last: bytes) -> Reply:
    """GETRANGE key first last"""
    start, end = integer(first), integer(last)
    value = (view.get(key) or _EMPTY).value
    return value[_slice(start, end, len(value))]


def setrange(view: View, key: str, offset: bytes, value: bytes) -> Reply:
    """SETRANGE key offset value"""
    start = integer(offset)
    if start < 0:
        raise RedisError("ERR offset is out of range")
    old = view.get(key) or _EMPTY
    return _overwrite(view, key, old, start, value) if value else len(old.value)


def getbit(view: View, key: str, offset: bytes) -> int:
    """GETBIT key offset"""
    place, bit = _bit_at(offset)
    value = (view.get(key) or _EMPTY).value
    return int(place < len(value) and value[place] & bit > 0)


def setbit(view: View, key: str, offset: bytes, wanted: bytes) -> Reply:
    """SETBIT key offset 0|1"""
    place, bit = _bit_at(offset)
    if wanted not in (b"0", b"1"):
        raise RedisError(_BIT)
    old = view.get(key) or _EMPTY
    before = old.value[place] if place < len(old.value) else 0
    after = before | bit if wanted == b"1" else before & ~bit
    if after != before or place >= len(old.value):
        _overwrite(view, key, old, place, bytes([after]))
    return int(before & bit > 0)


def bitcount(view: View, key: str, *words: bytes) -> int:
    """BITCOUNT key [first last [BYTE | BIT]]"""
    item = view.get(key)
    if item is None:
        return 0
    if len(words) not in (0, 2, 3):
        raise RedisError(SYNTAX)
    first, last = map(integer, words[:2]) if words else (0, -1)
    if last < first < 0:
        return 0
    unit = {b"BYTE": 8, b"BIT": 1}.get(words[2].upper() if words[2:] else b"BYTE")
    if unit is None:
        raise RedisError(SYNTAX)
    bits = 8 * len(item.value)
    start, end, _ = _slice(first, last, bits // unit).indices(bits // unit)
    number = int.from_bytes(item.value) >> (bits - end * unit)
    return (number & ((1 << max(0, end - start) * unit) - 1)).bit_count()


def _bit_at(offset: bytes) -> tuple[int, int]:
    """Return the number of a byte, and the mask of the bit in it."""
    number = integer(offset, _BIT_OFFSET)
    if not 0 <= number < _BITS_MAX:
        raise RedisError(_BIT_OFFSET)
    return number // 8, 0x80 >> number % 8


def _overwrite(view: View, key: str, old: Item, start: int, part: bytes) -> int:
    """Replace a part of a value; return its new length."""
    if start + len(part) > VALUE_BYTES_CEILING:
        raise RedisError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
    value = old.value[:start].ljust(start, b"\0") + part + old.value[start + len(part) :]
    view.put(key, value, old.deadline)
    return len(value)


def _slice(first: int, last: int, length: int) -> slice:
    """Return the slice for two positions, both included; negative ones count from the end."""
    if last < first < 0:
        return slice(0)
    first, last = (max(0, place + length) if place < 0 else place for place in (first, last))
    return slice(first, last + 1)


def _parse_options(words: Sequence[bytes], groups: Sequence[Collection[bytes]]) -> dict[bytes, bytes]:
    """Return option → its argument, or b"". The options of each group exclude each other."""
    options: dict[bytes, bytes] = {}
    rest = iter(words)
    for word in rest:
        name = word.upper()
        group = next((group for group in groups if name in group), None)
        argument = next(rest, None) if name in TIME_OPTIONS else b""
        if group is None or argument is None or any(other in group and other != name for other in options):
            raise RedisError(SYNTAX)
        options[name] = argument
    return options


def _deadline_in(view: View, command: str, options: dict[bytes, bytes]) -> int:
    """Return the deadline that the options give; 0: none."""
    for name, argument in options.items():
        if name in TIME_OPTIONS:
            if integer(argument) <= 0:
                raise invalid_time(command)
            return deadline_of(view, command, name, argument)
    return 0
