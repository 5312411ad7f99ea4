"""Starts and stops one replica of a controller or a group: recovers its state, forms the group, runs its parts.

Core, state machine, disk, network and clock are passed in (``MemberParts``), so the simulator runs this class too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, ClassVar, Final, cast

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, fail, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.codec import Malformed
from twisted_kv.consensus.types import (
    NOBODY,
    Entry,
    LearnerSeen,
    NodeID,
    PeerUnreachable,
    Position,
    Restored,
    Role,
    SnapshotSource,
    SoftState,
)
from twisted_kv.constants import MIB, ROWS_CHUNK_BYTES
from twisted_kv.errors import BadRequest, StartRefused
from twisted_kv.interfaces import (
    Handler,
    IStateMachine,
)
from twisted_kv.replica.backup_handlers import BACKUP_SECONDS_MAX, BackupHandlers
from twisted_kv.replica.checkpoints import Checkpoints
from twisted_kv.replica.committed_report import read_report
from twisted_kv.replica.epochs import MEMBERS_FACT, Epochs
from twisted_kv.replica.expiry_clock import Clocked, ExpiryClock
from twisted_kv.replica.group_formation import Bootstrap, Voters, group_identity
from twisted_kv.replica.identity import EXCLUDED, EXCLUDED_MESSAGE, OUTDATED, bind_directory, outdated_message
from twisted_kv.replica.level_raiser import LevelRaiser
from twisted_kv.replica.long_poll import LongPolls
from twisted_kv.replica.member_changes import MemberChanges
from twisted_kv.replica.member_parts import ITasks, MemberParts
from twisted_kv.replica.ready_loop import Replica
from twisted_kv.replica.reconciler import Reconciler
from twisted_kv.replica.snapshots import Snapshots
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.members import Members
from twisted_kv.state_machine.rows import take_batches
from twisted_kv.state_machine.shard_group import GroupMachine
from twisted_kv.transport.protocol import IAM, PEER_HELLO, PEER_ROWS, PEER_STEP, WHO, Iam

CLAIM_SECONDS: Final = 1.0
"""A group that has just started waits so long for an answer of the controllers."""
DISK_SPARE_BYTES: Final = 16 * MIB
"""With less free space, reserving some would soon stop the saves."""


class Member:
    """One replica, which is started once and stopped once.

    Args:
        handlers: makes the request handlers of the state machine (replica/handlers), from a function that returns the
            running replica and from the held requests.
        make_tasks: makes what executes background tasks, from the running replica and the identity of the group.
        on_failed: called when the member has stopped after an error; the process should end.
    """

    log: ClassVar[Logger] = Logger()

    def __init__(
        self,
        parts: MemberParts,
        make_handlers: Callable[[Callable[[], Replica | None], LongPolls], Mapping[str, Handler]],
        make_tasks: Callable[[Replica, str], ITasks],
        failed: Callable[[Failure], None],
    ) -> None:
        self._parts = parts
        self._make_tasks = make_tasks
        self._on_stopped = failed
        self._replica: Replica | None = None
        self._epochs: Epochs | None = None
        self._checkpoints: Checkpoints | None = None
        self._reconciler: Reconciler | None = None
        self._level_raiser: LevelRaiser | None = None
        self._expiry_clock: ExpiryClock | None = None
        self._voters: Voters = {}
        self._watched: set[tuple[NodeID, str]] = set()
        self._led_since: float | None = None
        self._stopped = False
        self._stopping: Deferred[None] | None = None
        self._long_polls = LongPolls(parts.clock)
        self._snapshots = Snapshots(
            parts.gid,
            parts.directory.data,
            parts.read_disk,
            parts.clock,
            identity=lambda: self.identity,
            term=self._term,
        )
        self._backups = BackupHandlers(
            parts.node,
            parts.gid,
            lambda: self._replica,
            lambda: self._checkpoints,
            Snapshots(parts.gid, parts.directory.data, parts.read_disk, parts.clock, BACKUP_SECONDS_MAX),
            parts.stats,
            self._cluster,
        )
        has_changed = MEMBERS_FACT in parts.directory.log.identity()
        self._bootstrap = Bootstrap(
            bind_directory(parts),
            {} if has_changed else parts.peers,
            parts.directory.log,
            parts.log_disk,
            parts.network,
            parts.clock,
            self._on_learner_seen,
            lambda refusal: self.on_failed(Failure(refusal)),
        )
        self._changes = MemberChanges(
            parts,
            self._bootstrap.greeting,
            lambda: self._replica,
            lambda: self._epochs,
            self._follow,
            lambda: 0 if self._checkpoints is None else self._checkpoints.fetched_bytes,
            self._cluster,
            lambda: parts.kind == "group" and cast(GroupMachine, parts.machine).lacks_claim,
        )
        self._handlers: dict[str, Handler] = {
            PEER_HELLO: self._bootstrap.handle_hello,
            PEER_STEP: self._receive,
            PEER_ROWS: self._snapshots.handle_rows,
            WHO: self._identify,
            **self._changes.handlers,
            **(self._backups.handlers if parts.kind == "group" else {}),
            **make_handlers(self._find_answering, self._long_polls),
        }

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """Verb → request handler. They may be called before ``start``; until the group has formed they answer Busy."""
        return self._handlers

    @property
    def replica(self) -> Replica | None:
        """The running replica; None until the group has formed."""
        return self._replica

    @property
    def peers(self) -> Mapping[NodeID, str]:
        """Node → endpoint of every member, this one included; updated when members change."""
        return self._parts.peers

    @property
    def machine(self) -> IStateMachine:
        """The state machine, for status and checks."""
        return self._parts.machine

    @property
    def stats(self) -> Stats:
        """The statistics."""
        return self._parts.stats

    @property
    def identity(self) -> str:
        """Identity of the group; "" until it has formed."""
        recovered = "" if self._epochs is None else self._epochs.members.identity
        return recovered or (group_identity(self._voters) if self._voters else "")

    def start(self) -> Deferred[None]:
        """Recover the state from disk, then form the group with the peers. Fires when the replica runs.

        Fails with StartRefused if the directory does not match the options.
        """
        return ensureDeferred(self._start())

    def stop(self) -> Deferred[None]:
        """Transfer the leadership, fail waiting calls and close the files.

        Fires when all is closed, also if the member was stopping already: a running disk thread would keep the process
        alive.
        """
        closed: Deferred[None] = Deferred()
        self._begin_stop(hand_over=True).addBoth(closed.callback)
        return closed

    def status(self) -> dict[str, Any]:
        """Return the status that ``twisted-kv status`` shows; it needs no quorum."""
        parts = self._parts
        facts: dict[str, Any] = {"node": parts.node, "gid": parts.gid, "kind": parts.kind, "voter": False}
        if self._replica is None:
            facts |= {"role": "forming", "term": 0, "leader": 0, "applied": 0}
        else:
            core = self._replica.status()
            role = "stopped" if self._stopped else core.role.value
            facts |= {"role": role, "term": core.term, "leader": core.leader, "applied": core.applied}
            facts |= {"commit": core.commit, "voter": core.role is not Role.LEARNER, "behind": core.behind}
            if core.leader == NOBODY and self._epochs is not None and self._epochs.reported.index > core.last:
                facts["missing"] = self._epochs.reported.index - core.last
            if self._replica.disk_full:
                facts["disk_full"] = True
        if self._epochs is not None:
            facts["voters"] = len(self._epochs.members.voters)
        if learners := self._changes.learners():
            facts["learners"] = learners
        if self._checkpoints is not None:
            facts |= self._checkpoints.status()
        facts |= parts.machine.status()
        if facts["role"] != Role.LEADER.value:
            for name in ("gone", "contradicted"):  # this is what it was told when it led
                facts.pop(name, None)
        return facts

    def _find_answering(self) -> Replica | None:
        """Return the replica, unless it leads a group that has just started, perhaps after it was recovered without
        these servers. Then it answers clients only when the controllers have said who has the claim, or are silent."""
        replica, parts = self._replica, self._parts
        if replica is None or not replica.is_leader or parts.kind != "group" or self._led_since is None:
            return replica
        is_new = parts.clock.seconds() - self._led_since < CLAIM_SECONDS
        return None if is_new and not cast(GroupMachine, parts.machine).has_confirmed_claim else replica

    # ── start and stop ─────────────────────────────────────────────────────────────────────────────

    async def _start(self) -> None:
        parts = self._parts
        # The log is not in use yet, so the disk for long operations may read it.
        restored = await parts.data_disk.run(parts.directory.log.restore)
        position = Position(*await parts.data_disk.run(parts.directory.data.position))
        await self._load()
        if self._stopped:
            return
        if not self._changes.must_wait:
            voters = await self._bootstrap.start()
            # If the group has formed without this server, that is new, or was added later and has lost its directory.
            is_listed = parts.node in voters or MEMBERS_FACT in parts.directory.log.identity()
            self._changes.must_wait = not is_listed
        if self._changes.must_wait:
            voters = await self._changes.wait_until_added()
            self._bootstrap.join(voters)
        if parts.kind == "controller":  # a group needs the claim of its gid first
            await self._changes.check_recovery()
        if not self._stopped:
            self._epochs = Epochs(
                parts,
                self._bootstrap.greeting.incarnation,
                voters,
                self._on_members_changed,
                self._on_removed,
                self._changes.look_for_later_epoch,
            )
            if parts.kind == "group":
                cast(GroupMachine, parts.machine).expect_identity(self._epochs.members.identity)
            restored = await self._epochs.recover(restored, position)
            identity = self._epochs.members.identity or group_identity(voters)
            self._epochs.reported = await read_report(parts, identity, restored)
            if not self._epochs.core_id:
                await self._changes.leave()
            self._run(voters, restored, position.index)

    async def _load(self) -> None:
        """Load the state machine from disk, in steps, so that requests are answered meanwhile."""
        parts = self._parts
        parts.machine.clear()
        batches = await parts.read_disk.run(parts.directory.data.batches)
        while some := await parts.read_disk.run(partial(take_batches, batches, ROWS_CHUNK_BYTES)):
            parts.machine.load(some)
            await deferLater(parts.clock, 0)
            if self._stopped:
                return
        for _ in parts.machine.finish_loading():
            await deferLater(parts.clock, 0)
        parts.machine.take_changes()

    def _run(self, voters: Voters, restored: Restored, applied: int) -> None:
        if self._stopped:  # while an epoch was entered
            return
        parts, epochs = self._parts, self._epochs
        assert epochs is not None
        self._voters = voters
        core, messenger = epochs.make_core(restored, applied)
        log_store = parts.directory.log
        self._replica = Replica(
            core,
            parts.machine,
            log_store,
            parts.log_disk,
            messenger,
            parts.clock,
            applied,
            self,
            parts.stats,
            parts.log_fields,
            self.identity,
        )
        self._checkpoints = Checkpoints(
            parts.gid,
            self._replica,
            parts.machine,
            log_store,
            parts.directory.data,
            parts.log_disk,
            parts.data_disk,
            parts.network,
            parts.clock,
            parts.log_bytes_max,
            self._compact_log,
            self.on_failed,
            parts.stats,
            parts.log_fields,
            self.identity,
            int(parts.random.random() * parts.log_bytes_max),
        )
        epochs.run(self._replica)
        tasks = self._make_tasks(self._replica, self.identity)
        self._reconciler = Reconciler(self._replica, parts.machine.tasks, tasks.work, parts.clock)
        if parts.raises_level:
            self._level_raiser = LevelRaiser(
                self._replica,
                self._level,
                lambda: epochs.levels,
                lambda: parts.peers.keys() - {parts.node},
                parts.clock,
                parts.log_fields,
                parts.feature_level,
            )
            self._level_raiser.start()
        if parts.kind == "group":
            self._expiry_clock = ExpiryClock(self._replica, cast(Clocked, parts.machine), parts.clock)
            self._expiry_clock.start()
        if parts.consistency_check is not None:
            parts.consistency_check.start(self._replica, frozenset(epochs.members.incarnations), self.on_failed)
        self._watch_peers()
        self._changes.start()
        self._replica.start()
        self._reconciler.start()
        self._changes.ask_others(epochs)

    def _watch_peers(self) -> None:
        """Tell the core when the connection to a peer breaks."""
        assert self._replica is not None
        for node, endpoint in self._parts.peers.items():
            # A new server may have the endpoint of a removed one.
            if node != self._parts.node and (node, endpoint) not in self._watched:
                self._watched.add((node, endpoint))
                self._parts.network.watch(endpoint, partial(self._replica.step, PeerUnreachable(node)))

    def _begin_stop(self, hand_over: bool) -> Deferred[None]:
        if self._stopping is None:
            self._stopping = ensureDeferred(self._stop(hand_over))
        return self._stopping

    async def _stop(self, hand_over: bool) -> None:
        for part in (self._reconciler, self._level_raiser, self._expiry_clock, self._changes):
            if part is not None:
                part.stop()
        if self._parts.consistency_check is not None:
            self._parts.consistency_check.stop()
        if self._replica is not None and hand_over:
            await self._replica.transfer_leadership()
        self._stopped = True
        self._bootstrap.stop()
        if self._replica is not None:
            self._replica.stop()
        self._long_polls.close()
        if self._checkpoints is not None:
            await self._checkpoints.stop()
        self._snapshots.stop()
        self._backups.stop()
        await self._parts.read_disk.close()
        await self._parts.data_disk.close()
        await self._parts.log_disk.close()
        self._parts.directory.close()

    # ── notifications of the replica (ready_loop) ──────────────────────────────────────────────────

    def on_applied(self, entries: tuple[Entry, ...]) -> None:
        """Entries were applied: count them for the next checkpoint, and check for new tasks and answers."""
        assert self._checkpoints is not None
        assert self._reconciler is not None
        self._checkpoints.on_applied(entries)
        self._reconciler.poke()
        self._long_polls.check()

    def on_soft_state(self, standing: SoftState) -> None:
        """Role, term or leader changed."""
        if self._led_since is None and standing.leader != NOBODY:
            self._led_since = self._parts.clock.seconds()
        assert self._reconciler is not None
        self._reconciler.poke()
        if self._parts.consistency_check is not None:
            self._parts.consistency_check.on_role_change()
        self._long_polls.check()

    def ends_epoch(self, members: Members) -> bool:
        """The members were changed; return whether the present epoch ends."""
        return self._epochs is not None and self._epochs.ends_epoch(members)

    def on_epoch_ended(self, start: Position) -> None:
        """Enter the next epoch."""
        self._enter_or_stop(self._parts.machine.members, start)

    async def _follow(self, members: Members, start: Position) -> None:
        """The others are in a later epoch: enter it."""
        assert self._replica is not None
        if members.identity != self.identity and members.identity:
            await self._stop_for_good({EXCLUDED: members.identity}, EXCLUDED_MESSAGE)
            return
        if await self._replica.leave_epoch():
            await self._enter_or_stop(members, start)

    def _enter_or_stop(self, members: Members, start: Position) -> Deferred[None]:
        """Enter a later epoch. After an error this member has no core that runs, so it stops."""
        return ensureDeferred(self._enter_epoch(members, start)).addErrback(self.on_failed)

    async def _enter_epoch(self, members: Members, start: Position) -> None:
        assert self._replica is not None
        assert self._checkpoints is not None
        assert self._epochs is not None
        await self._checkpoints.cancel_snapshot()
        await self._replica.tell_last_index(start.index)
        await self._epochs.enter(members, start)

    def _on_removed(self) -> None:
        ensureDeferred(self._changes.leave()).addErrback(self.on_failed)

    def _on_members_changed(self) -> None:
        assert self._epochs is not None
        self._watch_peers()
        if self._parts.consistency_check is not None:
            self._parts.consistency_check.set_voters(frozenset(self._epochs.members.incarnations))

    def on_fetch_requested(self, source: SnapshotSource) -> None:
        """The core needs the snapshot of a peer."""
        assert self._checkpoints is not None
        self._checkpoints.install_snapshot(source, self._parts.peers[abs(source.peer)])

    def free_disk_space(self) -> Deferred[None]:
        """The disk is full: write a checkpoint into the reserved space, then delete the log that it covers."""
        return ensureDeferred(self._free_disk_space())

    async def _free_disk_space(self) -> None:
        assert self._checkpoints is not None
        directory, run = self._parts.directory, self._parts.log_disk.run
        # SQLite cannot truncate a write-ahead log while somebody reads a snapshot.
        self._snapshots.close_all()
        self._backups.free_disk_space()
        await run(directory.release_ballast)
        await self._checkpoints.free_disk_space()
        if not self._stopped:
            await run(directory.reserve_ballast)

    def _compact_log(self, index: int) -> None:
        """Delete applied entries. If a full disk has used the reserved space, reserve it again when there is room."""
        assert self._replica is not None
        self._replica.compact(index)
        reserve = partial(self._parts.directory.reserve_ballast, spare=DISK_SPARE_BYTES)
        # Without the reserve a replica works as well: if the disk is broken, the next save shows it.
        self._parts.log_disk.run(reserve).addErrback(lambda failure: failure.trap(OSError, CancelledError))

    def on_directory_outdated(self, index: int) -> None:
        """This directory is an older copy of the member's: stop, and mark it so that it is never used again."""
        ensureDeferred(self._stop_for_good({OUTDATED: str(index)}, outdated_message(str(index))))

    async def _stop_for_good(self, fact: Mapping[str, str], reason: str) -> None:
        """Stop, and mark the directory with a fact so that it is never used again."""
        assert self._replica is not None
        self._replica.stop()
        with suppress(Exception):  # for example a full or broken disk; others report it again after the next start
            await self._parts.log_disk.run(partial(self._parts.directory.log.bind, fact))
        self.on_failed(Failure(StartRefused(reason)))

    def on_failed(self, failure: Failure) -> None:
        """Something failed with unknown outcome: stop and answer nothing more."""
        if self._stopped:
            return
        self.log.critical(
            "Stopped: {error}", event="replica_failed", **self._parts.log_fields, error=failure.getErrorMessage()
        )
        stopping = self._begin_stop(hand_over=False)
        stopping.addErrback(lambda late: self.log.failure("Closing failed too", late, event="closing_failed"))
        self._on_stopped(failure)

    # ── its own request handlers ───────────────────────────────────────────────────────────────────

    def _receive(self, body: bytes) -> Deferred[bytes]:
        """Process messages of a peer. It gets no answer; an error is logged by the caller, at a limited rate."""
        try:
            if self._replica is not None:
                self._replica.receive(body)
        except Malformed as error:
            return fail(BadRequest(str(error)))
        return succeed(b"")

    def _identify(self, _: bytes) -> Deferred[bytes]:
        members = Members() if self._epochs is None else self._epochs.members
        facts = self._parts.machine.status()
        return succeed(
            IAM.encode(
                Iam(
                    self._parts.gid,
                    self._parts.node,
                    self.identity,
                    str(facts.get("cluster", "")),
                    members.former_identities,
                    members.former_epochs,
                    int(facts.get("configuration", 0)),
                    tuple([(voter.node, voter.endpoint) for voter in members.voters]),
                )
            )
        )

    def _level(self) -> int:
        return int(self._parts.machine.status().get("level", 0))

    def _cluster(self) -> str:
        return str(self._parts.machine.status().get("cluster", ""))

    def _term(self) -> int:
        """Return the current term; 0 for Paxos, where a chosen value stays chosen in every ballot."""
        is_raft = self._parts.consensus == "raft"
        return self._replica.standing.term if is_raft and self._replica is not None else 0

    def _on_learner_seen(self, node: NodeID, is_another: bool) -> None:
        if self._replica is not None:
            self._replica.step(LearnerSeen(-node, is_another))
