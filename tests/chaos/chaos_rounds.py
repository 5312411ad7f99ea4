"""Rounds of a chaos test: load, faults, recovery, checks.

A round with too little load before or after the faults is void and does not count as passed. A cluster is used for
several rounds, then replaced, so that each server can lose its disk again. The only time limit is a generous one for
the recovery.
"""

import os
import shutil
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from random import Random
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, DeferredList, ensureDeferred
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread
from twisted.logger import globalLogPublisher

from tests.chaos.chaos_checks import LogChecker, check_history
from tests.chaos.chaos_clients import ClientPool, Load
from tests.chaos.chaos_nemesis import Nemesis, select_faults
from tests.chaos.chaos_servers import Fleet, compile_shim, new_directory
from tests.chaos.chaos_status import StatusPoller
from twisted_kv import KVError
from twisted_kv.simulation.checkers.history import CallHistory

RECOVERY_SECONDS_MAX: Final = 240.0
"""Limit for the recovery after the last fault; only a cluster that is stuck takes so long, even on a slow machine."""
RECOVERED_RATE_SHARE_MIN: Final = 0.1
"""Share of the rate before the faults."""
POLL_SECONDS: Final = 0.3
STEP_SECONDS: Final = 20.0


class Settings(msgspec.Struct, frozen=True):
    """Options of a chaos test.

    Attributes:
        seed: of all random numbers.
        groups: number of groups.
        warmup_seconds, fault_seconds, quiet_seconds: seconds of load before, during and after the faults.
        rounds_per_cluster: rounds before a new cluster is started.
        faults: families or names in FAULTS; none: all.
        plant: a name in child/seeded_bugs.py.
        mounts: whether small disks can be mounted.
        rate_min: successful calls per second before the faults, below which a round is void.
        churn: whether groups join and leave, and shards move.
        consensus: as for ``Fleet``.
    """

    seed: int
    groups: int = 3
    warmup_seconds: float = 5.0
    fault_seconds: float = 40.0
    quiet_seconds: float = 5.0
    rounds_per_cluster: int = 10
    faults: tuple[str, ...] = ()
    plant: str | None = None
    mounts: bool = False
    rate_min: float = 20.0
    churn: bool = True
    consensus: str = "raft"


class Round(msgspec.Struct):
    """The result of a round.

    Attributes:
        cluster, number: number of the cluster of this seed, and of its round, both from 1.
        seconds: total duration.
        calls: checked calls; those that certainly failed are not in the history.
        rates: successful calls per second before and after the faults.
        worst_gap_seconds: longest time without a successful call during the faults.
        elections: terms with a leader, of all groups.
        void: why the round does not count, or "".
        evidence: directory with logs and history, kept after a violation.
    """

    seed: int
    cluster: int
    number: int
    seconds: float = 0.0
    calls: int = 0
    ok: int = 0
    failed: int = 0
    unknown: int = 0
    changes: int = 0
    elections: int = 0
    replicas_compared: int = 0
    rates: tuple[float, float] = (0.0, 0.0)
    worst_gap_seconds: float = 0.0
    faults: dict[str, int] = {}
    violations: list[str] = []
    void: str = ""
    evidence: str = ""
    plant: str | None = None

    @property
    def counts(self) -> bool:
        """Whether it counts as passed or failed."""
        return not self.void and self.plant is None

    def __str__(self) -> str:
        verdict = "VIOLATION" if self.violations else f"void: {self.void}" if self.void else "ok"
        faults = ", ".join(f"{name} {count}" for name, count in sorted(self.faults.items()))
        return (
            f"seed {self.seed} cluster {self.cluster} round {self.number}: {verdict}; {self.seconds:.0f} s, "
            f"{self.calls} calls ({self.ok} ok, {self.failed} failed, {self.unknown} unknown), "
            f"{self.rates[0]:.0f}/s before and {self.rates[1]:.0f}/s after, {self.changes} changes, "
            f"{self.elections} elections, worst gap {self.worst_gap_seconds:.1f} s; faults: {faults or 'none'}"
        )


class NotRecovered(Exception):
    """The cluster did not reach its final state after the faults had ended."""


async def rounds(reactor: Any, settings: Settings, cluster: int, log: Callable[[str], None]) -> AsyncIterator[Round]:
    """Run rounds without end. Each cluster is removed before the next one starts, and when this generator is closed.

    Args:
        cluster: number of the first cluster, from 1.
        log: called with progress messages.
    """
    while True:
        chaos_run = ChaosRun(reactor, settings, cluster, log)
        try:
            await chaos_run.start()
            for number in range(1, settings.rounds_per_cluster + 1):
                result = await chaos_run.round(number)
                yield result
                if result.violations:
                    break  # later rounds of this cluster would only repeat it
        finally:
            await chaos_run.stop()
        cluster += 1


class ChaosRun:
    """One cluster with its clients and faults."""

    def __init__(self, reactor: Any, settings: Settings, cluster: int, log: Callable[[str], None]) -> None:
        self._reactor = reactor
        self._settings = settings
        self._cluster = cluster
        self._log = log
        self._random = Random(f"{settings.seed}/{cluster}")
        self._directory = new_directory()
        self._keep = False
        self._load: Load | None = None
        self._logged: list[str] = []
        shim = compile_shim(self._directory)
        gids = tuple(100 + number for number in range(settings.groups))
        fleet_random, nemesis_random, clients_random = (Random(self._random.getrandbits(64)) for _ in range(3))
        self._fleet = Fleet(
            reactor,
            self._directory,
            fleet_random,
            gids,
            shim,
            settings.plant,
            settings.mounts,
            settings.consensus,
        )
        self._status = StatusPoller(reactor, self._fleet)
        faults = select_faults(
            settings.faults, self._fleet.can_fail_disks, settings.mounts or self._fleet.can_fail_disks
        )
        self._nemesis = Nemesis(reactor, nemesis_random, self._fleet, self._status, faults)
        self._record = LogChecker(self._fleet)
        self._client_pool = ClientPool(reactor, clients_random, self._fleet)

    async def start(self) -> None:
        """Start all servers, and join all groups.

        Raises:
            NotRecovered: it takes too long.
        """
        globalLogPublisher.addObserver(self._observe_log)
        full = "a tmpfs for one member of each group" if self._settings.mounts else "no tmpfs"
        shim = "shim for all" if self._fleet.can_fail_disks else "no shim: there is no C compiler"
        self._log(f"cluster {self._cluster} in {self._directory}; disks that fail: {full}, {shim}")
        await self._fleet.start()
        self._status.start()
        await self._settle()

    async def stop(self) -> None:
        """End all processes and connections; remove the directory unless a violation was found."""
        self._nemesis.stop()
        if self._load is not None:
            self._load.stop()
        await self._client_pool.close()
        await self._status.close()
        await self._fleet.stop()
        globalLogPublisher.removeObserver(self._observe_log)
        if not self._keep:
            shutil.rmtree(self._directory, ignore_errors=True)

    async def round(self, number: int) -> Round:
        """Run one round and return its result."""
        result = Round(self._settings.seed, self._cluster, number, plant=self._settings.plant)
        history, final = CallHistory(), dict[str, str | None]()
        started = self._reactor.seconds()
        counted, elections = Counter(self._nemesis.count), self._record.elections
        try:
            await self._run_round(result, history, final)
        except NotRecovered as error:
            result.violations.append(f"recovery: {error}")
        result.faults = dict(self._nemesis.count - counted)
        result.calls = len(history)
        result.failed, result.unknown = history.failed_count, history.unknown_count
        result.ok = result.calls - result.unknown - len(history.open)
        violations = await deferToThread(lambda: [*check_history(history, final), *self._record.violations()])
        violations += [*self._logged, *sorted(self._status.violations_seen)]
        result.violations = violations + result.violations
        self._status.violations_seen.clear()
        self._logged.clear()
        result.elections = self._record.elections - elections
        result.seconds = self._reactor.seconds() - started
        if result.violations:
            self._keep_evidence(result, history, started)
        return result

    async def _run_round(self, result: Round, history: CallHistory, final: dict[str, str | None]) -> None:
        seconds = self._reactor.seconds
        load = self._load = self._client_pool.load(f"c{result.cluster}r{result.number}", history)
        administrators = self._client_pool.administrators() if self._settings.churn else []
        load.start()
        try:
            # Connections and sessions can take long on a busy machine; they do not count.
            await self._wait_for(lambda: "" if load.warmed_up else "clients have not received their first answers")
            started = seconds()
            await self._sleep(self._settings.warmup_seconds)
            before = len(load.between(started, seconds())) / (seconds() - started)
            faults_begin = seconds()
            self._nemesis.start()
            for administrator in administrators:
                administrator.start()
            await self._sleep(self._settings.fault_seconds)
            result.worst_gap_seconds = load.worst_gap(faults_begin, seconds())
        finally:
            for administrator in administrators:
                administrator.stop()
            self._nemesis.end_faults()
        await self._wait_for(
            lambda: "" if all(each.idle for each in administrators) else "configuration changes have not returned"
        )
        result.changes = sum(administrator.changes for administrator in administrators)
        await self._settle()
        healthy_since = seconds()
        await self._sleep(self._settings.quiet_seconds)
        after = len(load.between(healthy_since, seconds())) / (seconds() - healthy_since)
        load.stop()
        await self._wait_for(lambda: "" if load.idle else f"calls have not returned: {history.open[:3]}")
        result.rates = (round(before, 1), round(after, 1))
        if before < self._settings.rate_min:
            result.void = f"only {before:.1f} calls per second before the faults"
        elif after < RECOVERED_RATE_SHARE_MIN * before:
            result.void = f"only {after:.1f} calls per second after the faults, {before:.1f} before the faults"
        result.violations += [f"own writes: {line}" for each in load.clients for line in each.violations[:1]]
        result.violations += [f"administrators: {line}" for each in administrators for line in each.violations]
        await self._read_everything(history, final)
        await self._settle(quiet=True)
        result.violations += [f"equal digests: {line}" for line in await deferToThread(self._compare_replicas)]
        result.replicas_compared = len(self._fleet.servers)

    def _compare_replicas(self) -> list[str]:
        try:
            return list(self._status.replica_differences())
        except Exception as error:
            return [f"files could not be read: {error!r}"]

    async def _settle(self, quiet: bool = False) -> None:
        """Wait until all servers run, all groups have joined and have a leader, and all shards have moved."""
        num: list[int | None] = [None]

        def why_not_settled() -> str:
            for server in self._fleet:
                self._fleet.spawn(server)  # a server may have been ending when the faults were cleared
            return self._status.why_not_settled(num[0], quiet) if num[0] is not None else "groups could not be joined"

        joining = ensureDeferred(self._join_all())
        joining.addCallbacks(lambda newest: num.__setitem__(0, newest), lambda failure: None)
        try:
            await self._wait_for(why_not_settled)
        finally:
            joining.cancel()

    async def _join_all(self) -> int:
        groups = {gid: self._fleet.client_endpoints(gid) for gid in self._fleet.groups if gid}
        while True:
            try:
                newest = await self._client_pool.admin.query(-1, timeout=STEP_SECONDS)
                missing = {gid: servers for gid, servers in groups.items() if gid not in newest.groups}
                if not missing:
                    return int(newest.num)
                await self._client_pool.admin.join(missing, timeout=STEP_SECONDS)
            except KVError:
                await deferLater(self._reactor, POLL_SECONDS)

    async def _read_everything(self, history: CallHistory, final: dict[str, str | None]) -> None:
        async def read(key: str) -> None:
            call = history.begin("final reader", "get", key, None, self._reactor.seconds())
            try:
                final[key] = await self._client_pool.final_reader.get(key, None, timeout=RECOVERY_SECONDS_MAX)
            except KVError as error:
                history.failed(call)
                raise NotRecovered(f"{key} cannot be read after the faults: {error}") from error
            history.succeeded(call, final[key])

        ended = await DeferredList([ensureDeferred(read(key)) for key in sorted(history.by_key())], consumeErrors=True)
        for succeeded, failure in ended:
            if not succeeded:
                failure.raiseException()

    async def _wait_for(self, problem: Callable[[], str]) -> None:
        began = self._reactor.seconds()
        while True:
            await self._status.poll()
            why = problem()
            if not why:
                return
            waited = self._reactor.seconds() - began
            if waited > STEP_SECONDS:
                # After a violation the round has failed anyway, and the cluster may never recover.
                self._logged.extend(await deferToThread(list, self._record.violations()))
                if self._logged or waited > RECOVERY_SECONDS_MAX:
                    raise NotRecovered(f"after {waited:.0f} s without faults: {why}")
            await deferLater(self._reactor, POLL_SECONDS)

    def _sleep(self, seconds: float) -> Deferred[None]:
        return deferLater(self._reactor, seconds)

    def _observe_log(self, event: dict[str, Any]) -> None:
        """Collect failures logged by the Clerks in this process; each is a bug."""
        failure = event.get("log_failure")
        if failure is not None:
            self._logged.append(f"logged: by a Clerk: {failure.getTraceback()}")

    def _keep_evidence(self, result: Round, history: CallHistory, started: float) -> None:
        self._keep = True
        result.evidence = str(self._directory)
        with open(self._directory / "history.txt", "w") as file:
            for key, calls in sorted(history.by_key().items()):
                file.write(f"{key}\n")
                file.writelines(f"  {call}\n" for call in calls)
        with open(self._directory / "events.txt", "w") as file:
            file.writelines(f"{moment:10.3f} s {line}\n" for moment, line in self._nemesis.events)
            file.write(f"round {result.number} began at {started:.3f} s\n")
            file.writelines(f"{violation}\n" for violation in result.violations)


def read_record(path: Path) -> list[Round]:
    """Return the rounds of a record file, which has one JSON object per line; none if there is no file."""
    if not path.exists():
        return []
    return [msgspec.json.decode(line, type=Round) for line in path.read_bytes().splitlines() if line]


def append_record(path: Path, result: Round) -> None:
    """Append a round to a record file, and sync it."""
    with open(path, "ab") as file:
        file.write(msgspec.json.encode(result) + b"\n")
        file.flush()
        os.fsync(file.fileno())
