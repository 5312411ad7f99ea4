"""Runs one seed in which something is slow, large or cut off, and checks a light client while that lasts.

Links have limited bandwidth, disks have limited speed, and sliced work takes virtual time. The members use the
production transport. After a lasting fault (cluster/lasting_faults.py) has begun, the calls of the light client must
succeed. From ``NOTICE_SECONDS`` later, and during large work (workloads/neighbours.py), they must also end within a
bound.
"""

from collections.abc import Callable, Coroutine, Iterator, Mapping
from functools import partial
from itertools import count
from typing import Any, Final

import msgspec
from twisted.internet.defer import ensureDeferred

from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS, SHARDS_DEFAULT
from twisted_kv.simulation.checkers.checkers import LARGE_WORK_ENDS, LIGHT_CALLS, Violation
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster, ClusterOptions
from twisted_kv.simulation.cluster.lasting_faults import CUTS_BETWEEN_MEMBERS, LASTING_FAULTS, MACHINES, Machines
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS, Knobs
from twisted_kv.simulation.runner.recovery import RecoveryPhase
from twisted_kv.simulation.runner.reports import NEMESIS, RUN, Report
from twisted_kv.simulation.runner.run_parameters import draw_consensus
from twisted_kv.simulation.runner.single_run import ClusterRun, execute_run
from twisted_kv.simulation.workloads.actor import ClientContext
from twisted_kv.simulation.workloads.neighbours import LARGE_WORK, WORK_SECONDS_MAX, LightClient, NoWork
from twisted_kv.simulation.world.clock import VirtualClock
from twisted_kv.simulation.world.world import Event, World, one_of
from twisted_kv.state_machine.settings import MACHINE_SETTINGS
from twisted_kv.state_machine.slices import Work

BOUND_SECONDS: Final = 0.5
"""The time limit for a small call, plus allowances for the fault and the work. It normally needs a tenth of this."""
NOTICE_SECONDS: Final = 3.0
"""The time that the cluster gets to notice a fault, before the bound on calls applies."""
CALLS_MIN: Final = 3
GROUPS: Final = {100: MACHINES, 101: MACHINES}
LIGHT_CLIENT: Final = "light-client"


class NeighboursPlan(msgspec.Struct, frozen=True):
    """A plan from which each run draws one lasting fault and one kind of large work. "" means none."""

    name: str
    faults: tuple[str, ...] = ("",)
    work: tuple[str, ...] = ("",)
    consensus: str = "raft"
    slice_work: int = MACHINE_SETTINGS.slice_work


NEIGHBOURS_PLAN: Final = NeighboursPlan("neighbours", ("", *LASTING_FAULTS), ("", *LARGE_WORK))
NEIGHBOURS_PLANS: Final[Mapping[str, NeighboursPlan]] = {
    plan.name: plan
    for plan in (
        NEIGHBOURS_PLAN,
        *[NeighboursPlan(name, faults=(name,)) for name in LASTING_FAULTS],
        *[NeighboursPlan(name, work=(name,)) for name in LARGE_WORK],
    )
}


def run_neighbours(seed: int, plan: NeighboursPlan, sink: Callable[[Event], None] | None = None) -> Report:
    """Run one seed, and return the report. ``sink`` is called with every event of the trace."""
    return execute_run(plan.name, partial(NeighboursRun, World(seed, sink), plan))


class NeighboursRun(ClusterRun):
    """One run that checks a light client's latency during a lasting fault or large work."""

    def __init__(self, world: World, plan: NeighboursPlan, path: str) -> None:
        random = world.random_for("shape")
        self._work_name = one_of(random, plan.work)
        self._kind = LARGE_WORK.get(self._work_name, NoWork)
        faults = [name for name in plan.faults if not (self._kind.lacks_member and name in CUTS_BETWEEN_MEMBERS)]
        self._fault_name = one_of(random, faults)
        cores = draw_consensus(world.random_for("consensus"), plan.consensus, (CONTROLLERS, *GROUPS))
        knobs = taking_time(world.clock, self._kind.speeds.scale, DEFAULT_KNOBS.changed(slice_work=plan.slice_work))
        options = ClusterOptions(
            MACHINES,
            GROUPS,
            SHARDS_DEFAULT,
            log_bytes_max=self._kind.log_bytes_max,
            knobs=knobs,
            wire=True,
            consensus=cores,
        )
        super().__init__(world, path, options)
        self._light: LightClient | None = None
        self._work_seconds = 0.0

    def execute(self) -> None:
        world, cluster, fault = self.world, self._cluster, LASTING_FAULTS.get(self._fault_name)
        world.trace.record_notable(RUN, "begins", fault=self._fault_name, work=self._work_name)
        recovery = RecoveryPhase(world, cluster, GROUPS, CallHistory(), self.recorded_violations)
        recovery.form_cluster()
        machines = Machines(cluster, self._kind.speeds, world.random_for(NEMESIS), LIGHT_CLIENT)
        light = self._light = LightClient(client_context(world, cluster, LIGHT_CLIENT), cluster)
        work = self._kind(client_context(world, cluster, "large-client"), cluster)
        light.start()
        self._finish(work.prepare())
        world.run_for(0.5)
        machines.set_speeds()
        bound = BOUND_SECONDS + work.delay_seconds
        if fault is not None:
            world.trace.record_notable(RUN, "the fault begins", fault=self._fault_name)
            bound += fault(machines)
            world.run_for(NOTICE_SECONDS)
        light.set_bound(bound)
        world.trace.record_notable(RUN, "the work begins", work=self._work_name, bound=bound)
        began = world.clock.seconds()
        self._finish(work.do())
        self._work_seconds = world.clock.seconds() - began
        recovery.wait_for_calls([light])
        if not (light.violations or self.recorded_violations):
            world.trace.record_notable(RUN, "the fault ends")
            cluster.hub.heal()
            recovery.check_equal(recovery.all_members())

    def violations(self) -> Iterator[Violation]:
        yield from super().violations()
        beside = " and ".join(filter(None, (self._fault_name, self._work_name))) or "nothing"
        for text in self._light.violations if self._light else ():
            yield Violation(LIGHT_CALLS, f"beside {beside}, {text}")

    def void(self) -> str:
        calls = self.figures()["calls"]
        return f"{calls} calls during the work, at least {CALLS_MIN} are needed" if calls < CALLS_MIN else ""

    def figures(self) -> Mapping[str, float]:
        return {
            "calls": self._light.calls if self._light else 0,
            "longest": round(self._light.longest_seconds, 2) if self._light else 0,
            "work": round(self._work_seconds, 1),
            "faults": bool(self._fault_name) + bool(self._work_name),
            "events": self.world.events,
            "seconds": round(self.world.clock.seconds(), 1),
        }

    def _finish(self, work: Coroutine[Any, Any, None]) -> None:
        """Run until some large work has ended, or the light client has found a violation."""
        results: list[Any] = []
        light = self._light
        assert light is not None
        ensureDeferred(work).addBoth(results.append)
        if not self.world.run_until(lambda: bool(results or light.violations), 2 * WORK_SECONDS_MAX):
            self.recorded_violations.append(Violation(LARGE_WORK_ENDS, f"{self._work_name} has not ended"))
        elif results and results[0] is not None:
            text = f"{self._work_name} beside {self._fault_name or 'no fault'}: {results[0].value!r}"
            self.recorded_violations.append(Violation(LARGE_WORK_ENDS, text))


def client_context(world: World, cluster: Cluster, name: str) -> ClientContext:
    """Return the context of a client whose first Clerk is on the host of this name."""
    hosts = (f"{name}~{number}" if number else name for number in count())
    make_clerk = lambda: cluster.clerk(next(hosts))  # noqa: E731
    return ClientContext(name, world.clock, world.random_for(name), make_clerk, CALL_TIMEOUT_SECONDS)


def taking_time(clock: VirtualClock, scale: int, knobs: Knobs = DEFAULT_KNOBS) -> Knobs:
    """Return knobs with which sliced work takes virtual time, and is divided into steps ``scale`` times smaller."""

    def do_step(work: Work[Any]) -> int:
        amount = next(work)
        clock.spend(amount)
        return amount

    machine = knobs.member.machine
    limits = {
        "slice_work": machine.slice_work,
        "sort_work": machine.sort_work,
        "step_work": machine.step_work,
        "long_keys": machine.long_keys,
        "sorted_keys": machine.sorted_keys,
        "deleted_keys": machine.deleted_keys,
        "expired_keys": machine.replicated.expired_keys,
        "locked_bytes_per_second": knobs.member.contention.coordinator.locked_bytes_per_second,
        "many_steps": knobs.client.many_steps,
    }
    return knobs.changed(do_step=do_step, **{name: max(1, value // scale) for name, value in limits.items()})
