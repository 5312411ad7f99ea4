"""Relays a request to the leader for a caller that cannot reach it (client/routing/leader_monitor).

The leader receives the original request, so it is relayed only once, and a repeated write is recognized by its session.
If the caller was authenticated, the leader also receives its name, and checks its permissions as for a direct call
(listeners/access/broker).
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from twisted.internet.defer import ensureDeferred

from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import WATCH_POLL_SECONDS
from twisted_kv.consensus.types import NOBODY
from twisted_kv.interfaces import CallNotAuthorized, Handler, LostAnswer, NotSent
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.transport.protocol import (
    ANSWERS,
    KV_WATCH,
    PEER_RELAY,
    POLL_SECONDS,
    RELAY,
    RELAYED_VERBS,
    RELAYS,
    Busy,
    ErrorAnswer,
    NotLeading,
    Relay,
    Unsettled,
)

MARGIN_SECONDS: Final = 0.8
CALL_SECONDS_MAX: Final = 2 * WATCH_POLL_SECONDS
BUSY_SECONDS: Final = 0.1


class RelayHandlers:
    """A member's handlers for callers that cannot reach its leader.

    Args:
        leader: returns the leader that this member knows, or NOBODY.
    """

    def __init__(self, parts: MemberParts, leader: Callable[[], int]) -> None:
        self._parts = parts
        self._leader = leader
        self._calls = 0
        self._bytes = 0

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        return {RELAY: lambda body: ensureDeferred(self._relay(body))}

    async def _relay(self, body: bytes) -> bytes:
        """Return the leader's answer, or an error that shows whether the leader may have received the request."""
        node, leader = self._parts.node, self._leader()
        try:
            request = RELAYS.decode(body)
        except Malformed as error:
            return ANSWERS.encode(ErrorAnswer(node, "BadRequest", str(error)))
        settings = self._parts.settings
        calls_max = settings.relayed_calls_max * 3 // 4 if request.verb == KV_WATCH else settings.relayed_calls_max
        refusal: Any
        if request.verb not in RELAYED_VERBS or not request.seconds >= 0:
            refusal = ErrorAnswer(node, "BadRequest", "this request cannot be passed on")
        elif leader in (NOBODY, node):
            refusal = NotLeading(node, leader)
        elif self._calls >= calls_max or self._bytes + len(body) > settings.relayed_bytes_max:
            refusal = Busy(node, BUSY_SECONDS, leads=True)
        else:
            try:
                return await self._call(self._parts.peers[leader], request, body)
            except CallNotAuthorized as error:
                refusal = ErrorAnswer(node, "NotAuthorized", str(error))
            except NotSent:
                refusal = NotLeading(node, self._leader())
            except LostAnswer:
                refusal = Unsettled(node, self._leader())
        return ANSWERS.encode(refusal)

    async def _call(self, endpoint: str, request: Relay, encoded: bytes) -> bytes:
        verb, body = (request.verb, request.body) if request.sender is None else (PEER_RELAY, encoded)
        # The leader may still hold the request after its caller has given up, so count it until the poll ends.
        is_watch = request.verb == KV_WATCH
        poll_seconds = self._parts.settings.watch_poll_seconds if is_watch else POLL_SECONDS.get(request.verb, 0.0)
        seconds = min(max(request.seconds, poll_seconds + MARGIN_SECONDS), CALL_SECONDS_MAX)
        self._calls += 1
        self._bytes += len(encoded)
        try:
            return await self._parts.network.call(endpoint, verb, body, seconds)
        finally:
            self._calls -= 1
            self._bytes -= len(encoded)
