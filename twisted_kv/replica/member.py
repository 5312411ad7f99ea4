"""One member of a group or of the controllers, from its start to its stop.

After loading its state, a member goes through up to four phases. It waits to be admitted (admission), checks that its
log contains what its group has committed (committed_report), runs (running_member), and finally notifies the other
members if it is removed (removal). The core, state machine, disk, network and clock are passed in (``MemberParts``), so
the simulator can run this class too.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, NamedTuple, Protocol, cast

from twisted.internet.defer import Deferred, ensureDeferred, fail, succeed
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.common.codec import Malformed
from twisted_kv.consensus.types import NodeID
from twisted_kv.errors import BadRequest
from twisted_kv.interfaces import Handler, IStateMachine
from twisted_kv.replica.handlers.backup_handlers import BACKUP_SECONDS_MAX, BackupHandlers
from twisted_kv.replica.handlers.base import HandlerContext
from twisted_kv.replica.handlers.leader_finder import LeaderFinder
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.handlers.relay import RelayHandlers
from twisted_kv.replica.log.loading import load_state
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.log.retention import SentChunk
from twisted_kv.replica.log.snapshots import Snapshots
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.membership.admission import Admission
from twisted_kv.replica.membership.committed_report import ReportCheck
from twisted_kv.replica.membership.handshakes import Handshakes
from twisted_kv.replica.membership.lost_servers import check_recovery
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.replica.membership.member_requests import MemberRequests
from twisted_kv.replica.membership.removal import REMOVED, MemberRemoved, Removal
from twisted_kv.replica.request_meter import RequestMeter
from twisted_kv.replica.running_member import RunningMember
from twisted_kv.replica.stats import Stats
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.replica.tasks.reconciler import Tasks
from twisted_kv.state_machine.commands import Outcome, Read
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.members import Members
from twisted_kv.transport.peer_messages import HELLO, Hello
from twisted_kv.transport.protocol import (
    FIND_LEADER,
    IAM,
    KV_READ,
    PEER_HELLO,
    PEER_ROWS,
    PEER_STEP,
    WHO,
    Iam,
    Outcomes,
)


class IPhase(Protocol):
    """A phase of a member."""

    def answer(self, hello: Hello) -> Hello:
        """Return the answer to the handshake of another server."""

    def stop(self) -> None:
        """Stop this phase's background work."""


class Service(NamedTuple):
    """The part of a member that differs between controllers and groups.

    Attributes:
        handlers: verb → request handler.
        make_tasks: creates the background tasks for the running replica.
    """

    handlers: Mapping[str, Handler]
    make_tasks: Callable[[Replica], Tasks]


class Member:
    """One replica, which is started once and stopped once.

    Args:
        make_service: makes the part of the member that depends on its state machine.
        failed: called when the member has stopped after an error; the process should end.
        meter: measures the client requests of a group.

    Attributes:
        handlers: verb → request handler. They may be called before ``start``; until the replica runs they answer Busy.
        context: the state that these handlers share.

    Raises:
        StartRefused: the directory does not match the options.
    """

    log: ClassVar[Logger] = Logger(__name__)

    def __init__(
        self,
        parts: MemberParts,
        make_service: Callable[[HandlerContext], Service],
        failed: Callable[[Failure], None],
        meter: RequestMeter | None = None,
    ) -> None:
        self.meter = meter
        self.parts = parts
        self.record = MemberRecord(parts)
        self.handshakes = Handshakes(parts, self.record)
        self.long_polls = LongPolls(parts.clock)
        self._on_stopped = failed
        self._phase: IPhase | None = None
        self._running: RunningMember | None = None
        self._stopped = False
        self._stopping: Deferred[None] | None = None
        data, disk, clock = parts.directory.data, parts.read_disk, parts.clock
        self._snapshots = Snapshots(
            parts.gid,
            data,
            disk,
            clock,
            identity=lambda: self.identity,
            term=self._term,
            stats=parts.stats,
            on_sent=self._on_chunk_sent,
        )
        observer = None if meter is None else meter.observer
        self.context = context = HandlerContext(
            parts.node,
            parts.gid,
            self._answering,
            self.long_polls,
            parts.stats,
            lambda: self.cluster,
            observer,
            parts.settings,
            None if parts.group_machine is None else parts.group_machine.group_state,
        )
        self._backups = BackupHandlers(
            context,
            lambda: None if self._running is None else self._running.checkpoints,
            Snapshots(parts.gid, data, disk, clock, BACKUP_SECONDS_MAX, stats=parts.stats),
            lambda: succeed(None) if self._running is None else self._running.update_clock(),
        )
        self._requests = MemberRequests(context, parts, self.record, self.handshakes, lambda: self.replica)
        service_handlers, self.make_tasks = make_service(context)
        finder = LeaderFinder(parts, self._answering, self.long_polls)
        self.handlers: Mapping[str, Handler] = {
            PEER_HELLO: self._on_handshake,
            PEER_STEP: self._receive,
            PEER_ROWS: self._snapshots.handle_rows,
            WHO: self._identify,
            **self._requests.handlers,
            FIND_LEADER: finder.find,
            **RelayHandlers(parts, finder.leader).handlers,
            **(self._backups.handlers if parts.kind == "group" else {}),
            **service_handlers,
        }

    @property
    def replica(self) -> Replica | None:
        """The running replica; None until this directory is a member."""
        return None if self._running is None else self._running.replica

    @property
    def peers(self) -> Mapping[NodeID, str]:
        """Node → endpoint of every member, this one included; updated when members change."""
        return self.parts.peers

    @property
    def machine(self) -> IStateMachine:
        """The state machine, for status and checks."""
        return self.parts.machine

    @property
    def stats(self) -> Stats:
        """The counters and histograms of this member, for its status and metrics."""
        return self.parts.stats

    @property
    def cluster(self) -> str:
        """Id of the cluster; "" until it is known."""
        return self.record.cluster

    @property
    def identity(self) -> str:
        """Identity of the group; "" until the replica runs."""
        return "" if self._running is None else self.record.members.identity

    def start(self) -> Deferred[None]:
        """Load the state from disk, and wait until this directory is a member. Fires when the replica runs.

        Fails with StartRefused if the directory cannot be used.
        """
        return ensureDeferred(self._start())

    def stop(self) -> Deferred[None]:
        """Transfer the leadership, fail waiting calls and close the files.

        Fires when everything is closed, even if the member was already stopping. A running disk thread would keep the
        process alive.
        """
        closed: Deferred[None] = Deferred()
        self._begin_stop(hand_over=True).addBoth(closed.callback)
        return closed

    def read_at_once(self, query: Read) -> Sequence[Outcome] | None:
        """Execute a KV_READ synchronously for a listener in this process. Return None if it would have to wait."""
        replica, machine = self._answering(), cast(Any, self.parts.machine)
        if query.caller and query.caller in machine.users.rate_by_caller:
            return None  # only requests are counted against a rate limit
        outcomes: Sequence[Outcome] | None = None if replica is None else replica.read_at_once(query)
        if outcomes is not None:
            self.parts.stats.count_answer(KV_READ, Outcomes)
            if self.meter is not None:
                self.meter.on_read_at_once(query, outcomes)
        return outcomes

    def stamp(self) -> int:
        """Return the stamp that goes with the results of ``read_at_once``."""
        stamp: int = cast(Any, self.parts.machine).stamp
        return stamp

    def use_peers(self, peers: Mapping[NodeID, str]) -> None:
        """Replace the addresses that this server was started with (membership/member_changes)."""
        self.record.listed = dict(peers)

    def status(self) -> ReplicaStatus:
        """Return the status that ``twisted-kv status`` shows; it needs no quorum."""
        parts = self.parts
        if self._running is not None:
            phase = self._running.status()
        else:
            is_unchecked = isinstance(self._phase, ReportCheck) and self._phase.is_waiting
            phase = ReplicaStatus(role="forming", leader=0, voter=False, unchecked=is_unchecked)
        learners, throttled = self._requests.learners(), parts.stats.recently_throttled(parts.clock.seconds())
        own = ReplicaStatus(node=parts.node, gid=parts.gid, kind=parts.kind, learners=learners, throttled=throttled)
        counters = [cast(GroupMachine, parts.machine).operations] if parts.kind == "group" else []
        return ReplicaStatus.combined(own, phase, parts.machine.status(), *counters)

    # ── phases ─────────────────────────────────────────────────────────────────────────────────────

    async def _start(self) -> None:
        parts, record = self.parts, self.record
        # The log is not in use yet, so the disk for long operations may read it.
        restored = await parts.data_disk.run(parts.directory.log.restore)
        applied, _ = await parts.data_disk.run(parts.directory.data.position)
        await load_state(parts, parts.read_disk, lambda: self._stopped)
        if record.phase == "removed":
            await self._leave()
        if record.phase == "waiting" and not self._stopped:
            self._phase = admission = Admission(parts, record, self.handshakes)
            restored = await admission.run(restored, applied)
            admission.stop()
        if self._stopped:
            return
        if parts.kind == "controller":  # a group needs the claim of its gid first
            await check_recovery(parts, record, self.handshakes)
        self._phase = check = ReportCheck(parts, record, self.handshakes, restored)
        reported = await check.run()
        if reported is not None and not self._stopped:
            self._phase = self._running = RunningMember(self, restored, applied, reported)
            self._running.start()

    def on_removed(self) -> None:
        """Enter the removal phase, because this directory is no longer a member."""
        ensureDeferred(self._leave()).addErrback(self.on_failed)

    async def _leave(self) -> None:
        """Wait until the remaining members know of the removal, then raise MemberRemoved unless already stopping."""
        if self._stopping is None:
            if self._phase is not None:
                self._phase.stop()
            self._phase = removal = Removal(self.parts, self.record, self.handshakes)
            await removal.run()
        if self._stopping is None:
            raise MemberRemoved(REMOVED)

    def on_failed(self, failure: Failure) -> None:
        """Stop the member and answer no more requests, after a failure whose effect is unknown."""
        if self._stopped:
            return
        self.log.critical(
            "Stopped: {error}", event="replica_failed", **self.parts.log_fields, error=failure.getErrorMessage()
        )
        stopping = self._begin_stop(hand_over=False)
        stopping.addErrback(lambda late: self.log.failure("Closing failed too", late, event="closing_failed"))
        self._on_stopped(failure)

    def close_snapshots(self) -> None:
        """Close the snapshots that peers and backups read."""
        self._snapshots.close_all()
        self._backups.free_disk_space()

    def _begin_stop(self, hand_over: bool) -> Deferred[None]:
        if self._stopping is None:
            self._stopping = Deferred()
            ensureDeferred(self._stop(hand_over)).chainDeferred(self._stopping)
        return self._stopping

    async def _stop(self, hand_over: bool) -> None:
        if self._phase is not None:
            self._phase.stop()
        if self._running is not None and hand_over:
            await self._running.replica.transfer_leadership()
        self._stopped = True
        closing = succeed(None) if self._running is None else ensureDeferred(self._running.close())
        self.long_polls.close()
        await closing
        self._snapshots.stop()
        self._backups.stop()
        await self.parts.read_disk.close()
        await self.parts.data_disk.close()
        await self.parts.log_disk.close()
        self.parts.directory.close()

    # ── its own request handlers ───────────────────────────────────────────────────────────────────

    def _on_handshake(self, body: bytes) -> Deferred[bytes]:
        hello = self.handshakes.read(body)
        answer = self.handshakes.own() if hello is None or self._phase is None else self._phase.answer(hello)
        asking = None if hello is None else hello.membership
        if (
            self.parts.kind == "controller"
            and asking is not None
            and self.record.members.is_other_recovery(asking.members)
        ):
            # Send the record even during startup, so that if two recoveries start together, at least one is refused
            # (replica/membership/fencing).
            answer = self.handshakes.own(membership=self.record.membership)
        return succeed(HELLO.encode(answer))

    def _receive(self, body: bytes) -> Deferred[bytes]:
        """Process a peer's messages. The peer gets no response, and the caller logs errors at a limited rate."""
        try:
            if self._running is not None:
                self._running.replica.receive(body)
        except Malformed as error:
            return fail(BadRequest(f"{error}; the sender may run another version of twisted-kv"))
        return succeed(b"")

    def _identify(self, _: bytes) -> Deferred[bytes]:
        parts = self.parts
        members = Members() if self.replica is None else self.replica.members
        iam = Iam(
            parts.gid,
            parts.node,
            members.identity,
            self.cluster,
            members.former_identities,
            members.former_epochs,
            0 if parts.group_machine is None else parts.group_machine.configuration.num,
            tuple([(voter.node, voter.endpoint) for voter in members.voters]),
            members.recovered_index,
        )
        return succeed(IAM.encode(iam))

    def _answering(self) -> Replica | None:
        return None if self._running is None else self._running.answering

    def _on_chunk_sent(self, chunk: SentChunk) -> None:
        if self._running is not None:
            self._running.retention.on_sent(chunk)

    def _term(self) -> int:
        """Return the current term; 0 for Paxos, where a chosen value stays chosen in every ballot."""
        return self.replica.soft_state.term if self.parts.consensus == "raft" and self.replica is not None else 0
