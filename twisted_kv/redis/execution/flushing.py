"""Deletes all keys and pages of databases, with one deletion of a range in each shard."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from typing import Final

from twisted.internet.defer import ensureDeferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.clerk import Clerk
from twisted_kv.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.errors import BadRequest
from twisted_kv.redis.execution.key_reader import KeyReader
from twisted_kv.redis.execution.view import BATCH_KEYS
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.key_shards import has_whole_tag, shard_of
from twisted_kv.state_machine.transactions import TRANSACT, TRANSACTIONS, Transaction, deletion_in_shard
from twisted_kv.waiting import wait_for_all

DELETION_SECONDS_MAX: Final = 300.0
"""For the keys of one shard, once a leader has got the request."""


async def delete_prefixes(clerk: Clerk, reader: KeyReader, clock: IReactorTime, prefixes: Sequence[str]) -> None:
    """Delete all keys with these prefixes. If a group fails, the others go on, and then its error is raised."""

    async def delete_in_group(parts: list[tuple[str, str]]) -> None:
        for key, prefix in parts:  # one after the other, so that the group serves other calls in between
            steps = Transaction((), (deletion_in_shard(prefix, end_of_prefix(prefix) or ""),))
            deleting = clerk.router.begin(TRANSACT, key, TRANSACTIONS.encode(steps), None, DELETION_SECONDS_MAX)
            timer = clock.callLater(CALL_TIMEOUT_SECONDS, clerk.router.calls.withdraw, deleting)
            try:
                await deleting
            finally:
                if timer.active():
                    timer.cancel()

    shard_count = await reader.count_shards()
    by_group: dict[int, list[tuple[str, str]]] = {}
    for prefix in prefixes:
        for key in key_of_each_shard(prefix, shard_count):
            by_group.setdefault(clerk.router.gid_of(key), []).append((key, prefix))
    try:
        await wait_for_all([ensureDeferred(delete_in_group(parts)) for parts in by_group.values()])
    except BadRequest:  # an older leader deletes only ranges with a tag
        for prefix in prefixes:
            start: str | None = ""
            while start is not None:
                keys, start = await reader.scan(prefix, start, BATCH_KEYS, 0)
                await clerk.delete_many(keys)


def key_of_each_shard(prefix: str, shard_count: int) -> list[str]:
    """Return a key with a prefix for each shard that can have such keys."""
    keys = {shard_of(prefix, shard_count): prefix}
    numbers = count()
    while len(keys) < shard_count and not has_whole_tag(prefix):
        key = f"{prefix}{next(numbers)}"
        keys[shard_of(key, shard_count)] = key
    return [*keys.values()]
