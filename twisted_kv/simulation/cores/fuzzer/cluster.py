"""Runs a few consensus cores with in-memory disks and network, in discrete steps called *turns*.

A turn is one tick of the virtual clock: due members restart, clocks tick, clients send requests, disks finish their
work, and messages are delivered. Delays and faults are set from outside (``faults``). Every core has the invariant
checkers and the coverage counters of the whole simulation.

Each member executes a Ready as ``interfaces.IConsensus`` demands. A save takes some turns; if the member is killed
meanwhile, the save may or may not reach the disk.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

from twisted_kv.common.constants import TICK_SECONDS
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import (
    NOBODY,
    CoreStatus,
    DiskFull,
    Entry,
    LearnerSeen,
    NotLeader,
    Position,
    ReadIndex,
    Ready,
    Restored,
    Role,
    SaveResumed,
    SaveStalled,
    SnapshotFailed,
    SnapshotInstalled,
    SnapshotSource,
    SoftState,
)
from twisted_kv.interfaces import IConsensus
from twisted_kv.replica.log.snapshots import is_of_later_term
from twisted_kv.simulation.checkers.checkers import (
    ON_MAJORITY,
    Violation,
)
from twisted_kv.simulation.checkers.core_kinds import CoreKind
from twisted_kv.simulation.checkers.event_coverage import Coverage
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.simulation.cores.fuzzer.checker import CheckedMember, CoreClusterChecker
from twisted_kv.simulation.cores.fuzzer.network import CoreNetwork
from twisted_kv.simulation.cores.fuzzer.stores import MachineState, MemoryLog
from twisted_kv.simulation.cores.model_checker.core_adapters import CORE_ADAPTERS, CoreAdapter, CoreView, Disk
from twisted_kv.simulation.nemesis.observed_member import ObservedCore, ObservedLog, ObservedMember
from twisted_kv.simulation.world.directory_copies import has_log_of_leader
from twisted_kv.simulation.world.world import World, chance, one_of, shuffled

GID: Final = 1
LEARNER_SEEN_TURNS: Final = 4
"""The interval, in turns, at which a non-voting copy announces itself to the members."""


class Killed(Exception):
    """The member was killed in the middle of its work."""


class DiskOutdated(Exception):
    """The core reports that the disk lacks entries that the member has acknowledged."""


class CoreMember:
    """One member of a CoreCluster: a consensus core with its in-memory log and state machine.

    Attributes:
        number: from 1; ``node`` is its id in the group, which is negative after its disk was wiped.
        up: whether its process is running.
        is_paused: whether the process is paused, so that its clock is stopped and its messages wait.
        ticks_per_turn: the speed of its clock.
        full: whether its disk is full, and rejects saves.
        stall_ticks: ticks after which an unfinished save is reported to the core.
        soft_state: role, term and leader as last reported by the core.
        checkpoint_interval: entries between two checkpoints; 0: no checkpoints.
        delayed_truncation: whether to truncate the log at the checkpoint before the newest one.
        directory_copy: a copy of its directory.
        has_old_directory: whether its directory was replaced by such a copy.
    """

    def __init__(self, cluster: CoreCluster, core: CoreAdapter, number: int, stall_ticks: int) -> None:
        self._cluster = cluster
        self._adapter = core
        self.number = self.node = number
        self.name = f"g1-{number}"
        self.log = MemoryLog(core)
        self.rows = MachineState()
        self.up = self.is_paused = self.full = False
        self.directory_copy = Disk(), MachineState()
        self.has_old_directory = False
        self.ticks_per_turn = 1.0
        self._tick_fraction = 0.0
        self.stall_ticks = stall_ticks
        self.checkpoint_interval = 0
        self.delayed_truncation = False
        self._reset_memory()

    def _reset_memory(self) -> None:
        self.machine = self.rows
        self.soft_state = SoftState(Role.FOLLOWER, 0, NOBODY)
        self.saving: Ready | None = None
        self._saving_ticks = 0
        self._save_due = 0
        self.is_stalled = False
        self.fetching: SnapshotSource | None = None
        self._snapshot_due = 0
        self._checkpoint: tuple[int, MachineState] | None = None
        self._checkpoints: list[MachineState] = []
        self._proposals: dict[tuple[int, int], list[bytes]] = {}
        self._reads: dict[int, ReadIndex | None] = {}

    # ── start and end ──────────────────────────────────────────────────────────────────────────────

    def start(self) -> None:
        """Start the process from the content of the disk."""
        assert not self.up
        if not self._adapter.log_fits(self.log.disk, Position(self.rows.index, self.rows.term)):
            # The member may have been killed after committing a snapshot but before resetting its log.
            self._cluster.wrap_log(self).reset(self.rows.index, self.rows.term)
        self._reset_memory()
        self.store = self._cluster.wrap_log(self)
        self.core = self._cluster.make_core(self, self.store.restore(), self.rows.index)
        self.up, self.is_paused = True, False
        self._cluster.cluster_checker.on_core_changed(self)

    def crash(self, durable: bool) -> None:
        """End the process. ``durable`` is whether a save in progress reaches the disk."""
        self.up = self.is_paused = False
        self._forget_requests()
        if durable and self.saving is not None and self.saving.must_save and not self.full:
            self.store.save(self.saving)
        self._cluster.cluster_checker.on_log_truncated(self)

    def wipe(self) -> None:
        """Delete the directory. The member returns as a non-voting copy."""
        assert not self.up
        self.log, self.rows, self.node = MemoryLog(self._adapter), MachineState(), -self.number

    def copy_directory(self) -> None:
        """Copy the directory."""
        self.directory_copy = self.log.disk, self.rows
        self._cluster.invariant_checker.storage.on_copied(self.name)

    def restore_copy(self) -> None:
        """Replace the directory by the copy."""
        assert not self.up
        self.log.disk, self.rows = self.directory_copy
        self.has_old_directory = True

    # ── clock, messages and requests ───────────────────────────────────────────────────────────────

    @property
    def status(self) -> CoreStatus:
        """The status of the core."""
        status: CoreStatus = self.core.status()
        return status

    @property
    def is_leader(self) -> bool:
        """Whether it considers itself leader and accepts requests."""
        return self.up and not self.is_paused and not self.is_stalled and self.soft_state.role is Role.LEADER

    def take_ticks(self) -> int:
        """Return the number of ticks in this turn."""
        self._tick_fraction += self.ticks_per_turn
        ticks = int(self._tick_fraction)
        self._tick_fraction -= ticks
        return ticks

    def tick(self) -> None:
        """Advance the clock by one tick."""
        if self.saving is not None:
            self._saving_ticks += 1
            if self._saving_ticks > self.stall_ticks and not self.is_stalled:
                self._report_stall(SaveStalled())
        self.core.tick()

    def receive(self, message: Any) -> None:
        """Receive a message."""
        if not self.is_stalled:
            self.step(message)

    def step(self, event: Any) -> None:
        """Pass a message or a local event to the core."""
        self.core.step(event)
        self._cluster.cluster_checker.on_core_changed(self)

    def propose(self, command: bytes) -> bool:
        """Propose a command. Returns False if the member is no leader."""
        try:
            ticket = self.core.propose(command)
        except NotLeader:
            return False
        waiting = self._proposals.setdefault((ticket.term, ticket.index), [])
        assert ticket.position == len(waiting), "proposals get positions in order"
        waiting.append(command)
        return True

    def read(self, token: int) -> bool:
        """Start a read. Returns False if the member is no leader."""
        try:
            self.core.read(token)
        except NotLeader:
            return False
        self._reads[token] = None
        self._cluster.cluster_checker.on_read_started(token)
        return True

    # ── executing a Ready ──────────────────────────────────────────────────────────────────────────

    def process_readys(self, turn: int) -> None:
        """Process Readys until there are no more, or one has a save that lasts beyond this turn."""
        while self.saving is None:
            ready = self.core.ready()
            if ready is None:
                return
            if ready.lost_index:
                raise DiskOutdated(f"{self.name} has acknowledged entry {ready.lost_index}")
            if ready.soft_state is not None:
                self.soft_state = ready.soft_state
                if ready.soft_state.role is not Role.LEADER:
                    self._forget_requests()
            self._send(ready.early)
            self.saving, self._saving_ticks = ready, 0
            self._save_due = turn + (self._cluster.draw_save_delay(self) if ready.must_save else 0)
            self._finish_save(turn)

    def _finish_save(self, turn: int) -> None:
        ready = self.saving
        if ready is None or turn < self._save_due:
            return
        if ready.must_save:
            if self.full:
                if not self.is_stalled:
                    self._report_stall(DiskFull())
                return
            self.store.save(ready)
            if ready.cut is not None:
                self._cluster.cluster_checker.on_log_truncated(self)
        self.saving = None
        if self.is_stalled:
            self.is_stalled = False
            self.step(SaveResumed())
        self._send(ready.messages)
        for entry in ready.committed:
            self._apply(entry)
        for read in ready.reads:
            if read.token in self._reads:
                self._reads[read.token] = read
        self._answer_reads()
        self.core.advance(ready)
        self._cluster.cluster_checker.on_core_changed(self)
        if ready.fetch is not None:
            self.fetching = ready.fetch
            self._snapshot_due = turn + self._cluster.draw_snapshot_delay(self)

    def _report_stall(self, event: SaveStalled | DiskFull) -> None:
        self.is_stalled = True
        self._forget_requests()
        self.step(event)

    def _forget_requests(self) -> None:
        """Forget all waiting requests. Their outcome stays unknown."""
        self._proposals.clear()
        self._cluster.cluster_checker.on_reads_abandoned(self._reads)
        self._reads.clear()

    def _send(self, messages: tuple[Any, ...]) -> None:
        for message in messages:
            self._cluster.network.post(message)

    def _apply(self, entry: Entry) -> None:
        self.machine = self.machine.with_entry(entry)
        self._cluster.cluster_checker.on_applied(self, entry)
        waiting = self._proposals.pop((entry.term, entry.index), None)
        if waiting:
            self._cluster.cluster_checker.on_acknowledged(self, entry, tuple(waiting))

    def _answer_reads(self) -> None:
        for token, read in list(self._reads.items()):
            if read is not None and read.index <= self.machine.index:
                del self._reads[token]
                self._cluster.cluster_checker.on_read_answered(self, token)

    # ── snapshots and checkpoints ──────────────────────────────────────────────────────────────────

    def finish_work(self, turn: int) -> None:
        """Finish saves, snapshots and checkpoints that are due."""
        self._finish_save(turn)
        if self.fetching is not None and self.saving is None and turn >= self._snapshot_due:
            self._install_snapshot(self.fetching)
        self._checkpoint_if_due(turn)

    def _install_snapshot(self, source: SnapshotSource) -> None:
        """Install a peer's snapshot, unless it did not arrive, is not newer, or has a term unknown to this member."""
        self.fetching = None
        answer = self._cluster.snapshot_of(self, source.peer)
        if answer is None or answer[0].index <= self.machine.index or self._has_unknown_term(*answer):
            self.step(SnapshotFailed())
            return
        rows, _ = answer
        self._cluster.on_crash_point(self, "before install")
        self.rows = self.machine = rows
        self._checkpoint, self._checkpoints = None, [rows]
        self._cluster.on_crash_point(self, "after install")
        self.store.reset(rows.index, rows.term)
        self.step(SnapshotInstalled(rows.index, rows.term))
        self._cluster.cluster_checker.on_log_truncated(self)

    def _has_unknown_term(self, rows: MachineState, sender_term: int) -> bool:
        return is_of_later_term(self.soft_state.term, rows.term, sender_term)

    def _checkpoint_if_due(self, turn: int) -> None:
        if self._checkpoint is not None:
            due, rows = self._checkpoint
            if turn >= due:
                self._checkpoint = None
                self._finish_checkpoint(rows)
        elif self.checkpoint_interval and self.machine.index - self.rows.index >= self.checkpoint_interval:
            self._cluster.on_crash_point(self, "begin checkpoint")
            self._checkpoint = turn + self._cluster.draw_save_delay(self), self.machine

    def _finish_checkpoint(self, rows: MachineState) -> None:
        """Make a checkpoint durable, and truncate the log at this checkpoint or the previous one."""
        self._cluster.on_crash_point(self, "before checkpoint")
        self.rows = rows
        self._cluster.on_crash_point(self, "after checkpoint")
        self._checkpoints.append(rows)
        if self.delayed_truncation and len(self._checkpoints) < 2:
            return
        cut = self._checkpoints.pop(0) if self.delayed_truncation else rows
        self._checkpoints = [rows]
        if self.log.disk.boundary.index < cut.index <= self.status.applied:
            self.core.compact(cut.index)
            self.store.trim(cut.index, cut.term, 1 << 30)
            self._cluster.cluster_checker.on_core_changed(self)


class ClusterSettings(msgspec.Struct, frozen=True):
    """The cluster parameters that are drawn from the seed, apart from the faults.

    Attributes:
        member_count: number of members.
        settings: the settings of every core.
        immediate_share: share of the messages that are processed immediately instead of at the end of the turn.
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
    """The rate of client requests.

    Attributes:
        commands, reads: the mean number that each leader receives per tick of the virtual clock.
    """

    commands: float = 1.0
    reads: float = 0.5


class CoreCluster:
    """A cluster of members 1 … n.

    Args:
        kind: the kind of consensus core.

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
        """End all ongoing faults."""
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

    def _view_of(self, member: CheckedMember) -> CoreView:
        return self._adapter.view_of(self._cores[member.number])

    def wrap_log(self, member: CoreMember) -> ObservedLog:
        """Return the log store that the member uses, with its checkers."""
        # With Paxos, a save of newly chosen slots counts as a vote, so that members are killed at these saves too.
        return ObservedLog(member.log, self._observed(member), lambda: (member.rows.index, member.rows.term), RAFT)

    def _observed(self, member: CoreMember) -> ObservedMember:
        return ObservedMember(self.invariant_checker, self.coverage, GID, member.node, member.name)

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
        """Called when a member reaches a crash point. Raises Killed if the member is to crash there."""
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
        """Kill a member; it restarts later. ``durable`` is whether a save in progress reaches the disk."""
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
        """Return whether a member's older directory copy can be restored without losing data.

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
        """Whether a majority of the members would still have their disks if one more were wiped."""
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
        """Run ``work``, and kill or wipe the member if it raises ``Killed`` or ``DiskOutdated``."""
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
        """Let this member process its Readys. It may be killed in the process."""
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
