"""Lets followers answer reads linearizably (ReadIndex for followers, Ongaro's thesis §6.4).

The follower asks the leader for a read index, which a quorum confirms as it does for the leader's own reads. The
follower answers once it has applied the entries up to that index. Its state then also has the group's current shards
and user permissions.

Followers answer only the later, longer pages of a scan. For a short page, confirming the index would cost the leader
more than reading the page itself.
"""

from collections.abc import Mapping
from typing import Any, Final

from twisted.internet.defer import Deferred, TimeoutError, ensureDeferred

from twisted_kv.common.codec import Malformed
from twisted_kv.consensus.types import FollowerReading, NodeID, NotLeader, Role
from twisted_kv.errors import KVError
from twisted_kv.interfaces import Handler, INetwork, LostAnswer, NotSent
from twisted_kv.replica.handlers.base import HandlerContext, Handlers
from twisted_kv.replica.log.pending import ReadAbandoned
from twisted_kv.state_machine.commands import Done, Read
from twisted_kv.transport.peer_messages import INDEX_REQUESTS, IndexRequest
from twisted_kv.transport.protocol import ANSWERS, PEER_INDEX, NotLeading

INDEX_SECONDS: Final = 0.5
APPLY_SECONDS: Final = 0.3
"""A follower that lags for longer than this does not answer, and the client asks the leader instead."""
_NO_KEYS: Final = Read(())


class FollowerReads(Handlers):
    """Answers reads at a follower, and confirms their indexes at the leader.

    Args:
        peers: the endpoint of every member, by node.
    """

    def __init__(self, context: HandlerContext, peers: Mapping[NodeID, str], network: INetwork) -> None:
        super().__init__(context)
        self._peers = peers
        self._network = network
        # Reads that are waiting for the next index request, because the one in flight may return an index too old for
        # them.
        self._waiting: list[Deferred[int | None]] = []
        self._is_asking = False

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        return {PEER_INDEX: self._handler(PEER_INDEX, self.index)}

    def index(self, body: bytes) -> Deferred[Any]:
        """Handle PEER_INDEX."""
        request, replica = INDEX_REQUESTS.decode(body), self._replica()
        if request.gid != self._gid or (replica is not None and request.identity != replica.identity):
            return self._reject(f"this is a server of another group than {request.gid}")
        if replica is not None:
            replica.step(FollowerReading())
        return self._read(_NO_KEYS, lambda _: Done(0 if replica is None else replica.applied))

    def can_read(self) -> bool:
        """Return whether this member follows a leader and is not installing a snapshot."""
        replica = self._replica()
        if replica is None or replica.is_replacing_state:
            return False
        return replica.soft_state.role is Role.FOLLOWER and replica.soft_state.leader in self._peers

    async def read(self, query: Any) -> Any:
        """Return the state machine's answer to a query, or NotLeading if the leader must be asked."""
        index, replica = await self._confirmed_index(), self._replica()
        if index is not None and replica is not None:
            try:
                return await replica.read_at(index, query).addTimeout(APPLY_SECONDS, self._clock)
            except NotLeader, ReadAbandoned, TimeoutError:
                pass
        return NotLeading(self._node, 0 if replica is None else replica.soft_state.leader)

    def _confirmed_index(self) -> Deferred[int | None]:
        """Fire with an index that the leader confirmed after this call, or with None if it did not confirm one.

        All reads that arrive while a request to the leader is in flight share the next request.
        """
        index: Deferred[int | None] = Deferred()
        self._waiting.append(index)
        if not self._is_asking:
            self._is_asking = True
            ensureDeferred(self._ask_for_all())
        return index

    async def _ask_for_all(self) -> None:
        while self._waiting:
            served, self._waiting = self._waiting, []
            index = await self._ask_leader()
            if index is None:
                # The leader did not answer for these reads in time, so the later ones need not wait either.
                served, self._waiting = served + self._waiting, []
            for waiting in served:
                # Defer this, so that the next request is in flight while these pages are read.
                self._clock.callLater(0, waiting.callback, index)
        self._is_asking = False

    async def _ask_leader(self) -> int | None:
        replica = self._replica()
        endpoint = None if replica is None else self._peers.get(replica.soft_state.leader)
        if replica is None or endpoint is None:
            return None
        body = INDEX_REQUESTS.encode(IndexRequest(self._gid, replica.identity))
        try:
            answer = ANSWERS.decode(await self._network.call(endpoint, PEER_INDEX, body, INDEX_SECONDS))
        except NotSent, LostAnswer, KVError, Malformed:
            return None
        return answer.value if isinstance(answer, Done) else None
