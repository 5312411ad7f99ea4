"""Compares the usage of each quota with its limit, and logs which quotas are exhausted.

Every member counts its own shards, so that a new leader is ready immediately. Only the leader exchanges reports with
other groups, decides and evicts. Without quotas, nothing runs.

A quota applies to the whole cluster, but each group knows only its own shards. Each leader therefore exchanges reports
on all shards with the first other group that responds, without the controllers. It does so twice a second, and whenever
the usage has grown by a *step*: the limit divided by 64 times the number of groups. The reports are logged every two
seconds, so they survive restarts, and an unreachable group keeps its last usage.

Once a quota is logged as exhausted, members apply the rules of a full group to its keys. Transactions are checked when
they prepare. The reserve for locks is two steps per group, and at least 1 MiB.

However the keys are distributed, the usage exceeds the limit by at most 1/32, plus the writes that are accepted during
two exchanges or while a shard is held. Exchanges are at least 20 ms apart, or 2 ms per group. One exchange carries
10,000 sizes, so the bound rises in proportion once the busy shards times the quotas exceed that. Groups that cannot
reach each other can each use the remaining room.

For a cache, each leader frees its proportional share of the excess (cache_eviction). Only the leader sees reads, so a
new leader ranks all existing keys equally. When disk space is short and a cache evicts quickly, large writes wait until
compaction has reclaimed the space of the evicted keys.
"""

import zlib
from collections.abc import Collection, Mapping
from typing import Final

from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.common.scheduling.tasks import Periodic, Timer
from twisted_kv.consensus.types import NotLeader
from twisted_kv.interfaces import LeaderCall
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.quota_ledger import QuotaLedger
from twisted_kv.replica.tasks.cache_eviction import CacheEviction
from twisted_kv.replica.tasks.usage_exchange import UsageExchange
from twisted_kv.state_machine.commands import GROUP_COMMANDS
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.quota_meters import KEY_BYTES, GroupMeter, ShardMeter, total_size
from twisted_kv.state_machine.quotas import Exhausted, Quota, SetQuotaUsage

_log: Final = Logger(__name__)
TICK_SECONDS: Final = 0.5
STEPS_PER_LIMIT: Final = 64
"""A leader also exchanges reports when its usage has changed by a *step*: the limit divided by this and the groups."""
GAP_SECONDS_MIN: Final = 0.02
GAP_SECONDS_PER_GROUP: Final = 0.002
"""The least time between a leader's exchanges grows with the number of groups, which bounds the load on the hub."""
SAVE_SECONDS: Final = 2.0
NEXT_PAGE_SECONDS: Final = 0.4
"""Reports that did not fit into one command are saved at the next tick."""
LOG_SECONDS: Final = 60.0
CACHE_MARGIN_DIVISOR: Final = 16
EVICTING_MARGINS: Final = 4
"""While eviction finds keys, the margin is this many times larger, because a burst of writes arrives before it."""


class QuotaWatch:
    """Monitors the quotas at one member.

    Attributes:
        eviction: evicts keys from the caches.
    """

    def __init__(
        self, parts: MemberParts, replica: Replica, machine: GroupMachine, ledger: QuotaLedger, ask: LeaderCall
    ) -> None:
        self._parts = parts
        self._replica = replica
        self._machine = machine
        self._ledger = ledger
        self._meter = GroupMeter()
        self._exchange = UsageExchange(parts, machine, ledger, ask, self._on_answered)
        self.eviction = CacheEviction(parts, replica, machine, ledger, self._meter.recency, ask)
        self._ticks = Periodic(parts.clock, TICK_SECONDS, self._tick)
        self._next_count, self._next_send = Timer(parts.clock), Timer(parts.clock)
        self._sent_at = self._saves_at = 0.0
        self._is_started = self._is_logging = self._shares_are_due = False
        self._seen: object = None
        # The least that each cache has used in this group since it went over its limit.
        self._lowest: dict[int, int] = {}
        self._warned_at: dict[int, float] = {}

    def start(self) -> None:
        """Start watching as soon as there are quotas."""
        self._is_started = True
        self.on_applied()

    def stop(self) -> None:
        """Stop all work."""
        self._is_started = False
        self._stop_work()

    def on_applied(self) -> None:
        """Check the usage if the quotas, the shards or a quota's size have changed."""
        machine, meter = self._machine, self._meter
        if not self._is_started or not (machine.quotas.quotas or meter.index.quotas):
            return
        seen = (machine.quotas, machine.configuration.num, machine.arrivals, self._replica.is_leader)
        if seen != self._seen:
            self._seen = seen
            self._tick()
        elif meter.is_due:
            self._check()

    def _stop_work(self) -> None:
        for each in (self._ticks, self._next_count, self._next_send, self._exchange, self.eviction):
            each.stop()

    # ── counting ───────────────────────────────────────────────────────────────────────────────────

    def _tick(self) -> None:
        machine = self._machine
        self._meter.index = index = machine.quotas
        for copy in machine.copies:
            keys = copy.unchecked.keys
            keys.meter = (keys.meter or ShardMeter(self._meter, keys.records)) if index.quotas else None
            if keys.meter is not None and keys.meter.index is not index:
                keys.meter.follow_index()
        if not index.quotas:
            self._stop_work()
            self._ledger.clear()
            return
        if not self._ticks.is_running:
            self._ticks.start()
        if not self._next_count.is_running:
            self._count()

    def _count(self) -> None:
        """Count some of the keys that existed before their meters. Then check the usage, if that was all."""
        left = self._parts.settings.counted_keys
        for copy in self._machine.copies:
            keys = copy.unchecked.keys
            while keys.meter is not None and not keys.meter.is_complete:
                if left <= 0:
                    self._next_count.start(0, self._count)
                    return
                left -= keys.meter.count_some()
        if caches := self._meter.index.caches:
            meters = self._ledger.meters().values()
            most_keys = sum([total_size(meters, id_) for id_ in caches]) // KEY_BYTES
            stored_keys = sum([len(copy.unchecked.keys) for copy in self._machine.served_copies])
            self._meter.recency.reserve(min(most_keys, stored_keys))
        self._shares_are_due = True
        self._ledger.merge(self._machine.group_state.usage_reports.values())
        self._check()

    def _check(self) -> None:
        """Decide with the current local usage, and exchange reports as soon as that is allowed."""
        meter = self._meter
        meter.is_due = False
        # Only the leader sees reads. Ranking the keys by the writes in the log would evict the popular ones first.
        if self._replica.is_leader and self._replica.status().up_to_date:
            meter.recency.tick()
        meter.allowances = {id_: self._step(quota) for id_, quota in meter.index.by_id.items()}
        if self._is_deciding() and not self._next_send.is_running:
            gap = max(GAP_SECONDS_MIN, GAP_SECONDS_PER_GROUP * len(self._machine.configuration.members))
            self._next_send.start(self._sent_at + gap - self._parts.clock.seconds(), self._send)
        self._decide()

    def _step(self, quota: Quota) -> int:
        return quota.memory // (STEPS_PER_LIMIT * max(1, len(self._machine.configuration.members)))

    # ── the leader ─────────────────────────────────────────────────────────────────────────────────

    def _is_deciding(self) -> bool:
        machine, replica = self._machine, self._replica
        is_current = self._meter.index is machine.quotas and not replica.is_replacing_state
        return replica.is_leader and is_current and bool(machine.shard_table.serving)

    def _send(self) -> None:
        self._sent_at = self._parts.clock.seconds()
        if self._is_deciding():
            self._ledger.record_own()
            if not self._exchange.send():
                self._on_answered()

    def _on_answered(self) -> None:
        self._decide()
        if self._shares_are_due and self._is_deciding():
            self._shares_are_due = False
            self.eviction.evict_shares()

    def _decide(self) -> None:
        if not self._is_deciding():
            return
        ledger, state, allowances = self._ledger, self._machine.group_state, self._meter.allowances
        ledger.record_own()
        present = {each.id: each for each in state.quota_usage.exhausted}
        meters, exhausted = ledger.meters(), []
        for id_, quota in state.quotas.by_id.items():
            room = quota.memory - ledger.totals.get(id_, 0)
            if room > 0:
                self._lowest.pop(id_, None)
            elif not quota.evict or self._is_overflowing(id_, quota, meters.values(), id_ in present):
                exhausted.append(self._with_reserve(id_, quota, present.get(id_), meters))
            if not quota.evict:  # check when the limit is reached, and after each deletion beyond it
                allowances[id_] = min(allowances.get(id_, 0), room)
        self._log(tuple(exhausted), present.keys())
        self.eviction.evict_growth()

    def _is_overflowing(self, id_: int, quota: Quota, meters: Collection[ShardMeter], is_exhausted: bool) -> bool:
        """Return whether a cache must reject writes, because eviction finds no keys or cannot keep up.

        A cache that is shrinking toward a new limit accepts writes.
        """
        own = total_size(meters, id_)
        self._lowest[id_] = lowest = min(own, self._lowest.get(id_, own))
        margin = max(quota.memory // CACHE_MARGIN_DIVISOR, self._parts.settings.cache_margin_bytes)
        is_growing = own > lowest + max(self._step(quota), margin // 4)
        margin *= 1 if id_ in self.eviction.stuck else EVICTING_MARGINS
        return self._ledger.totals[id_] > quota.memory + margin and (is_exhausted or is_growing)

    def _with_reserve(
        self, id_: int, quota: Quota, present: Exhausted | None, meters: Mapping[int, ShardMeter]
    ) -> Exhausted:
        """Return the state of an exhausted quota.

        Its reserve is measured from this group's usage once the group has stopped other growth, and again after shards
        have moved. The total would also include late reports, and a lowered limit may be far below either.
        """
        if present is None or present.memory != quota.memory:
            return Exhausted(id_, quota.memory)
        if len(meters) < len(self._machine.shard_table.serving):
            return present
        own, shards_hash = total_size(meters.values(), id_), zlib.crc32(str(sorted(meters)).encode())
        end = present.reserve_end if present.shards_hash == shards_hash else 0
        end = end or own + max(2 * self._step(quota), self._parts.settings.quota_reserve_bytes)
        return Exhausted(id_, quota.memory, own <= end, end, shards_hash)

    def _log(self, exhausted: tuple[Exhausted, ...], before: Collection[int]) -> None:
        """Log a new decision. Log new reports with it, so that the next leader decides alike, and also now and then."""
        now, is_new = self._parts.clock.seconds(), exhausted != self._machine.group_state.quota_usage.exhausted
        if self._is_logging or not (is_new or now >= self._saves_at):
            return
        reports, has_more = self._ledger.unsaved()
        if not (is_new or reports):
            return
        try:
            logged = self._replica.submit(GROUP_COMMANDS.encode(SetQuotaUsage(self._parts.gid, exhausted, reports)))
        except NotLeader:
            return
        self._is_logging, self._saves_at = True, now + (NEXT_PAGE_SECONDS if has_more else SAVE_SECONDS)
        self._warned_at = {id_: at for id_, at in self._warned_at.items() if now < at + LOG_SECONDS}
        for id_ in [each.id for each in exhausted if each.id not in before and each.id not in self._warned_at]:
            self._warned_at[id_], quota = now, self._machine.quotas.by_id[id_]
            _log.warn(
                "Quota {quota} has reached its limit of {limit_bytes} bytes, and refuses further data",
                event="quota_exhausted",
                quota=quota.name,
                limit_bytes=quota.memory,
                **self._parts.log_fields,
            )
        logged.addCallbacks(self._on_logged, self._on_failed)

    def _on_logged(self, _: object) -> None:
        self._is_logging = False
        self._meter.is_due = True  # the usage may have changed meanwhile

    def _on_failed(self, failure: Failure) -> None:
        self._is_logging = False
        failure.trap(LeadershipLost, Overwritten)
