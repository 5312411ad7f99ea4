"""Asks a follower to report when its group loses or changes its leader, while a watch is waiting.

To a waiting watch, a hung leader looks the same as a leader with no changes to report. Checking the leader frequently
would cost each idle client several requests per second for each group. The followers detect a hung leader anyway, so
the client sends a long-poll *probe* to one follower, which answers when the leader is lost or changes
(replica/handlers/leader_finder). The answer only makes the client check its route to the leader, so a false report does
no harm.

If only the client has lost its link to the leader, no follower reports a change. The client notices when a ping is
overdue, so changes arrive up to about five seconds late, or eight if the group has only one member.
"""

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.client.routing.failed_attempts import decode_answer
from twisted_kv.client.routing.leader_monitor import ROUND_TRIP_SECONDS_MAX, KnownServer, LeaderMonitor
from twisted_kv.common.constants import LEADER_CHANGE_POLL_SECONDS
from twisted_kv.common.scheduling.backoff import LEADER_CHANGE
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.consensus.types import NOBODY
from twisted_kv.interfaces import INetwork, Random, connections_of
from twisted_kv.transport.protocol import FIND_LEADER, FIND_LEADERS, FindLeader, ReachableLeader

BUSY_FACTOR: Final = 4
"""After a slow handshake, a probe waits up to this many times as long.

Otherwise the probes of many clients would add connections and requests to the burst that follows a leader change.
"""


class LeaderChangeProbe:
    """Maintains at most one long-poll probe for a group.

    Args:
        is_needed: returns whether a watch is waiting.
    """

    def __init__(
        self,
        clock: IReactorTime,
        random: Random,
        network: INetwork,
        monitor: LeaderMonitor,
        is_needed: Callable[[], bool],
    ) -> None:
        self._clock = clock
        self._random = random
        self._network = network
        self._monitor = monitor
        self._is_needed = is_needed
        self._timer = Timer(clock)
        self._probe: Deferred[Any] | None = None
        self._follower: KnownServer | None = None
        self._reported = NOBODY
        # The number of consecutive probes that failed, or that a server answered without waiting.
        self._failures = 0

    def start(self) -> None:
        """Ensure that a probe is waiting at a follower.

        The first probe is delayed, so that a short-lived watch does not open a second connection.
        """
        if self._probe is not None and self._follower not in self._followers():
            self.stop()
        if self._probe is None and not self._timer.is_running and len(self._monitor.servers) > 1:
            self._timer.start(LEADER_CHANGE.delay(self._failures, self._random), self._send)

    def pause(self) -> None:
        """Stop sending new probes.

        A probe in flight is kept for the next watch, because cancelling it would not release it on the server.
        """
        self._timer.stop()

    def stop(self) -> None:
        """Cancel the probe."""
        self._timer.stop()
        probe, self._probe = self._probe, None
        if probe is not None:
            probe.cancel()

    def _leader(self) -> int:
        """Return the node number of the leader that receives the client's requests, or NOBODY if it is unknown."""
        route = self._monitor.route
        return NOBODY if route is None else route.relays_to or route.server.node

    def _followers(self) -> list[KnownServer]:
        route, leader = self._monitor.route, self._leader()
        direct = None if route is None or route.relays_to != NOBODY else route.server
        others = [each for each in self._monitor.servers if each is not direct and each.misfit is None]
        return [each for each in others if each.node == NOBODY or each.node != leader]

    def _send(self) -> None:
        followers = self._followers()
        if not followers or not self._is_needed():
            return
        if (busy_seconds := connections_of(self._network).busy_until() - self._clock.seconds()) > 0:
            self._timer.start(busy_seconds * (1 + (BUSY_FACTOR - 1) * self._random.random()), self._send)
            return
        if self._follower not in followers:
            self._follower = min(followers, key=lambda each: each.is_down)
        elif self._failures:
            self._follower = followers[(followers.index(self._follower) + 1) % len(followers)]
        body = FIND_LEADERS.encode(FindLeader(LEADER_CHANGE_POLL_SECONDS, self._reported))
        seconds = LEADER_CHANGE_POLL_SECONDS + ROUND_TRIP_SECONDS_MAX
        self._probe = self._network.call(self._follower.endpoint, FIND_LEADER, body, seconds)
        self._probe.addBoth(self._on_ended, self._follower.endpoint, self._clock.seconds())

    def _on_ended(self, result: bytes | Failure, endpoint: str, sent_at: float) -> None:
        if self._probe is None:  # cancelled
            return
        self._probe = None
        answer, was_long_poll = (
            decode_answer(result, endpoint),
            self._clock.seconds() - sent_at > ROUND_TRIP_SECONDS_MAX,
        )
        if isinstance(answer, ReachableLeader) and (was_long_poll or answer.leader != self._reported):
            self._reported, self._failures = answer.leader, 0
            if self._is_needed() and answer.leader != self._leader():
                self._monitor.check()
            else:
                self._send()
        else:
            self._failures += 1
        if self._is_needed():
            self.start()
