"""Keeps a running member's membership record up to date, and starts a new consensus core in each epoch.

A member changes its record when it applies a membership command, or when a peer responds with a later record. A member
that learns of an epoch from a peer may vote immediately. To campaign, it needs the entry that began the epoch, or with
Paxos the entry that began the previous epoch. Messages from other epochs are dropped.

In a group with two voters, a voter can also leave an epoch before it has ended (replica/membership/pair). Its core
receives no messages from then on.
"""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol

import msgspec
from twisted.internet.defer import Deferred, DeferredLock, ensureDeferred
from twisted.logger import Logger

from twisted_kv.consensus.types import LearnerSeen, NodeID, Position, Restored
from twisted_kv.interfaces import IConsensus
from twisted_kv.replica.log.loop_interfaces import IReplicaListener, IThrottle
from twisted_kv.replica.log.peer_messages import PeerMessenger
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.membership.epoch_end import EpochEnd, end_alone
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.state_machine.members import Members, Membership

_log: Final = Logger(__name__)
ALL_ENTRIES: Final = 1 << 62


class IEpochListener(IReplicaListener, Protocol):
    """Receives the replica's notifications, and those about the membership record."""

    def on_later_epoch(self) -> None:
        """Called when a message from a later epoch arrives."""

    def cancel_snapshot(self) -> Deferred[None]:
        """Cancel any snapshot installation, because the epoch is ending. Fire when it has stopped."""

    def on_members_changed(self) -> None:
        """Called when the record has changed. It may no longer include this member."""


class Epochs:
    """The epochs of one member.

    Args:
        restored, applied: the log and the applied index with which the first core starts.

    Attributes:
        replica: runs the core of the current epoch.
        reported: an entry that the group had committed before this member started.
    """

    def __init__(
        self,
        parts: MemberParts,
        record: MemberRecord,
        listener: IEpochListener,
        throttles: Sequence[IThrottle],
        restored: Restored,
        applied: int,
        reported: Position,
    ) -> None:
        self._parts = parts
        self._record = record
        self._listener = listener
        self._saving = DeferredLock()
        self._latest_epoch = 0
        self._directories = _directories(record.members)
        self.reported = reported
        core, messenger = self._make_core(restored, applied)
        self.replica = Replica(parts, core, messenger, applied, listener, throttles)
        self.replica.members = record.members

    def start(self) -> None:
        """Start the replica; its core does nothing in an epoch that this member has left."""
        if self._record.has_left:
            self._save(self._stop_core)
        self.replica.start()

    @property
    def levels(self) -> Mapping[NodeID, int]:
        """The feature level that each peer supports."""
        return self._messenger.levels

    @property
    def heard(self) -> tuple[int, int]:
        """A value that changes whenever a message arrives from a voter, or a new epoch begins."""
        return self._record.members.epoch, self._messenger.from_voters

    def change(self, proposed: Members, position: Position) -> bool:
        """Apply a membership command, and return whether it took effect.

        It has no effect if the membership record is already ahead of the log, or if the command is outdated.
        """
        present, start = self._record.members, self._record.start
        following = present.followed_by(proposed) if position.index > start.index else None
        if following is not None:
            self.learn(Membership(following, (position.index, position.term)))
        return following is not None

    def learn(self, membership: Membership) -> None:
        """Adopt a record of this group if it is later than the current one."""
        own, members = self._record.membership, membership.members
        assert own is not None
        if members.epoch > own.members.epoch:
            # Entering an epoch waits for the entry that is being applied, and meanwhile every peer repeats the record.
            if members.epoch > self._latest_epoch:
                self._latest_epoch = members.epoch
                self._save(partial(self._enter, membership))
        elif members.epoch == own.members.epoch and members.num > own.members.num:
            self._record.use(msgspec.structs.replace(own, members=members))
            self._save(self._record.save)
            self._on_changed()

    def own_end(self) -> EpochEnd | None:
        """Return the membership and log with which this voter would continue alone, or None if it must not."""
        record, is_paxos = self._record, self._parts.consensus == "paxos"
        own = record.members.find(self._parts.node)
        assert own is not None
        return end_alone(own, record.members, record.start, self.replica.restored(ALL_ENTRIES), is_paxos)

    def leave(self) -> Deferred[None]:
        """Permanently leave the current epoch, unless it ends first. Fire when this is on disk."""
        self._save(partial(self._leave, self._record.members.epoch))
        return self.wait_until_saved()

    def save_cluster(self, cluster: str) -> None:
        """Save the id of the cluster with the record."""
        self._save(partial(self._record.save_cluster, cluster))

    def wait_until_saved(self) -> Deferred[None]:
        """Fire when all changes so far are on disk."""
        return self._saving.run(lambda: None)

    def _save(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._saving.run(lambda: ensureDeferred(work())).addErrback(self._listener.on_failed)

    async def _stop_core(self) -> None:
        self._messenger.close()
        await self.replica.leave_epoch()

    async def _leave(self, epoch: int) -> None:
        record = self._record
        if epoch != record.members.epoch:
            return
        await self._stop_core()
        await self._listener.cancel_snapshot()
        await record.leave_epoch(self.replica.restored(ALL_ENTRIES))
        _log.warn(
            "The other server is silent: this one has left epoch {epoch}, and asks the controllers to let it "
            "continue alone",
            event="epoch_left",
            **self._parts.log_fields,
            epoch=epoch,
        )

    async def _enter(self, membership: Membership) -> None:
        record, replica = self._record, self.replica
        if membership.members.epoch <= record.members.epoch or record.phase != "member":
            return
        await replica.end_epoch()
        await self._listener.cancel_snapshot()
        await replica.tell_last_index(membership.start[0])
        end = self.own_end() if record.has_left and membership.ended_by == record.incarnation else None
        has_won = end is not None and end.following.start == membership.start
        restored = end.restored if end is not None and has_won else replica.restored(membership.start[0])
        await record.begin_epoch(membership, restored)
        _log.info(
            "Epoch {epoch}: the voters are {voters}",
            event="epoch_entered",
            **self._parts.log_fields,
            epoch=record.members.epoch,
            voters=", ".join(map(str, record.members.incarnations)),
        )
        if record.is_in(record.members):
            replica.start_epoch(*self._make_core(restored, replica.applied))
        self._on_changed()

    def _on_changed(self) -> None:
        before, members = self.replica.members, self._record.members
        self.replica.members = members
        self._directories.clear()
        self._directories.update(_directories(members))
        for learner in members.learners:
            if not before.has_directory(learner.node, learner.incarnation) and not self.replica.has_epoch_ended:
                self.replica.step(LearnerSeen(-learner.node, has_new_disk=True))
        self._listener.on_members_changed()

    def _make_core(self, restored: Restored, applied: int) -> tuple[IConsensus, PeerMessenger]:
        parts, record = self._parts, self._record
        assert record.membership is not None
        previous_start = Position(*record.membership.previous_start)
        restored = msgspec.structs.replace(
            restored, epoch_start=record.start, previous_start=previous_start, reported=self.reported
        )
        core = parts.make_core(record.core_id, frozenset(record.members.incarnations), restored, applied)
        self._messenger = PeerMessenger(
            parts,
            record.core_id,
            record.incarnation,
            self._directories,
            record.members.epoch,
            self._listener.on_later_epoch,
        )
        return core, self._messenger


def _directories(members: Members) -> dict[NodeID, str]:
    """Return each member's data directory ID, by the member's ID in the core, which is negative for a learner."""
    return {**members.incarnations, **{-learner.node: learner.incarnation for learner in members.learners}}
