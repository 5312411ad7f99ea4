"""Answers FIND_LEADER, the probe with which a client's monitor looks for the leader (client/routing/leader_monitor).

A follower remembers a dead leader for some time, so it reports a leader only after that leader has answered a call. All
waiting probes share one such call, so the traffic between members does not grow with the number of clients.

If a probe already names the current leader, the response is delayed until this member loses its leader or gets a new
one (client/routing/leader_change).
"""

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred, succeed

from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import LEADER_CHANGE_POLL_SECONDS, LEADER_POLL_SECONDS, LONG_POLLS_MAX
from twisted_kv.common.scheduling.deadlines import Deadlines
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.consensus.types import NOBODY
from twisted_kv.replica.handlers.base import NOT_READY_SECONDS
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.transport.protocol import (
    ANSWERS,
    FIND_LEADERS,
    IAM,
    WHO,
    WHO_REQUEST,
    Busy,
    ErrorAnswer,
    ReachableLeader,
    Who,
)

CALL_SECONDS: Final = 0.8


class LeaderFinder:
    """Holds and answers one member's probes.

    Args:
        replica: returns the running replica, or None until it answers requests.
        long_polls: reports state changes and the member's shutdown.
    """

    def __init__(self, parts: MemberParts, replica: Callable[[], Replica | None], long_polls: LongPolls) -> None:
        self._parts = parts
        self._replica = replica
        self._long_polls = long_polls
        self._polls: Deadlines[Deferred[bytes]] = Deadlines(parts.clock, self._on_expired)
        # Probes that are waiting for a leader other than ``_known``.
        self._until_change: Deadlines[Deferred[bytes]] = Deadlines(parts.clock, self._on_unchanged)
        self._known = NOBODY
        # Probes that must not be held. They wait only for the call to the leader.
        self._immediate: list[Deferred[bytes]] = []
        self._call: Deferred[Any] | None = None
        self._called = NOBODY
        self._retry = Timer(parts.clock)
        long_polls.observe(self._on_change)

    def leader(self) -> int:
        """Return the leader that this member knows, or NOBODY."""
        replica = self._replica()
        if replica is None or self._long_polls.is_closed:
            return NOBODY
        leader = replica.soft_state.leader
        # During an epoch change, the last leader may no longer be a member.
        return leader if (replica.is_leader if leader == self._parts.node else leader in self._parts.peers) else NOBODY

    def find(self, body: bytes) -> Deferred[bytes]:
        """Handle FIND_LEADER."""
        try:
            probe = FIND_LEADERS.decode(body)
        except Malformed as error:
            return succeed(ANSWERS.encode(ErrorAnswer(self._parts.node, "BadRequest", str(error))))
        answer: Deferred[bytes] = Deferred()
        seconds, is_known = probe.seconds, NOBODY != probe.known == self.leader()
        if seconds > 0 and is_known and len(self._until_change.waiting) < LONG_POLLS_MAX:
            self._report_change()
            self._until_change.add(answer, self._parts.clock.seconds() + min(seconds, LEADER_CHANGE_POLL_SECONDS))
            return answer
        if seconds > 0 and len(self._polls.waiting) < LONG_POLLS_MAX:
            self._polls.add(answer, self._parts.clock.seconds() + min(seconds, LEADER_POLL_SECONDS))
        else:
            self._immediate.append(answer)
        self._call_leader()
        return answer

    def _report_change(self) -> None:
        """If the leader has changed, answer the probes that wait for that. Their clients verify the new leader."""
        known, self._known = self._known, self.leader()
        if known != self._known:
            answered, encoded = [*self._until_change.waiting], self._encode(self._known)
            self._until_change.stop()
            for answer in answered:
                self._until_change.drop(answer)
            for answer in answered:
                answer.callback(encoded)

    def _on_unchanged(self, answer: Deferred[bytes]) -> None:
        answer.callback(self._encode(self._known))

    def _on_change(self) -> None:
        if self._until_change.waiting:
            self._report_change()
        if self._long_polls.is_closed or ((self._polls.waiting or self._immediate) and self.leader() != self._called):
            self._call_leader()

    def _call_leader(self) -> None:
        parts, leader, call = self._parts, self.leader(), self._call
        if call is not None:
            if leader == self._called:
                return
            self._call = None
            call.cancel()
        self._called = leader
        if leader in (NOBODY, parts.node):
            self._answer(leader)
        else:
            seconds = CALL_SECONDS + parts.extra_seconds
            self._call = parts.network.call(parts.peers[leader], WHO, WHO_REQUEST.encode(Who()), seconds)
            self._call.addCallback(IAM.decode).addBoth(self._on_call_ended)

    def _on_call_ended(self, result: Any) -> None:
        if self._call is not None:  # otherwise it was cancelled
            self._call, replica = None, self._replica()
            is_member = replica is not None and getattr(result, "identity", None) == replica.members.identity
            self._answer(self._called if is_member else NOBODY)

    def _answer(self, leader: int) -> None:
        answered, self._immediate = self._immediate, []
        if leader == NOBODY and self._polls.waiting and not self._long_polls.is_closed:
            # No event reports that a link has healed, or that this member has become ready.
            self._retry.start(NOT_READY_SECONDS, self._call_leader)
        else:
            answered += self._polls.waiting
            self._polls.stop()
            self._retry.stop()
        encoded = self._encode(leader)
        for answer in answered:
            self._polls.drop(answer)
        for answer in answered:
            answer.callback(encoded)

    def _on_expired(self, answer: Deferred[bytes]) -> None:
        answer.callback(self._encode(NOBODY))

    def _encode(self, leader: int) -> bytes:
        parts = self._parts
        if self._replica() is None:
            return ANSWERS.encode(Busy(parts.node, NOT_READY_SECONDS))
        return ANSWERS.encode(ReachableLeader(parts.node, leader, parts.peers.get(leader, "")))
