"""Chooses the keys to evict from a group's caches, and logs their deletion (state_machine/group/evictions).

The leader sets a *goal* for each cache that is too large: the size to which it must shrink in this group. It then draws
random keys from the group's sorted index, and evicts the stalest of them (state_machine/keys/recency).
"""

from collections.abc import Iterator
from contextlib import suppress
from itertools import accumulate, islice
from typing import Final

from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from twisted_kv.common.constants import KIB, REDIS_PAGE_MARK, REDIS_PREFIXES
from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.interfaces import LeaderCall
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.log.work_queue import never
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.quota_ledger import QuotaLedger
from twisted_kv.replica.tasks.orphan_pages import OrphanPages
from twisted_kv.replica.tasks.reconciler import REPEATED_ERRORS
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done
from twisted_kv.state_machine.group.evictions import can_evict, collection_of
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.key_shards import has_whole_tag, shard_of
from twisted_kv.state_machine.keys.key_order import KeyOrder
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.keys.quota_meters import charge_of, total_size
from twisted_kv.state_machine.keys.recency import Recency
from twisted_kv.state_machine.keys.records import revision_in
from twisted_kv.state_machine.quotas import EvictKeys
from twisted_kv.state_machine.slices import KEY_WORK, STEP_WORK, Work

SAMPLES_PER_KEY: Final = 5
SAMPLES_MIN: Final = 32
COMMAND_CHARACTERS_MAX: Final = 64 * KIB
SORT_WORK_PER_CHANGE: Final = 4 * STEP_WORK
BAND_DIVISOR: Final = 64
"""Between two ticks, a cache may exceed its limit by the limit divided by this."""
SORTED_SHARE: Final = 0.9
"""The keys are kept sorted once a cache has used this share of its limit, because sorting them takes long."""


class _Round:
    """One attempt to reach the goal of a cache.

    Attributes:
        left: the bytes that remain to be chosen.
        chosen: the keys that were chosen.
        collection: the Redis collection whose pages are being chosen, or "".
        last_page: the last of those pages so far.
        suspects: the collections whose pages may have outlived them.
        has_checked: whether suspects have been checked.
    """

    def __init__(self, id_: int, left: int) -> None:
        self.id = id_
        self.left = left
        self.chosen: set[str] = set()
        self.collection = self.last_page = ""
        self.suspects: dict[str, None] = {}
        self.has_checked = False


def _nothing_evicted(failure: Failure) -> Done:
    failure.trap(*REPEATED_ERRORS)
    return Done(())


def _has_stray_braces(key: str) -> bool:
    """Return whether the pages of a Redis key would be in other shards (state_machine/redis_values/stored_keys)."""
    return not has_whole_tag(key) and ("{" in key or "}" in key)


class CacheEviction:
    """Shrinks the caches of one group while its member is the leader.

    Attributes:
        stuck: the caches in which the last attempt found no key to evict.
    """

    def __init__(
        self,
        parts: MemberParts,
        replica: Replica,
        machine: GroupMachine,
        ledger: QuotaLedger,
        recency: Recency,
        ask: LeaderCall,
    ) -> None:
        self._parts = parts
        self._replica = replica
        self._machine = machine
        self._ledger = ledger
        self._recency = recency
        self._orphans = OrphanPages(replica, machine, ask, parts.extra_seconds)
        self._goals: dict[int, int] = {}
        # The size that each cache had in this group at the last tick, without its share of the excess.
        self._shares: dict[int, int] = {}
        # The average size of the keys or collections that were last evicted from each cache.
        self._victim_bytes: dict[int, int] = {}
        # The least that each cache has used in this group since it was last within its limit.
        self._lowest: dict[int, int] = {}
        self._pending_changes = 0
        self.stuck: set[int] = set()
        self._is_running = False
        self._task = RunningTasks()

    def stop(self) -> None:
        """Stop evicting."""
        self._goals, self._shares, self._victim_bytes, self.stuck = {}, {}, {}, set()
        self._task.cancel()

    def evict_shares(self) -> None:
        """Evict this group's part of each cache's excess, in proportion to its usage. Call this once per tick."""
        self._goals, self._shares, is_near = {}, {}, False
        lowest, self._lowest = self._lowest, {}
        for id_, own in self._own_sizes().items():
            total, limit = self._ledger.totals.get(id_, 0), self._machine.quotas.by_id[id_].memory
            self._shares[id_] = own * limit // total if total > limit else own
            self._lowest[id_] = min(own, lowest.get(id_, own)) if total > limit else own
            # If every group evicted a large key for its small part, far too much would be lost.
            part, unit = own - self._shares[id_], min(total - limit, self._victim_bytes.get(id_, 0))
            if part >= unit or self._parts.random.random() * unit < part:
                self._lower_goal(id_, own, part)
            is_near |= own > 0 and total > SORTED_SHARE * limit
        if is_near:
            self._start()

    def evict_growth(self) -> None:
        """Evict what this group has added since the last tick, as far as a cache is above its band."""
        for id_, share in self._shares.items():
            quota = self._machine.quotas.by_id.get(id_)
            if quota and (excess := self._ledger.totals.get(id_, 0) - quota.memory - quota.memory // BAND_DIVISOR) > 0:
                own = self._own_size(id_)
                self._lower_goal(id_, own, min(excess, own - share))
        if self._goals:
            self._start()

    def evict_bytes(self, size: int) -> None:
        """Free this much memory in the group, from all caches in proportion to their sizes."""
        sizes = self._own_sizes()
        if total := sum(sizes.values()):
            for id_, own in sizes.items():
                self._lower_goal(id_, own, -(-size * own // total))
            self._start()

    def _own_size(self, id_: int) -> int:
        return total_size(self._ledger.meters().values(), id_)

    def _own_sizes(self) -> dict[int, int]:
        caches = sorted(self._machine.quotas.caches)
        meters = self._ledger.meters().values() if caches else ()
        return {id_: total_size(meters, id_) for id_ in caches}

    def _lower_goal(self, id_: int, own: int, excess: int) -> None:
        """A goal is a size rather than an amount, so that evictions in flight are not requested twice."""
        if excess > 0:
            self._goals[id_] = min(own - excess, self._goals.get(id_, own))

    def _start(self) -> None:
        if not self._is_running:
            self._is_running = True
            self._task.start(self._evict())

    async def _evict(self) -> None:
        replica = self._replica
        try:
            with suppress(*REPEATED_ERRORS):
                while not await replica.run(self._sort_some(), never):
                    await deferLater(self._parts.clock, 0)
                while self._goals and replica.is_leader:
                    for id_ in [*self._goals]:
                        if not await self._evict_from(id_):
                            self._goals.pop(id_, None)
        finally:
            self._is_running = False
            if not replica.is_leader:
                self._goals = {}

    async def _evict_from(self, id_: int) -> bool:
        """Evict keys toward a cache's goal. Return False if it was reached, or no key could be evicted."""
        quota, own = self._machine.quotas.by_id.get(id_), self._own_size(id_)
        excess = own - self._goals.get(id_, own)
        round_, evicted = _Round(id_, excess), 0
        while quota is not None:
            commands = await self._replica.run(self._choose_commands(round_), never)
            keys = await self._submit(commands)
            self._ledger.evictions[quota.name] += sum([collection_of(key) == key for key in keys])
            evicted += len(keys)
            has_only_looked = bool(round_.suspects) and not (commands or round_.has_checked)
            if round_.suspects:
                orphans = await self._orphans.find(round_.suspects)
                round_.suspects, round_.has_checked = {}, True
                if pages := await self._submit([command for command, _ in orphans]):
                    evicted += len(pages)
                    round_.left -= sum([size for _, size in orphans]) if has_only_looked else 0
            if not (has_only_looked or (round_.collection and keys)):
                break
        if round_.chosen:
            self._victim_bytes[id_] = (excess - round_.left) // len(round_.chosen)
        if evicted:
            self._parts.memory.evicted_bytes += max(0, excess - round_.left)
        if excess > 0:
            (self.stuck.discard if evicted else self.stuck.add)(id_)
        return evicted > 0 and round_.left > 0

    async def _submit(self, commands: list[EvictKeys]) -> list[str]:
        """Log some commands, and return the keys that they have evicted."""
        logged = [self._replica.submit(GROUP_COMMANDS.encode(each)).addErrback(_nothing_evicted) for each in commands]
        return [key for reply in await gather(logged) for key in reply.value]

    # ── choosing keys ──────────────────────────────────────────────────────────────────────────────

    def _sort_some(self) -> Work[bool]:
        """Sort one slice of the keys, and more if needed to outpace the writes. Return whether all are sorted."""
        machine = self._machine
        if not (served := machine.serving - machine.held):
            return True
        order = machine.shard_table.order_of(served, len(machine.configuration.shards))
        left = self._parts.settings.machine.sort_work + SORT_WORK_PER_CHANGE * max(
            0, order.pending - self._pending_changes
        )
        for amount in order.sort():
            yield amount
            if (left := left - amount) <= 0:
                break
        self._pending_changes = order.pending
        return left > 0

    def _choose_commands(self, round_: _Round) -> Work[list[EvictKeys]]:
        """Return one command, or as many as it takes to offset the cache's growth beyond its limit.

        Writes wait for this job, so a flood is slowed to the speed of eviction. A cache that only has to shrink to a
        lower limit causes short jobs.
        """
        own, commands = self._own_size(round_.id), list[EvictKeys]()
        enough = round_.left - (own - self._lowest.get(round_.id, own))
        while (round_.left > 0 or round_.collection) and len(commands) < self._parts.settings.evictions_max:
            if not (command := (yield from self._choose(round_))).keys:
                break
            commands.append(command)
            if round_.left <= enough:
                break
        return commands

    def _choose(self, round_: _Round) -> Work[EvictKeys]:
        """Return the next command of a round. It has no keys if none was found."""
        machine, command = self._machine, EvictKeys({})
        served, count = machine.serving - machine.held, len(machine.configuration.shards)
        if not served or round_.id not in machine.quotas.caches:
            return command
        order = machine.shard_table.order_of(served, count)
        yield from order.sort()
        stalest = [] if round_.collection else (yield from self._sample(round_, order))
        if round_.suspects and not (round_.has_checked or round_.chosen):  # orphan pages go before any live key
            return command
        keys_left, characters_left = self._parts.settings.evicted_keys, COMMAND_CHARACTERS_MAX
        for key, shard, table in self._victims(round_, stalest, order, served):
            record = table.records[key]
            command.keys.setdefault(shard, {})[key] = revision_in(record)
            round_.left -= charge_of(key, record)
            keys_left, characters_left = keys_left - 1, characters_left - len(key)
            if keys_left <= 0 or characters_left <= 0:
                break
            yield STEP_WORK
        return command

    def _sample(self, round_: _Round, order: KeyOrder) -> Work[list[str]]:
        """Return random keys of a cache, the stalest first. A page stands for its Redis collection.

        A collection that is not in this group becomes a suspect instead.
        """
        ranges = [*self._machine.quotas.evictable_ranges(round_.id)]
        spans = [range(first := order.position(start), first + order.count(start, end)) for start, end in ranges]
        ends = [*accumulate(map(len, spans))]
        yield len(spans) * STEP_WORK
        if not ends or not ends[-1]:
            return []
        wanted = min(self._parts.settings.evicted_keys, 1 + round_.left * ends[-1] // max(1, self._own_size(round_.id)))
        random, staleness = self._parts.random, dict[str, float]()
        for span in random.choices(spans, cum_weights=ends, k=max(SAMPLES_MIN, SAMPLES_PER_KEY * wanted)):
            key = collection_of(drawn := order.key_at(span[int(random.random() * len(span))]))
            if key != drawn and not order.count(key, key + "\0"):
                if not round_.has_checked:
                    round_.suspects[key] = None
            elif key not in round_.chosen:
                staleness[key] = self._recency.staleness(key)
            yield KEY_WORK
        return sorted(staleness, key=staleness.__getitem__, reverse=True)

    def _victims(
        self, round_: _Round, stalest: list[str], order: KeyOrder, served: frozenset[int]
    ) -> Iterator[tuple[str, int, KeyTable]]:
        """Yield the keys to evict with their shards, each followed by its pages. The caller may stop at any point."""
        machine, count = self._machine, len(self._machine.configuration.shards)

        def located(keys: Iterator[str]) -> Iterator[tuple[str, int, KeyTable]]:
            for key in keys:
                if (shard := shard_of(key, count)) in served:
                    table = machine.shard_table.serving[shard].contents.keys
                    if key in table and can_evict(key, table, machine.quotas):
                        yield key, shard, table

        def pages() -> Iterator[tuple[str, int, KeyTable]]:
            prefix, home = round_.collection + REDIS_PAGE_MARK, shard_of(round_.collection, count)
            for page in located(order.range(round_.last_page + "\0", end_of_prefix(prefix))):
                round_.last_page = page[0]
                if page[1] == home:
                    yield page
                else:  # it must stay unless the collection is really evicted
                    round_.suspects = {round_.collection: None} | round_.suspects
                    round_.left -= charge_of(page[0], page[2].records[page[0]])
            round_.collection = ""

        if round_.collection:
            yield from pages()
        for victim in islice(located(iter(stalest)), 1 + len(stalest) // SAMPLES_PER_KEY):
            if round_.left <= 0:
                return
            round_.chosen.add(key := victim[0])
            if key.startswith(REDIS_PREFIXES):
                round_.collection, round_.last_page = key, key + REDIS_PAGE_MARK
            yield victim
            if round_.collection:
                yield from pages()
                if round_.has_checked and round_.last_page == key + REDIS_PAGE_MARK and _has_stray_braces(key):
                    round_.left = 0  # it may have pages in other groups, whose reports will show what was freed
