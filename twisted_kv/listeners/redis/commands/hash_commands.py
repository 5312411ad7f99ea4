"""The commands on hashes (https://redis.io/docs/latest/commands/?group=hash). A hash is a tree of fields and values."""

from functools import partial
from typing import Final

from twisted_kv.listeners.redis.arguments import add_floats, add_integers, check_float, integer
from twisted_kv.listeners.redis.commands.containers import Container, count_to_sample, flat, scan
from twisted_kv.listeners.redis.execution.jobs import Command
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import OK, RedisError, Reply, Shaped, wrong_arity

HASH: Final = "hash"


def hset(view: View, key: str, *words: bytes, name: str = "hset") -> int:
    """HSET key field value…"""
    if len(words) % 2:
        raise wrong_arity(name)
    fields, values = Container(view, key, HASH), dict(zip(words[::2], words[1::2], strict=True))
    added = len(values) - len(fields.update(values))
    fields.save()
    return added


def hmset(view: View, key: str, *words: bytes) -> Reply:
    """HMSET key field value…"""
    hset(view, key, *words, name="hmset")
    return OK


def hsetnx(view: View, key: str, field: bytes, value: bytes) -> Reply:
    """HSETNX key field value"""
    return 0 if hexists(view, key, field) else hset(view, key, field, value)


def hget(view: View, key: str, field: bytes) -> bytes | None:
    """HGET key field"""
    return Container(view, key, HASH).tree.get(field)


def hmget(view: View, key: str, *fields: bytes) -> Reply:
    """HMGET key field…"""
    return Container(view, key, HASH).get_all(fields)


def hexists(view: View, key: str, field: bytes) -> int:
    """HEXISTS key field"""
    return int(hget(view, key, field) is not None)


def hgetall(view: View, key: str) -> Reply:
    """HGETALL key"""
    return dict(zip(*Container(view, key, HASH).entries(), strict=True))


def hincrby(view: View, key: str, field: bytes, by: bytes) -> Reply:
    """HINCRBY key field number"""
    added, old = integer(by), hget(view, key, field)
    total = add_integers(0 if old is None else integer(old, "ERR hash value is not an integer"), added)
    hset(view, key, field, b"%d" % total)
    return total


def hincrbyfloat(view: View, key: str, field: bytes, by: bytes) -> Reply:
    """HINCRBYFLOAT key field number"""
    if not check_float(by):
        raise RedisError("ERR value is NaN or Infinity")
    old = hget(view, key, field)
    if old is not None:
        check_float(old, "ERR hash value is not a float")
    total = add_floats(old or b"0", by)
    hset(view, key, field, total)
    return total


def hrandfield(view: View, key: str, *words: bytes) -> Reply:
    """HRANDFIELD key [count [WITHVALUES]]"""
    count = count_to_sample(words, b"WITHVALUES") if words else 1
    fields, values = Container(view, key, HASH).sample(count)
    if not words:
        return fields[0] if fields else None
    return Shaped("pairs", flat(fields, values)) if words[1:] else fields


COMMANDS: Final[dict[bytes, Command]] = {
    b"hset": Command(hset, -4),
    b"hmset": Command(hmset, -4),
    b"hsetnx": Command(hsetnx, 4),
    b"hget": Command(hget, 3),
    b"hmget": Command(hmget, -3),
    b"hexists": Command(hexists, 3),
    b"hstrlen": Command(lambda view, key, field: len(hget(view, key, field) or b""), 3),
    b"hlen": Command(lambda view, key: len(Container(view, key, HASH)), 2),
    b"hkeys": Command(lambda view, key: Container(view, key, HASH).entries()[0], 2),
    b"hvals": Command(lambda view, key: Container(view, key, HASH).entries()[1], 2),
    b"hgetall": Command(hgetall, 2),
    b"hdel": Command(lambda view, key, *fields: Container(view, key, HASH).remove(fields), -3),
    b"hincrby": Command(hincrby, 4),
    b"hincrbyfloat": Command(hincrbyfloat, 4),
    b"hrandfield": Command(hrandfield, -2),
    b"hscan": Command(partial(scan, HASH, bytes), -3, None),
}
