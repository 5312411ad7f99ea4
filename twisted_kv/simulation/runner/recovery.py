"""Checks that a cluster recovers after faults, within a time limit.

All members recover, or a majority of each group and of the controllers, while the others stay down or isolated. Each of
these steps must take at most ``RECOVERY_SECONDS`` of virtual time, the third one ``SETTLE_SECONDS``:

1. All calls of the clients return.
2. An administrator can join all groups.
3. Each group and the controllers have a leader, and their members have applied the same index. All groups use the
   newest configuration, and no shard is moving. Keys that expire are deleted, and watchers have received all changes.
4. All keys ever used can be read, and all shards scanned. A scan counts as a read of each key.
5. The members of each group have equal digests.

Each group may have at most one election later than ``GRACE_SECONDS`` after the end of the faults or the last restart.
By then, old messages have arrived and all running election timers have ended; one more election may follow when a
member with a newer term returns. The first election after a change of the voters is not counted. After that, leaders
must stay, and an idle cluster must send few messages.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

from twisted.internet.defer import ensureDeferred
from twisted.python.failure import Failure

from twisted_kv.common.constants import CONFIGURATION_POLL_SECONDS, ELECTION_TICKS, MIB, TICK_SECONDS
from twisted_kv.errors import KVError
from twisted_kv.simulation.checkers.checkers import (
    CALLS_RETURN,
    EQUAL_DIGESTS,
    KEYS_EXPIRE,
    LITTLE_IDLE_TRAFFIC,
    ONE_ELECTION,
    READABLE,
    SCAN_RESULTS,
    SETTLES,
    WATCHES,
    Violation,
)
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.checkers.independent_rules import shard_of_key
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster
from twisted_kv.simulation.workloads.administrators import CheckedControllerClerk
from twisted_kv.simulation.workloads.coordination import WatchingClient
from twisted_kv.simulation.workloads.cross_shard import PREFIX as CROSS_SHARD_PREFIX
from twisted_kv.simulation.workloads.fenced_writes import PREFIX as FENCED_PREFIX
from twisted_kv.simulation.workloads.keys import BULK_PREFIX
from twisted_kv.simulation.workloads.queues import PREFIX as QUEUE_PREFIX
from twisted_kv.simulation.workloads.queues import QueueClient
from twisted_kv.simulation.workloads.topics import PREFIX as TOPIC_PREFIX
from twisted_kv.simulation.workloads.topics import TopicClient
from twisted_kv.simulation.world.world import World, one_of, shuffled
from twisted_kv.transport.protocol import PEER_STEP

FORM_SECONDS: Final = 30.0
"""New groups must elect leaders and apply the first configuration within this virtual time."""
RECOVERY_SECONDS: Final = 60.0
SETTLE_SECONDS: Final = 20.0
"""The time limit for settling, which usually takes under 5 s. A higher limit would hide very slow shard copies."""
CONFIGURATION_SECONDS: Final = 1.0
"""The extra settling time for each configuration that a group has yet to apply.

Administrators may have made more than fifty, and each can move shards in very small chunks.
"""
HISTORY_BYTES_PER_SECOND: Final = 2 * MIB
"""The assumed rate for moving shard histories, which each configuration can move and large values can fill."""
SETTLED_CHECK_SECONDS: Final = 0.01
"""How often to check whether all work is finished. Checking more often would take a tenth of a run's time."""
IDLE_SECONDS: Final = 3.0
IDLE_CHECKS_MAX: Final = 5
"""The number of attempts to observe an idle cluster. Together they last longer than a server's clean stop."""
GRACE_SECONDS: Final = 2 * ELECTION_TICKS * TICK_SECONDS
"""The longest election timeout of a member with a correct clock."""
SCAN_BYTES: Final = (1, 200, 1 << 16)
"""The size limits for one chunk of a scan, chosen so that it holds one key, some keys, or all of them."""
STEPS_PER_MEMBER_MAX: Final = 25
"""The maximum number of consensus messages per member and second in an idle cluster."""


class RecoveryTimeout(AssertionError):
    """A step of the recovery took too long, so the run ends."""

    def __init__(self, checker: str, text: str) -> None:
        super().__init__(text)
        self.violation = Violation(checker, text)


class RecoveryPhase:
    """Checks the recovery of a cluster whose faults have ended.

    Args:
        groups: gids of the groups to join.
        violations: receives violations after which the run can continue.
        drift: the clocks of members run slower or faster by up to this fraction.
        settle_seconds: virtual time in which all work must be finished, and CONFIGURATION_SECONDS in addition.

    Attributes:
        final_values: the last value read of every key.
    """

    def __init__(
        self,
        world: World,
        cluster: Cluster,
        groups: Collection[int],
        history: CallHistory,
        violations: list[Violation],
        drift: float = 0.0,
        settle_seconds: float = SETTLE_SECONDS,
    ) -> None:
        self.final_values: dict[str, str | None] = {}
        self._world = world
        self._cluster = cluster
        self._groups = groups
        self._history = history
        self._violations = violations
        self._settle_seconds = settle_seconds
        self._grace_seconds = GRACE_SECONDS / (1 - drift)
        self._steps_per_second_max = STEPS_PER_MEMBER_MAX * (1 + drift)
        self._random = world.random_for("recovery")
        self._started_at = 0.0

    def all_members(self) -> Mapping[int, Sequence[str]]:
        """Return the names of each group's members by gid, including the controllers but not rival groups."""
        return {gid: names for gid, names in self._cluster.groups.items() if gid >= 0}

    def form_cluster(self, without: int | None = None) -> None:
        """Join the groups of a new cluster, and wait until it serves."""
        self.join_all_groups(without)
        self._wait_until_settled(self.all_members(), "at the beginning")

    def isolate_minorities(self, clients: Sequence[str]) -> Mapping[int, Sequence[str]]:
        """Keep a majority of each group connected, and kill or isolate its other members.

        Args:
            clients: names of hosts that the other members cannot reach either.

        Returns:
            gid → connected members. Wiped members do not vote, so they are not part of a majority. A group of two, or
                one with spares, loses one server if it can survive that.
        """
        healed: dict[int, Sequence[str]] = {}
        rest: list[str] = []
        for gid, members in self.all_members().items():
            candidates = [name for name in members if name not in self._cluster.checker.wiped]
            chosen = shuffled(self._random, candidates)[: len(members) // 2 + 1]
            if gid in self._cluster.self_changing:
                chosen = shuffled(self._random, members)[self._cluster.survives_loss(gid) :]
            healed[gid] = [name for name in members if name in chosen]
            rest += [name for name in members if name not in chosen]
        self._cluster.hub.partition(rest, [*clients, *(name for names in healed.values() for name in names)])
        for name in rest:
            is_killed = self._random.random() < 0.5
            self._world.trace.record_notable(name, "stays down" if is_killed else "stays isolated")
            if is_killed and name in self._cluster.alive:
                self._cluster.kill(name)
        return healed

    def check_recovery(
        self, actors: Sequence[Any], healed: Mapping[int, Sequence[str]], watchers: Sequence[WatchingClient] = ()
    ) -> None:
        """Check all steps of the recovery for these members, and the number of elections.

        Raises:
            RecoveryTimeout: a step took too long.
        """
        self._started_at = self._world.clock.seconds()
        # Create the Clerk only now, because all controllers may have been replaced since the run began.
        self._auditor = self._cluster.clerk("auditor")
        self.wait_for_calls(actors)
        self.join_all_groups()
        self._wait_until_settled(healed, "after the faults")
        if any(isinstance(actor, QueueClient | TopicClient) for actor in actors):
            self._delete_lasting_keys()
        self._wait_until(lambda: not self._expiring_groups(healed), KEYS_EXPIRE, "keys have not expired")
        self._wait_for_changes(watchers)
        self._read_all_keys()
        self._scan_all_shards()
        self.check_equal(healed)
        self._check_elections(healed)

    def check_equal(self, healed: Mapping[int, Sequence[str]]) -> None:
        """Wait until these members have finished all work, and compare their digests."""
        self._wait_until_settled(healed, "after the last reads")
        self._compare_digests(healed)

    def wait_for_calls(self, actors: Sequence[Any]) -> None:
        """Stop the clients, and wait until their calls have returned."""
        for actor in actors:
            actor.stop()
        self._wait_until(lambda: all(actor.idle for actor in actors), CALLS_RETURN, "calls have not returned")

    def _wait_for_changes(self, watchers: Sequence[WatchingClient]) -> None:
        """Wait until the watchers have received all changes."""
        for watcher in watchers:
            watcher.finish()
        if not self._world.run_until(lambda: all(watcher.is_complete for watcher in watchers), RECOVERY_SECONDS):
            missing = "; ".join([watcher.missing for watcher in watchers if not watcher.is_complete])
            raise RecoveryTimeout(WATCHES, f"after {RECOVERY_SECONDS} s, a watch has not returned {missing}")

    def join_all_groups(self, without: int | None = None) -> None:
        """Join all groups, so that all data is served."""
        living = [gid for gid in self._groups if gid in self._cluster.groups and gid != without]
        result: list[Any] = []
        admin = CheckedControllerClerk(self._cluster, f"admin at {self._world.clock.seconds():.0f} s")

        async def join() -> None:
            joined = (await admin.query(-1, timeout=FORM_SECONDS)).groups
            missing = {gid: self._cluster.endpoints(gid) for gid in living if gid not in joined}
            if missing:
                await admin.join(missing, timeout=FORM_SECONDS)
            for gid, endpoints in {**joined, **missing}.items():
                if self._cluster.endpoints(gid) != endpoints:  # a server was replaced while a join was on its way
                    await admin.readdress(gid, self._cluster.endpoints(gid), timeout=FORM_SECONDS)

        def attempt() -> str:
            ensureDeferred(join()).addBoth(result.append)
            self._wait_until(lambda: result, CALLS_RETURN, "groups cannot be joined")
            return "" if (failure := result.pop()) is None else failure.getErrorMessage()

        error = attempt()
        if "its memory can hold" in error:  # the controllers still report a limit that ended with the faults
            self._world.run_for(3 * CONFIGURATION_POLL_SECONDS)
            error = attempt()
        if error:
            raise RecoveryTimeout(SETTLES, f"groups cannot be joined: {error}")

    def check_idle(self) -> None:
        """Check that an idle cluster keeps its leaders and sends few messages.

        A rival that was asked to stop during the faults may still be stopping. The check begins again after any
        restart of a server.
        """
        for _ in range(IDLE_CHECKS_MAX):
            begun = self._world.clock.seconds()
            terms = self._terms()
            steps = self._cluster.hub.traffic.attempts[PEER_STEP]
            self._world.run_for(IDLE_SECONDS)
            changed = self._terms()
            messages = self._cluster.hub.traffic.attempts[PEER_STEP] - steps
            if changed != terms:
                self._world.run_for(IDLE_SECONDS)
            if not self._cluster.dead and max(self._cluster.checker.boots.values()) <= begun:
                break
        if changed != terms:
            self._add_violation(ONE_ELECTION, f"leaders changed in an idle cluster: from {terms} to {changed}")
        # Rivals send messages to each other too.
        members = sum(map(len, self._cluster.groups.values()))
        rate = messages / IDLE_SECONDS / members
        if rate > self._steps_per_second_max:
            self._add_violation(LITTLE_IDLE_TRAFFIC, f"an idle cluster sends {rate:.0f} messages per member and second")

    # ── steps of the recovery ──────────────────────────────────────────────────────────────────────

    def _wait_until_settled(self, healed: Mapping[int, Sequence[str]], when: str) -> None:
        each_seconds = CONFIGURATION_SECONDS + self._cluster.history_bytes(healed) // HISTORY_BYTES_PER_SECOND
        seconds = self._settle_seconds + each_seconds * self._cluster.configurations_left(healed)
        if not self._world.run_until(lambda: not self._cluster.unfinished_work(healed), seconds, SETTLED_CHECK_SECONDS):
            unfinished = self._cluster.unfinished_work(healed)
            raise RecoveryTimeout(SETTLES, f"{when}, {seconds} s later: {unfinished}")

    def _expiring_groups(self, healed: Mapping[int, Sequence[str]]) -> Sequence[int]:
        """Return the groups that serve keys which expire."""
        machines = {gid: self._cluster.machine(names[0]) for gid, names in healed.items() if gid != CONTROLLERS}
        return [gid for gid, machine in machines.items() if machine.next_deadline() is not None]

    def _delete_lasting_keys(self) -> None:
        """Delete the ID keys of jobs and the events of topics, which would expire only after days."""

        async def delete() -> None:
            keys = [key async for key in self._auditor.keys(QUEUE_PREFIX, timeout=RECOVERY_SECONDS) if "}/id" in key]
            await self._auditor.delete_many([key for key in keys if "}/idle/" not in key], timeout=RECOVERY_SECONDS)
            await self._auditor.delete_prefix(TOPIC_PREFIX, timeout=RECOVERY_SECONDS)

        failures: list[Failure] = []
        deleting = ensureDeferred(delete()).addErrback(failures.append)
        self._wait_until(lambda: deleting.called, CALLS_RETURN, "the IDs of jobs have not been deleted")
        for failure in failures:
            self._add_violation(READABLE, f"the IDs of jobs cannot be deleted: {failure.getErrorMessage()}")

    def _read_all_keys(self) -> None:
        """Read every key that was ever used, and record it in the history."""
        reading = {key: self._read(key) for key in sorted(self._history.by_key())}
        self._wait_until(
            lambda: all(deferred.called for deferred in reading.values()),
            CALLS_RETURN,
            "the last reads have not returned",
        )

    def _read(self, key: str) -> Any:
        call = self._history.begin("auditor", "get", key, None, self._world.clock.seconds())

        def on_result(value: str | None) -> None:
            self._history.succeeded(call, value)
            self.final_values[key] = value

        def on_failure(failure: Any) -> None:
            self._history.failed(call)
            self._add_violation(READABLE, f"{key} cannot be read: {failure.getErrorMessage()}")

        return self._auditor.get(key, None, timeout=RECOVERY_SECONDS).addCallbacks(on_result, on_failure)

    def _scan_all_shards(self) -> None:
        """Scan all shards, and record the result for each key as a read."""
        shards = len(self._cluster.newest_configuration().shards)
        keys_of: list[list[str]] = [[] for _ in range(shards)]
        for key in sorted(self._history.by_key()):
            keys_of[shard_of_key(key, shards)].append(key)
        scanning = [ensureDeferred(self._scan(shard, keys)) for shard, keys in enumerate(keys_of)]
        failures: list[Any] = []
        for scan in scanning:
            scan.addErrback(failures.append)
        self._wait_until(
            lambda: all(scan.called for scan in scanning), CALLS_RETURN, "the last scans have not returned"
        )
        for failure in failures:
            self._add_violation(READABLE, f"a shard cannot be scanned: {failure.getErrorMessage()}")

    async def _scan(self, shard: int, keys: Sequence[str]) -> None:
        at = self._world.clock.seconds()
        calls = {key: self._history.begin("auditor/scan", "get", key, None, at) for key in keys}
        values: dict[str, Any] = {}
        after: str | None = None
        bytes_max = one_of(self._random, SCAN_BYTES)
        try:
            while True:
                chunk = await self._auditor.scan(shard, after, bytes_max, timeout=RECOVERY_SECONDS)
                order = [*([] if after is None else [after]), *chunk.keys]
                if order != sorted(set(order)) or any(
                    key not in calls
                    and not key.startswith((CROSS_SHARD_PREFIX, BULK_PREFIX, QUEUE_PREFIX, FENCED_PREFIX, TOPIC_PREFIX))
                    for key in chunk.keys
                ):
                    self._add_violation(
                        SCAN_RESULTS,
                        f"a scan of shard {shard} after {after!r} returns {chunk.keys}; possible are {keys}",
                    )
                values.update(zip(chunk.keys, chunk.values, strict=True))
                if chunk.last:
                    break
                if not chunk.keys:
                    self._add_violation(
                        SCAN_RESULTS,
                        f"a scan of shard {shard} after {after!r} returns no keys, although it is not complete",
                    )
                    break
                after = chunk.keys[-1]
        except KVError:
            for call in calls.values():
                self._history.failed(call)
            raise
        for key, call in calls.items():
            self._history.succeeded(call, values.get(key))

    def _compare_digests(self, healed: Mapping[int, Sequence[str]]) -> None:
        """Compare the digests of replicas. All have applied the same index."""
        for gid, names in healed.items():
            machines = [self._cluster.machine(name) for name in names]
            for _ in range(2):  # computing one digest may change what all digests include (``digest_of``)
                digests = dict(zip(names, map(self._cluster.checker.digest_of, machines), strict=True))
            if gid == CONTROLLERS:
                for name in names:
                    self._cluster.checker.configurations.check_history(self._cluster.machine(name), name)
            if len(set(digests.values())) > 1:
                self._add_violation(EQUAL_DIGESTS, f"members of group {gid} have different digests: {digests}")

    def _check_elections(self, healed: Mapping[int, Sequence[str]]) -> None:
        watch = self._cluster.checker
        # A leader learns of a member with a newer term only from the answer to its next message.
        self._world.run_for(self._started_at + self._grace_seconds - self._world.clock.seconds())
        for gid, names in healed.items():
            grace_until = max(self._started_at, *(watch.boots.get(name, 0.0) for name in names)) + self._grace_seconds
            times = [f"{at:.3f}" for at, elected in watch.elections if elected == gid and at > grace_until]
            if len(times) > 1:
                self._add_violation(
                    ONE_ELECTION,
                    f"group {gid} had elections at {', '.join(times)} s, with grace until {grace_until:.3f} s",
                )

    # ── helpers ────────────────────────────────────────────────────────────────────────────────────

    def _terms(self) -> Mapping[int, tuple[str | None, int]]:
        terms = {}
        for gid in self.all_members():
            name = self._cluster.leader(gid)
            replica = self._cluster.replica(name) if name is not None else None
            terms[gid] = (name, replica.soft_state.term if replica is not None else 0)
        return terms

    def _wait_until(self, predicate: Callable[[], Any], checker: str, problem: str) -> None:
        if not self._world.run_until(lambda: bool(predicate()), RECOVERY_SECONDS):
            calls = "; ".join(str(call) for call in self._history.open[:5])
            unfinished = self._cluster.unfinished_work(self.all_members())
            raise RecoveryTimeout(checker, f"{problem} after {RECOVERY_SECONDS} s: {calls} {unfinished}")

    def _add_violation(self, checker: str, text: str) -> None:
        self._violations.append(Violation(checker, text))
