"""The main phase of a member, in which it runs its replica, checkpoints and background tasks."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol, cast

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.python.failure import Failure

from twisted_kv.common.constants import MIB
from twisted_kv.consensus.types import (
    NOBODY,
    Entry,
    NodeID,
    PeerUnreachable,
    Position,
    Restored,
    Role,
    SnapshotSource,
    SoftState,
)
from twisted_kv.errors import Overloaded
from twisted_kv.interfaces import SaveRefused
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.log.catch_up import CatchUpThrottle
from twisted_kv.replica.log.checkpoints import Checkpoints
from twisted_kv.replica.log.disk_pressure import DiskPressure
from twisted_kv.replica.log.loop_interfaces import IThrottle
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.log.retention import LogRetention
from twisted_kv.replica.log.space_reclaimer import SpaceReclaimer
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.membership.epochs import Epochs
from twisted_kv.replica.membership.fencing import OUTDATED, OUTDATED_FACT, StopReason
from twisted_kv.replica.membership.handshakes import Handshakes
from twisted_kv.replica.membership.member_changes import MemberChanges
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.replica.membership.pair import Pair
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.replica.tasks.expiry_clock import ExpiryClock
from twisted_kv.replica.tasks.level_raiser import LevelRaiser
from twisted_kv.replica.tasks.reconciler import ClaimState, Reconciler, Tasks
from twisted_kv.state_machine.feature_level import LEVEL_MIN
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.leader_tasks import Pull
from twisted_kv.state_machine.members import PAIR, Members
from twisted_kv.transport.peer_messages import Hello

CLAIM_SECONDS: Final = 1.0
"""How long a group that has just started waits for the controllers to confirm that it still owns its gid."""
DISK_SPARE_BYTES: Final = 16 * MIB
"""The reserved disk space is restored only if this much remains free. Otherwise saves would soon fail again."""
HANDSHAKE_ATTEMPTS: Final = 3
"""The maximum number of requests for the members to a snapshot's source. If all fail, the snapshot is discarded."""


class IServer(Protocol):
    """The parts of a member that outlive its phases (replica/member)."""

    parts: MemberParts
    record: MemberRecord
    handshakes: Handshakes
    long_polls: LongPolls
    make_tasks: Callable[[Replica], Tasks]

    def close_snapshots(self) -> None:
        """Close the snapshots that others read."""

    def on_removed(self) -> None:
        """Called when this directory is no longer a member."""

    def on_failed(self, failure: Failure) -> None:
        """Called when the server must stop."""


class IBackground(Protocol):
    """A background task."""

    def start(self) -> None: ...
    def stop(self) -> None: ...


class RunningMember:
    """A running member of a group or of the controllers. It is also the listener of its replica.

    Args:
        restored, applied, reported: the log and the applied index to start from, and the last entry that the group is
            known to have committed (see Epochs).
    """

    def __init__(self, server: IServer, restored: Restored, applied: int, reported: Position) -> None:
        self._server = server
        self._parts = parts = server.parts
        self._record = record = server.record
        self._group = cast(GroupMachine, parts.machine) if parts.kind == "group" else None
        self._controllers_num = 0 if self._group is None else self._group.controllers.num
        self._knows_cluster = False
        self._watched: set[tuple[NodeID, str]] = set()
        self._led_since: float | None = None
        self._role_since = 0.0
        self._committed = (reported.index, reported.term)
        self._stopped = False
        self.retention = retention = LogRetention(parts, lambda: self.replica.status().peers)
        group = self._group
        pressure = [] if group is None else [DiskPressure(parts, group, retention, lambda: self.checkpoints)]
        throttles: list[IThrottle] = [CatchUpThrottle(parts, retention), *pressure]
        self._epochs = epochs = Epochs(parts, record, self, throttles, restored, applied, reported)
        self.replica: Replica = epochs.replica
        replica = self.replica
        first_bytes = int(parts.random.random() * parts.log_bytes_max)
        self.checkpoints: Checkpoints = Checkpoints(
            parts, replica, retention, self._compact_log, server.on_failed, first_bytes
        )
        self._tasks = server.make_tasks(replica)
        self._reconciler = Reconciler(replica, self._due_tasks, self._tasks.work, parts.clock)
        self._changes = MemberChanges(parts, record, server.handshakes, epochs, self._may_act, self._stop_for_good)
        self._pair = Pair(parts, record, epochs, server.on_failed)
        self._background: list[IBackground] = [self._reconciler, self._tasks, self._changes, self._pair]
        self._expiry_clock: ExpiryClock | None = None
        if self._group is not None:
            self._expiry_clock = ExpiryClock(replica, self._group, parts.clock, parts.settings.machine)
            self._background.append(self._expiry_clock)
            self._background.append(SpaceReclaimer(parts, self._group, self.checkpoints))
            self._background += pressure
        self._raiser = LevelRaiser(
            replica,
            level=lambda: replica.level,
            peer_levels=lambda: epochs.levels,
            others=lambda: parts.peers.keys() - {parts.node},
            clock=parts.clock,
            log_fields=parts.log_fields,
            understood=parts.feature_level,
            waits_for_shards=lambda: any(type(task) is Pull for task in parts.machine.tasks()),
        )
        self._background.append(self._raiser)

    def _due_tasks(self) -> Sequence[Any]:
        return () if self.replica.level < LEVEL_MIN else self._parts.machine.tasks()

    def start(self) -> None:
        """Start the replica and the background tasks."""
        self._watch_peers()
        self._epochs.start()
        for work in self._background:
            work.start()

    def stop(self) -> None:
        """Stop the background tasks. The replica keeps running, so that it can hand over its leadership."""
        for work in self._background:
            work.stop()

    async def close(self) -> None:
        """Stop the replica; return when no checkpoint is being written."""
        self._stopped = True
        self.replica.stop()
        await self.checkpoints.stop()

    def answer(self, hello: Hello) -> Hello:
        """Return the answer to a handshake."""
        self._changes.on_hello(hello)
        # A server from before the recovery would stop permanently if it saw the record, but it may yet have to replace
        # this one.
        is_withheld = not self._may_act() and self._record.members.find(hello.node) is None
        membership = None if is_withheld else self._record.membership
        fetched = self.checkpoints.fetched_bytes
        return self._server.handshakes.own(membership=membership, fetched_bytes=fetched, reported=self._committed)

    @property
    def answering(self) -> Replica | None:
        """The replica that answers requests, or None if the group must not serve. Clients then try other servers.

        A recovered group must not serve until the controllers have registered it as the owner of its gid. A group that
        has just started may have been recovered elsewhere, so its leader waits up to CLAIM_SECONDS for the controllers
        to confirm that it is still the owner. A leader also waits until the group has reached LEVEL_MIN.
        """
        claim, replica = self._tasks.claim, self.replica
        if replica.level < LEVEL_MIN and replica.is_leader:
            return None
        if claim is ClaimState.ASSUMED and replica.is_leader and self._led_since is not None:
            return None if self._parts.clock.seconds() - self._led_since < CLAIM_SECONDS else replica
        return None if claim is ClaimState.MISSING else replica

    def status(self) -> ReplicaStatus:
        """Return the status fields that only a running member has."""
        replica, members, node = self.replica, self._record.members, self._parts.node
        core = replica.status()
        own = ReplicaStatus(
            role="stopped" if self._stopped else core.role.value,
            term=core.term,
            leader=core.leader,
            applied=core.applied,
            commit=core.commit,
            behind=core.behind,
            late=core.commit < self._parts.commits.needed(core.known_commit),
            voter=core.role is not Role.LEARNER,
            spare=members.find(node) in members.spares,
            voters=len(members.voters),
            replicas=members.replicas,
            disk_full=replica.disk_full,
            disk_stalled=replica.disk_stalled and not replica.disk_full,
        )
        if core.leader == NOBODY:
            own.last, own.missing = core.last, max(0, self._epochs.reported.index - core.last)
        if replica.is_leader:
            progress, others = self._changes.progress(), sorted(members.incarnations.keys() - {node})
            own.lagging = [other for other in others if not progress.of(other).has_caught_up]
            # A commit in this epoch is not enough: a Paxos server accepts entries before it has the earlier ones.
            has_backup = any(peer.voter and peer.matched > self._record.start.index for peer in core.peers)
            own.alone = members.replicas == PAIR and (
                len(members.voters) == 1 or (bool(members.promoted) and not has_backup)
            )
        return ReplicaStatus.combined(own, self.checkpoints.status(), self._tasks.status(self._role_since))

    def _may_act(self) -> bool:
        return self._tasks.claim is not ClaimState.MISSING

    def _watch_peers(self) -> None:
        """Tell the core when the connection to a peer breaks."""
        for node, endpoint in self._parts.peers.items():
            # A new server may have the endpoint of a removed one.
            if node != self._parts.node and (node, endpoint) not in self._watched:
                self._watched.add((node, endpoint))
                self._parts.network.watch(endpoint, partial(self.replica.step, PeerUnreachable(node)))

    def _stop_for_good(self, stop_reason: StopReason) -> None:
        self.stop()
        self.replica.stop()
        ensureDeferred(self._record.stop_for_good(stop_reason)).addErrback(self.on_failed)

    # ── notifications of the replica (ready_loop) ──────────────────────────────────────────────────

    def on_applied(self, entries: tuple[Entry, ...]) -> None:
        self._committed = max(self._committed, (entries[-1].index, entries[-1].term))
        self.checkpoints.on_applied(entries)
        self._tasks.on_applied(entries)
        self._reconciler.poke()
        self._server.long_polls.check()
        if not self._knows_cluster and (cluster := self._record.cluster):
            self._knows_cluster = True
            self._epochs.save_cluster(cluster)
        if self._group is not None and self._group.controllers.num != self._controllers_num:
            # After a restart the log is applied only when there is a leader, for which a pair needs the controllers.
            self._controllers_num = self._group.controllers.num
            written = ensureDeferred(self.checkpoints.write_up_to(self.replica.applied))
            written.addErrback(lambda failure: failure.trap(SaveRefused, Overloaded, CancelledError))

    async def update_clock(self) -> None:
        """Bring the group's clock up to date, if this member leads."""
        if self._expiry_clock is not None:
            await self._expiry_clock.catch_up()

    def on_released(self) -> None:
        self._server.long_polls.check()
        if self._expiry_clock is not None and self._expiry_clock.is_running:
            self._expiry_clock.check()

    def on_soft_state(self, soft_state: SoftState) -> None:
        self._role_since = self._parts.clock.seconds()
        if self._led_since is None and soft_state.leader != NOBODY:
            self._led_since = self._role_since
        self._raiser.on_role_change()
        self._reconciler.poke()
        self._tasks.on_role_change()
        self._server.long_polls.check()

    def on_fetch_requested(self, source: SnapshotSource) -> None:
        self.checkpoints.install_snapshot(source, self._parts.peers[abs(source.peer)])

    def on_directory_outdated(self, index: int) -> None:
        self._stop_for_good(StopReason(OUTDATED.format(index), {OUTDATED_FACT: str(index)}))

    def on_failed(self, failure: Failure) -> None:
        self._server.on_failed(failure)

    def free_disk_space(self) -> Deferred[None]:
        """Handle a full disk: write a checkpoint into the reserved space, then delete the log that it covers."""
        return ensureDeferred(self._free_disk_space())

    async def _free_disk_space(self) -> None:
        directory, run = self._parts.directory, self._parts.log_disk.run
        # SQLite cannot truncate a write-ahead log while somebody reads a snapshot.
        self._server.close_snapshots()
        await run(directory.release_ballast)
        await self.checkpoints.free_disk_space()
        if not self._stopped:
            await run(directory.reserve_ballast)

    def _compact_log(self, index: int) -> None:
        """Delete applied entries, and try to restore the reserved disk space if it was used."""
        self.replica.compact(index)
        reserve = partial(self._parts.directory.reserve_ballast, spare=DISK_SPARE_BYTES)
        # The replica also works without the reserve. If the disk is broken, the next save will fail.
        self._parts.log_disk.run(reserve).addErrback(lambda failure: failure.trap(OSError, CancelledError))

    # ── the record of the members (epochs) ─────────────────────────────────────────────────────────

    def change_members(self, proposed: Members, position: Position) -> bool:
        return self._epochs.change(proposed, position)

    def wait_for_members(self) -> Deferred[None]:
        return self._epochs.wait_until_saved()

    def learn_members(self, endpoint: str) -> Deferred[bool]:
        return ensureDeferred(self._learn_members(endpoint))

    async def _learn_members(self, endpoint: str) -> bool:
        for _ in range(HANDSHAKE_ATTEMPTS):
            if (hello := await self._server.handshakes.ask(endpoint)) is not None:
                break
        found, own = None if hello is None else hello.membership, self._record.members
        # A later epoch is entered after the next message of the leader, which cancels the snapshot anyway.
        if found is None or found.members.identity != own.identity or found.members.epoch > own.epoch:
            return False
        self._epochs.learn(found)
        await self._epochs.wait_until_saved()
        return True

    def on_later_epoch(self) -> None:
        self._changes.on_later_epoch()

    def cancel_snapshot(self) -> Deferred[None]:
        return self.checkpoints.cancel_snapshot()

    def on_members_changed(self) -> None:
        if self._record.phase == "removed":
            self._server.on_removed()
            return
        self._watch_peers()
        self._pair.start()
        self._tasks.on_members_changed()
        self._server.long_polls.check()
