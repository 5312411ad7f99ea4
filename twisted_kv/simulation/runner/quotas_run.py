"""Runs one seed in which applications exceed their quotas, and checks the accounting, the limits and the evictions.

1. Greedy clients write while members crash, shards move and the quotas change. The reference model checks each
   rejection and eviction, and every member's counts are compared with its keys.
2. After the faults, every leader must know the exact usage, and the caches must have shrunk.
3. A backup is restored, and the same must hold again.
4. The controllers and one group go down, and the other members restart. A quota must still be enforced, including the
   share of the group that is down.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final

import msgspec
from twisted.internet.defer import ensureDeferred, succeed
from twisted.python.failure import Failure

from twisted_kv.common.constants import KIB, MIB, ROWS_CHUNK_BYTES
from twisted_kv.errors import QuotaExceeded
from twisted_kv.operations.admin.quota_changes import restore_quotas
from twisted_kv.operations.admin.restore import restore
from twisted_kv.replica.tasks import quota_watch
from twisted_kv.simulation.checkers.checkers import QUOTA_ACCOUNTING, QUOTAS_ENFORCED, Violation
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.checkers.independent_rules import shard_of_key
from twisted_kv.simulation.checkers.model_quotas import quota_of, stored_items, usage_of, wrong_meters
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, ClusterOptions
from twisted_kv.simulation.nemesis.nemesis import Nemesis
from twisted_kv.simulation.nemesis.plans import MIXED, Plan
from twisted_kv.simulation.nemesis.random_limits import Knobs, draw_knobs
from twisted_kv.simulation.runner.neighbours_run import client_context
from twisted_kv.simulation.runner.recovery import RECOVERY_SECONDS, RecoveryPhase
from twisted_kv.simulation.runner.reports import RUN, Report
from twisted_kv.simulation.runner.run_parameters import draw_consensus
from twisted_kv.simulation.runner.single_run import ClusterRun, execute_run
from twisted_kv.simulation.workloads.actor import Actor
from twisted_kv.simulation.workloads.administrators import Administrator, CheckedControllerClerk
from twisted_kv.simulation.workloads.cross_shard import taking_backup
from twisted_kv.simulation.workloads.quotas import QUOTAS, TIMEOUT_SECONDS, GreedyClient, Neighbour, QuotaChanger
from twisted_kv.simulation.world.world import Event, World, one_of
from twisted_kv.state_machine.quotas import Quota

SHARDS: Final = 8
FAULT_SECONDS: Final = 5.0
METER_CHECK_SECONDS: Final = 0.2
QUIET_SECONDS: Final = 20.0
"""The leaders must agree on the exact usage this long after the last write."""
FLOODED: Final = Quota("flooded", ("flood/",), 40 * KIB)
FLOOD_VALUE: Final = "f" * 750
OVERSHOOT_BYTES_MAX: Final = FLOODED.memory // 10
_FAULTS: Final = Plan(
    "quotas",
    {"crash_leader": 3.0, "crash": 2.0, "crash_group": 1.0, "isolate_leader": 2.0, "separate_groups": 2.0}
    | {"cut_off_controllers": 1.0, "kill_at_migration": 1.0, "unreliable": 1.0, "slow_disk": 2.0, "minority": 1.0}
    | {"pause_leader": 1.0, "replay_commands": 1.0},
    (0.3, 1.5),
    (0.1, 1.2),
)


class QuotasPlan(msgspec.Struct, frozen=True):
    """The plan for quotas."""

    name: str
    consensus: str = MIXED


QUOTAS_PLAN: Final = QuotasPlan("quotas")


def run_quotas(seed: int, plan: QuotasPlan, sink: Callable[[Event], None] | None = None) -> Report:
    """Run one seed, and return the report. ``sink`` is called with every event of the trace."""
    world = World(seed, sink)
    random = world.random_for("knobs")
    knobs = draw_knobs(random, (0.0,), (4096,), (1000, ROWS_CHUNK_BYTES))
    small = {
        "counted_keys": 1,
        "quota_reserve_bytes": 500,
        "cache_margin_bytes": 2 * KIB,
        "usage_sizes_max": 8,
        "evicted_keys": 2,
    }
    drawn = {name: one_of(random, (value, getattr(knobs.member, name))) for name, value in small.items()}
    return execute_run(plan.name, partial(QuotasRun, world, plan, knobs.changed(**drawn)))


class QuotasRun(ClusterRun):
    """One run with quotas."""

    def __init__(self, world: World, plan: QuotasPlan, knobs: Knobs, path: str) -> None:
        self._random = random = world.random_for("shape")
        self._groups = dict.fromkeys(range(100, 100 + one_of(random, (2, 2, 3))), 3)
        cores = draw_consensus(world.random_for("consensus"), plan.consensus, (CONTROLLERS, *self._groups))
        log_bytes_max = one_of(random, (10_000, 50_000, MIB))
        super().__init__(world, path, ClusterOptions(1, self._groups, SHARDS, log_bytes_max, knobs, consensus=cores))
        cluster = self._cluster
        self._nemesis = Nemesis(world, cluster, _FAULTS)
        cluster.checker.on_elected = self._nemesis.on_elected
        self._recovery = RecoveryPhase(world, cluster, self._groups, CallHistory(), self.recorded_violations)
        self._admin, self._clerk = cluster.controller_clerk("operator"), cluster.clerk("operator's clerk")
        contexts = (client_context(world, cluster, f"client{n}")._replace(timeout=TIMEOUT_SECONDS) for n in count())
        self._greedy = [GreedyClient(next(contexts)) for _ in range(3)]
        self._clients: list[Actor] = [*self._greedy, Neighbour(next(contexts))]

    def execute(self) -> None:
        world, cluster, recovery = self.world, self._cluster, self._recovery
        world.trace.record_notable(RUN, "begins", groups=len(self._groups))
        recovery.form_cluster()
        self._set_quotas(QUOTAS)
        self._check_meters()
        mover = CheckedControllerClerk(cluster, "mover"), cluster.addresses, SHARDS, world.clock, self._random
        administrators = [
            QuotaChanger(cluster, "quota changer"),
            Administrator(*mover, (0.5, 3.0), 10.0, range(SHARDS)),
        ]
        for actor in (*self._clients, *administrators):
            actor.start()
        world.run_for(1.0)
        world.trace.record_notable(RUN, "faults begin")
        self._nemesis.start()
        world.run_for(FAULT_SECONDS)
        world.trace.record_notable(RUN, "faults end")
        self._nemesis.calm()
        recovery.wait_for_calls(administrators)
        recovery.join_all_groups()
        recovery.wait_for_calls(self._clients)
        for phase in (self._check_usage, self._restore_backup, self._check_usage, self._flood_during_outage):
            if not any(self.violations()):
                phase()

    def violations(self) -> Iterator[Violation]:
        yield from super().violations()
        yield from (Violation(QUOTAS_ENFORCED, text) for client in self._clients for text in client.violations)

    def void(self) -> str:
        return "" if any(client.successes for client in self._greedy) else "no call of a greedy client has succeeded"

    def figures(self) -> Mapping[str, float]:
        rejected = sum([client.rejections for client in self._greedy])
        return {
            "calls": rejected + sum([client.successes for client in self._greedy]),
            "rejected": rejected,
            "evicted": self._cluster.checker.migrations.model.evictions,
            "faults": self._nemesis.faults,
            "events": self.world.events,
            "seconds": round(self.world.clock.seconds(), 1),
        }

    # ── phases ─────────────────────────────────────────────────────────────────────────────────────

    def _check_meters(self) -> None:
        """Compare every member's counts with its keys, now and periodically."""
        for name in [name for gid in self._groups for name in self._cluster.groups[gid] if name in self._cluster.alive]:
            for text in wrong_meters(self._cluster.machine(name)):
                self.recorded_violations.append(Violation(QUOTA_ACCOUNTING, f"{name} {text}"))
                return
        self.world.clock.callLater(METER_CHECK_SECONDS, self._check_meters)

    def _check_usage(self) -> None:
        self._recovery.check_equal(self._recovery.all_members())
        if not self.world.run_until(lambda: not any(self._wrong_figures()), QUIET_SECONDS, quota_watch.TICK_SECONDS):
            self.recorded_violations += self._wrong_figures()

    def _wrong_figures(self) -> Iterator[Violation]:
        """Compare what each leader reports with the stored keys."""
        quotas = self._cluster.machine(self._cluster.groups[CONTROLLERS][0]).users.quotas
        leaders = [self._cluster.leader(gid) for gid in self._groups]
        if None in leaders:
            yield Violation(QUOTA_ACCOUNTING, "a group has no leader")
            return
        items = [item for name in leaders for item in self._items_of(str(name))]
        used, evictable = usage_of(items, quotas), Counter[str]()
        for key, _ in items:
            if (quota := quota_of(key, quotas)) and not key.startswith(("queue/", "lock/")) and "\uffff" not in key:
                evictable[quota.name] += 1
        for name in [str(name) for name in leaders if self._cluster.machine(str(name)).serving]:
            figures = self._cluster.running(name).member.status().quotas
            if (known := {each.name: each.used for each in figures}) != {q.name: used[q.name] for q in quotas}:
                yield Violation(QUOTA_ACCOUNTING, f"{name} reports {known}, and the keys use {dict(used)}")
            for each in figures:
                is_over = used[each.name] >= each.memory
                if each.exhausted != is_over and not (each.evict and is_over):
                    yield Violation(QUOTAS_ENFORCED, f"{name} reports {each}")
                if each.evict and used[each.name] > each.memory and evictable[each.name]:
                    yield Violation(QUOTAS_ENFORCED, f"{name} reports {each}, and {evictable} keys could be evicted")

    def _restore_backup(self) -> None:
        """Take a backup, lose most keys and all quotas, and restore both."""
        clerk, admin, controllers = self._clerk, self._admin, self._cluster.endpoints(CONTROLLERS)
        self.world.trace.record_notable(RUN, "a backup is restored")

        async def work() -> None:
            quotas = (await admin.users()).quotas
            async with taking_backup(clerk, controllers, self._path, RECOVERY_SECONDS) as archive:
                for quota in quotas:
                    await admin.set_quota(quota.name, quota.prefixes, memory=MIB)
                await clerk.delete_prefix("shop/")
                await clerk.router.pause(2 * quota_watch.TICK_SECONDS)
                newest, steps = await admin.query(), (lambda _: None, partial(succeed, None))
                await restore(clerk, newest, archive, "overwrite", RECOVERY_SECONDS, *steps)
                await restore_quotas(admin, archive.read_quotas(), True, RECOVERY_SECONDS)
            if (restored := (await admin.users()).quotas) != quotas:
                self.recorded_violations.append(Violation(QUOTA_ACCOUNTING, f"{quotas} are restored as {restored}"))

        self._finish(work())

    def _flood_during_outage(self) -> None:
        """Fill half of a quota in one group, and flood the others while that group and the controllers are down."""
        cluster, world = self._cluster, self.world
        self._set_quotas([FLOODED])
        owners = cluster.newest_configuration().shards
        down = one_of(self._random, sorted({*owners}))
        if not (others := sorted({*owners} - {down})):
            return
        keys = (f"{FLOODED.prefixes[0]}{number:05}" for number in count())
        size = usage_of([(next(keys), FLOOD_VALUE)], [FLOODED]).total()

        async def write(gids: Sequence[int], bytes_max: int) -> int:
            written = 0
            with suppress(QuotaExceeded):
                while written < bytes_max:
                    if owners[shard_of_key(key := next(keys), SHARDS)] in gids:
                        await self._clerk.put(key, FLOOD_VALUE, timeout=RECOVERY_SECONDS)
                        written += size
            return written

        used = self._finish(write(others, 1)) + self._finish(write([down], FLOODED.memory // 2))
        self._finish(self._clerk.count())  # the Clerk learns all routes
        world.run_for(2 * quota_watch.SAVE_SECONDS + SHARDS * quota_watch.TICK_SECONDS / 2)
        world.trace.record_notable(RUN, "the controllers and a group go down", gid=down)
        for name in (*cluster.groups[CONTROLLERS], *cluster.groups[down]):
            cluster.kill(name)
        for name in [name for gid in others for name in cluster.groups[gid]]:
            cluster.kill(name)
            # Without the controllers, a server can rejoin only a group that has a leader.
            assert world.run_until(lambda: all(map(cluster.leader, others)), RECOVERY_SECONDS)
            cluster.restart(name)
            assert world.run_until(partial(self._has_rejoined, name), RECOVERY_SECONDS), f"{name} has not rejoined"
        used += self._finish(write(others, 2 * FLOODED.memory))
        if not FLOODED.memory <= used <= FLOODED.memory + OVERSHOOT_BYTES_MAX:
            text = f"without group {down}, writes are rejected at {used} bytes, and the limit is {FLOODED.memory}"
            self.recorded_violations.append(Violation(QUOTAS_ENFORCED, text))

    # ── helpers ────────────────────────────────────────────────────────────────────────────────────

    def _has_rejoined(self, name: str) -> bool:
        return (replica := self._cluster.replica(name)) is not None and bool(replica.soft_state.leader)

    def _items_of(self, name: str) -> list[tuple[str, str | bytes]]:
        return [item for copy in self._cluster.machine(name).served_copies for item in stored_items(copy)]

    def _set_quotas(self, quotas: Sequence[Quota]) -> None:
        self.world.run_for(1.0)  # new groups raise their feature level, and report it
        self._finish(restore_quotas(self._admin, quotas, True, RECOVERY_SECONDS))

    def _finish(self, work: Any) -> Any:
        """Run until some work has ended, and return its result. An error of the work ends the run."""
        results: list[Any] = []
        ensureDeferred(work).addBoth(results.append)
        assert self.world.run_until(lambda: bool(results), 2 * RECOVERY_SECONDS), "the work has not ended"
        if isinstance(results[0], Failure):
            results[0].raiseException()
        return results[0]
