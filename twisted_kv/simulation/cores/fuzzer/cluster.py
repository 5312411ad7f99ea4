"""Runs a few consensus cores with disks and a network in memory, turn by turn.

A turn is one tick of the virtual clock: due members restart, clocks tick, clients send requests, disks finish their
work, and messages are delivered. Delays and faults are set from outside (``faults``). Every core has the invariant
checkers and the coverage counters of the whole simulation, and the checks of this package.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import LearnerSeen, Restored
from twisted_kv.constants import TICK_SECONDS
from twisted_kv.interfaces import IConsensus
from twisted_kv.simulation.checkers.checkers import ON_MAJORITY, Violation
from twisted_kv.simulation.checkers.core_kinds import CoreKind
from twisted_kv.simulation.checkers.event_coverage import Coverage
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.simulation.cores.fuzzer.checks import CoreClusterChecker
from twisted_kv.simulation.cores.fuzzer.network import CoreNetwork
from twisted_kv.simulation.cores.fuzzer.node import CoreMember, DiskOutdated, Killed, MachineState, MemoryLog
from twisted_kv.simulation.cores.model_checker.core_adapters import CORE_ADAPTERS
from twisted_kv.simulation.cores.model_checker.node import CoreView
from twisted_kv.simulation.nemesis.observed_member import ObservedCore, ObservedLog, ObservedMember
from twisted_kv.simulation.world.directory_copies import has_log_of_leader
from twisted_kv.simulation.world.world import World, chance, one_of, shuffled

GID: Final = 1
LEARNER_SEEN_TURNS: Final = 4
"""Turns after which a non-voting copy shows itself to the members again."""


class ClusterSettings(msgspec.Struct, frozen=True):
    """What a seed draws besides the faults.

    Attributes:
        member_count: number of members.
        settings: of every core.
        immediate_share: share of the messages that are processed at once, and not at the end of the turn.
        delayed_truncation: the log is truncated at the checkpoint before the newest one.
        turns: turns with faults, before each recovery.
        endings: how the faults end, for each recovery.
    """

    member_count: int
    settings: CoreSettings
    immediate_share: float
    delayed_truncation: bool
    turns: int
    endings: tuple[str, ...]


class RequestRates(msgspec.Struct):
    """Requests of clients in each turn.

    Attributes:
        commands, reads: their mean number, at each member that is leader.
    """

    commands: float = 1.0
    reads: float = 0.5


class CoreCluster:
    """A cluster of members 1 … n.

    Args:
        kind: of the consensus core.

    Attributes:
        turn: number of turns so far.
        load: rate of requests.
        save_delays: delays of a save in turns, of which one is drawn; ``save_delays_of``: for single members.
        snapshot_delays: delays of a snapshot in turns; ``snapshot_loss``: share of the snapshots that never arrive.
        crash_points: crash point → probability that a member is killed there.
        restart_delays: delays of a restart in turns.
        elections: for each term that had a leader, the turn of its election.
        kill_count: number of kills.
    """

    def __init__(self, world: World, setting: ClusterSettings, kind: CoreKind = RAFT) -> None:
        self.world = world
        self.setting = setting
        self.random = world.random_for("group")
        self._timers = world.random_for("timers")
        self.kind = kind
        self._adapter = CORE_ADAPTERS[kind.name]
        self.invariant_checker = InvariantChecker(lambda name: kind)
        self.invariant_checker.now = world.clock.seconds
        self.invariant_checker.on_elected = self._on_elected
        self.invariant_checker.on_violation = lambda violation: world.trace.record_notable(
            "checker", str(violation)[:200]
        )
        self.coverage = Coverage(world)
        self.coverage.on_crash_point = self._kill_at_crash_point
        self.network = CoreNetwork(world.random_for("mail"), lambda: world.reach("withheld message delivered"))
        self.voters = frozenset(range(1, setting.member_count + 1))
        election = setting.settings.election_ticks
        self.cluster_checker = CoreClusterChecker(self.invariant_checker.add_violation, self._adapter, self._view_of)
        self.members = [CoreMember(self, self._adapter, number, election) for number in sorted(self.voters)]
        self.cluster_checker.members = self.members
        self.turn = 0
        self.elections: list[int] = []
        self.kill_count = 0
        self._token = 0
        self._learners: set[int] = set()
        self._cores: dict[int, IConsensus] = {}
        self._restart_turns: dict[int, int] = {}
        self._reset_conditions()

    def _reset_conditions(self) -> None:
        self.load = RequestRates()
        self.save_delays: Sequence[int] = (0,)
        self.save_delays_of: dict[int, Sequence[int]] = {}
        self.snapshot_delays: Sequence[int] = (0, 1)
        self.snapshot_loss = 0.0
        self.crash_points: Mapping[str, float] = {}
        self.restart_delays: Sequence[int] = (1,)

    def calm(self) -> None:
        """End all faults that continue by themselves."""
        self._reset_conditions()
        self.network.calm()
        for member in self.members:
            member.ticks_per_turn, member.full, member.is_paused = 1.0, False, False

    # ── used by members ────────────────────────────────────────────────────────────────────────────

    def make_core(self, member: CoreMember, restored: Restored, applied: int) -> IConsensus:
        """Create a core from the content of the disk."""
        settings = self.setting.settings
        core: IConsensus = self.kind.make(
            member.node, self.voters, restored, self._timers, applied=applied, settings=settings
        )
        self._cores[member.number] = core
        return ObservedCore(core, self._observed(member), applied, self.world.clock)

    def _view_of(self, member: CoreMember) -> CoreView:
        return self._adapter.view_of(self._cores[member.number])

    def wrap_log(self, member: CoreMember, disk: MemoryLog) -> ObservedLog:
        """Return the log store that the member uses, with its checkers."""
        # With Paxos, a save of newly chosen slots counts as a vote, so that members are killed at these saves too.
        return ObservedLog(disk, self._observed(member), lambda: (member.rows.index, member.rows.term), RAFT)

    def _observed(self, member: CoreMember) -> ObservedMember:
        return ObservedMember(self.invariant_checker, self.coverage, GID, member.node, member.name)

    def post(self, message: Any) -> None:
        self.network.post(message)

    def draw_save_delay(self, member: CoreMember) -> int:
        """Draw how many turns the next save takes."""
        return one_of(self.random, self.save_delays_of.get(member.number, self.save_delays))

    def draw_snapshot_delay(self, member: CoreMember) -> int:
        """Draw how many turns a snapshot takes."""
        return one_of(self.random, self.snapshot_delays)

    def snapshot_of(self, member: CoreMember, peer: int) -> tuple[MachineState, int] | None:
        """Return the snapshot of a peer and the peer's term, or None if the peer cannot be reached."""
        source = self.members[abs(peer) - 1]
        link = (source.number, member.number)
        lost = chance(self.random, self.snapshot_loss)
        if lost or not source.up or source.is_paused or link in self.network.cut:
            return None
        return source.rows, source.soft_state.term if self.kind.chained else 0

    def on_crash_point(self, member: CoreMember, name: str) -> None:
        """Handle a member at a crash point. Raises Killed."""
        self._kill_at_crash_point(name, member.name)

    def _kill_at_crash_point(self, name: str, name_of_member: str) -> None:
        probability = self.crash_points.get(name)
        member = self.members[int(name_of_member.rpartition("-")[2]) - 1]
        if probability and member.up and chance(self.random, probability):
            self.world.reach("killed at a crash point")
            raise Killed(f"{name_of_member} {name}")

    def _on_elected(self) -> None:
        self.elections.append(self.turn)

    # ── one turn ───────────────────────────────────────────────────────────────────────────────────

    def run_turn(self) -> None:
        """Advance the time by one turn."""
        self.turn += 1
        self.network.turn = self.turn
        self.world.clock.advance_to(self.turn * TICK_SECONDS)
        self._start_due_members()
        for member in shuffled(self.random, self.members):
            if member.up and not member.is_paused:
                for _ in range(member.take_ticks()):
                    self._run_member(member, CoreMember.tick)
                self._run_member(member, self._send_requests)
                self._run_member(member, self._finish_work)
        self._announce_learners()
        self._deliver()

    def kill(self, member: CoreMember, durable: bool) -> None:
        """Kill a member; it restarts later. ``durable``: whether a save in progress reaches the disk."""
        if member.up:
            self.kill_count += 1
            self.world.trace.record_notable(member.name, "is killed", term=member.status.term, durable=durable)
            member.crash(durable)
            self.coverage.on_process_died(GID, member.name)
            if not any(other.up for other in self.members):
                self.world.reach("whole group down")
            self._restart_turns[member.number] = self.turn + one_of(self.random, self.restart_delays)

    def wipe(self, member: CoreMember) -> None:
        """Kill a member and delete its disk. It returns as a non-voting copy."""
        self.kill(member, False)
        self.cluster_checker.on_wiped(member)
        self.invariant_checker.on_wiped(member.name)
        self.coverage.on_wiped(member.name)
        member.wipe()
        self._learners.add(member.number)
        self.world.trace.record_notable(member.name, "loses its disk")

    def restore_copy(self, member: CoreMember) -> None:
        """Kill a member, and replace its directory by an older copy."""
        self.kill(member, False)
        self.invariant_checker.on_directory_replaced(member.name)
        self.coverage.on_wiped(member.name)
        member.restore_copy()
        self.world.trace.record_notable(member.name, "has an older copy of its directory", last=member.log.disk.last)

    def can_restore_copy(self, member: CoreMember) -> bool:
        """Whether an older copy of this member's directory can be restored without losing data.

        All other members must have the leader's term and log on their disks, so that nothing depends on what this
        member has acknowledged or promised. An operator who restores an old copy at another moment may lose data.
        """
        others = [other for other in self.members if other is not member]
        leader = next((other for other in others if other.is_leader), None)
        if (
            leader is None
            or self.wiped
            or any(other.has_old_directory or other.soft_state.leader != leader.node for other in others)
        ):
            return False
        log, copied = member.log.restore(), member.directory_copy[0]
        # Otherwise a Paxos node could use a ballot for the second time.
        same_ballots = self.kind.chained or copied.hard_state.term == log.hard_state.term
        return same_ballots and all(
            has_log_of_leader(other.log.restore(), leader.log.restore(), log) for other in others
        )

    def keep_down(self, numbers: Sequence[int]) -> None:
        """Cancel the restart of these members."""
        for number in numbers:
            self._restart_turns.pop(number, None)

    def restart_all(self, but: Sequence[int] = ()) -> None:
        """Restart all members that are down, except ``but``, in the next turn."""
        for member in self.members:
            if not member.up and member.number not in but:
                self._restart_turns[member.number] = self.turn

    @property
    def wiped(self) -> Sequence[int]:
        """Numbers of the members that lost their disks."""
        return sorted(self._learners)

    @property
    def can_wipe(self) -> bool:
        """Whether a majority would keep their disks if one more was wiped."""
        return len(self._learners) < (len(self.members) - 1) // 2

    @property
    def leaders(self) -> list[CoreMember]:
        """The members that consider themselves leader, the newest term first."""
        return sorted([member for member in self.members if member.is_leader], key=lambda member: -member.status.term)

    def _start_due_members(self) -> None:
        for member in self.members:
            if self._restart_turns.get(member.number, self.turn + 1) <= self.turn:
                del self._restart_turns[member.number]
                self.world.trace.record_notable(member.name, "boots", node=member.node)
                member.start()
                self._run_member(member, self._process_readys)

    def _run_member(self, member: CoreMember, work: Callable[[CoreMember], None]) -> None:
        """Run ``finish_work``, and kill or wipe the member if it raises ``Killed`` or ``DiskOutdated``."""
        if not member.up:
            return
        try:
            work(member)
        except Killed as killed:
            self.world.trace.record_notable(member.name, f"is killed at a crash point: {killed}")
            self.kill(member, chance(self.random, 0.3))
        except DiskOutdated as lost:
            if not member.has_old_directory:
                self.add_violation(
                    ON_MAJORITY, f"{lost}, and its core reports an outdated disk, which it does not have"
                )
            self.world.reach("outdated directory detected")
            self.wipe(member)

    def _send_requests(self, member: CoreMember) -> None:
        if member.is_leader:
            for _ in range(self._draw_count(self.load.commands)):
                self._token += 1
                member.propose(b"%d" % self._token)
            for _ in range(self._draw_count(self.load.reads)):
                self.send_read(member)

    def send_read(self, member: CoreMember) -> None:
        """Send a read to this member."""
        self._token += 1
        member.read(self._token)

    def process_readys(self, member: CoreMember) -> None:
        """Let this member process its Readys. It may be killed by that."""
        self._run_member(member, self._process_readys)

    def _finish_work(self, member: CoreMember) -> None:
        member.finish_work(self.turn)
        member.process_readys(self.turn)

    def _process_readys(self, member: CoreMember) -> None:
        member.process_readys(self.turn)

    def _announce_learners(self) -> None:
        if self.turn % LEARNER_SEEN_TURNS == 0:
            for number in self._learners:
                for member in self.members:
                    if member.up and not member.is_paused and (number, member.number) not in self.network.cut:
                        self._run_member(member, lambda member, node=-number: member.step(LearnerSeen(node)))  # type: ignore[misc]

    def _deliver(self) -> None:
        paused = {member.number for member in self.members if member.is_paused}
        received: dict[int, CoreMember] = {}
        for _ in range(8):
            for message in self.network.receive(paused):
                member = self.members[abs(message.to) - 1]
                if not member.up:
                    continue
                self.world.trace.record(member.name, "receives", message=message)
                self._run_member(member, lambda member, message=message: member.receive(message))  # type: ignore[misc]
                if chance(self.random, self.setting.immediate_share):
                    self._run_member(member, self._process_readys)
                else:
                    received[member.number] = member
            if not received:
                break
            for member in received.values():
                self._run_member(member, self._process_readys)
            received.clear()

    def _draw_count(self, rate: float) -> int:
        whole = int(rate)
        return whole + chance(self.random, rate - whole)

    def add_violation(self, checker: str, text: str) -> None:
        """Record a violation."""
        self.invariant_checker.add_violation(checker, text)

    @property
    def violations(self) -> tuple[Violation, ...]:
        """All violations so far, without duplicates."""
        return tuple(dict.fromkeys(self.invariant_checker.violations))
