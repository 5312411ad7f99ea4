"""MULTI, EXEC and WATCH (https://redis.io/docs/latest/develop/using-commands/transactions/).

The queued commands become one job, so they are atomic, and their keys must be in one shard. WATCH reads the revisions
of its keys, and this job compares them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from twisted_kv.redis.key_commands import delete
from twisted_kv.redis.replies import NO_ARRAY, OK, RedisError, Reply
from twisted_kv.redis.shard_queue import QueuedCommand
from twisted_kv.redis.state import Multi, RedisClient
from twisted_kv.redis.view import KEYS_MAX, View


def multi(client: RedisClient) -> Reply:
    """MULTI"""
    if client.multi is not None:
        raise RedisError("ERR MULTI calls can not be nested")
    client.multi = Multi()
    return OK


def discard(client: RedisClient) -> Reply:
    """DISCARD"""
    if client.multi is None:
        raise RedisError("ERR DISCARD without MULTI")
    client.multi, client.watched = None, {}
    return OK


async def exec_(client: RedisClient) -> Reply:
    """EXEC"""
    queued, watched = client.multi, client.watched
    if queued is None:
        raise RedisError("ERR EXEC without MULTI")
    discard(client)
    if queued.is_refused:
        raise RedisError("EXECABORT Transaction discarded because of previous errors.")
    keys = {*watched, *[key for job in queued.jobs for key in job.keys]}
    with client.using_store() as store:
        # Divided, as one DEL of these keys is: django-redis deletes all keys of a pattern so.
        if len(keys) > KEYS_MAX and not watched and all(job.run is delete for job in queued.jobs):
            replies = await store.execute(queued.jobs)
            return next((reply for reply in replies if isinstance(reply, Exception)), replies)
        (reply,) = await store.execute([QueuedCommand(_run_all, (watched, queued.jobs), [*keys])])
    return reply


async def watch(client: RedisClient, *keys: bytes) -> Reply:
    """WATCH key…"""
    if client.multi is not None:
        raise RedisError("ERR WATCH inside MULTI is not allowed")
    new = [*{client.prefix + key.decode("latin-1") for key in keys} - client.watched.keys()]
    if len(client.watched) + len(new) > KEYS_MAX:
        raise RedisError(f"ERR a connection can watch {KEYS_MAX} keys")
    if new:
        with client.using_store() as store:
            client.watched |= await store.read_revisions(new)
    return OK


def unwatch(client: RedisClient) -> Reply:
    """UNWATCH"""
    client.watched = {}
    return OK


def _run_all(view: View, watched: Mapping[str, int], jobs: Sequence[QueuedCommand]) -> Reply:
    if {key: view.revision(key) for key in watched} != watched:
        return NO_ARRAY
    return [job.reply(view) for job in jobs]
