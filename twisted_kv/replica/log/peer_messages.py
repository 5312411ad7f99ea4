"""Encodes and decodes consensus messages, sending one request per peer in each reactor iteration.

A message is dropped unless it is addressed to this node and comes from a directory that belongs to the group. A member
whose directory was deleted has a new incarnation, and must not count as the voter that it used to be. A member of
a version that cannot reach LEVEL_MIN is ignored as well, so that its group can raise the level without asking it.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from twisted_kv.common.codec import Malformed
from twisted_kv.consensus.paxos import messages as paxos
from twisted_kv.consensus.raft import messages as raft
from twisted_kv.consensus.types import NodeID
from twisted_kv.replica.log.entries_in_transit import EntriesInTransit
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.state_machine.feature_level import LEVEL_MIN
from twisted_kv.transport.peer_messages import STEP, PeerStep
from twisted_kv.transport.protocol import PEER_STEP

_log: Final = Logger(__name__)
_HEARTBEAT_TYPES: Final = frozenset({raft.Heartbeat, raft.HeartbeatAck, paxos.Heartbeat, paxos.HeartbeatAck})


class PeerMessenger:
    """Sends and receives the messages of one member.

    Args:
        me: this node's id, negative for a learner.
        incarnation: random id of this directory.
        directories: the expected incarnation (data directory ID) of each voter and learner, by its ID in the core. It
            is updated when the learners change.
        epoch: the core's epoch. Messages from other epochs are dropped.
        on_later_epoch: called for each message of a later epoch.

    Attributes:
        levels: the feature level that each peer supports, according to its last message. Learners are included.
        from_voters: the number of requests received from voters so far.
    """

    def __init__(
        self,
        parts: MemberParts,
        me: NodeID,
        incarnation: str,
        directories: Mapping[NodeID, str],
        epoch: int = 0,
        on_later_epoch: Callable[[], None] = lambda: None,
    ) -> None:
        self._gid = parts.gid
        self._node = me
        self._incarnation = incarnation
        self._directories = directories
        self._endpoints = parts.peers
        self._codec = parts.codec
        self._network = parts.network
        self._clock = parts.clock
        self._feature_level = parts.feature_level
        self._log_fields = parts.log_fields
        self._memory = parts.memory
        self._disk_space = parts.disk_space
        self._commits = parts.commits
        self._epoch = epoch
        self._on_later_epoch = on_later_epoch
        self._heartbeats: dict[NodeID, Any] = {}
        self._in_transit: dict[NodeID, EntriesInTransit] = {}
        self._old_versions: set[NodeID] = set()
        self.levels: dict[NodeID, int] = {}
        self.from_voters = 0

    def close(self) -> None:
        """Drop all messages that arrive from now on."""
        self._directories = {}

    def send(self, messages: Iterable[Any]) -> None:
        """Send each message to its receiver. Messages for the same receiver are sent together, in order."""
        by_receiver: dict[NodeID, list[Any]] = {}
        for message in messages:
            by_receiver.setdefault(message.to, []).append(message)
            if type(message) in _HEARTBEAT_TYPES:
                self._heartbeats[message.to] = message
        for receiver, bundle in by_receiver.items():
            if receiver not in self._in_transit:
                self._in_transit[receiver] = EntriesInTransit(partial(self._send_to, receiver), self._clock)
            self._in_transit[receiver].send(bundle)

    def _send_to(self, receiver: NodeID, bundle: Sequence[Any]) -> Deferred[None] | None:
        endpoint, memory = self._endpoints.get(abs(receiver)), self._memory
        if endpoint is None:
            return None
        step = PeerStep(
            self._gid,
            self._node,
            self._epoch,
            self._incarnation,
            receiver,
            self._codec.encode(tuple(bundle)),
            self._feature_level,
            memory.own.data_bytes,
            memory.own.limit_bytes,
            memory.demanded_bytes,
            self._commits.applied,
            self._disk_space.spare_bytes,
        )
        return self._network.send(endpoint, PEER_STEP, STEP.encode(step))

    def repeat_heartbeats(self) -> None:
        """Resend the last heartbeat, or heartbeat response, to each peer. The cores tolerate duplicates."""
        self.send([*self._heartbeats.values()])

    def decode(self, body: bytes) -> tuple[Any, ...]:
        """Return the messages in a request, or an empty tuple if it is for another node or not from a member.

        Messages are also dropped while the sender's data would not fit into this member's memory.

        Raises:
            Malformed: it cannot be decoded.
        """
        step = STEP.decode(body)
        if step.gid == self._gid and step.epoch > self._epoch:
            self._on_later_epoch()
        if step.gid != self._gid or step.to != self._node or step.epoch != self._epoch:
            return ()
        if self._directories.get(step.sender) != step.incarnation:
            return ()
        if step.level < LEVEL_MIN:
            self._report_old_version(abs(step.sender))
            return ()
        messages = self._codec.decode(step.body)
        if any(message.sender != step.sender for message in messages):
            raise Malformed("a message names another sender than its envelope")
        self.levels[abs(step.sender)] = step.level
        self._commits.applied_by[abs(step.sender)] = step.applied
        self.from_voters += step.sender > 0
        return messages if self._memory.accepts(step) else ()

    def _report_old_version(self, node: NodeID) -> None:
        if node not in self._old_versions:
            self._old_versions.add(node)
            _log.error(
                "Node {other} at {endpoint} runs a version older than 0.5.0, and is ignored: stop all servers of that "
                "version, and start them with this one",
                event="member_too_old",
                other=node,
                endpoint=self._endpoints.get(node, ""),
                **self._log_fields,
            )
