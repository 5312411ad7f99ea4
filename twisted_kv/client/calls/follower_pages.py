"""Reads the pages of long scans from a group's followers in rotation, to reduce the load on the leader."""

from typing import Any, Final

import msgspec
from twisted.internet.defer import CancelledError
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.common.codec import Malformed
from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.interfaces import INetwork, LostAnswer, NotSent
from twisted_kv.state_machine.commands import SCANS, RangePage, ReadRange
from twisted_kv.transport.protocol import ANSWERS, KV_SCAN

ANSWER_SECONDS: Final = 1.0
REFUSED_PAUSE_SECONDS: Final = 5.0
"""How long to avoid a server that rejected a read. It may be a learner, or have no leader."""
SILENT_PAUSE_SECONDS: Final = 30.0
"""How long to avoid an unresponsive server, because each attempt delays a scan."""


class FollowerPages:
    """Requests pages from followers. A server that fails to return a page is avoided for a while."""

    def __init__(self, network: INetwork, clock: IReactorTime) -> None:
        self._network = network
        self._clock = clock
        self._rotation = 0
        self._retry_at: dict[str, float] = {}
        self._in_flight = RunningTasks()
        self._is_closed = False

    async def read(self, leader: LeaderClient, query: ReadRange, deadline: float) -> RangePage | None:
        """Read a page from a follower. Return None if the leader must be asked instead.

        Args:
            deadline: the time limit for a large page whose transfer is making progress.
        """
        endpoint = None if self._is_closed else self._choose(leader)
        if endpoint is None:
            return None
        body = SCANS.encode(msgspec.structs.replace(query, by_follower=True))
        now = self._clock.seconds()
        seconds = max(0.0, min(ANSWER_SECONDS, deadline - now))
        request = self._network.call(endpoint, KV_SCAN, body, seconds, max(seconds, deadline - now))
        pause = REFUSED_PAUSE_SECONDS
        try:
            answer: Any = ANSWERS.decode(await self._in_flight.add(request))
        except LostAnswer, NotSent:
            answer, pause = None, SILENT_PAUSE_SECONDS
        except Malformed:
            answer = None
        except CancelledError:
            if not self._is_closed:
                raise
            return None
        if isinstance(answer, RangePage):
            leader.seen.raise_to(answer.stamp)
            return answer
        now = self._clock.seconds()
        self._retry_at = {each: at for each, at in self._retry_at.items() if at > now} | {endpoint: now + pause}
        return None

    def close(self) -> None:
        """Cancel all requests, and send no more."""
        self._is_closed = True
        self._in_flight.cancel()

    def _choose(self, leader: LeaderClient) -> str | None:
        """Return the next follower's endpoint, or None if no follower is available."""
        now, retry_at = self._clock.seconds(), self._retry_at
        followers = [
            endpoint
            for endpoint in leader.endpoints
            if endpoint != leader.server and retry_at.get(endpoint, now) <= now
        ]
        self._rotation += 1
        return followers[self._rotation % len(followers)] if followers else None
