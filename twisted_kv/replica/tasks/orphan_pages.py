"""Finds the pages of Redis collections that no longer exist, so that a cache can evict them (cache_eviction).

Pages usually leave with their collection. But the pages of a key with stray braces are spread over all shards
(state_machine/redis_values/stored_keys), so each group must find out that the collection is gone. A page is written
together with the key that refers to it. A page that existed before that key was seen to be absent is therefore never
used again.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from twisted.internet.defer import ensureDeferred

from twisted_kv.common.constants import REDIS_PAGE_MARK
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.interfaces import LeaderCall
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.log.work_queue import never
from twisted_kv.replica.tasks.reconciler import REPEATED_ERRORS
from twisted_kv.state_machine.commands import SCANS, PageAt, ReadAt
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.quota_meters import charge_of
from twisted_kv.state_machine.keys.records import revision_in
from twisted_kv.state_machine.quota_index import RESTORE_MARKS
from twisted_kv.state_machine.quotas import EvictKeys
from twisted_kv.state_machine.slices import STEP_WORK, Work
from twisted_kv.transport.protocol import KV_SCAN

COLLECTIONS_MAX: Final = 32
PAGES_MAX: Final = 500
REQUEST_SECONDS: Final = 0.5
"""Eviction waits at most this long for another group."""


class OrphanPages:
    """Finds the orphan pages in one group.

    Args:
        ask: sends a request to the leader among the given endpoints.
    """

    def __init__(self, replica: Replica, machine: GroupMachine, ask: LeaderCall, extra_seconds: float) -> None:
        self._replica = replica
        self._machine = machine
        self._ask = ask
        self._seconds = REQUEST_SECONDS + extra_seconds

    async def find(self, collections: Iterable[str]) -> list[tuple[EvictKeys, int]]:
        """For some of these collections that do not exist, return a command that evicts pages, and their size."""
        pages = await self._replica.run(self._list_pages([*islice(collections, COLLECTIONS_MAX)]), never)
        are_absent = await gather([ensureDeferred(self._is_absent(key)) for key in pages])
        return [found for found, is_absent in zip(pages.values(), are_absent, strict=True) if is_absent]

    def _list_pages(self, collections: Iterable[str]) -> Work[dict[str, tuple[EvictKeys, int]]]:
        machine, found = self._machine, dict[str, tuple[EvictKeys, int]]()
        served, count = machine.serving - machine.held, len(machine.configuration.shards)
        if not served:
            return found
        order = machine.shard_table.order_of(served, count)
        yield from order.sort()
        if order.count(RESTORE_MARKS, end_of_prefix(RESTORE_MARKS)):  # a restore may write pages before their key
            return found
        for collection in collections:
            prefix, command, size = collection + REDIS_PAGE_MARK, EvictKeys({}), 0
            for page in [*islice(order.range(prefix, end_of_prefix(prefix)), PAGES_MAX)]:
                if (shard := shard_of(page, count)) in served:
                    record = machine.shard_table.serving[shard].contents.keys.records[page]
                    command.keys.setdefault(shard, {})[page] = revision_in(record)
                    size += charge_of(page, record)
                yield STEP_WORK
            if command.keys:
                found[collection] = command, size
        return found

    async def _is_absent(self, key: str) -> bool:
        """Return True if a linearizable read shows that a key does not exist, and no transaction is creating it."""
        machine, configuration = self._machine, self._machine.configuration
        query = ReadAt(key, key + "\0", lacks_values=True, cluster=machine.cluster)
        shard = shard_of(key, len(configuration.shards))
        try:
            if shard in machine.serving:
                answer = await self._replica.read(query)
            elif (owner := configuration.member(configuration.shards[shard])) is not None:
                answer = await self._ask(owner.endpoints, KV_SCAN, SCANS.encode(query), self._seconds)
            else:
                return False
        except REPEATED_ERRORS:
            return False
        return isinstance(answer, PageAt) and not answer.count
