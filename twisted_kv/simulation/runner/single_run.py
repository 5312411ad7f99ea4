"""Runs one seed with a whole cluster, and returns the report.

A run has three phases. First, clients make calls while the faults of the plan are injected, and nothing may be
violated. Then the faults end in one of three ways: everywhere; for a majority of each group, while the other members
stay down or isolated until later; or after a power failure of all members. Finally, the cluster must recover
(``recovery``).
"""

import gc
import os
import re
import tempfile
import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

import msgspec
from twisted.logger import LogEvent, LogLevel, formatEvent, globalLogPublisher
from twisted.python.failure import Failure

from twisted_kv.simulation.checkers.availability import CHECK_SECONDS, AvailabilityChecker
from twisted_kv.simulation.checkers.checkers import (
    CALLS_RETURN,
    DECIDED,
    HANDLER_ERRORS,
    HOSTILE_CLIENTS,
    LINEARIZABLE,
    LOGGED_FAILURES,
    NO_FAILED_CALLS,
    NO_LEAKS,
    RUN_COMPLETED,
    SERIALIZABLE,
    SERVERS_REPLACED,
    UNKNOWN_ERROR_UNKNOWN,
    Violation,
)
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.checkers.invariants import check_exactly_once
from twisted_kv.simulation.checkers.linearizability import Verdict, findings
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.simulation.checkers.serializability import repeated_or_failed_writes
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster, ClusterOptions
from twisted_kv.simulation.nemesis.nemesis import Nemesis
from twisted_kv.simulation.nemesis.plans import DISK_LOSSES, LOSING_DISKS, Plan
from twisted_kv.simulation.runner.clients import SHARDS, SHORT_RUN_SHARE, RunClients, checker_of
from twisted_kv.simulation.runner.recovery import RECOVERY_SECONDS, SETTLE_SECONDS, RecoveryPhase, RecoveryTimeout
from twisted_kv.simulation.runner.reports import CHECKER, RUN, Report, shorten_events
from twisted_kv.simulation.runner.run_parameters import Shape, draw_consensus, draw_shape
from twisted_kv.simulation.workloads.hostile_clients import HostileClient
from twisted_kv.simulation.workloads.lost_destination import LostDestination
from twisted_kv.simulation.workloads.mistakes import MISTAKES, wipe_founder
from twisted_kv.simulation.workloads.operators import GroupRecoverer, Operator, ServerReplacer
from twisted_kv.simulation.workloads.unaware_join import join_unaware
from twisted_kv.simulation.workloads.users import UserWorkload
from twisted_kv.simulation.world.disk import InjectedDiskFull, InjectedError
from twisted_kv.simulation.world.tcp_network import TcpHub
from twisted_kv.simulation.world.world import Event, World, chance

WATCH_POLL_SECONDS: Final = 2.0
"""A shorter watch poll than real servers use.

The simulated network silently loses some requests, which the production transport's connections would notice.
"""
WRITES_BEFORE_MIN: Final = 5
WRITES_DURING_MIN: Final = 10
"""A run with fewer writes than these limits, before or during the faults, proves nothing."""


def run_seed(seed: int, plan: Plan, sink: Callable[[Event], None] | None = None) -> Report:
    """Run one seed, and return the report.

    Args:
        sink: called with every event of the trace.
    """
    world = World(seed, sink)
    shape = draw_shape(world.random_for("shape"), plan)
    return execute_run(plan.name, partial(SingleRun, world, plan, shape))


def execute_run(plan: str, make_run: Callable[[str], ClusterRun]) -> Report:
    """Make a run in a temporary directory, execute it, and return the report."""
    with tempfile.TemporaryDirectory(prefix="twisted-kv-", dir=memory_directory()) as path:
        run = make_run(path)
        with _observing_logs(run), collecting_afterwards(run.handler_errors):
            try:
                run.execute()
            except RecoveryTimeout as stuck:
                run.recorded_violations.append(stuck.violation)
            except Exception:
                run.recorded_violations.append(Violation(RUN_COMPLETED, traceback.format_exc()))
            finally:
                run.close()
            digest = run.world.trace.digest()
    violations = tuple(dict.fromkeys(run.violations()))
    return Report(
        run.world.seed,
        plan,
        violations,
        tuple(shorten_events(run.notable_events(), violations)) if violations else (),
        digest,
        run.figures(),
        dict(run.world.reached),
        "" if violations else run.void(),
    )


class ClusterRun(ABC):
    """A run with one cluster: collects the violations of its invariants and the failures that it logs."""

    def __init__(self, world: World, path: str, options: ClusterOptions) -> None:
        self.world = world
        self.recorded_violations: list[Violation] = []
        self._path = path
        knobs = options.knobs.changed(watch_poll_seconds=WATCH_POLL_SECONDS)
        self._cluster = Cluster(world, path, options._replace(knobs=knobs))
        self.handler_errors = self._cluster.hub.handler_errors
        self._cluster.checker.now = world.clock.seconds
        self._cluster.checker.on_violation = self._on_violation

    @abstractmethod
    def execute(self) -> None:
        """Run all phases."""

    @abstractmethod
    def figures(self) -> Mapping[str, float]:
        """Return the run's counters, such as calls and faults, by name."""

    @abstractmethod
    def void(self) -> str:
        """Return why this run proves nothing (for example, too few writes), or "" if it is meaningful."""

    def close(self) -> None:
        """Close all files."""
        for name in self._cluster.alive:
            self._cluster.kill(name)
        self._cluster.strays.stop(*self._cluster.strays.running)

    def violations(self) -> Iterator[Violation]:
        """Yield all violations."""
        yield from self._cluster.checker.violations
        yield from self.recorded_violations
        for failure in self.handler_errors:
            if failure.check(InjectedError, InjectedDiskFull) is None:
                yield Violation(HANDLER_ERRORS, failure.getTraceback())
        yield from (Violation(UNKNOWN_ERROR_UNKNOWN, line) for line in self._cluster.hub.wrong_refusals)

    def notable_events(self) -> Sequence[Event]:
        """Return the notable events."""
        return [*self.world.trace.notable_events]

    def on_log_event(self, event: LogEvent) -> None:
        """Add a log event to the notable events. A logged failure that was not injected is a violation.

        Events of a killed process are ignored: a fault can happen in the middle of a call, which then continues to its
        end.
        """
        if self.world.clock.running in self._cluster.dead:
            return
        failure = event.get("log_failure")
        if failure is not None and gc.isenabled() and str(failure.value) == "cannot reuse already awaited coroutine":
            return  # the run has ended: see collecting_afterwards
        if event["log_level"] >= LogLevel.info and event.get("log_format"):
            facts = {} if failure is None or failure.type is None else {"failure": failure.type.__name__}
            self.world.trace.record_notable(self.world.clock.running, self._log_text(event), **facts)
        if failure is not None and event.get("event") == "call_broke":  # a handler has failed
            self.handler_errors.append(failure)
        elif failure is not None and failure.check(InjectedError, InjectedDiskFull) is None:
            violation = Violation(LOGGED_FAILURES, f"by {self.world.clock.running}: {failure.getTraceback()}")
            self.recorded_violations.append(violation)
            self._on_violation(violation)

    def _on_violation(self, violation: Violation) -> None:
        """Add the violation to the notable events."""
        self.world.trace.record_notable(CHECKER, f"reports: {violation.checker}")

    def _log_text(self, event: LogEvent) -> str:
        """Return a log event's text as one line, without paths and addresses, so that it is the same in every run."""
        line = formatEvent(event).replace(self._path, "…").partition("\n")[0]
        return re.sub(r"0x[0-9a-f]+", "0x…", line)


class SingleRun(ClusterRun):
    """One run: the cluster, its clients, the nemesis, and the violations."""

    def __init__(self, world: World, plan: Plan, shape: Shape, path: str) -> None:
        self._plan = plan
        self._shape = shape
        self._history = CallHistory(world.trace.record)
        self._consensus = draw_consensus(world.random_for("consensus"), plan.consensus, (CONTROLLERS, *shape.groups))
        super().__init__(
            world,
            path,
            ClusterOptions(
                shape.controllers,
                shape.groups,
                SHARDS,
                shape.log_bytes_max,
                shape.knobs,
                shape.one_process,
                shape.rivals,
                shape.wire,
                self._consensus,
                shape.spares,
                limits_memory="full_memory" in plan.faults,
            ),
        )
        if shape.mistake in LOSING_DISKS:
            faults = {name: weight for name, weight in plan.faults.items() if name not in DISK_LOSSES}
            plan = msgspec.structs.replace(plan, faults=faults)
        self._nemesis = Nemesis(world, self._cluster, plan)
        self._cluster.checker.on_elected = self._nemesis.on_elected
        self._users = UserWorkload(world, self._cluster, SHARDS, self.recorded_violations) if plan.shape.users else None
        self._clients = RunClients(world, self._cluster, plan, shape, self._history, self._users)
        self._operators: list[Operator] = [ServerReplacer(world, self._cluster)] if shape.replacements else []
        if shape.recoveries:
            self._operators.append(GroupRecoverer(world, self._cluster, self._history, shape.old_directories))
        if shape.mistake:
            self._operators.append(MISTAKES[shape.mistake](world, self._cluster, self._history))
        if shape.wipes_founder:
            wipe_founder(world, self._cluster)
        self._loss = (
            LostDestination(world, self._cluster, self._history, shape.lost_phase) if shape.lost_phase else None
        )
        self._late_events: list[Event] = []
        self._hostile_clients = list(self._make_hostile_clients())
        watch = self._cluster.checker
        self._availability = AvailabilityChecker(self._cluster, watch.wiped, watch.add_violation, 1 - shape.knobs.drift)
        # A recovered group gives up a lost shard only after a minute.
        settle_seconds = RECOVERY_SECONDS if shape.recoveries else SETTLE_SECONDS
        self._recovery = RecoveryPhase(
            world,
            self._cluster,
            shape.groups,
            self._history,
            self.recorded_violations,
            shape.knobs.drift,
            settle_seconds,
        )
        self._writes_before = 0
        self._writes_during = 0

    def execute(self) -> None:
        """Run all phases.

        Raises:
            RecoveryTimeout: the cluster did not recover in time.
        """
        self.world.trace.record_notable(RUN, "begins", plan=self._plan.name, shape=self._shape)
        if self._plan.consensus != RAFT.name:
            self.world.trace.record_notable(RUN, "uses cores", cores=self._consensus)
        if chance(self.world.random_for("kind of join"), self._plan.shape.unaware_join):
            join_unaware(self.world, self._cluster)
        self._recovery.form_cluster(without=None if self._loss is None else self._loss.gid)
        if self._users is not None:
            self._users.permit_everything()
        if not self._shape.wire and not self._operators:
            # Simulated TCP connections take time to be restored; a group without a leader meanwhile is no violation.
            self._check_availability()
        self._run_with_faults()
        if self._plan.has_no_faults:
            # All calls made without faults must succeed, so they must return before the faults of the ending.
            self._finish_calls()
        self._end_faults()
        if self._users is not None:
            self._users.check_permissions(RECOVERY_SECONDS)
        if not self._shape.is_short or chance(self.world.random_for("idle time"), SHORT_RUN_SHARE):
            self._recovery.check_idle()
        if self._shape.wire:
            self.world.trace.record_notable(RUN, "all members stop")
            if not self._cluster.close():
                self.recorded_violations.append(Violation(NO_LEAKS, "some members have not stopped in time"))
            self.recorded_violations += [Violation(NO_LEAKS, line) for line in self._cluster.hub.leaks]

    def violations(self) -> Iterator[Violation]:
        """Yield all violations."""
        yield from super().violations()
        for operator in self._operators:
            yield from (Violation(SERVERS_REPLACED, line) for line in operator.violations)
        for hostile in self._hostile_clients:
            yield from (Violation(HOSTILE_CLIENTS, line) for line in hostile.violations)
        for actor in self._clients.all:
            yield from (Violation(checker_of(actor), line) for line in actor.violations)
        for clerks in self._clients.clerks:
            yield from (Violation(CALLS_RETURN, line) for line in clerks.violations)
        for finding in findings(self._history):
            checker = DECIDED if finding.verdict is Verdict.UNDECIDED else LINEARIZABLE
            if finding.at is not None:
                self._late_events.append(Event(finding.at, CHECKER, f"event of a violation: {checker}", ()))
            yield Violation(checker, f"{finding.key}: {finding.reason}")
        yield from check_exactly_once(self._history, self._recovery.final_values)
        model = self._cluster.checker.migrations.model
        if model.rolled_back:  # lost entries can leave half a transaction
            yield from (Violation(SERIALIZABLE, text) for text in repeated_or_failed_writes(self._clients.transactions))
        elif not model.has_forgotten:
            yield from (Violation(SERIALIZABLE, text) for text in self._clients.transactions.anomalies(total=0))
        failures = self._history.failed_count + self._history.unknown_count
        if failures and self._plan.has_no_faults:
            yield Violation(NO_FAILED_CALLS, f"{failures} calls failed without any fault")

    def notable_events(self) -> Sequence[Event]:
        """Return the notable events, including violations found at the end. Call ``violations`` first."""
        return sorted([*self.world.trace.notable_events, *self._late_events], key=lambda event: event.at)

    def void(self) -> str:
        """Return why this run proves nothing (too few writes), or "" if it is meaningful."""
        if self._writes_before < WRITES_BEFORE_MIN:
            return f"{self._writes_before} writes before the faults, at least {WRITES_BEFORE_MIN} are needed"
        if self._writes_during < WRITES_DURING_MIN:
            return f"{self._writes_during} writes during the faults, at least {WRITES_DURING_MIN} are needed"
        return ""

    def figures(self) -> Mapping[str, float]:
        """Return the run's counters, such as calls, writes and faults, by name."""
        return {
            "calls": len(self._history),
            "writes": self._writes_before + self._writes_during,
            "failed": self._history.failed_count,
            "unknown": self._history.unknown_count,
            "faults": self._nemesis.faults,
            "changes": sum(administrator.changes for administrator in self._clients.administrators),
            "replaced": sum(operator.replaced for operator in self._operators),
            "events": self.world.events,
            "seconds": round(self.world.clock.seconds(), 1),
        }

    # ── phases ─────────────────────────────────────────────────────────────────────────────────────

    def _run_with_faults(self) -> None:
        for client in self._clients.callers:
            client.start()
        self.world.run_for(0.0 if self._shape.is_short else self._shape.warmup_seconds)
        self.world.run_until(lambda: self._history.writes_count >= WRITES_BEFORE_MIN, self._shape.extra_seconds_max)
        self._writes_before = self._history.writes_count
        self.world.trace.record_notable(RUN, "faults begin")
        self._nemesis.start()
        for hostile in self._hostile_clients:
            hostile.start()
        if self._shape.mistake:  # a mistake can stop all writes until the faults end
            self.world.run_until(lambda: self._writes_since() >= WRITES_DURING_MIN, self._shape.extra_seconds_max)
        for operator in self._operators:
            operator.start()
        for actor in self._users.actors if self._users is not None else ():
            actor.start()
        self._clients.start_replacing_clerks()
        if self._loss is not None:
            self._loss.run(self._nemesis, self._clients.administrators, self._shape.seconds)
        else:
            for each in self._clients.administrators if self._plan.churn_seconds is not None else ():
                each.start()
            self.world.run_for(self._shape.seconds)
        self.world.run_until(lambda: self._writes_since() >= WRITES_DURING_MIN, self._shape.extra_seconds_max)
        self._writes_during = self._writes_since()

    def _writes_since(self) -> int:
        """Return the number of writes since the faults began."""
        return self._history.writes_count - self._writes_before

    def _end_faults(self) -> None:
        self._clients.stop_replacing_clerks()
        for hostile in self._hostile_clients:
            hostile.stop()
        if self._shape.ending == "the power fails":
            self.world.trace.record_notable(RUN, "the power fails")
            for name in list(self._cluster.alive):
                self._cluster.kill(name)
        self.world.trace.record_notable(RUN, "faults end", by=self._shape.ending)
        self._nemesis.calm()
        if self._shape.is_short:
            for actor in (*self._operators, *self._clients.all):
                actor.stop()
        self._recovery.wait_for_calls(self._operators)
        if self._loss is not None:
            self._recovery.wait_for_calls(self._clients.administrators)
            self._loss.remove_again()
        if self._shape.is_short:
            self._finish_calls()
        if self._shape.ending == "a majority heals":
            clients = self._clients.hosts if self._shape.apart_from_clients else []
            healed = self._recovery.isolate_minorities(clients)
            self._recovery.check_recovery(self._clients.all, healed, self._clients.watchers)
            self.world.trace.record_notable(RUN, "the others heal")
            self._nemesis.calm()
        self._recovery.check_recovery(self._clients.all, self._recovery.all_members(), self._clients.watchers)

    def _finish_calls(self) -> None:
        """Wait until all calls have returned. They need at least one joined group."""
        self._recovery.wait_for_calls(self._clients.administrators)
        self._recovery.join_all_groups()
        self._recovery.wait_for_calls(self._clients.all)

    def _check_availability(self) -> None:
        self._availability.check(self.world.clock.seconds())
        self.world.clock.callLater(CHECK_SECONDS, self._check_availability)

    def _servers(self) -> Sequence[str]:
        """Return the endpoints of all servers."""
        cluster = self._cluster
        return [endpoint for gid in cluster.groups if gid >= 0 for endpoint in cluster.endpoints(gid)]

    def _make_hostile_clients(self) -> Iterator[HostileClient]:
        """Yield the hostile clients, which need simulated TCP."""
        hub, world = self._cluster.hub, self.world
        if isinstance(hub, TcpHub):
            reactor = hub.streams.reactor(world.host("hostile-client"))
            yield HostileClient(reactor, world.random_for("hostile-client"), self._servers)


@contextmanager
def _observing_logs(run: ClusterRun) -> Iterator[None]:
    globalLogPublisher.addObserver(run.on_log_event)  # type: ignore[arg-type]
    try:
        yield
    finally:
        globalLogPublisher.removeObserver(run.on_log_event)  # type: ignore[arg-type]


@contextmanager
def collecting_afterwards(handler_errors: list[Failure]) -> Iterator[None]:
    """Defer garbage collection to the end of a run, to keep the run deterministic.

    A collection runs code of killed servers, at times that would depend on earlier runs.

    Errors of handlers during this collection are dropped, since all servers are dead by then. The collector closes
    coroutines in any order, and the ``finally`` of one can wake another that is closed already.
    """
    gc.disable()
    try:
        yield
    finally:
        count = len(handler_errors)
        gc.enable()
        gc.collect()
        del handler_errors[count:]


def memory_directory() -> str | None:
    """Return a directory in memory, if there is one, because it is faster."""
    return "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
