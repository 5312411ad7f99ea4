"""The table of the commands on keys, and the errors for commands that are not served."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from twisted_kv.redis import key_commands as keys
from twisted_kv.redis import scripts
from twisted_kv.redis import string_commands as strings
from twisted_kv.redis.replies import RedisError, Reply, shown, wrong_arity
from twisted_kv.redis.requests import Request
from twisted_kv.redis.shard_queue import QueuedCommand
from twisted_kv.redis.view import View

NO_KEY: Final = slice(0, 0, 1)
ONE_KEY: Final = slice(0, 1, 1)
TWO_KEYS: Final = slice(0, 2, 1)
ALL_KEYS: Final = slice(0, None, 1)
PAIRS: Final = slice(0, None, 2)


class Command(NamedTuple):
    """A command.

    Attributes:
        run: function of a view and the arguments.
        arity: the number of words, with the name; negative: at least so many.
        keys: which arguments are keys; None: the second one says how many follow it.
    """

    run: Callable[..., Reply]
    arity: int
    keys: slice | None = ONE_KEY


def _ping(view: View, *words: bytes) -> Reply:
    if len(words) > 1:
        raise wrong_arity("ping")
    return words[0] if words else "PONG"


def _time(view: View) -> Reply:
    return [b"%d" % (view.now // 1000), b"%d" % (view.now % 1000 * 1000)]


COMMANDS: Final[Mapping[bytes, Command]] = {
    b"ping": Command(_ping, -1, NO_KEY),
    b"echo": Command(_ping, 2, NO_KEY),
    b"time": Command(_time, 1, NO_KEY),
    b"get": Command(strings.get, 2),
    b"mget": Command(strings.mget, -2, ALL_KEYS),
    b"set": Command(strings.set_, -3),
    b"setnx": Command(strings.msetnx, 3),
    b"setex": Command(partial(strings.setex, "setex", b"EX"), 4),
    b"psetex": Command(partial(strings.setex, "psetex", b"PX"), 4),
    b"getset": Command(strings.getset, 3),
    b"getdel": Command(strings.getdel, 2),
    b"getex": Command(strings.getex, -2),
    b"mset": Command(strings.mset, -3, PAIRS),
    b"msetnx": Command(strings.msetnx, -3, PAIRS),
    b"append": Command(strings.append, 3),
    b"strlen": Command(strings.strlen, 2),
    b"incr": Command(strings.incrby, 2),
    b"incrby": Command(strings.incrby, 3),
    b"decr": Command(strings.decrby, 2),
    b"decrby": Command(strings.decrby, 3),
    b"incrbyfloat": Command(strings.incrbyfloat, 3),
    b"getrange": Command(strings.getrange, 4),
    b"substr": Command(strings.getrange, 4),
    b"setrange": Command(strings.setrange, 4),
    b"bitcount": Command(strings.bitcount, -2),
    b"getbit": Command(strings.getbit, 3),
    b"setbit": Command(strings.setbit, 4),
    b"del": Command(keys.delete, -2, ALL_KEYS),
    b"unlink": Command(keys.delete, -2, ALL_KEYS),
    b"exists": Command(keys.exists, -2, ALL_KEYS),
    b"touch": Command(keys.exists, -2, ALL_KEYS),
    b"type": Command(keys.type_, 2),
    b"rename": Command(keys.rename, 3, TWO_KEYS),
    b"renamenx": Command(keys.renamenx, 3, TWO_KEYS),
    b"copy": Command(keys.copy, -3, TWO_KEYS),
    b"expire": Command(partial(keys.expire, "expire", b"EX"), -3),
    b"pexpire": Command(partial(keys.expire, "pexpire", b"PX"), -3),
    b"expireat": Command(partial(keys.expire, "expireat", b"EXAT"), -3),
    b"pexpireat": Command(partial(keys.expire, "pexpireat", b"PXAT"), -3),
    b"ttl": Command(partial(keys.ttl, b"EX"), 2),
    b"pttl": Command(partial(keys.ttl, b"PX"), 2),
    b"expiretime": Command(partial(keys.ttl, b"EXAT"), 2),
    b"pexpiretime": Command(partial(keys.ttl, b"PXAT"), 2),
    b"persist": Command(keys.persist, 2),
    b"eval": Command(scripts.evaluate_text, -3, None),
    b"evalsha": Command(scripts.evaluate, -3, None),
}

_OTHER_TYPES: Final = {
    "hashes": "hdel hexists hget hgetall hincrby hincrbyfloat hkeys hlen hmget hmset hrandfield hscan hset hsetnx "
    "hstrlen hvals",
    "lists": "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem "
    "lset ltrim rpop rpoplpush rpush rpushx",
    "sets": "sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers smismember smove spop "
    "srandmember srem sscan sunion sunionstore",
    "sorted sets": "bzmpop bzpopmax bzpopmin zadd zcard zcount zdiff zdiffstore zincrby zinter zintercard zinterstore "
    "zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex zrangebyscore zrangestore zrank zrem "
    "zremrangebylex zremrangebyrank zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore "
    "zunion zunionstore",
    "streams": "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xtrim",
    "channels": "psubscribe publish pubsub punsubscribe spublish ssubscribe subscribe sunsubscribe unsubscribe",
}
_TYPE_OF: Final = {name.encode(): kind for kind, names in _OTHER_TYPES.items() for name in names.split()}


def check_arity(request: Request, arity: int) -> None:
    """Raise a RedisError if a request has a wrong number of words."""
    if len(request) != arity and not 0 < -arity <= len(request):
        raise wrong_arity(shown(request[0].lower()))


def make_job(command: Command, request: Request, prefix: str) -> QueuedCommand:
    """Return the job for a request in the database with this prefix; raises RedisError."""
    run, arity, places = command
    if len(request) != arity:
        check_arity(request, arity)
    arguments: list[Any] = request[1:]
    if places is ONE_KEY:  # as below, faster
        key = arguments[0] = prefix + request[1].decode("latin-1")
        return QueuedCommand(run, arguments, [key])
    if places is None:
        places = scripts.places_of_keys(arguments)
    stored = arguments[places] = [prefix + word.decode("latin-1") for word in arguments[places]]
    return QueuedCommand(run, arguments, stored)


def unknown_command(request: Request) -> RedisError:
    """Return the error for a command that is not served. Clients recognise it by its first words.

    >>> unknown_command([b"HSET", b"k"])
    RedisError("ERR unknown command 'HSET': twisted-kv has strings, but no hashes")
    """
    name, kind = shown(request[0]), _TYPE_OF.get(request[0].lower())
    if kind is not None:
        return RedisError(f"ERR unknown command '{name}': twisted-kv has strings, but no {kind}")
    arguments = ""
    for word in request[1:]:
        if len(arguments) >= 128:
            break
        arguments += f"'{shown(word)[: 128 - len(arguments)]}' "
    return RedisError(f"ERR unknown command '{name}', with args beginning with: {arguments}")
