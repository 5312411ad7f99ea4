"""The commands on strings (https://redis.io/docs/latest/commands/?group=string), as functions of a view.

Keys are given in their stored form. A function raises its RedisError before it changes anything.
"""

from collections.abc import Collection, Sequence
from functools import partial
from typing import Any, Final

from twisted_kv.common.constants import VALUE_BYTES_CEILING
from twisted_kv.listeners.redis.arguments import INTEGER_MIN, add_floats, add_integers, integer
from twisted_kv.listeners.redis.commands.key_commands import TIME_OPTIONS, deadline_of, exists, invalid_time
from twisted_kv.listeners.redis.execution.jobs import ALL_KEYS, PAIRS, TWO_KEYS, Command
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import OK, SYNTAX, RedisError, Reply, wrong_arity
from twisted_kv.state_machine.redis_values.stored_keys import STRING, Item

LCS_BYTES_MAX: Final = 8192

_EMPTY: Final = Item(b"")
_ZERO: Final = Item(b"0")
_SET_OPTIONS: Final = ({b"NX", b"XX"}, {b"KEEPTTL", *TIME_OPTIONS}, {b"GET"})
_GETEX_OPTIONS: Final = ({b"PERSIST", *TIME_OPTIONS},)


def get(view: View, key: str) -> bytes | None:
    """GET key"""
    item = view.string(key)
    return None if item is None else item.value


def mget(view: View, *keys: str) -> Reply:
    """MGET key…"""
    view.require(keys)
    return [item.value if item is not None and item.kind == STRING else None for item in map(view.get, keys)]


def set_(view: View, key: str, value: bytes, *words: bytes) -> Reply:
    """SET key value [NX | XX] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]"""
    if not words:
        view.put(key, value)
        return OK
    options = _parse_options(words, _SET_OPTIONS)
    deadline = _deadline_in(view, "set", options)
    old = None if options.keys() <= TIME_OPTIONS.keys() else view.get(key, STRING if b"GET" in options else "")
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
    item = view.string(key)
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
    old = view.string(key) or _EMPTY
    view.put(key, old.value + value, old.deadline)
    return len(old.value) + len(value)


def strlen(view: View, key: str) -> Reply:
    """STRLEN key"""
    return len((view.string(key) or _EMPTY).value)


def incrby(view: View, key: str, by: bytes = b"1") -> int:
    """INCR key, and INCRBY key number"""
    added, old = integer(by), view.string(key) or _ZERO
    total = add_integers(integer(old.value), added)
    view.put(key, b"%d" % total, old.deadline)
    return total


def decrby(view: View, key: str, by: bytes = b"1") -> Reply:
    """DECR key, and DECRBY key number"""
    if integer(by) == INTEGER_MIN:
        raise RedisError("ERR decrement would overflow")
    return incrby(view, key, b"%d" % -int(by))


def incrbyfloat(view: View, key: str, by: bytes) -> Reply:
    """INCRBYFLOAT key number"""
    old = view.string(key) or _ZERO
    total = add_floats(old.value, by)
    view.put(key, total, old.deadline)
    return total


def getrange(view: View, key: str, first: bytes, last: bytes) -> Reply:
    """GETRANGE key first last"""
    start, end = integer(first), integer(last)
    value = (view.string(key) or _EMPTY).value
    return value[slice_of(start, end, len(value))]


def setrange(view: View, key: str, offset: bytes, value: bytes) -> Reply:
    """SETRANGE key offset value"""
    start = integer(offset)
    if start < 0:
        raise RedisError("ERR offset is out of range")
    old = view.string(key) or _EMPTY
    if not value:
        return len(old.value)
    check_length(start + len(value))
    new = old.value[:start].ljust(start, b"\0") + value + old.value[start + len(value) :]
    view.put(key, new, old.deadline)
    return len(new)


def lcs(view: View, key: str, other: str, *words: bytes) -> Reply:
    """LCS key other [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]"""
    view.require((key, other))
    if any(item is not None and item.kind != STRING for item in map(view.get, (key, other))):
        raise RedisError("ERR The specified keys must contain string values")
    options = _parse_options(words, ({b"LEN"}, {b"IDX"}, {b"MINMATCHLEN"}, {b"WITHMATCHLEN"}))
    if b"LEN" in options and b"IDX" in options:
        raise RedisError("ERR If you want both the length and indexes, please just use IDX.")
    first, second = get(view, key) or b"", get(view, other) or b""
    if max(len(first), len(second)) > LCS_BYTES_MAX:
        raise RedisError(f"ERR LCS compares strings of at most {LCS_BYTES_MAX} bytes")
    runs = _common_runs(first, second)
    common = b"".join([first[start : start + length] for start, _, length in reversed(runs)])
    if b"IDX" not in options:
        return len(common) if b"LEN" in options else common
    length_min, fields = integer(options.get(b"MINMATCHLEN", b"0")), 2 + (b"WITHMATCHLEN" in options)
    matches = [
        [[one, one + size - 1], [two, two + size - 1], size][:fields] for one, two, size in runs if size >= length_min
    ]
    return {b"matches": matches, b"len": len(common)}


def _common_runs(first: bytes, second: bytes) -> list[tuple[int, int, int]]:
    """Return the runs of a longest common subsequence, last first, each as its two offsets and its length.

    A row of the usual table is one number, with a zero bit wherever the length grows (Crochemore and others, "A fast
    and practical bit-vector algorithm for the longest common subsequence problem", 2001).
    """
    places, rows = [0] * 256, [(1 << len(second)) - 1]
    for place, byte in enumerate(second):
        places[byte] |= 1 << place
    for byte in first:
        rows.append((rows[-1] + (rows[-1] & places[byte]) | rows[-1] & ~places[byte]) & rows[0])
    runs: list[tuple[int, int, int]] = []
    one, two = len(first), len(second)
    while one and two:
        if first[one - 1] == second[two - 1]:
            length = runs.pop()[2] if runs and runs[-1][:2] == (one, two) else 0
            one, two = one - 1, two - 1
            runs.append((one, two, length + 1))
        elif rows[one] >> two - 1 & 1:  # the subsequence is equally long without this byte
            two -= 1
        else:
            one -= 1
    return runs


def check_length(length: int) -> None:
    """Raise a RedisError if no cluster can store a string of this length."""
    if length > VALUE_BYTES_CEILING:
        raise RedisError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")


def slice_of(first: int, last: int, length: int) -> slice:
    """Convert an inclusive range of indexes to a slice. Negative indexes count from the end."""
    if last < first < 0:
        return slice(0)
    first, last = (max(0, place + length) if place < 0 else place for place in (first, last))
    return slice(first, last + 1)


def _parse_options(words: Sequence[bytes], groups: Sequence[Collection[bytes]]) -> dict[bytes, bytes]:
    """Return each option's argument, or b"" if it has none. Options in the same group are mutually exclusive."""
    options: dict[bytes, bytes] = {}
    rest = iter(words)
    for word in rest:
        name = word.upper()
        group = next((group for group in groups if name in group), None)
        argument = next(rest, None) if name in TIME_OPTIONS or name == b"MINMATCHLEN" else b""
        if group is None or argument is None or any(other in group and other != name for other in options):
            raise RedisError(SYNTAX)
        options[name] = argument
    return options


def _deadline_in(view: View, command: str, options: dict[bytes, bytes]) -> int:
    """Return the expiry time that the options specify, in ms since 1970, or 0 if they specify none."""
    for name, argument in options.items():
        if name in TIME_OPTIONS:
            if integer(argument) <= 0:
                raise invalid_time(command)
            return deadline_of(view, command, name, argument)
    return 0


COMMANDS: Final[dict[bytes, Command]] = {
    b"get": Command(get, 2),
    b"mget": Command(mget, -2, ALL_KEYS),
    b"set": Command(set_, -3),
    b"setnx": Command(msetnx, 3),
    b"setex": Command(partial(setex, "setex", b"EX"), 4),
    b"psetex": Command(partial(setex, "psetex", b"PX"), 4),
    b"getset": Command(getset, 3),
    b"getdel": Command(getdel, 2),
    b"getex": Command(getex, -2),
    b"mset": Command(mset, -3, PAIRS),
    b"msetnx": Command(msetnx, -3, PAIRS),
    b"lcs": Command(lcs, -3, TWO_KEYS),
    b"append": Command(append, 3),
    b"strlen": Command(strlen, 2),
    b"incr": Command(incrby, 2),
    b"incrby": Command(incrby, 3),
    b"decr": Command(decrby, 2),
    b"decrby": Command(decrby, 3),
    b"incrbyfloat": Command(incrbyfloat, 3),
    b"getrange": Command(getrange, 4),
    b"substr": Command(getrange, 4),
    b"setrange": Command(setrange, 4),
}
