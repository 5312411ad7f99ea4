"""Drives the consensus core of one replica: saves, sends and applies each ``Ready``, then answers waiting calls.

The loop runs at most once per reactor iteration, after all of that iteration's messages have been passed to the core.
An iteration therefore costs one disk transaction, one append per peer and one response per batch, however many commands
arrived in it.

Entries are applied and reads are answered by a queue (work_queue), which may need many iterations for them. The loop
keeps saving and sending meanwhile, so long-running work does not cause an election.
"""

from collections.abc import Sequence
from enum import Enum
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.common.constants import HEARTBEAT_TICKS, TICK_SECONDS
from twisted_kv.common.scheduling.callers import BEGUN_WORK, Caller
from twisted_kv.common.scheduling.tasks import Periodic
from twisted_kv.common.scheduling.twisted_internals import FastDeferred
from twisted_kv.consensus.types import (
    NOBODY,
    AnswerLate,
    CoreStatus,
    DiskFull,
    Entry,
    NotLeader,
    Position,
    Ready,
    Restored,
    Role,
    SaveResumed,
    SaveStalled,
    SoftState,
    Ticket,
    TransferLeadership,
)
from twisted_kv.errors import Overloaded, StartRefused
from twisted_kv.interfaces import IConsensus
from twisted_kv.replica.log.late_answers import LateAnswers
from twisted_kv.replica.log.log_writer import LogWriter
from twisted_kv.replica.log.loop_interfaces import IMessenger, IReplicaListener, IThrottle
from twisted_kv.replica.log.pending import LeadershipLost, PendingCommands, PendingReads, ReadAbandoned
from twisted_kv.replica.log.proposals import Hold, Proposals
from twisted_kv.replica.log.work_queue import Conflicts, WorkQueue, always
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.state_machine.commands import Done, SetMembers
from twisted_kv.state_machine.feature_level import LEVEL_MIN
from twisted_kv.state_machine.members import Members
from twisted_kv.state_machine.slices import STEP_WORK, Work, returning

_log: Final = Logger(__name__)
TRANSFER_SECONDS_MAX: Final = 2.0
LAST_ENTRY_SECONDS: Final = 0.4


class Phase(Enum):
    """Whether a replica is running its core."""

    RUNNING = "running"
    BETWEEN_EPOCHS = "the core has ended, because the voters were changed, and the next one does not run yet"
    STOPPED = "stopped for good"


class Replica:
    """Runs one consensus core with its log, its state machine and its network.

    Three independent conditions can suspend it:

    - Its ``Phase`` is not RUNNING. It accepts no requests, and processes no ``Ready``.
    - ``disk_stalled``: it accepts no requests or messages until the save has finished.
    - ``is_replacing_state``: it processes no ``Ready``, and nothing may use the state machine.

    Args:
        applied: index of the last entry that the state machine contains.
        listener: is notified of what the replica does.
        throttles: can reject the writes of clients; they are consulted in this order.

    Attributes:
        members: the members of its group; the listener keeps them up to date.
        is_replacing_state: whether a snapshot is being loaded. The state corresponds to no log index meanwhile.
    """

    def __init__(
        self,
        parts: MemberParts,
        core: IConsensus,
        messenger: IMessenger,
        applied: int,
        listener: IReplicaListener,
        throttles: Sequence[IThrottle],
    ) -> None:
        self.members = Members()
        self.is_replacing_state = False
        self._log_fields = parts.log_fields
        self._stats = parts.stats
        self._core = core
        self._machine = parts.machine
        self._group = parts.group_machine
        self._messenger = messenger
        self._clock = parts.clock
        self._listener = listener
        self._throttles = throttles
        self._commands = PendingCommands(parts.stats)
        self._proposals: Proposals = Proposals(parts, self._propose, self._commands, self._on_released)
        self._reads = PendingReads()
        self._soft_state = SoftState(Role.FOLLOWER, 0, NOBODY)
        self._applied = applied
        self._next_run: IDelayedCall | None = None
        self._ticks: Periodic = Periodic(parts.clock, TICK_SECONDS, self._tick)
        self._late_answers: LateAnswers = LateAnswers(parts.clock, self._on_late)
        self._phase = Phase.RUNNING
        self._queue: WorkQueue = WorkQueue(parts.clock, parts.settings)
        # The Ready that is being saved, whether entries are queued for applying, and the callers that wait for both to
        # finish.
        self._ready: Ready | None = None
        self._is_applying = self._was_applied_first = False
        self._waiting_until_idle: list[Deferred[None]] = []
        self._writer: LogWriter = LogWriter(
            parts, listener.free_disk_space, self._on_saved, self._on_disk_event, self._fail
        )

    # ── requests ───────────────────────────────────────────────────────────────────────────────────

    @property
    def identity(self) -> str:
        """The group's identity, which distinguishes it from another group with the same gid."""
        return self.members.identity

    @property
    def soft_state(self) -> SoftState:
        """Role, term and leader as the core last reported them."""
        return self._soft_state

    @property
    def applied(self) -> int:
        """Index of the last entry applied."""
        return self._applied

    @property
    def level(self) -> int:
        """Feature level of the group as of the last applied entry (state_machine/feature_level)."""
        return self._machine.level

    @property
    def is_leader(self) -> bool:
        """Whether this replica is leader, as far as it knows, and its disk keeps up."""
        return self._soft_state.role is Role.LEADER and self._takes_requests

    @property
    def has_epoch_ended(self) -> bool:
        """Whether the replica is waiting for the core of the next epoch."""
        return self._phase is Phase.BETWEEN_EPOCHS

    @property
    def is_stopped(self) -> bool:
        """Whether the replica has stopped permanently."""
        return self._phase is Phase.STOPPED

    @property
    def _takes_requests(self) -> bool:
        return self._phase is Phase.RUNNING and self._writer.problem is None

    @property
    def _is_idle(self) -> bool:
        return self._ready is None and not self._is_applying and not self._queue.has_long_job

    @property
    def _takes_ready(self) -> bool:
        return self._phase is Phase.RUNNING and self._ready is None and not self.is_replacing_state

    @property
    def disk_full(self) -> bool:
        """Whether a save waits because the disk is full."""
        return isinstance(self._writer.problem, DiskFull)

    @property
    def disk_stalled(self) -> bool:
        """Whether a save hangs, or waits because the disk is full."""
        return self._writer.problem is not None

    @property
    def commands_waiting(self) -> int:
        """Number of commands that are in the log and not answered."""
        return len(self._commands)

    @property
    def last_waiting_index(self) -> int:
        """Index of the newest command that is not answered; 0 if there is none."""
        return self._commands.last_index

    @property
    def reads_waiting(self) -> int:
        """Number of reads that are not answered."""
        return len(self._reads)

    @property
    def confirmed_reads_waiting(self) -> int:
        """Number of reads that only wait until their index is applied."""
        return len(self._reads._confirmed)

    def status(self) -> CoreStatus:
        """Return the status of the core."""
        status: CoreStatus = self._core.status()
        return status

    def start(self) -> None:
        """Start the clock of the core."""
        self._ticks.start(now=True)

    def stop(self) -> None:
        """Stop permanently: fail all waiting calls and accept no new ones."""
        self._phase = Phase.STOPPED
        self._writer.abandon()
        self._ticks.stop()
        self._late_answers.stop()
        if self._next_run is not None and self._next_run.active():
            self._next_run.cancel()
        self._proposals.stop()
        self._queue.stop()
        self._fail_waiting()

    def _enter(self, phase: Phase) -> None:
        if not self.is_stopped:
            self._phase = phase

    def _fail_waiting(self) -> None:
        self._commands.abandon(NOBODY)
        self._reads.fail_all()

    def submit(
        self, command: bytes, caller: Caller | None = None, hold: Hold | None = None, keys: int = 0
    ) -> Deferred[Any]:
        """Queue a command for the log (proposals).

        Args:
            caller: the client whose share of the queue the command uses. It is BEGUN_WORK for a later step of work that
                was already admitted, and None for a system command.
            hold: the shards to reserve while the command is applied, if it is long-running.
            keys: the number of keys that it visits, if its size does not reflect them.
        Returns:
            a Deferred with the machine's reply; fails with Overwritten or LeadershipLost (replica/log/pending), or with
            Overloaded if it has waited too long.
        Raises:
            NotLeader, Overloaded: nothing was appended.
        """
        if not self.is_leader:
            raise NotLeader(self._soft_state.leader)
        if self._machine.level < LEVEL_MIN:
            raise Overloaded("the group is raising its feature level", TICK_SECONDS)
        if caller is not None and caller is not BEGUN_WORK:
            self.throttle_write(len(command))
        return self._proposals.submit(command, caller, hold, keys)

    def submit_raise(self, command: bytes) -> Deferred[Any]:
        """Like ``submit``, for a RaiseLevel, which is the only command that is accepted below LEVEL_MIN."""
        if not self.is_leader:
            raise NotLeader(self._soft_state.leader)
        return self._proposals.submit(command, None, None, 0)

    def throttle_write(self, size: int) -> None:
        """Raise Overloaded if a write of this size must wait.

        An operation that is split into several commands calls this once, before its first command.
        """
        for throttle in self._throttles:
            throttle.throttle_write(size)

    def _propose(self, command: bytes) -> Ticket:
        if not self._takes_requests:
            raise NotLeader
        ticket = self._core.propose(command)
        self._stats.proposed += 1
        self.wake()
        return ticket

    def read(self, query: Any) -> Deferred[Any]:
        """Answer a query linearizably: with the state at some moment after this call.

        Returns:
            a Deferred with the machine's answer; fails with ReadAbandoned.
        Raises:
            NotLeader: another node has to be asked.
        """
        if not self._takes_requests:
            raise NotLeader
        token = self._reads.next_token()
        self._core.read(token)
        self.wake()
        return self._reads.add(token, query)

    def read_at_once(self, query: Any) -> Any:
        """Answer a short query like ``read``, but synchronously. Return None if that would need a peer or a wait."""
        if self._core.lone_read_index() != self._applied or not self._takes_requests:
            return None
        if self.is_replacing_state or not self._queue.is_idle:
            return None
        self._stats.reads += 1
        return self._machine.query(query)

    def read_at(self, index: int, query: Any) -> Deferred[Any]:
        """Answer a query with the state after entry ``index`` or a later one, even on a follower.

        This is linearizable if the leader has confirmed the index since the query arrived.

        Returns:
            a Deferred as from ``read``.
        Raises:
            NotLeader: another node has to be asked.
        """
        if not self._takes_requests or self.is_replacing_state:
            raise NotLeader
        token = self._reads.next_token()
        done = self._reads.add(token, query)
        self._reads.confirm(token, index)
        self._answer_reads()
        return done

    def query(self, query: Any) -> Any:
        """Answer from the local state, which may be stale. In a group, wait for ``between_jobs`` first."""
        return self._machine.query(query)

    def query_in_slices(self, query: Any) -> Work[Any]:
        """Return work that answers from the local state, for use with ``run``."""
        return self._machine.query_in_slices(query)

    def run[T](self, work: Work[T], conflicts: Conflicts = always) -> Deferred[T]:
        """Run work on the local state in the work queue, so that no entry is applied while it is in progress.

        Args:
            conflicts: returns whether the work uses a shard that a long-running command has reserved, and must
                therefore wait for that command.
        Returns:
            a Deferred with its result; fails with ReadAbandoned if the replica stops or its state is being replaced.
        """
        done: Deferred[T] = FastDeferred()
        if self.is_replacing_state:
            done.errback(ReadAbandoned())
        else:
            self._queue.add(work, done, conflicts)
        return done

    def between_jobs(self, amount: int = 0) -> Deferred[bool]:
        """Wait until no entry is partly applied, so that the Deferred's callbacks can safely use the local state.

        Fire with True then, or with False if the replica stops or its state is being replaced.

        Args:
            amount: how much work the callbacks will do.
        """
        return self.run(returning(True, amount)).addErrback(lambda _: False)

    def receive(self, body: bytes) -> None:
        """Process messages of a peer.

        Raises:
            Malformed: they cannot be decoded; nothing was done.
        """
        if self.is_stopped or self.disk_stalled:
            return
        for message in self._messenger.decode(body):
            self.step(message)

    def step(self, message: Any) -> None:
        """Pass a message or a local event to the core."""
        self._core.step(message)
        self.wake()

    def wake(self) -> None:
        """Run the loop in the next reactor iteration, once."""
        if self._next_run is None and self._takes_ready:
            self._next_run = self._clock.callLater(0, self._run_loop)

    def transfer_leadership(self) -> Deferred[None]:
        """Transfer the leadership to another replica; fires when that is done, or after TRANSFER_SECONDS_MAX."""
        done: Deferred[None] = Deferred()
        deadline = self._clock.seconds() + TRANSFER_SECONDS_MAX
        if self.is_leader and any(peer.voter and peer.active for peer in self.status().peers):
            self.step(TransferLeadership())

        def look() -> None:
            leading = self.is_leader and any(peer.voter and peer.active for peer in self.status().peers)
            if leading and self._clock.seconds() < deadline:
                self._clock.callLater(TICK_SECONDS, look)
            else:
                done.callback(None)

        look()
        return done

    def wait_for_members(self) -> Deferred[None]:
        """Fire when all applied membership changes are on disk. They are saved separately from checkpoints."""
        return self._listener.wait_for_members()

    def learn_members(self, endpoint: str) -> Deferred[bool]:
        """Fetch and save a peer's membership record, which its snapshot does not contain.

        Fire with False on failure.
        """
        return self._listener.learn_members(endpoint)

    def compact(self, index: int) -> None:
        """Delete the entries up to this applied index from the memory of the core."""
        self._core.compact(index)

    def restored(self, index: int) -> Restored:
        """Return what another core needs to continue with the entries up to this index."""
        return self._core.restored(index)

    async def end_epoch(self) -> None:
        """Stop this core when no ``Ready`` is being processed; ``start_epoch`` continues with another one."""
        # This cannot use ``begin_replacing``, because a snapshot that completes meanwhile calls it too.
        await self._wait_until_idle()
        self._enter(Phase.BETWEEN_EPOCHS)
        self._continue()

    async def leave_epoch(self) -> None:
        """Stop this core as ``end_epoch`` does, and report that there is no leader.

        The report is needed because the next epoch may not start soon.
        """
        await self.end_epoch()
        self._on_soft_state(SoftState(Role.FOLLOWER, self._soft_state.term, NOBODY))

    def start_epoch(self, core: IConsensus, messenger: IMessenger) -> None:
        """Continue with another core."""
        campaigns = self._soft_state.role is Role.LEADER
        self._core, self._messenger = core, messenger
        self._on_soft_state(SoftState(Role.FOLLOWER, self._soft_state.term, NOBODY))
        self._enter(Phase.RUNNING)
        if campaigns:
            # The others have no leader either, and would wait for their timeouts.
            core.campaign_soon()
        self.wake()

    # ── the loop ───────────────────────────────────────────────────────────────────────────────────

    def begin_replacing(self) -> Deferred[None]:
        """Suspend the loop so that a snapshot can replace the state. Fire when nothing uses the state any more."""
        assert not self.is_replacing_state
        self.is_replacing_state = True
        return self._wait_until_idle().addCallback(self._wait_for_reads)

    def _wait_for_reads(self, _: None) -> Deferred[None]:
        ended: Deferred[None] = Deferred()
        self._queue.add(returning(None), ended)
        return ended.addErrback(lambda _: Deferred())  # a stopped replica never becomes idle

    def _wait_until_idle(self) -> Deferred[None]:
        """Return a Deferred that fires when no ``Ready`` is being processed, and before the next one is."""
        idle: Deferred[None] = Deferred()
        if not self._is_idle:
            self._waiting_until_idle.append(idle)
        else:
            idle.callback(None)
        return idle

    def end_replacing(self, applied: int) -> None:
        """Continue the loop; the state machine now contains all entries up to ``applied``."""
        self.is_replacing_state = False
        self._applied = applied
        self.wake()

    def _run_loop(self) -> None:
        try:
            while self._takes_ready:
                ready = self._core.ready()
                if ready is None:
                    break
                self._process(ready)
            if not self.is_stopped:
                self._late_answers.update(self._core.awaited_answer())
        except Exception:
            self._fail(Failure())
        finally:
            self._next_run = None  # only now, so that nothing wakes the loop while it runs

    def _process(self, ready: Ready) -> None:
        self._ready = ready
        if ready.lost_index:
            self._listener.on_directory_outdated(ready.lost_index)
            return
        if ready.soft_state is not None:
            self._on_soft_state(ready.soft_state)
        self._messenger.send(ready.early)
        # Under load, nearly every answer of a leader would otherwise wait for one more save. A follower saves first,
        # since its leader waits for that.
        is_awaited = bool(ready.committed or ready.reads) and self._soft_state.role is Role.LEADER
        self._was_applied_first = is_awaited and ready.can_apply_first
        if self._was_applied_first:
            self._apply_and_read(ready)
        if not ready.must_save:
            self._on_saved(ready)
        elif not self.is_stopped:
            self._writer.save(ready)

    def _on_saved(self, ready: Ready) -> None:
        """Send, apply and advance, in this order, now that the ``Ready`` is on disk."""
        if self.is_stopped:
            return
        self._messenger.send(ready.messages)
        if not self._was_applied_first:
            self._apply_and_read(ready)
        if self._phase is Phase.STOPPED:
            return
        self._core.advance(ready)
        self._ready = None
        if ready.fetch is not None and not self.has_epoch_ended:
            self._listener.on_fetch_requested(ready.fetch)
        self._continue()

    def _apply_and_read(self, ready: Ready) -> None:
        for confirmed in ready.reads:
            self._reads.confirm(confirmed.token, confirmed.index)
        if ready.committed:
            self._is_applying = True
            self._core.apply_later()
            done: Deferred[Any] = FastDeferred().addErrback(self._fail)
            self._queue.add(self._apply(ready.committed), done, partial(self._has_foreign, ready.committed))
        elif ready.reads:
            self._answer_reads()

    def _continue(self) -> None:
        """Resume the loop after a ``Ready`` was saved or its entries were applied."""
        if self._is_idle:
            if self.has_epoch_ended:
                self._fail_waiting()
            waiting, self._waiting_until_idle = self._waiting_until_idle, []
            for idle in waiting:
                idle.callback(None)
        self.wake()

    def _answer_reads(self) -> None:
        if self._phase is Phase.RUNNING:
            for query, done in self._reads.take_ready(self._applied):
                self._queue.add(self._answer(query, done), done, partial(self._uses_held, query))

    def _uses_held(self, query: Any) -> bool:
        return self._group is not None and self._group.uses_held(query)

    def _has_foreign(self, entries: tuple[Entry, ...]) -> bool:
        """Return whether any of these entries is from a different term than the long command in progress.

        Such entries were proposed without regard to that command's reserved shards, and so may use them.
        """
        hold = self._proposals.hold
        return hold is None or hold.ticket is None or any(entry.term != hold.ticket.term for entry in entries)

    def _answer(self, query: Any, done: Deferred[Any]) -> Work[Any]:
        if done.called:  # it was cancelled
            return None
        self._stats.reads += 1
        yield STEP_WORK
        try:
            answer = yield from self._machine.query_in_slices(query)
        except Exception:
            self._fail(Failure())
            return None
        return answer

    def _apply(self, entries: tuple[Entry, ...]) -> Work[None]:
        """Apply entries, and only then answer their commands, so that an exception leaves all of them unanswered.

        Entries after the end of an epoch are skipped, because the next epoch replaces them.
        """
        begun, counts = self._clock.seconds(), self._stats
        settled = []
        for entry in entries:
            assert entry.index == self._applied + 1, "entries are applied without gaps"
            replies: list[Any] = []
            for command in entry.commands:
                yield STEP_WORK + len(command)
                work, hold = self._machine.apply_in_slices(entry.index, command), self._proposals.hold
                is_held = hold is not None and hold.ticket == Ticket(entry.term, entry.index, len(replies))
                if hold is not None and is_held and not self._has_foreign(entries):
                    self._begin_long(work, hold)
                    work = returning(None)
                reply = yield from work
                replies.append(reply)
            self._applied = entry.index
            counts.applied += len(replies)
            for position, reply in enumerate(replies):
                if type(reply) is SetMembers:
                    replies[position] = self._change_members(reply.members, entry)
            settled.append((entry.index, entry.term, replies))
            if self._phase is not Phase.RUNNING:
                break
        self._core.finish_applying(entries[-1].index)
        for index, term, replies in settled:
            self._commands.settle(index, term, replies)
        counts.applies.observe(self._clock.seconds() - begun)
        self._listener.on_applied(entries[: len(settled)])
        self._answer_reads()
        self._is_applying = False
        self._continue()

    def _on_released(self) -> Deferred[bool]:
        self._listener.on_released()
        return self.between_jobs()  # a call with a range first orders its keys in a job

    def _begin_long(self, work: Work[Any], hold: Hold) -> None:
        """Start applying a long-running command in the background, interleaved with later commands."""

        def on_end(result: Any) -> None:
            if isinstance(result, Failure):
                self._fail(result)
                result = Failure(LeadershipLost())
            else:
                self._proposals.release(hold)
                self._continue()
            if not hold.result.called:
                hold.result.callback(result)

        assert self._group is not None, "only a group has shards to hold"
        hold.has_begun = True
        self._queue.add_long(self._group.as_holder(hold.complete(work)), Deferred().addBoth(on_end))

    def _change_members(self, proposed: Members, entry: Entry) -> Done:
        epoch = self.members.epoch
        has_effect = self._listener.change_members(proposed, Position(entry.index, entry.term))
        if has_effect and proposed.epoch > epoch:
            self._enter(Phase.BETWEEN_EPOCHS)
        return Done(has_effect)

    async def tell_last_index(self, index: int) -> None:
        """Notify the followers that the last entry of this epoch is committed, waiting only briefly for them.

        Otherwise they would have to ask for the entry later, and would join the next epoch late. A leader that learned
        of the epoch's end from its followers sends nothing. The core's state is not saved to disk here.
        """
        deadline = self._clock.seconds() + LAST_ENTRY_SECONDS
        has_all = False
        while self._applied >= index and self._core.status().role is Role.LEADER and not self.is_stopped:
            # Heartbeats contain the commit index, up to the last entry that the receiver has acknowledged.
            for _ in range(HEARTBEAT_TICKS):
                self._core.tick()
            ready = self._core.ready()
            if ready is not None:
                self._messenger.send(ready.early)
                self._core.advance(ready)
            if has_all or self._clock.seconds() >= deadline:
                return
            has_all = all(peer.matched >= index for peer in self._core.status().peers if peer.active)
            if not has_all:
                await deferLater(self._clock, LAST_ENTRY_SECONDS / 20)

    # ── role, clock and errors ─────────────────────────────────────────────────────────────────────

    def _on_soft_state(self, soft_state: SoftState) -> None:
        _log.info(
            "Standing: {role} in term {term}, leader {leader}",
            event="role_changed",
            **self._log_fields,
            role=soft_state.role.value,
            term=soft_state.term,
            leader=soft_state.leader,
        )
        counts, before = self._stats, self._soft_state
        if soft_state.role is Role.CANDIDATE and before.role is not Role.CANDIDATE:
            counts.elections += 1
        if soft_state.leader not in (NOBODY, before.leader):
            counts.leader_changes += 1
        self._soft_state = soft_state
        if soft_state.role is not Role.LEADER:
            self._commands.abandon(soft_state.leader)
            self._reads.abandon(soft_state.leader)
            if before.role is Role.LEADER:
                # It may have many entries left to apply, so its confirmed reads are retried at the next leader too.
                self._reads.fail_all()
        self._listener.on_soft_state(soft_state)

    def _tick(self) -> None:
        self._writer.check()
        if self._writer.is_saving_much:  # the core sends nothing until the save has finished
            self._messenger.repeat_heartbeats()
        self._core.tick()
        self._machine.free_memory()
        self.wake()

    def _on_late(self) -> None:
        self.step(AnswerLate())

    def _on_disk_event(self, event: DiskFull | SaveStalled | SaveResumed) -> None:
        """Pass a disk event to the core, which neither leads nor votes while a save is stalled."""
        self._core.step(event)
        if self.disk_stalled:
            self._fail_waiting()

    def _fail(self, failure: Failure) -> None:
        """Stop and answer nothing more: after a failed fsync, or any unexpected error, the state cannot be trusted."""
        if self.is_stopped:
            return
        if not failure.check(StartRefused):  # its message already says what to do
            _log.failure("This replica stops", failure, event="replica_stopped", **self._log_fields)
        self.stop()
        self._listener.on_failed(failure)
