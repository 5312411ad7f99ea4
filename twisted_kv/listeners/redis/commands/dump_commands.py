"""DUMP and RESTORE. The format differs from Redis's, so only twisted-kv can restore a value."""

import math
import zlib
from typing import Final

import msgspec
from msgspec.structs import astuple, replace

from twisted_kv.listeners.redis.arguments import integer
from twisted_kv.listeners.redis.commands.consumer_groups import DumpedGroup, dump_groups, restore_groups
from twisted_kv.listeners.redis.commands.containers import Container, check_count
from twisted_kv.listeners.redis.commands.key_commands import deadline_of
from twisted_kv.listeners.redis.commands.lists import LIST, ListValue
from twisted_kv.listeners.redis.commands.sorted_set_commands import ZSET, store, unpack
from twisted_kv.listeners.redis.commands.streams import COUNTERS_BYTES, FIELDS, STREAM, Stream
from twisted_kv.listeners.redis.execution.jobs import Command
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import OK, SYNTAX, RedisError, Reply
from twisted_kv.state_machine.redis_values.stored_keys import STRING

_MARK: Final = b"twisted-kv 1\n"


class _Dump(msgspec.Struct, array_like=True, omit_defaults=True):
    """A dumped value: its type, ``Item.value``, its first tree's entries and its groups. A CRC-32 follows it."""

    kind: str
    value: bytes
    keys: list[bytes]
    values: list[bytes]
    groups: list[DumpedGroup] = []


_DUMPS: Final = msgspec.msgpack.Decoder(_Dump)
_WRONG: Final = "ERR DUMP payload version or checksum are wrong"


def dump(view: View, key: str) -> Reply:
    """DUMP key"""
    item = view.get(key)
    if item is None:
        return None
    groups = dump_groups(Stream(view, key)) if item.kind == STREAM else []
    value, (keys, values) = item.value, Container(view, key, item.kind).entries()
    if item.kind == LIST:  # a list's keys and counter depend on its history
        value, keys = b"", [b""] * len(keys)
    data = _MARK + msgspec.msgpack.encode(_Dump(item.kind, value, keys, values, groups))
    return data + zlib.crc32(data).to_bytes(4)


def restore(view: View, key: str, time: bytes, data: bytes, *words: bytes) -> Reply:
    """RESTORE key ms data [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ number]. The last two concern only eviction."""
    options, rest = set(), iter(words)
    for option in map(bytes.upper, rest):
        if option in (b"IDLETIME", b"FREQ") and (number := next(rest, None)) is not None:
            integer(number)
        elif option not in (b"REPLACE", b"ABSTTL"):
            raise RedisError(SYNTAX)
        options.add(option)
    if b"REPLACE" not in options and view.get(key) is not None:
        raise RedisError("BUSYKEY Target key name already exists.")
    if integer(time) < 0:
        raise RedisError("ERR Invalid TTL value, must be >= 0")
    deadline = int(time) and deadline_of(view, "restore", b"PXAT" if b"ABSTTL" in options else b"PX", time)
    if not data.startswith(_MARK) or zlib.crc32(data[:-4]).to_bytes(4) != data[-4:]:
        raise RedisError(_WRONG)
    try:
        _store(view, key, *astuple(_DUMPS.decode(data[len(_MARK) : -4])))
    except msgspec.DecodeError, ValueError:
        raise RedisError("ERR Bad data format") from None
    item = view.get(key)
    if item is not None:
        view.delete(key) if 0 < deadline < view.now else view.store(key, replace(item, deadline=deadline))
    return OK


def _store(
    view: View, key: str, kind: str, value: bytes, keys: list[bytes], values: list[bytes], groups: list[DumpedGroup]
) -> None:
    """Replace a key with a dumped value. Raises ValueError for data that DUMP cannot have produced."""
    check_count(len(keys))
    entries, container = dict(zip(keys, values, strict=True)), Container(view, key, kind, is_new=True)
    if kind == STRING:
        view.put(key, value)
    elif kind == ZSET and all(len(score) == 8 and not math.isnan(unpack(score)) for score in values):
        store(view, key, [(member, unpack(score)) for member, score in entries.items()])
    elif kind == LIST:
        members = ListValue(view, key, is_new=True)
        members.push(True, values)
        members.save()
    elif kind == "hash" or (kind == "set" and not any(values)):
        container.update(entries)
        container.save()
    elif kind == STREAM and len(value) == COUNTERS_BYTES and all(_is_entry(value, *pair) for pair in entries.items()):
        stream = Stream(view, key, is_new=True)
        stream.update(entries)
        restore_groups(stream, groups)
        stream.save(counters=value)
    else:
        raise ValueError(kind)


def _is_entry(counters: bytes, id_: bytes, fields: bytes) -> bool:
    return len(id_) == 16 and id_ <= counters[:16] and len(FIELDS.decode(fields)) % 2 == 0


COMMANDS: Final[dict[bytes, Command]] = {b"dump": Command(dump, 2), b"restore": Command(restore, -4)}
