"""Runs one seed with a cluster of hosts, and returns the report.

The cluster grows from one host. Then clients make calls while hosts are added, removed, killed, wiped and cut off, and
the leader of the controllers is killed or paused. A machine is lost permanently only if each group can spare the voter
on it. Afterwards the cluster must settle by itself, with all placement rules met and nothing lost. Finally, one lasting
fault is injected (lasting_host_faults).
"""

import tempfile
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.logger import LogEvent, LogLevel, formatEvent, globalLogPublisher
from twisted.python.failure import Failure

from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.consensus.settings import settings_for
from twisted_kv.errors import KVError
from twisted_kv.operations.hosts.host_admin import HostAdmin
from twisted_kv.operations.hosts.messages import REPLACE_SECONDS_MIN, SILENT_SECONDS, Overview
from twisted_kv.operations.hosts.tokens import JoinToken
from twisted_kv.operations.placement.layout import Action, Thresholds
from twisted_kv.simulation.checkers import checkers
from twisted_kv.simulation.checkers.checkers import PLACEMENT, Violation
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.checkers.invariants import check_exactly_once
from twisted_kv.simulation.checkers.linearizability import Verdict, findings
from twisted_kv.simulation.cluster.hosted_cluster import HostedCluster, SimulatedMachine
from twisted_kv.simulation.cluster.member_factory import ClusterOptions
from twisted_kv.simulation.nemesis.random_limits import Knobs
from twisted_kv.simulation.runner.lasting_host_faults import LASTING_FAULTS, LastingHostFaults
from twisted_kv.simulation.runner.recovery import RECOVERY_SECONDS, RecoveryTimeout
from twisted_kv.simulation.runner.reports import CHECKER, RUN, Report, shorten_events
from twisted_kv.simulation.runner.run_parameters import draw_consensus
from twisted_kv.simulation.runner.single_run import WRITES_DURING_MIN, collecting_afterwards, memory_directory
from twisted_kv.simulation.workloads.keys import LAB_MIX, RandomClient, SharedKeys, SingleWriterClient
from twisted_kv.simulation.world.links import RELIABLE, UNRELIABLE
from twisted_kv.simulation.world.world import Event, World, between, chance, one_of, shuffled, weighted
from twisted_kv.state_machine.hosts import PlacementSettings
from twisted_kv.state_machine.members import CONTROLLERS

SHARDS: Final = 6
VOTERS: Final = 3
REST_SECONDS: Final = 240.0
"""How long the cluster may take to settle. A group whose first server has died is given up only after a minute."""
BACKUP_INTERVAL_SECONDS: Final = 20
CHECK_SECONDS: Final = 0.5
CLIENT_PAUSE_SECONDS: Final = (0.0, 1.2)
ROUND_TRIP_SECONDS: Final = 0.3
"""The configured round trip time. A long one means fewer heartbeats, which speeds up these long runs."""
THRESHOLDS: Final = Thresholds(requests_min=1.0, hot_share=1.0)
"""With these, a run's few clients cause shard exchanges, and the cluster grows although most calls go to one shard."""
GROWTH_SECONDS: Final = 30.0
FAULTS: Final[Mapping[str, float]] = {
    "add_host": 3.0,
    "remove_host": 3.0,
    "lose_host": 4.0,
    "wipe_host": 2.0,
    "move_host": 1.0,
    "power_cut": 2.0,
    "power_cut_of_all": 0.7,
    "isolate_host": 2.0,
    "crash_server": 1.5,
    "kill_leader": 3.0,
    "pause_leader": 2.0,
}


class HostsPlan(msgspec.Struct, frozen=True):
    """The plan of runs with hosts.

    Attributes:
        consensus: "raft", "paxos", or "mixed" for one of the two in each run.
        faults: (least, most) number of faults and changes.
        lasting: the names from which the lasting fault is drawn.
    """

    name: str
    consensus: str = "raft"
    faults: tuple[int, int] = (4, 8)
    lasting: tuple[str, ...] = LASTING_FAULTS


HOSTS_PLAN: Final = HostsPlan("hosts")


def run_hosts(seed: int, plan: HostsPlan, sink: Callable[[Event], None] | None = None) -> Report:
    """Run one seed, and return the report. ``sink`` is called with every event of the trace."""
    world = World(seed, sink)
    with tempfile.TemporaryDirectory(prefix="twisted-kv-", dir=memory_directory()) as path:
        run = HostsRun(world, plan, path)
        observer: Any = run.on_log_event
        globalLogPublisher.addObserver(observer)
        with collecting_afterwards(run.cluster.hub.handler_errors):
            try:
                run.execute()
            except RecoveryTimeout as stuck:
                run.report(stuck.violation.checker, stuck.violation.text)
            except Exception:
                run.report(checkers.RUN_COMPLETED, traceback.format_exc())
            finally:
                run.cluster.close()
                globalLogPublisher.removeObserver(observer)
            digest = world.trace.digest()
    violations, writes = tuple(dict.fromkeys(run.violations())), run.history.writes_count
    events = tuple(shorten_events([*world.trace.notable_events], violations)) if violations else ()
    figures = {"calls": len(run.history), "writes": writes, "faults": run.faults, "steps": run.steps}
    counts = {"events": world.events, "seconds": round(world.clock.seconds(), 1)}
    return Report(seed, plan.name, violations, events, digest, figures | counts, dict(world.reached), "")


class HostsRun:
    """One run: the cluster, its clients, the faults, and the checks."""

    def __init__(self, world: World, plan: HostsPlan, path: str) -> None:
        self._world = world
        self._plan = plan
        self._random = random = world.random_for("hosts")
        self._consensus = draw_consensus(random, plan.consensus, [CONTROLLERS])[CONTROLLERS]
        self._places = one_of(random, (1, 1, 2))
        self._zones = one_of(random, (("",), ("",), ("a", "b", "c")))
        # With --groups auto, expensive requests make the cluster grow during the faults.
        self._groups: Any = one_of(world.random_for("groups"), (msgspec.UNSET, "auto"))
        self._request_seconds = one_of(world.random_for("request costs"), (0.0, 5.0, 5.0))
        knobs = Knobs(settings_for(ROUND_TRIP_SECONDS), thresholds=THRESHOLDS)
        options = ClusterOptions(shards=SHARDS, log_bytes_max=one_of(random, (2_000, 1 << 20)), knobs=knobs)
        self.cluster = HostedCluster(world, path, options, self._consensus)
        self.cluster.checker.on_violation = lambda found: world.trace.record_notable(
            CHECKER, f"reports: {found.checker}"
        )
        self.report = self.cluster.checker.add_violation
        self.history = CallHistory(world.trace.record)
        self.faults = self.steps = 0
        self._clients: list[Any] = []
        self._final_values: dict[str, str | None] = {}
        self._token: JoinToken | None = None
        self._disturbed_until = 0.0
        self._removals: list[Deferred[Any]] = []

    def execute(self) -> None:
        """Run all phases. Raises RecoveryTimeout."""
        world, random = self._world, self._random
        settings = PlacementSettings(VOTERS, REPLACE_SECONDS_MIN, REPLACE_SECONDS_MIN, self._consensus)
        settings = msgspec.structs.replace(settings, groups=self._groups)
        self.cluster.request_seconds = self._request_seconds
        self.cluster.add_machine(self._zones[0], self._places).found(settings)
        first = self.cluster.machines["h1"]
        self._wait_until(lambda: first.record.initial_settings is None, "the cluster is not founded")  # type: ignore[union-attr]
        self._token = self._await(lambda: self._admin().make_token("token", 1e6, b""))
        self._await(
            lambda: self._admin().change_settings(backup_target="/backups", backup_seconds=BACKUP_INTERVAL_SECONDS)
        )
        for _ in range(one_of(random, (2, 3, 3, 4))):
            self.add_host()
        self._start_clients()
        # Most runs begin with a complete cluster, since only a complete one can spare a machine.
        self._wait_for_rest() if chance(random, 0.8) else world.run_for(between(random, 0.0, 5.0))
        if self._groups and self._request_seconds and self._places > 1:  # the first fault interrupts a growth
            world.run_until(self._has_grown, GROWTH_SECONDS, CHECK_SECONDS)
            world.run_for(between(random, 0.0, 5.0))
        self._check_group_count()
        self.cluster.hub.conditions = one_of(random, (RELIABLE, RELIABLE, UNRELIABLE))
        for _ in range(int(between(random, self._plan.faults[0], self._plan.faults[1] + 1))):
            name = weighted(random, FAULTS)
            world.trace.record_notable(RUN, name)
            getattr(self, name)()
            self.faults += 1
            world.run_for(between(random, 0.0, one_of(random, (1.0, 4.0, 12.0))))
        world.run_for(max(0.0, self._disturbed_until - world.clock.seconds()))
        self._end_faults()

    def _end_faults(self) -> None:
        self._world.trace.record_notable(RUN, "faults end")
        self.cluster.hub.conditions, self.cluster.request_seconds = RELIABLE, 0.0
        self._wait_until(lambda: all(each.called for each in self._removals), "a removal of a host has not returned")
        self._wait_for_rest()
        self._world.trace.record_notable(RUN, lasting := one_of(self._random, self._plan.lasting))
        getattr(LastingHostFaults(self.cluster, self._random, self._admin(), self._await), lasting)()
        self._wait_for_rest()
        writes = max(WRITES_DURING_MIN, self.history.writes_count + len(self._clients))
        self._wait_until(lambda: self.history.writes_count >= writes, "the clients cannot write")
        for client in self._clients:
            client.stop()
        self._wait_for_rest()
        if len(self._staying()) == 4 and chance(self._random, 0.3):
            self._check_partition_in_halves()
        self._wait_until(lambda: all(client.idle for client in self._clients), "calls have not returned")
        self._read_all_keys()
        self._check_placement()
        self._wait_until(self._has_recent_backup, "no regular backup was taken")

    # ── faults and changes ─────────────────────────────────────────────────────────────────────────

    def add_host(self) -> None:
        """Start another machine with the token."""
        zone = self._zones[len(self.cluster.machines) % len(self._zones)]
        self.cluster.add_machine(zone, self._places).start(self._fresh_token())

    def remove_host(self) -> None:
        """Ask for the removal of a host, which may be dead. The request may be refused, or find no leader."""
        name = one_of(self._random, [*self.cluster.machines.values()]).address.name
        if self._running():
            self._removals.append(ensureDeferred(self._admin().remove(name)))
            self._removals[-1].addErrback(lambda failure: failure.trap(KVError))

    def lose_host(self) -> None:
        """Kill a machine permanently."""
        if machine := self._spare_machine():
            machine.stop_all(is_power_cut=True)
            machine.is_gone = True

    def wipe_host(self) -> None:
        """Restart a machine with an empty disk."""
        if machine := self._spare_machine():
            self._restart(machine)
            machine.wipe()

    def move_host(self) -> None:
        """Restart a machine at another address."""
        if machine := self._spare_machine():
            self._restart(machine)
            machine.address = msgspec.structs.replace(machine.address, host=f"{machine.address.host}x")

    def power_cut(self) -> None:
        """Cut a machine's power, and restart it later, possibly after the cluster has replaced it."""
        if running := self._running():
            self._restart(one_of(self._random, running))

    def power_cut_of_all(self) -> None:
        """Restart all machines, in any order."""
        for machine in self._running():
            self._restart(machine, 3.0)

    def kill_leader(self) -> None:
        """Kill the leader of the controllers, or its machine."""
        if found := self.cluster.leader(CONTROLLERS):
            machine, child = found
            machine.crash((CONTROLLERS, child.member.parts.node)) if chance(self._random, 0.6) else self._restart(
                machine, 3.0
            )

    def pause_leader(self) -> None:
        """Pause the controllers' leader, which later continues with outdated state."""
        if (found := self.cluster.leader(CONTROLLERS)) and not (clock := found[1].host.clock).is_paused:
            clock.pause(frozen=chance(self._random, 0.5))
            self._undo_later(lambda: clock.resume() if clock.is_paused else None)

    def crash_server(self) -> None:
        """Kill one server."""
        if children := [(machine, id) for machine in self._running() for id in machine.children]:
            machine, id = one_of(self._random, children)
            machine.crash(id)

    def isolate_host(self) -> None:
        """Cut a machine off from all others, but not from the clients."""
        name, hub = one_of(self._random, [*self.cluster.machines]), self.cluster.hub
        hub.partition([name], [other for other in self.cluster.machines if other != name])
        self._undo_later(hub.heal)

    def _restart(self, machine: SimulatedMachine, seconds_max: float = 0.0) -> None:
        machine.stop_all(is_power_cut=True)
        self._undo_later(lambda: machine.start(None if machine.record else self._fresh_token()), seconds_max)

    def _undo_later(self, undo: Callable[[], None], seconds_max: float = 0.0) -> None:
        seconds = between(self._random, 0.2, seconds_max or one_of(self._random, (3.0, 2.0 * REPLACE_SECONDS_MIN)))
        self._world.clock.callLater(seconds, undo)
        self._disturbed_until = max(self._disturbed_until, self._world.clock.seconds() + seconds)

    def _fresh_token(self) -> JoinToken:
        """Return a token that lists the current hosts, including stopped ones, which may return."""
        assert self._token is not None
        machines = [each for each in self.cluster.machines.values() if each.record and not each.is_gone]
        return msgspec.structs.replace(self._token, gateways=tuple([each.address.endpoint() for each in machines]))

    def _running(self) -> list[SimulatedMachine]:
        return [machine for machine in self.cluster.machines.values() if machine.process is not None]

    def _spare_machine(self) -> SimulatedMachine | None:
        """Return a machine whose disk can safely be lost, or None during a fault or if a group needs voters."""
        cluster, table = self.cluster, self.cluster.controller_machine()
        if table is None or self._world.clock.seconds() < self._disturbed_until + SILENT_SECONDS / 2:
            return None
        for gid in (
            CONTROLLERS,
            *sorted({*table.ever_joined} & {id[0] for each in self._running() for id in each.children}),
        ):
            record = cluster.record_of(gid)
            running = {child.member.record.incarnation for _, child in cluster.children(gid)}
            places = [each for each in record.slots if each in record.voters and each.incarnation in running]
            if len(places) < max(VOTERS, len(record.slots)):
                return None
            if not {*record.endpoints.values()} <= self._endpoints():  # a host has just moved
                return None
        return one_of(self._random, self._running())

    def _endpoints(self) -> set[str]:
        rows = [(each, each.record.row) for each in self._running() if each.record]
        return {machine.address.endpoint(server.slot) for machine, row in rows for server in row.servers}

    # ── clients ────────────────────────────────────────────────────────────────────────────────────

    def _client_parts(self, name: str) -> tuple[Any, ...]:
        name = f"{name}-{next(self.cluster.numbers)}"
        process = self._world.host(name)
        return self.cluster.gateways(), process.clock, self._world.random_for(name), self.cluster.hub.at(process)

    def _admin(self) -> HostAdmin:
        parts = self._client_parts("admin")
        return HostAdmin(ControllerClerk(*parts), parts[3], parts[1], RECOVERY_SECONDS / 6)

    def _start_clients(self) -> None:
        kinds: list[Any] = [SingleWriterClient, *[partial(RandomClient, keys=SharedKeys(4), mix=LAB_MIX)] * 2]
        for number, kind in enumerate(kinds):
            name, clerk = f"client-{number}", Clerk(*self._client_parts("clerk"))
            random = self._world.random_for(name)
            self._clients.append(
                kind(name, clerk, self.history, self._world.clock, random, pause_seconds=CLIENT_PAUSE_SECONDS)
            )
            self._clients[-1].start()

    def _await[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run until a call has returned, and return its result. Raises its error."""

        async def call() -> T:
            return await work()

        results: list[T | Failure] = []
        ensureDeferred(call()).addBoth(results.append)
        self._wait_until(lambda: results, "a call has not returned", 0.0)
        if isinstance(results[0], Failure):
            results[0].raiseException()
        return results[0]

    def _wait_until(self, is_done: Callable[[], object], problem: str, interval: float = CHECK_SECONDS / 5) -> None:
        if not self._world.run_until(lambda: bool(is_done()), 2 * RECOVERY_SECONDS, interval):
            raise RecoveryTimeout(checkers.CALLS_RETURN, f"{problem} after {2 * RECOVERY_SECONDS} s")

    def _read_all_keys(self) -> None:
        clerk = Clerk(*self._client_parts("auditor"))
        for key in sorted(self.history.by_key()):
            call = self.history.begin("auditor", "get", key, None, self._world.clock.seconds())
            try:
                self._final_values[key] = self._await(partial(clerk.get, key, None, timeout=RECOVERY_SECONDS))
            except KVError as error:
                raise RecoveryTimeout(checkers.READABLE, f"{key} cannot be read: {error.text}") from None
            self.history.succeeded(call, self._final_values[key])

    # ── checks ─────────────────────────────────────────────────────────────────────────────────────

    def _has_grown(self) -> bool:
        return bool(self.cluster.controller_machine().hosts.header.used_slots)

    def _check_group_count(self) -> None:
        """Before any fault, check that ``--groups auto`` has created only the groups that its slots in use allow."""
        if self._groups and (table := self.cluster.controller_machine()) is not None:
            used, count = table.hosts.header.used_slots, table.hosts.header.last_gid
            if count > (most := (used.count if used else 1) * len(self.cluster.machines) // VOTERS):
                self.report(PLACEMENT, f"--groups auto has created {count} groups, although its slots allow {most}")

    def _has_recent_backup(self) -> bool:
        last = self.cluster.controller_machine().hosts.header.last_backup
        return bool(last and self._world.clock.seconds() - last.begun_at < 2 * BACKUP_INTERVAL_SECONDS)

    def _staying(self) -> list[SimulatedMachine]:
        return [each for each in self._running() if each.record is None or each.record.row.state == "active"]

    def _wait_for_rest(self) -> None:
        """Wait until the cluster settles. An operator helps only if there are too few machines, or half are lost."""
        deadline, overview = self._world.clock.seconds() + REST_SECONDS, None
        admin = self._admin()
        while self._world.clock.seconds() < deadline:
            if len(self._staying()) < VOTERS:
                self.add_host()
            self._world.run_for(CHECK_SECONDS)
            try:
                overview = self._await(admin.overview)
                for name in self._lost_half(overview):
                    self._await(partial(admin.remove, name))
            except KVError:
                admin = self._admin()
                continue
            if self._is_at_rest(overview):
                return
        steps = "no answer" if overview is None else "; ".join([f"{each.text} {each.error}" for each in overview.steps])
        if overview is not None and overview.broken_links:
            steps += f"; broken links: {overview.broken_links}"
        raise RecoveryTimeout(checkers.SETTLES, f"no rest after {REST_SECONDS} s: {steps}")

    def _lost_half(self, overview: Overview) -> list[str]:
        """Return the lost hosts that were not replaced, if there are too many for automatic repair, else []."""
        gone = {machine.address.name for machine in self.cluster.machines.values() if machine.is_gone}
        active = [host for host in overview.hosts if host.state == "active" and host.name in gone]
        lost = [host.name for host in active if {server.role for server in host.servers} != {"unneeded"}]
        return lost if len(lost) >= len(self._staying()) else []

    def _is_at_rest(self, overview: Overview) -> bool:
        """Return whether the cluster has settled. The overview may be stale, so it must also match the machines."""
        answering = [host for host in overview.hosts if not host.silent_seconds and host.state != "removed"]
        listed = Counter([server.gid for host in answering for server in host.servers])
        return (
            all(step.action is Action.NOTE for step in overview.steps)
            and not overview.broken_links  # a healed link can still move a leader until both hosts have reported again
            and {host.name for host in answering} == {machine.address.name for machine in self._running()}
            and all(server.role != "unneeded" for host in answering for server in host.servers)
            and all(self._has_all_voters(gid, number) for gid, number in listed.items())
        )

    def _has_all_voters(self, gid: int, number: int) -> bool:
        replicas = [child.member.replica for _, child in self.cluster.children(gid)]
        return len(replicas) == number and None not in replicas and not self.cluster.record_of(gid).learners

    def _layout(self) -> dict[str, list[Any]]:
        return {machine.name: sorted(machine.directories.values()) for machine in self._running()}

    def _check_partition_in_halves(self) -> None:
        before, names = self._layout(), [machine.name for machine in shuffled(self._random, self._running())]
        self._world.trace.record_notable(RUN, "half of the hosts are cut off", sides=names)
        self.cluster.hub.partition(names[:2], names[2:])
        self._world.run_for(REPLACE_SECONDS_MIN + SILENT_SECONDS)
        # One host reports before the other.
        self.cluster.hub.heal()
        self.cluster.hub.partition(names[:3], names[3:]) if chance(self._random, 0.5) else self.cluster.hub.partition(
            names[:1], names[1:]
        )
        self._world.run_for(SILENT_SECONDS / 2)
        self.cluster.hub.heal()
        self._wait_for_rest()
        if self._layout() != before:
            self.report(PLACEMENT, f"a partition in halves has changed the servers from {before} to {self._layout()}")

    def _check_placement(self) -> None:
        """Check the placement rules against the actual machines and members, rather than the controllers' view."""
        cluster, machines = self.cluster, self._running()
        gids = [*cluster.controller_machine().history[-1].groups]
        for gid in (CONTROLLERS, *gids):
            voters = cluster.record_of(gid).incarnations.values()
            hosts = [each for each in machines if any(id[0] == gid for id in each.directories)]
            running = [child.member.record.incarnation for _, child in cluster.children(gid)]
            if sorted(running) != sorted(voters) or not len(voters) == len(hosts) == VOTERS:
                self.report(PLACEMENT, f"group {gid} has {len(voters)} voters, and servers on {self._layout()}")
            zones = {each.record.row.zone for each in machines if each.record}
            if len({each.record.row.zone for each in hosts if each.record}) < min(VOTERS, len(zones)):
                self.report(PLACEMENT, f"group {gid} does not use all zones: {self._layout()}")
        counts = Counter({each.name: sum(id[0] != CONTROLLERS for id in each.directories) for each in machines})
        used = cluster.controller_machine().hosts.header.used_slots
        slots = (used.count if used else 1) if self._groups else self._places
        fewest, most = (min(SHARDS, each * len(machines) // VOTERS) for each in (slots, self._places))
        is_even = max(counts.values()) - min(counts.values()) <= 1 and fewest <= len(gids) <= most
        if used and not self._request_seconds:
            self.report(PLACEMENT, f"an idle cluster has grown, because {used.reason}")
        if counts.total() != VOTERS * len(gids) or (self._zones == ("",) and not is_even):
            self.report(PLACEMENT, f"groups {gids} are placed as {self._layout()}, with {self._places} places each")

    def violations(self) -> Iterator[Violation]:
        """Yield all violations."""
        yield from self.cluster.checker.violations
        yield from (Violation(checkers.HANDLER_ERRORS, each.getTraceback()) for each in self.cluster.hub.handler_errors)
        yield from (Violation(checkers.READ_YOUR_WRITES, line) for each in self._clients for line in each.violations)
        for finding in findings(self.history):
            checker = checkers.DECIDED if finding.verdict is Verdict.UNDECIDED else checkers.LINEARIZABLE
            yield Violation(checker, f"{finding.key}: {finding.reason}")
        yield from check_exactly_once(self.history, self._final_values)

    def on_log_event(self, event: LogEvent) -> None:
        """Add a log event to the notable events. A logged failure is a violation."""
        self.steps += event.get("event") == "step_taken"
        if event["log_level"] >= LogLevel.info and event.get("log_format"):
            text = formatEvent(event).replace(self.cluster.path, "…").partition("\n")[0]
            self._world.trace.record_notable(self._world.clock.running, text)
        if (failure := event.get("log_failure")) is not None:
            self.report(checkers.LOGGED_FAILURES, f"by {self._world.clock.running}: {failure.getTraceback()}")
