"""One member of a cluster: a consensus core with a disk in memory, and a state machine that only hashes its commands.

Executes each Ready as ``interfaces.IConsensus`` demands: early messages, save, other messages, apply, answer, advance.
A save takes some turns; if the member is killed meanwhile, it is on the disk or not. Checkpoints allow the log to be
truncated, and the snapshot of a peer replaces the whole state, as in ``replica/log/checkpoints.py``.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Any

import msgspec

from twisted_kv.consensus.types import (
    NOBODY,
    DiskFull,
    Entry,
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
    Status,
)
from twisted_kv.replica.log.snapshots import is_of_later_term
from twisted_kv.simulation.cores.model_checker.node import Disk, ICoreAdapter

if TYPE_CHECKING:
    from twisted_kv.simulation.cores.fuzzer.cluster import CoreCluster
    from twisted_kv.simulation.nemesis.observed_member import ObservedLog


class Killed(Exception):
    """The member was killed in the middle of its work."""


class DiskOutdated(Exception):
    """The core reports that the disk lacks entries that the member has acknowledged."""


class MachineState(msgspec.Struct, frozen=True):
    """The state after an entry: a digest of all commands up to it."""

    index: int = 0
    term: int = 0
    digest: int = 0

    def with_entry(self, entry: Entry) -> MachineState:
        """Return the state after the next entry."""
        return MachineState(entry.index, entry.term, zlib.crc32(b"\0".join([b"", *entry.commands]), self.digest + 1))


class MemoryLog:
    """A log store in memory. ``core`` decides which entries an installed snapshot leaves."""

    def __init__(self, core: ICoreAdapter) -> None:
        self.disk = Disk()
        self._adapter = core

    def restore(self) -> Restored:
        return Restored(self.disk.hard_state, self.disk.boundary, self.disk.entries)

    def save(self, ready: Ready) -> None:
        self.disk = self.disk.after_save(ready)

    def reset(self, index: int, term: int) -> None:
        self.disk = self._adapter.install_snapshot(self.disk, Position(index, term))

    def trim(self, index: int, term: int, rows_max: int) -> bool:
        self.disk = self.disk.after_truncation(Position(index, term))
        return True


class CoreMember:
    """One member.

    Attributes:
        number: from 1; ``node`` is its id in the group, which is negative after its disk was wiped.
        up: its process is running.
        is_paused: the process is paused: its clock stands still, and messages wait.
        ticks_per_turn: ticks per turn.
        full: its disk refuses saves.
        stall_ticks: ticks after which an unfinished save is reported to the core.
        soft_state: role, term and leader as last reported by the core.
        checkpoint_interval: entries between two checkpoints; 0: no checkpoints.
        delayed_truncation: truncate the log at the checkpoint before the newest one.
        directory_copy: a copy of its directory.
        has_old_directory: its directory was replaced by such a copy.
    """

    def __init__(self, cluster: CoreCluster, core: ICoreAdapter, number: int, stall_ticks: int) -> None:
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
            # It was killed after it committed a snapshot and before it reset its log, or this cannot be excluded.
            self._wrap_log().reset(self.rows.index, self.rows.term)
        self._reset_memory()
        self.store = self._wrap_log()
        self.core = self._cluster.make_core(self, self.store.restore(), self.rows.index)
        self.up, self.is_paused = True, False
        self._cluster.cluster_checker.on_core_changed(self)

    def _wrap_log(self) -> ObservedLog:
        return self._cluster.wrap_log(self, self.log)

    def crash(self, durable: bool) -> None:
        """End the process. ``durable``: whether a save in progress reaches the disk."""
        self.up = self.is_paused = False
        self._close_after_fork()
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
    def status(self) -> Status:
        """The status of the core."""
        status: Status = self.core.status()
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
        """Execute Readys until there is none, or a save takes time."""
        while self.saving is None:
            ready = self.core.ready()
            if ready is None:
                return
            if ready.lost_index:
                raise DiskOutdated(f"{self.name} has acknowledged entry {ready.lost_index}")
            if ready.standing is not None:
                self.soft_state = ready.standing
                if ready.standing.role is not Role.LEADER:
                    self._close_after_fork()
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
        self._close_after_fork()
        self.step(event)

    def _close_after_fork(self) -> None:
        """Forget all waiting requests. Their outcome stays unknown."""
        self._proposals.clear()
        self._cluster.cluster_checker.on_reads_abandoned(self._reads)
        self._reads.clear()

    def _send(self, messages: tuple[Any, ...]) -> None:
        for message in messages:
            self._cluster.post(message)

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
        """Install the snapshot of a peer, unless it did not arrive, is not newer, or has a term that this member has
        not seen."""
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
        """Make the checkpoint durable, and truncate the log at it or at the one before."""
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
