"""Handles requests for the hashes of a member's shards, which are used to compare a group's members.

Every member answers from its own state, without a quorum. The keys are hashed in slices, so that the reactor is not
blocked. Until that is done, the answer is "counting" and the request must be repeated.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import NOT_READY_SECONDS, HandlerContext, Handlers, IRequestReplica
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.shards.content_hash import ContentHash
from twisted_kv.state_machine.slices import SLICE_WORK
from twisted_kv.transport.peer_messages import DIGESTS_REQUEST, CopyDigest, Digests
from twisted_kv.transport.protocol import ADM_DIGESTS, PEER_DIGESTS, Busy

HASH_WORK: Final = SLICE_WORK // 8
"""The size of a slice. It is small, because a write can wait for one slice at each of its steps."""
PACE_SECONDS: Final = 0.015
"""The delay between slices when only peers are waiting, which leaves most of the CPU for client requests."""
IDLE_SHARE: Final = 0.2
"""The delay is multiplied by this factor if no entry was applied during the last one."""
COUNT_SECONDS: Final = 0.5
WAIT_SECONDS: Final = 1.0


class HashHandlers(Handlers):
    """The hash request handlers of one group member."""

    def __init__(self, context: HandlerContext, machine: GroupMachine) -> None:
        super().__init__(context)
        self._machine = machine

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        return {
            ADM_DIGESTS: self._handler(ADM_DIGESTS, partial(self.digests, pause=0.0)),
            PEER_DIGESTS: self._handler(PEER_DIGESTS, partial(self.digests, pause=PACE_SECONDS)),
        }

    def digests(self, body: bytes, pause: float) -> Deferred[Any]:
        """Handle ADM_DIGESTS and PEER_DIGESTS."""
        request = DIGESTS_REQUEST.decode(body)
        if request.gid != self._gid or request.at < 0:
            return self._reject(f"this is a server of group {self._gid}")
        return self._wrong_cluster(request.cluster) or self.hashes(request.at, pause)

    def hashes(self, at: int, pause: float = PACE_SECONDS) -> Deferred[Any]:
        """Return the hashes as of the entry at index ``at``, or the current hashes if it is 0.

        Fires with Digests, or with Busy until the group has formed.

        Args:
            pause: the delay between slices, in seconds.
        """
        return ensureDeferred(self._digests(at, pause))

    async def _digests(self, at: int, pause: float) -> Any:
        replica = self._replica()
        if replica is None:
            return Busy(self._node, NOT_READY_SECONDS)
        deadline, applied = self._clock.seconds() + COUNT_SECONDS, 0
        # Each slice is a separate job, so that entries are applied in between.
        while await replica.between_jobs():
            if self._machine.content_hashes.advance(HASH_WORK):
                return await self._as_of(replica, at) if at else self._now(replica)
            seconds, applied = pause * (IDLE_SHARE if replica.applied == applied else 1), replica.applied
            if self._clock.seconds() >= deadline or not await self._long_polls.wait_until(_never, seconds):
                break
        return Digests(self._node, replica.applied, "counting")

    def _now(self, replica: IRequestReplica) -> Digests:
        return self._answer_with(replica, replica.applied, self._machine.content_hashes.current())

    async def _as_of(self, replica: IRequestReplica, at: int) -> Digests:
        contents = self._machine.content_hashes
        if replica.applied <= at:
            contents.request_at(at)
        await self._long_polls.wait_until(lambda: replica.applied >= at, WAIT_SECONDS)
        if replica.applied < at:
            return Digests(self._node, replica.applied, "behind", at)
        if at not in contents.requests:  # requested too late, or a snapshot was installed meanwhile
            return Digests(self._node, replica.applied, "passed", at)
        return self._answer_with(replica, at, contents.hashes_at(at))

    def _answer_with(self, replica: IRequestReplica, at: int, copies: tuple[ContentHash, ...] | None) -> Digests:
        if copies is None:
            return Digests(self._node, replica.applied, "counting", at)
        digests = tuple([CopyDigest(*copy) for copy in copies])
        return Digests(self._node, replica.applied, "told", at, digests, replica.status().voter)


def _never() -> bool:
    return False
