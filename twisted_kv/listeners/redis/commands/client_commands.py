"""The subcommands of CLIENT. Users can list and close only their own connections to this server."""

import math
import re
from collections.abc import Callable, Mapping
from typing import Final

from twisted_kv.listeners.redis.arguments import integer
from twisted_kv.listeners.redis.execution.channels import PATTERN, PLAIN, SHARDED
from twisted_kv.listeners.redis.replies import NO_ARRAY, OK, SYNTAX, RedisError, Reply, Text, shown
from twisted_kv.listeners.redis.state import RedisClient

DEFAULT_USER: Final = b"default"
"""The user of a client that sends only a password, or needs none."""
_NAME: Final = re.compile(rb"[!-~]{0,256}")
_TYPES: Final = (b"normal", b"pubsub", b"master", b"replica", b"slave")


def set_name(client: RedisClient, name: bytes, field: bytes = b"name") -> Reply:
    """CLIENT SETNAME name"""
    if _NAME.fullmatch(name) is None:
        raise RedisError("ERR Client names cannot contain spaces, newlines or special characters.")
    client.names[field] = name
    return OK


def set_info(client: RedisClient, field: bytes, name: bytes) -> Reply:
    """CLIENT SETINFO LIB-NAME | LIB-VER name"""
    if field.lower() not in (b"lib-name", b"lib-ver"):
        raise RedisError(f"ERR Unrecognized option '{shown(field)}'")
    return set_name(client, name, field.lower())


def list_clients(client: RedisClient, *words: bytes) -> Reply:
    """CLIENT LIST [TYPE type | ID id…]"""
    option, others = words[0].upper() if words else b"", _clients_of(client)
    if option == b"ID" and words[1:]:
        ids = {integer(word, "ERR Invalid client ID") for word in words[1:]}
        others = [other for other in others if other.id in ids]
    elif option == b"TYPE" and len(words) == 2:
        others = _filtered(others, *words)
    elif words:
        raise RedisError(SYNTAX)
    return Text(b"".join(map(_line_of, others)))


def kill(client: RedisClient, *words: bytes) -> Reply:
    """CLIENT KILL address, and CLIENT KILL [ID id] [TYPE type] [ADDR address] [LADDR address] [SKIPME yes|no]"""
    pairs = (b"ADDR", words[0], b"SKIPME", b"no") if len(words) == 1 else words
    filters = dict(zip(map(bytes.upper, pairs[::2]), pairs[1::2], strict=False))
    skips = filters.pop(b"SKIPME", b"yes").lower()
    if len(pairs) % 2 or skips not in (b"yes", b"no"):
        raise RedisError(SYNTAX)
    others = [other for other in _clients_of(client) if other is not client or skips == b"no"]
    for name, wanted in filters.items():
        others = _filtered(others, name, wanted)
    for other in others:
        other.is_leaving = True
        if other is not client:
            other.cut()
    return len(others) if words[1:] else OK if others else RedisError("ERR No such client")


def unblock(client: RedisClient, id_: bytes, *words: bytes) -> Reply:
    """CLIENT UNBLOCK id [TIMEOUT | ERROR]"""
    reason = b" ".join(words).upper()
    if reason not in (b"", b"TIMEOUT", b"ERROR"):
        raise RedisError("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    reply = RedisError("UNBLOCKED client unblocked via CLIENT UNBLOCK") if reason == b"ERROR" else NO_ARRAY
    waiters = [other.waiter for other in _filtered(_clients_of(client), b"ID", id_) if other.waiter is not None]
    return sum([client.listener.shared.waiters.interrupt(waiter, reply) for waiter in waiters])


def set_replies(client: RedisClient, mode: bytes) -> Reply:
    """CLIENT REPLY ON | OFF | SKIP. With OFF and SKIP, this command's own reply is suppressed too."""
    counts = {b"ON": 0.0, b"OFF": math.inf, b"SKIP": max(2.0, client.replies_to_skip)}
    if mode.upper() not in counts:
        raise RedisError(SYNTAX)
    client.replies_to_skip = counts[mode.upper()]
    return OK


def set_no_evict(client: RedisClient, mode: bytes) -> Reply:
    """CLIENT NO-EVICT ON | OFF"""
    if mode.upper() not in (b"ON", b"OFF"):
        raise RedisError(SYNTAX)
    client.is_cut_last = mode.upper() == b"ON"
    return OK


def user_name(client: RedisClient) -> bytes:
    """ACL WHOAMI"""
    return client.caller.partition(":")[2].encode() or DEFAULT_USER


def host_and_port(address: object) -> tuple[bytes, int]:
    """Return the host and port of a Twisted address, or an empty host and 0 for a UNIX socket."""
    return getattr(address, "host", "").encode(), getattr(address, "port", 0)


def _clients_of(client: RedisClient) -> list[RedisClient]:
    return [other for other in client.listener.clients.values() if other.login and other.caller == client.caller]


def _filtered(clients: list[RedisClient], name: bytes, wanted: bytes) -> list[RedisClient]:
    if name.upper() == b"TYPE":
        if wanted.lower() not in _TYPES:
            raise RedisError(f"ERR Unknown client type '{shown(wanted)}'")
        return [client for client in clients if _TYPES[bool(client.subscriptions)] == wanted.lower()]
    if name.upper() not in (b"ID", b"ADDR", b"LADDR"):
        raise RedisError(SYNTAX)
    wanted = b"%d" % integer(wanted) if name.upper() == b"ID" else wanted
    return [client for client in clients if _facts_of(client)[name.lower()] == wanted]


def _facts_of(client: RedisClient) -> dict[bytes, bytes]:
    """Return a client's fields for CLIENT LIST. All of Redis's fields are included, because clients require them.

    Buffers that this server does not have are reported with size 0.
    """
    activity, multi = client.activity(), client.multi
    multi_bytes = 0 if multi is None else multi.size
    numbers = {
        b"fd": -1,
        b"age": activity.age_seconds,
        b"idle": activity.idle_seconds,
        **{kind.encode() + b"sub": len(client.subscriptions.get(kind, ())) for kind in (PLAIN, PATTERN, SHARDED)},
        b"multi": -1 if multi is None else len(multi.jobs),
        b"qbuf": activity.request_bytes,
        **dict.fromkeys((b"qbuf-free", b"argv-mem", b"rbs", b"rbp", b"obl", b"oll"), 0),
        b"multi-mem": multi_bytes,
        b"omem": activity.unread_bytes,
        b"tot-mem": activity.request_bytes + multi_bytes + activity.unread_bytes,
        b"redir": -1,
    }
    return {
        b"id": b"%d" % client.id,
        b"addr": b"%b:%d" % host_and_port(client.peer),
        b"laddr": b"%b:%d" % host_and_port(client.host),
        **{field: b"%d" % number for field, number in numbers.items()},
        b"events": b"rw" if activity.unread_bytes else b"r",
        b"cmd": client.command,
        b"user": user_name(client),
        **{field: client.names.get(field, b"") for field in (b"name", b"lib-name", b"lib-ver")},
        b"flags": b"b" if client.waiter else b"P" if client.subscriptions else b"N" if multi is None else b"x",
        b"db": b"%d" % client.database,
        b"resp": b"%d" % client.protocol,
    }


def _line_of(client: RedisClient) -> bytes:
    return b" ".join([b"%b=%b" % pair for pair in _facts_of(client).items()]) + b"\n"


SUBCOMMANDS: Final[Mapping[bytes, tuple[Callable[..., Reply], int]]] = {
    b"id": (lambda client: client.id, 2),
    b"getname": (lambda client: client.names.get(b"name") or None, 2),
    b"setname": (set_name, 3),
    b"setinfo": (set_info, 4),
    b"info": (lambda client: Text(_line_of(client)), 2),
    b"list": (list_clients, -2),
    b"kill": (kill, -3),
    b"unblock": (unblock, -3),
    b"reply": (set_replies, 3),
    b"no-evict": (set_no_evict, 3),
    # The server does not track the keys that a client has read, and says so.
    b"getredir": (lambda client: -1, 2),
    b"trackinginfo": (lambda client: {b"flags": [b"off"], b"redirect": -1, b"prefixes": []}, 2),
}
