"""MULTI, EXEC and WATCH (https://redis.io/docs/latest/develop/using-commands/transactions/).

The queued commands become one job, so they are atomic. WATCH reads the versions of its keys, and this job compares
them. The version of an absent key changes if it is created and deleted again, and also if its leader changes.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from twisted_kv.listeners.redis.commands.key_commands import delete
from twisted_kv.listeners.redis.execution.jobs import QueuedCommand, run_all, try_all, without_waiting
from twisted_kv.listeners.redis.execution.view import BATCH_KEYS, Version, View
from twisted_kv.listeners.redis.replies import NO_ARRAY, OK, RedisError, Reply
from twisted_kv.listeners.redis.state import Multi, RedisClient
from twisted_kv.listeners.redis.store import SHARED_BYTES_MAX
from twisted_kv.state_machine.redis_values.tree import NotRead


def multi(client: RedisClient) -> Reply:
    """MULTI"""
    if client.multi is not None:
        raise RedisError("ERR MULTI calls can not be nested")
    client.multi = Multi(replace(client))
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
        (reply,) = await store.execute(
            [QueuedCommand(_begin, (watched, queued.jobs, keys), [*keys] or [client.prefix])],
            queued.size <= SHARED_BYTES_MAX,
        )
        # Split the transaction like an oversized DEL, because django-redis deletes all keys of a pattern this way.
        is_refused = type(reply) is RedisError and reply.code == "ERR"
        if is_refused and len(keys) > BATCH_KEYS and not watched and all(job.run is delete for job in queued.jobs):
            replies = await store.execute(queued.jobs)
            return next((reply for reply in replies if isinstance(reply, Exception)), replies)
    if type(reply) is list:
        client.database = queued.client.database
    return reply


async def watch(client: RedisClient, *keys: bytes) -> Reply:
    """WATCH key…"""
    if client.multi is not None:
        raise RedisError("ERR WATCH inside MULTI is not allowed")
    new = [*{*map(client.key, keys)} - client.watched.keys()]
    if len(client.watched) + len(new) > (keys_max := client.listener.shared.settings.keys_max):
        raise RedisError(f"ERR a connection can watch {keys_max} keys")
    if new:
        with client.using_store() as store:
            client.watched |= await store.read_versions(new)
    return OK


def unwatch(client: RedisClient) -> Reply:
    """UNWATCH"""
    client.watched = {}
    return OK


def _begin(view: View, watched: Mapping[str, Version], jobs: Sequence[QueuedCommand], keys: set[str]) -> Reply:
    has_read = len(view.found) > len(view.guessed)
    if view.is_trial or not (has_read or all(map(view.has, keys))):
        # NotRead lets the queue add what its other jobs need, so that one read serves them all.
        try_all(view.trial(), jobs)
    view.require_read(watched)
    if view.must_load:
        raise NotRead
    return _run(view, jobs) if {key: view.revision(key) for key in watched} == watched else NO_ARRAY


async def _run(view: View, jobs: Sequence[QueuedCommand]) -> Reply:
    return [*map(without_waiting, await run_all(view, jobs))]
