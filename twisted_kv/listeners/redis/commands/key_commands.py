"""The commands on keys and their expiry (https://redis.io/docs/latest/commands/?group=generic), as functions of a view.

Keys are given in their stored form. A function raises its RedisError before it changes anything.
"""

from functools import partial
from typing import Final

from msgspec.structs import replace

from twisted_kv.listeners.redis.arguments import INTEGER_MAX, INTEGER_MIN, integer
from twisted_kv.listeners.redis.execution.jobs import ALL_KEYS, TWO_KEYS, Command
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import NO_SUCH_KEY, OK, SYNTAX, RedisError, Reply, shown
from twisted_kv.state_machine.redis_values.stored_keys import DATABASES, PREFIXES, name_of

TIME_OPTIONS: Final = {b"EX": (1000, True), b"PX": (1, True), b"EXAT": (1000, False), b"PXAT": (1, False)}
"""Maps each time option to its unit in ms, and whether it is relative to now."""


def invalid_time(command: str) -> RedisError:
    """Return the error for a time that is out of range."""
    return RedisError(f"ERR invalid expire time in '{command}' command")


def deadline_of(view: View, command: str, kind: bytes, time: bytes) -> int:
    """Convert the argument of one of the TIME_OPTIONS to ms since 1970."""
    unit, is_relative = TIME_OPTIONS[kind]
    milliseconds, base = unit * integer(time), view.now if is_relative else 0
    if not INTEGER_MIN <= milliseconds <= INTEGER_MAX - base:
        raise invalid_time(command)
    return base + milliseconds


def database_of(word: bytes) -> int:
    """Parse and validate a database number."""
    number = integer(word)
    if not 0 <= number < DATABASES:
        raise RedisError("ERR DB index is out of range")
    return number


def delete(view: View, *keys: str) -> Reply:
    """DEL key…"""
    view.require(keys)
    count = 0
    for key in keys:
        if view.get(key) is not None:
            view.delete(key)
            count += 1
    return count


def exists(view: View, *keys: str) -> Reply:
    """EXISTS key…"""
    view.require(keys)
    return sum([view.get(key) is not None for key in keys])


def type_(view: View, key: str) -> Reply:
    """TYPE key"""
    item = view.get(key)
    return "none" if item is None else item.kind


def rename(view: View, key: str, new: str) -> Reply:
    """RENAME key new"""
    item = view.get(key)
    if item is None:
        raise RedisError(NO_SUCH_KEY)
    if new != key:
        view.store(new, item)
        view.delete(key)
    return OK


def renamenx(view: View, key: str, new: str) -> Reply:
    """RENAMENX key new"""
    if exists(view, key, new) == 2:
        return 0
    rename(view, key, new)
    return 1


def copy(view: View, key: str, new: str, *words: bytes) -> Reply:
    """COPY key new [DB number] [REPLACE]"""
    replaces, rest = False, iter(words)
    for word in rest:
        if word.upper() == b"REPLACE":
            replaces = True
        elif word.upper() != b"DB" or (number := next(rest, None)) is None:
            raise RedisError(SYNTAX)
        else:
            new = _in_database(new, number)
    if new == key:
        raise RedisError("ERR source and destination objects are the same")
    item = view.get(key)
    if (not replaces and exists(view, new)) or item is None:
        return 0
    view.store(new, item)
    return 1


def move(view: View, key: str, number: bytes) -> Reply:
    """MOVE key database"""
    is_moved = copy(view, key, key, b"DB", number)
    if is_moved:
        view.delete(key)
    return is_moved


def _in_database(key: str, number: bytes) -> str:
    """Return the stored key with the same name in another database."""
    return PREFIXES[database_of(number)] + name_of(key).decode("latin-1")


def expire(command: str, kind: bytes, view: View, key: str, time: bytes, *words: bytes) -> Reply:
    """EXPIRE, PEXPIRE, EXPIREAT and PEXPIREAT key time [NX | XX | GT | LT]"""
    for word in words:
        if word.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise RedisError(f"ERR Unsupported option {shown(word)}")
    options = {word.upper() for word in words}
    if b"NX" in options and len(options) > 1:
        raise RedisError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= options:
        raise RedisError("ERR GT and LT options at the same time are not compatible")
    deadline, item = deadline_of(view, command, kind, time), view.get(key)
    if item is None:
        return 0
    old = item.deadline
    holds = {b"NX": not old, b"XX": old > 0, b"GT": 0 < old < deadline, b"LT": not old or deadline < old}
    if not all(holds[option] for option in options):
        return 0
    if deadline <= view.now:
        view.delete(key)
    else:
        view.store(key, replace(item, deadline=deadline))
    return 1


def ttl(kind: bytes, view: View, key: str) -> int:
    """TTL, PTTL, EXPIRETIME and PEXPIRETIME key"""
    item = view.get(key)
    if item is None or not item.deadline:
        return -2 if item is None else -1
    unit, is_relative = TIME_OPTIONS[kind]
    return (max(0, item.deadline - (view.now if is_relative else 0)) + unit // 2) // unit


def persist(view: View, key: str) -> Reply:
    """PERSIST key"""
    item = view.get(key)
    if item is None or not item.deadline:
        return 0
    view.store(key, replace(item, deadline=0))
    return 1


COMMANDS: Final[dict[bytes, Command]] = {
    b"del": Command(delete, -2, ALL_KEYS),
    b"unlink": Command(delete, -2, ALL_KEYS),
    b"exists": Command(exists, -2, ALL_KEYS),
    b"touch": Command(exists, -2, ALL_KEYS),
    b"type": Command(type_, 2),
    b"rename": Command(rename, 3, TWO_KEYS),
    b"renamenx": Command(renamenx, 3, TWO_KEYS),
    b"copy": Command(copy, -3, TWO_KEYS),
    b"expire": Command(partial(expire, "expire", b"EX"), -3),
    b"pexpire": Command(partial(expire, "pexpire", b"PX"), -3),
    b"expireat": Command(partial(expire, "expireat", b"EXAT"), -3),
    b"pexpireat": Command(partial(expire, "pexpireat", b"PXAT"), -3),
    b"ttl": Command(partial(ttl, b"EX"), 2),
    b"pttl": Command(partial(ttl, b"PX"), 2),
    b"expiretime": Command(partial(ttl, b"EXAT"), 2),
    b"pexpiretime": Command(partial(ttl, b"PXAT"), 2),
    b"persist": Command(persist, 2),
    b"move": Command(move, 3),
}
