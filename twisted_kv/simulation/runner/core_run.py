"""Runs the consensus cores alone, through several rounds of random faults and recovery.

It has no Clerks, state machines, stores or request handlers, so thousands of steps take little time. Faults are in
``fuzzer.faults``, checks in ``fuzzer.checker`` and ``checkers.invariants``. After the faults, the cluster must
elect a leader and catch up (Raft §5, thesis §3.10, §9.6 and §10.2).
"""

import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from random import Random
from typing import Final

import msgspec

from twisted_kv.common.constants import ELECTION_TICKS
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.simulation.checkers.checkers import CALLS_RETURN, ONE_ELECTION, RUN_COMPLETED, SETTLES
from twisted_kv.simulation.checkers.core_kinds import CoreKind
from twisted_kv.simulation.cluster.member_factory import CORE_KINDS
from twisted_kv.simulation.cores.fuzzer.cluster import ClusterSettings, CoreCluster, RequestRates
from twisted_kv.simulation.cores.fuzzer.faults import RandomFaults
from twisted_kv.simulation.runner.reports import Report, shorten_events
from twisted_kv.simulation.world.world import Event, World, chance, one_of, shuffled

ALL_HEALS: Final = "all heals"
POWER_FAILS: Final = "the power fails"
MAJORITY_HEALS: Final = "a majority heals"
EQUAL_DELAYS: Final = "the power fails, and all messages take one turn"
ENDINGS: Final = (ALL_HEALS, ALL_HEALS, POWER_FAILS, MAJORITY_HEALS, EQUAL_DELAYS)
RECOVERY_ELECTIONS: Final = 40
"""The time limit for a recovery, in units of the longest election timeout."""
ENTRY_TURNS: Final = 4
"""Additional turns for each entry that a member may be missing, because small limits send entries one by one."""
MESSAGE_TURNS_MAX: Final = 25
"""The longest message delay (``fuzzer.faults``)."""
STABLE_ELECTIONS: Final = 2
"""After the recovery, the leader must stay for this many election timeouts."""
COMMANDS_MIN: Final = 20
ELECTIONS_MIN: Final = 2
"""A run with fewer completed requests than COMMANDS_MIN, or fewer elections than this, proves nothing."""

EXTRA_RECOVERIES_MAX: Final = 4
"""The maximum number of extra rounds for a run that has had too little load."""


class CorePlan(msgspec.Struct, frozen=True):
    """A plan for runs of consensus cores alone.

    Attributes:
        name: the value of the option ``--plan``.
        sizes: numbers of members; one is drawn.
        turns: turns with faults before each recovery; one is drawn.
        times: numbers of recoveries; one is drawn.
        consensus: kind of core.
    """

    name: str
    sizes: Sequence[int] = (3, 3, 5)
    turns: Sequence[int] = (100, 200, 400)
    times: Sequence[int] = (2, 3)
    consensus: str = "raft"


CORES_PLAN: Final = CorePlan("cores")


def run_cores(seed: int, plan: CorePlan, sink: Callable[[Event], None] | None = None) -> Report:
    """Run one seed, and return the report.

    Args:
        sink: called with every event of the trace.
    """
    world = World(seed, sink)
    run = CoreRun(world, draw_settings(world.random_for("shape"), plan), CORE_KINDS[plan.consensus])
    try:
        run.execute()
    except Exception:
        run.cluster.add_violation(RUN_COMPLETED, traceback.format_exc())
    violations = run.cluster.violations
    return Report(
        seed,
        plan.name,
        violations,
        tuple(shorten_events(world.trace.notable_events, violations)) if violations else (),
        world.trace.digest(),
        run.figures(),
        dict(world.reached),
        "" if violations else run.void(),
    )


def draw_settings(random: Random, plan: CorePlan) -> ClusterSettings:
    """Draw everything except the faults. Most runs have extreme limits."""
    election = one_of(random, (4, 5, ELECTION_TICKS, ELECTION_TICKS))
    extreme = chance(random, 0.8)
    settings = CoreSettings(
        heartbeat_ticks=one_of(random, (1, 1, 2)) if election > 4 else 1,
        election_ticks=election,
        window_messages=one_of(random, (1, 2, 64)) if extreme else 64,
        window_bytes=one_of(random, (100, 1 << 23)) if extreme else 1 << 23,
        append_bytes_max=one_of(random, (1, 1, 100, 1 << 20)) if extreme else 1 << 20,
        entry_bytes_max=one_of(random, (1, 1, 20, 1 << 20)) if extreme else 1 << 20,
        committed_bytes_max=one_of(random, (1, 100, 1 << 22)) if extreme else 1 << 22,
    )
    return ClusterSettings(
        member_count=one_of(random, plan.sizes),
        settings=settings,
        immediate_share=one_of(random, (1.0, 0.7, 0.0)),
        delayed_truncation=chance(random, 0.3),
        turns=one_of(random, plan.turns),
        endings=tuple([one_of(random, ENDINGS) for _ in range(one_of(random, plan.times))]),
    )


class CoreRun:
    """One run of the consensus cores alone: rounds of random faults, each followed by a recovery."""

    def __init__(self, world: World, setting: ClusterSettings, kind: CoreKind) -> None:
        self.cluster = CoreCluster(world, setting, kind)
        self._world = world
        self._random = world.random_for("life")
        self._election = 2 * setting.settings.election_ticks
        self._faults = RandomFaults(self.cluster)
        self._isolated: list[int] = []

    def execute(self) -> None:
        """Run with faults, then recover, several times. Stops at the first violation."""
        cluster = self.cluster
        self._world.trace.record_notable("run", f"{cluster.setting}")
        for member in cluster.members:
            member.delayed_truncation = cluster.setting.delayed_truncation
        cluster.restart_all()
        for ending in self._endings():
            self._faults.resume()
            for _ in range(cluster.setting.turns):
                self._faults.turn()
                cluster.run_turn()
                if cluster.invariant_checker.violations:
                    return
            self._end_faults(ending)
            self._check_recovery()
            if self._isolated and not cluster.invariant_checker.violations:
                self._world.trace.record_notable("run", "the other members recover")
                cluster.network.calm()
                cluster.restart_all()
                self._isolated = []
                self._check_recovery()
            if cluster.invariant_checker.violations:
                return

    def _endings(self) -> Iterator[str]:
        """Yield how the faults end before each recovery.

        Extra rounds are added while the run has had too little load.
        """
        yield from self.cluster.setting.endings
        for _ in range(EXTRA_RECOVERIES_MAX):
            if self.void():
                yield POWER_FAILS

    def void(self) -> str:
        """Return why this run proves nothing (for example, too few requests), or "" if it is meaningful."""
        if self.cluster.cluster_checker.done < COMMANDS_MIN:
            return f"only {self.cluster.cluster_checker.done} commands and reads were answered"
        if len(self.cluster.elections) < ELECTIONS_MIN:
            return f"only {len(self.cluster.elections)} elections"
        return ""

    def figures(self) -> Mapping[str, float]:
        """Return the run's counters, such as calls, elections and faults, by name."""
        cluster = self.cluster
        return {
            "calls": cluster.cluster_checker.done,
            "committed": len(cluster.cluster_checker.history.committed),
            "elections": len(cluster.elections),
            "kills": cluster.kill_count,
            "faults": self._faults.count + cluster.kill_count,
            "turns": cluster.turn,
        }

    # ── recovery ───────────────────────────────────────────────────────────────────────────────────

    def _end_faults(self, ending: str) -> None:
        cluster = self.cluster
        self._world.trace.record_notable("run", f"faults end: {ending}")
        cluster.calm()
        if ending in (POWER_FAILS, EQUAL_DELAYS):
            for member in cluster.members:
                cluster.kill(member, chance(self._random, 0.5))
        if chance(self._random, 0.5):
            cluster.network.release_withheld()
        cluster.network.drop_withheld()
        cluster.load = RequestRates(0.0, 0.0)
        if ending == EQUAL_DELAYS:
            cluster.network.delays = (1,)
        elif chance(self._random, 0.5):
            cluster.network.delays = (0, 1)
        if ending == MAJORITY_HEALS:
            candidates = [member.number for member in cluster.members if member.number not in cluster.wiped]
            self._isolated = shuffled(self._random, candidates)[
                : (cluster.setting.member_count - 1) // 2 - len(cluster.wiped)
            ]
            for member in cluster.members:
                if member.number in self._isolated:
                    cluster.kill(member, True)
            cluster.keep_down(self._isolated)
        cluster.restart_all(self._isolated)

    def _check_recovery(self) -> None:
        """Wait until all members follow one leader, agree and answer requests, and check that this lasts."""
        cluster = self.cluster
        logs = [member.log.disk for member in cluster.members]
        backlog = max(disk.last for disk in logs) - min(disk.boundary.index for disk in logs)
        # Messages sent before the end of the faults may still arrive, and a leadership transfer may still finish.
        settled_from = cluster.turn + MESSAGE_TURNS_MAX + self._election
        for _ in range(RECOVERY_ELECTIONS * self._election + ENTRY_TURNS * backlog):
            cluster.run_turn()
            if cluster.invariant_checker.violations or (cluster.turn >= settled_from and self._unfinished_work() == ""):
                break
        if cluster.invariant_checker.violations:
            return
        unsettled = self._unfinished_work()
        if unsettled:
            cluster.add_violation(SETTLES, f"{RECOVERY_ELECTIONS} election timeouts after the faults: {unsettled}")
            return
        elections = len(cluster.elections)
        self._send_last_requests()
        for _ in range(STABLE_ELECTIONS * self._election):
            cluster.run_turn()
        if len(cluster.elections) > elections:
            cluster.add_violation(
                ONE_ELECTION, f"elections in turns {cluster.elections[elections:]}, although all followed one leader"
            )
        elif unsettled := self._unfinished_work():
            cluster.add_violation(SETTLES, f"after a successful recovery: {unsettled}")
        elif cluster.cluster_checker.done < self._answers_expected:
            cluster.add_violation(
                CALLS_RETURN,
                f"{self._answers_expected - cluster.cluster_checker.done} of the last requests got no answer",
            )

    def _send_last_requests(self) -> None:
        [leader] = self.cluster.leaders
        self._answers_expected = self.cluster.cluster_checker.done + 2
        leader.propose(b"last")
        self.cluster.send_read(leader)
        self.cluster.process_readys(leader)

    def _unfinished_work(self) -> str:
        """Describe what is still missing for a complete recovery, or return "" if nothing is."""
        cluster = self.cluster
        up = [member for member in cluster.members if member.number not in self._isolated]
        down = [member.name for member in up if not member.up]
        if down:
            return f"{', '.join(down)} not running"
        leaders = cluster.leaders
        if len(leaders) != 1:
            return f"there are {len(leaders)} leaders"
        leader = leaders[0].status
        for member in up:
            status = member.status
            if (status.term, status.leader) != (leader.term, leader.leader):
                return (
                    f"{member.name} follows {status.leader} in term {status.term}, not {leader.node} in {leader.term}"
                )
            if member.machine.index != leader.last or status.last != leader.last or member.saving is not None:
                return (
                    f"{member.name} has applied {member.machine.index} of {status.last}; the leader has {leader.last}"
                )
        return ""
