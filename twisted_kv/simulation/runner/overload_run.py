"""Runs one seed in which callers overload a group with long work, and checks that every party makes progress.

Machines and limits are the same as in runner/neighbours_run.py. The parties are each heavy caller, a light client, and
the system commands of the group (workloads/overload.py). The run lasts until all system commands are done, and each
caller has finished some work. Together the callers must finish nearly as much as they would if they ran sequentially.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

import msgspec
from twisted.internet.defer import ensureDeferred
from twisted.python.failure import Failure

from twisted_kv.common.constants import SHARDS_DEFAULT
from twisted_kv.simulation.checkers.checkers import ALL_ADVANCE, LIGHT_CALLS, Violation
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, ClusterOptions
from twisted_kv.simulation.cluster.lasting_faults import MACHINES, Machines, Speeds
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS, fragments_of
from twisted_kv.simulation.runner.neighbours_run import GROUPS, LIGHT_CLIENT, client_context, taking_time
from twisted_kv.simulation.runner.recovery import RecoveryPhase
from twisted_kv.simulation.runner.reports import NEMESIS, RUN, Report
from twisted_kv.simulation.runner.run_parameters import draw_consensus
from twisted_kv.simulation.runner.single_run import ClusterRun, execute_run
from twisted_kv.simulation.workloads.neighbours import SCALE, WORK_SECONDS_MAX, LightClient
from twisted_kv.simulation.workloads.overload import IMPATIENT_SECONDS, HeavyCaller, SystemCommandTimer, timing_pauses
from twisted_kv.simulation.world.world import Event, World, chance, one_of

KNOBS: Final = DEFAULT_KNOBS.changed(**fragments_of(DEFAULT_KNOBS.member.fragment_bytes // SCALE))
LOG_BYTES_MAX: Final = 100_000
LIGHT_SECONDS: Final = 2.0
"""The time limit for a small call. A cross-group transaction takes several log entries, each behind a full window."""
CALLERS: Final = (30, 60)
"""The possible numbers of callers with the main kind of work. There is also one caller of each other kind."""
IMPATIENT_CALLERS: Final = 5
FINISHED_SHARE_MIN: Final = 0.8
"""The share of their sequential throughput that the callers must achieve together."""


class OverloadPlan(msgspec.Struct, frozen=True):
    """A plan from which each run draws its main kind of work."""

    name: str
    kinds: tuple[str, ...] = HeavyCaller.KINDS
    consensus: str = "raft"


OVERLOAD_PLAN: Final = OverloadPlan("overload")


def run_overload(seed: int, plan: OverloadPlan, sink: Callable[[Event], None] | None = None) -> Report:
    """Run one seed, and return the report. ``sink`` is called with every event of the trace."""
    return execute_run(plan.name, partial(OverloadRun, World(seed, sink), plan))


class OverloadRun(ClusterRun):
    """One run that overloads a group with long-running work, and checks that everything still makes progress."""

    def __init__(self, world: World, plan: OverloadPlan, path: str) -> None:
        cores = draw_consensus(world.random_for("consensus"), plan.consensus, (CONTROLLERS, *GROUPS))
        knobs = taking_time(world.clock, SCALE, KNOBS)
        options = ClusterOptions(
            MACHINES, GROUPS, SHARDS_DEFAULT, LOG_BYTES_MAX, knobs, wire=True, consensus=cores, limits_memory=True
        )
        super().__init__(world, path, options)
        random = world.random_for("shape")
        self._kind, self._count = one_of(random, plan.kinds), one_of(random, CALLERS)
        self._shares_clerk = chance(random, 0.3)
        self._figures: dict[str, float] = {"calls": 0}

    def execute(self) -> None:
        world, cluster = self.world, self._cluster
        world.trace.record_notable(RUN, "begins", kind=self._kind, callers=self._count, one_clerk=self._shares_clerk)
        recovery = RecoveryPhase(world, cluster, GROUPS, CallHistory(), self.recorded_violations)
        recovery.form_cluster()
        light = LightClient(client_context(world, cluster, LIGHT_CLIENT), cluster)
        commands = SystemCommandTimer(client_context(world, cluster, "operator"), cluster)
        kinds = {caller: kind for kind, caller in self._make_callers()}

        def problems() -> list[Violation]:
            texts = [*commands.violations, *[text for caller in kinds for text in caller.violations]]
            found = [Violation(ALL_ADVANCE, f"beside {self._count} times {self._kind}, {text}") for text in texts]
            return found + [Violation(LIGHT_CALLS, text) for text in light.violations]

        with timing_pauses(world.clock.seconds) as light.paused_seconds:
            self._finish(commands.prepare())
            Machines(cluster, Speeds(SCALE), world.random_for(NEMESIS), LIGHT_CLIENT).set_speeds()
            alone = {kind: self._seconds_alone(caller) for kind, caller in {k: c for c, k in kinds.items()}.items()}
            light.set_bound(LIGHT_SECONDS)
            for actor in (light, *kinds):
                actor.start()
            began = world.clock.seconds()
            world.run_for(1.0)
            self._finish(commands.time_all(), lambda: bool(problems()))
            patient = [caller for caller in kinds if caller.is_patient]
            world.run_until(lambda: bool(problems()) or all(each.finished for each in patient), WORK_SECONDS_MAX, 0.1)
            share = sum([alone[kind] * caller.finished for caller, kind in kinds.items()])
            share /= world.clock.seconds() - began
            self._figures = {"calls": light.calls, "longest": round(light.longest_seconds, 2), "share": round(share, 2)}
            if not problems():
                if share < FINISHED_SHARE_MIN:
                    text = f"{self._count} times {self._kind} finish only {share:.0%} of what they would in a row"
                    self.recorded_violations.append(Violation(ALL_ADVANCE, text))
                recovery.wait_for_calls([light, *kinds])
            self.recorded_violations += problems()
            if not self.recorded_violations:
                recovery.check_equal(recovery.all_members())

    def _make_callers(self) -> Iterator[tuple[str, HeavyCaller]]:
        """Yield the heavy callers with their kinds of work, starting with the ones that have short timeouts."""
        others = [kind for kind in HeavyCaller.KINDS if kind != self._kind]
        shared = self._cluster.clerk("shared clerk") if self._shares_clerk else None
        kinds = [*[self._kind] * (IMPATIENT_CALLERS + self._count), *others]
        for number, kind in enumerate(kinds):
            timeout = IMPATIENT_SECONDS if number < IMPATIENT_CALLERS else WORK_SECONDS_MAX
            context = client_context(self.world, self._cluster, f"heavy{number}")._replace(timeout=timeout)
            yield kind, HeavyCaller(context, self._cluster, shared or context.make_clerk(), kind)

    def _seconds_alone(self, caller: HeavyCaller) -> float:
        """Return how long a caller's work takes in an idle cluster.

        The first call is not timed, because it opens sessions and its locks may outlast it.
        """
        self._finish(caller.call())
        began = self.world.clock.seconds()
        for _ in range(2):
            self._finish(caller.call())
        return (self.world.clock.seconds() - began) / 2

    def _finish(self, work: Any, is_over: Callable[[], bool] = bool) -> None:
        """Run until some work has ended, or the run is over. An error of the work ends the run."""
        results: list[Any] = []
        ensureDeferred(work).addBoth(results.append)
        assert self.world.run_until(lambda: bool(results) or is_over(), 2 * WORK_SECONDS_MAX), "the work has not ended"
        if results and isinstance(results[0], Failure):
            results[0].raiseException()

    def void(self) -> str:
        return "" if self._figures["calls"] else "the light client has made no call"

    def figures(self) -> Mapping[str, float]:
        facts = {"faults": 0, "events": self.world.events, "seconds": round(self.world.clock.seconds(), 1)}
        return self._figures | facts
