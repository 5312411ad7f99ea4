"""Sends one client's calls to one group, and rejects calls that could not be answered in time."""

from collections.abc import Sequence
from math import inf
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.batching.batcher import Batcher, IRouter
from twisted_kv.client.batching.load_shedding import QueueEstimator
from twisted_kv.client.batching.pending_calls import READ_VERBS, Call, Session
from twisted_kv.client.batching.read_batcher import ReadBatcher
from twisted_kv.client.batching.write_batcher import WriteBatcher
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.common.constants import KIB
from twisted_kv.errors import Overloaded
from twisted_kv.state_machine.commands import CLOSE_SESSIONS, CloseSessions
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE
from twisted_kv.state_machine.operations import WRITE_BULK
from twisted_kv.transport.protocol import KV_CLOSE

SMALL_WRITE_BYTES_MAX: Final = 64 * KIB
END_SECONDS: Final = 0.5
"""The longest time for which an unresponsive group delays a program's exit."""


class GroupClient:
    """Separate read and write queues for one group, so that reads do not wait for the disk.

    Large writes have a third queue. A listener's Clerk serves many clients, whose small writes must not wait.

    Attributes:
        has_lost_shards: whether some of its calls may belong to another group, and must not wait for a new leader.
        lease_changed_at: when the Clerk last granted, renewed or revoked a lease in this group.
    """

    def __init__(self, router: IRouter, gid: int, leader: LeaderClient, clock: IReactorTime) -> None:
        self.gid = gid
        self.leader = leader
        self.has_lost_shards = False
        self.lease_changed_at = -inf
        self._clock = clock
        self.reads = ReadBatcher(router, gid, leader, clock)
        self.writes = WriteBatcher(router, gid, leader, clock)
        self.large_writes = WriteBatcher(router, gid, leader, clock)
        self._read_estimator, self._write_estimator = QueueEstimator(clock), QueueEstimator(clock)
        self._large_estimator = QueueEstimator(clock)

    @property
    def waiting_writes(self) -> int:
        """The number of small writes that are queued or in flight."""
        return self._write_estimator.waiting

    def submit(self, call: Call) -> None:
        """Queue a call. A new call that could not be answered in time fails with Overloaded.

        Lease changes do not wait for other calls, so that a busy program keeps its locks.
        """
        batcher: Batcher
        if call.verb in READ_VERBS:
            batcher, estimator = self.reads, self._read_estimator
        elif call.size <= SMALL_WRITE_BYTES_MAX and call.verb != WRITE_BULK:
            batcher, estimator = self.writes, self._write_estimator
            if call.verb == CHANGE_LEASE:
                self.lease_changed_at = self._clock.seconds()
        else:
            batcher, estimator = self.large_writes, self._large_estimator
        if call.estimator is not estimator and not call.has_waited:
            if call.estimator is not None:
                call.estimator.waiting -= 1
            elif call.verb != CHANGE_LEASE and (retry_after := estimator.retry_after(call.deadline)) is not None:
                call.fail(Overloaded(f"{estimator.waiting} calls are already waiting for this group", retry_after))
                return
            call.estimator = estimator
            estimator.waiting += 1
        batcher.submit(call)

    def take_queued(self) -> list[Call]:
        """Remove and return the queued calls."""
        return self.reads.take_queued() + self.writes.take_queued() + self.large_writes.take_queued()

    def stop(self) -> list[Call]:
        """Stop sending, and return the queued calls."""
        return self.reads.stop() + self.writes.stop() + self.large_writes.stop()

    def close_sessions(self, sessions: Sequence[Session], caller: str, cluster: str) -> None:
        """Tell the leader that these sessions are no longer needed. Does not wait for an answer."""
        if sessions:
            self.leader.send(KV_CLOSE, _encode_close(sessions, caller, cluster))

    def end_sessions(self, sessions: Sequence[Session], caller: str, cluster: str) -> Deferred[Any]:
        """Like ``close_sessions``, but fire with the answer, so that an exiting process can wait until it is sent."""
        return self.leader.attempt(KV_CLOSE, _encode_close(sessions, caller, cluster), END_SECONDS)

    def close(self) -> None:
        """Stop sending, and end all attempts."""
        self.stop()
        self.leader.close()


def _encode_close(sessions: Sequence[Session], caller: str, cluster: str) -> bytes:
    numbers = tuple([(session.shard, session.number) for session in sessions])
    return CLOSE_SESSIONS.encode(CloseSessions(numbers, caller, cluster))
