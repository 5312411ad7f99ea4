"""The commands that act on a whole database, such as KEYS and FLUSHDB. Most read page by page, and are not atomic."""

import secrets
from collections.abc import AsyncIterator, Sequence
from typing import Final

from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.errors import NotAuthorized
from twisted_kv.listeners.redis.commands.info_commands import count_keys, read_usage
from twisted_kv.listeners.redis.cursors import scan_options
from twisted_kv.listeners.redis.execution.jobs import Command
from twisted_kv.listeners.redis.execution.view import BATCH_KEYS, View
from twisted_kv.listeners.redis.patterns import Pattern
from twisted_kv.listeners.redis.replies import OK, SYNTAX, RedisError, Reply
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.state_machine.redis_values.stored_keys import PREFIXES, Item, name_of
from twisted_kv.state_machine.users import missing_right_text


async def keys(client: RedisClient, text: bytes) -> list[bytes]:
    """KEYS pattern"""
    pattern, found = Pattern(text), list[bytes]()
    async for page in _read_pages(client, client.key(pattern.prefix)):
        found += filter(pattern.matches, map(name_of, page))
    return found


async def scan(client: RedisClient, cursor: bytes, *words: bytes) -> Reply:
    """SCAN cursor [MATCH pattern] [COUNT number] [TYPE type]"""
    cursors, owner = client.listener.cursors, (client.caller, client.database)
    position, (pattern, count, wanted) = cursors.position(*owner, cursor), scan_options(words, takes_type=True)
    with client.using_store() as store:
        page, position = await store.scan(client.key(pattern.prefix), position, count)
    names = [name_of(key) for key, kind in page.items() if wanted in (None, kind)]
    return [cursors.advance(*owner, cursor, position), [*filter(pattern.matches, names)]]


async def dbsize(client: RedisClient) -> Reply:
    """DBSIZE"""
    return await count_keys(client, client.prefix, await read_usage(client, client.prefix))


async def randomkey(client: RedisClient) -> Reply:
    """RANDOMKEY. The key is chosen only from the first page of keys."""
    async for page in _read_pages(client, client.prefix):
        if page:
            return name_of(secrets.choice(page))
    return None


async def flushdb(client: RedisClient, *words: bytes) -> Reply:
    """FLUSHDB [ASYNC | SYNC]"""
    return await _flush(client, [client.prefix], words)


async def flushall(client: RedisClient, *words: bytes) -> Reply:
    """FLUSHALL [ASYNC | SYNC]"""
    return await _flush(client, [*PREFIXES], words)


async def _flush(client: RedisClient, prefixes: list[str], words: Sequence[bytes], view: View | None = None) -> Reply:
    if [*map(bytes.upper, words)] not in ([], [b"ASYNC"], [b"SYNC"]):
        raise RedisError(SYNTAX)
    # Otherwise keys that the user may not read would silently remain.
    if not all(map(client.may_read, prefixes)):
        raise NotAuthorized(missing_right_text(client.caller, "read all keys that would be deleted"))
    if view is None:
        done: Deferred[None] = Deferred()
        # If the client leaves, only its wait is cancelled.
        ensureDeferred(_flush_all(client, prefixes)).chainDeferred(done)
        await done
        return OK
    for prefix in prefixes:
        async for page in _read_pages(client, prefix, with_expired=True):
            view.changes.update(dict.fromkeys(page))
        view.changes.update(dict.fromkeys([key for key in view.changes if key.startswith(prefix)]))
    return OK


async def _flush_all(client: RedisClient, prefixes: list[str]) -> None:
    with client.using_store() as store:
        await store.delete_prefixes(prefixes)


async def _read_pages(client: RedisClient, prefix: str, with_expired: bool = False) -> AsyncIterator[list[str]]:
    """Yield all keys with a prefix, at most BATCH_KEYS at a time."""
    start: str | None = ""
    while start is not None:
        with client.using_store() as store:
            kinds, start = await store.scan(prefix, start, BATCH_KEYS, with_expired)
        yield [*kinds]


# ── within a MULTI or a script: the stored keys, with the changes of the transaction so far ────────


def _changes_in(client: RedisClient, view: View) -> dict[bytes, Item | None]:
    return {name_of(key): item for key, item in view.changes.items() if key.startswith(client.prefix)}


async def _keys_in(client: RedisClient, view: View, text: bytes = b"*") -> list[bytes]:
    changed = _changes_in(client, view)
    stored, matches = await keys(client, text), Pattern(text).matches
    return [name for name in stored if name not in changed] + [
        name for name in changed if changed[name] and matches(name)
    ]


async def _dbsize_in(client: RedisClient, view: View) -> Reply:
    changed = [key for key in view.changes if key.startswith(client.prefix)]
    count = sum([view.changes[key] is not None for key in changed])
    with client.using_store() as store:
        for first in range(0, len(changed), BATCH_KEYS):
            count -= sum(map(bool, (await store.read_revisions(changed[first : first + BATCH_KEYS])).values()))
    return max(0, count + await dbsize(client))


async def _randomkey_in(client: RedisClient, view: View) -> Reply:
    names = await _keys_in(client, view)
    return secrets.choice(names) if names else None


async def _scan_in(client: RedisClient, view: View, cursor: bytes, *words: bytes) -> Reply:
    """Run SCAN in a transaction. The first page includes uncommitted keys, since a scan may repeat a key."""
    following, names = await scan(client, cursor, *words)
    pattern, _, wanted = scan_options(words, takes_type=True)
    changed = _changes_in(client, view)
    if not cursor.strip(b"0"):
        names = [*dict.fromkeys([*names, *filter(pattern.matches, changed)])]
    kept = {name for name, item in changed.items() if item is not None and wanted in (None, item.kind)}
    return [following, [name for name in names if name in kept or name not in changed]]


NESTED_COMMANDS: Final[dict[bytes, Command]] = {
    b"keys": Command(_keys_in, 2, None),
    b"scan": Command(_scan_in, -2, None),
    b"dbsize": Command(_dbsize_in, 1, None),
    b"randomkey": Command(_randomkey_in, 1, None),
    b"flushdb": Command(lambda client, view, *words: _flush(client, [client.prefix], words, view), -1, None),
    b"flushall": Command(lambda client, view, *words: _flush(client, [*PREFIXES], words, view), -1, None),
}
