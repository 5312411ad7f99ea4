"""Applies an eviction that the leader has chosen (replica/tasks/cache_eviction).

The keys and the quotas can change while the command is on its way into the log, so each key is checked again here.
"""

from twisted_kv.common.constants import REDIS_PAGE_MARK, REDIS_PREFIXES
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.feature_level import SAFE_DEFAULTS_LEVEL, TOPIC_LEVEL
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.keys.records import revision_in
from twisted_kv.state_machine.keys.topics import TOPICS
from twisted_kv.state_machine.quota_index import QuotaIndex
from twisted_kv.state_machine.quotas import EvictKeys
from twisted_kv.state_machine.shards.shard_table import ShardTable
from twisted_kv.state_machine.slices import STEP_WORK, Work


def collection_of(key: str) -> str:
    r"""Return the key of the Redis collection to which a page belongs. Any other key is returned unchanged.

    >>> collection_of("redis:a\uffff{redis:a}01"), collection_of("a\uffffb")
    ('redis:a', 'a\uffffb')
    """
    return key.partition(REDIS_PAGE_MARK)[0] if key.startswith(REDIS_PREFIXES) else key


def can_evict(key: str, keys: KeyTable, index: QuotaIndex, level: int = TOPIC_LEVEL) -> bool:
    """Return whether a key belongs to a cache, and is neither attached to a lease nor locked by a transaction."""
    is_locked = bool(keys.locks.rows) and key in keys.locks.locked
    is_ordinary = level < TOPIC_LEVEL and key.startswith(TOPICS) and index.id_of(key) in index.caches
    return (is_ordinary or index.may_evict(key)) and not keys.expiries.lease_of(key) and not is_locked


def evict_keys(command: EvictKeys, shard_table: ShardTable, index: QuotaIndex, level: int) -> Work[Done]:
    """Delete the keys that may still be evicted, in one revision per shard.

    A Redis collection ceases to exist with its own key. Its pages are deleted only with that key or after it, so that
    clients never see a part of a collection. If a page is in another shard, the leader has checked that.
    """
    evicted: list[str] = []
    for shard, revisions in command.keys.items():
        if shard not in shard_table.serving:
            continue
        contents = shard_table.serving[shard].contents
        keys = contents.keys
        chosen: dict[str, None] = {}
        for key, revision in revisions.items():
            record = keys.record(key)
            collection = collection_of(key) if level >= SAFE_DEFAULTS_LEVEL else key.partition(REDIS_PAGE_MARK)[0]
            is_needed = collection != key and collection in keys and collection not in chosen
            is_unchanged = record is not None and revision_in(record) == revision
            if is_unchanged and can_evict(key, keys, index, level) and not is_needed:
                chosen[key] = None
            yield STEP_WORK
        yield from contents.delete_keys(chosen)
        evicted += chosen
    return Done(evicted)
