"""The commands on all keys of a database. They read page by page, so they are not atomic."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from typing import Final

from twisted_kv.errors import NotAuthorized
from twisted_kv.redis.arguments import integer
from twisted_kv.redis.patterns import Pattern
from twisted_kv.redis.replies import OK, SYNTAX, RedisError, Reply
from twisted_kv.redis.shard_queue import QueuedCommand
from twisted_kv.redis.state import RedisClient
from twisted_kv.redis.store import RedisStore
from twisted_kv.redis.stored_keys import PREFIXES, key_of
from twisted_kv.redis.view import KEYS_MAX, View
from twisted_kv.state_machine.users import missing_right_text

CURSORS_MAX: Final = 10_000
"""A cursor is a number, which cannot contain a key. So the server stores them; for more, the oldest is forgotten."""
CURSOR_BITS: Final = 52
"""JavaScript would round a larger number."""
PAGE_KEYS_MIN: Final = 100
"""COUNT is only a hint, and each page costs a round trip."""


async def keys(client: RedisClient, text: bytes) -> Reply:
    """KEYS pattern"""
    pattern, found = Pattern(text), []
    with client.using_store() as store:
        async for page in _read_pages(store, client.prefix + pattern.prefix.decode("latin-1")):
            found += _matching(client, page, pattern)
    return found


async def scan(client: RedisClient, cursor: bytes, *words: bytes) -> Reply:
    """SCAN cursor [MATCH pattern] [COUNT number] [TYPE type]"""
    cursors, owner = client.listener.cursors, (client.caller, client.database)
    number = integer(cursor.lstrip(b"0") or cursor[:1], "ERR invalid cursor")
    options = dict(zip(map(bytes.upper, words[::2]), words[1::2], strict=False))
    count = integer(options.get(b"COUNT", b"1"))
    if len(words) % 2 or options.keys() - {b"MATCH", b"COUNT", b"TYPE"} or count < 1:
        raise RedisError(SYNTAX)
    if number and (*owner, number) not in cursors:
        raise RedisError("ERR invalid cursor: it is too old, or of another server")
    if options.get(b"TYPE", b"string").lower() != b"string":
        return [b"0", []]
    pattern = Pattern(options.get(b"MATCH", b"*"))
    with client.using_store() as store:
        prefix = client.prefix + pattern.prefix.decode("latin-1")
        page, start = await store.read_page(prefix, cursors.get((*owner, number)), max(count, PAGE_KEYS_MIN))
    number = 0
    if start is not None:
        number = secrets.randbits(CURSOR_BITS) + 1
        cursors[*owner, number] = start
        if len(cursors) > CURSORS_MAX:
            cursors.popitem(last=False)
    return [b"%d" % number, _matching(client, page, pattern)]


async def dbsize(client: RedisClient) -> Reply:
    """DBSIZE"""
    with client.using_store() as store:
        return await store.count(client.prefix)


async def randomkey(client: RedisClient) -> Reply:
    """RANDOMKEY: one of the first page."""
    with client.using_store() as store:
        async for page in _read_pages(store, client.prefix):
            if page:
                return key_of(secrets.choice(page), client.prefix)
    return None


async def flushdb(client: RedisClient, *words: bytes) -> Reply:
    """FLUSHDB [ASYNC | SYNC]"""
    return await _flush(client, [client.prefix], words)


async def flushall(client: RedisClient, *words: bytes) -> Reply:
    """FLUSHALL [ASYNC | SYNC]"""
    return await _flush(client, [*PREFIXES], words)


async def _flush(client: RedisClient, prefixes: list[str], words: tuple[bytes, ...]) -> Reply:
    if [*map(bytes.upper, words)] not in ([], [b"ASYNC"], [b"SYNC"]):
        raise RedisError(SYNTAX)
    # Keys that the user may not read would be left without an error.
    if not all(client.listener.access.users().may_read(client.caller, prefix) for prefix in prefixes):
        raise NotAuthorized(missing_right_text(client.caller, "read all keys that would be deleted"))
    with client.using_store() as store:
        for prefix in prefixes:
            async for page in _read_pages(store, prefix, with_expired=True):
                for reply in await store.execute([QueuedCommand(View.delete, (key,), (key,)) for key in page]):
                    if reply is not None:
                        raise reply
    return OK


async def _read_pages(store: RedisStore, prefix: str, with_expired: bool = False) -> AsyncIterator[list[str]]:
    """Yield all keys with a prefix, at most KEYS_MAX at a time."""
    start: str | None = ""
    while start is not None:
        keys, start = await store.read_page(prefix, start, KEYS_MAX, with_expired)
        yield keys


def _matching(client: RedisClient, stored: list[str], pattern: Pattern) -> list[bytes]:
    return [*filter(pattern.matches, [key_of(key, client.prefix) for key in stored])]
