"""Finds a member that reaches the leader of its group, for a client that does not (replica/handlers/relay).

The search asks all servers at once for the leader that they reach. It runs beside the attempts of the client and
carries none of its requests. So a leader that has died delays no request, and makes no outcome unknown.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.codec import Malformed
from twisted_kv.interfaces import CallNotAuthorized, INetwork, NotSent
from twisted_kv.transport.protocol import ANSWERS, FIND_LEADER, WHO_REQUEST, ReachableLeader, Who

INTERVAL_SECONDS: Final = 1.0

Found = Callable[[Mapping[int, ReachableLeader]], None]


class RelaySearch:
    """The searches of one client, one at a time. Servers are known by their index in the client's endpoints.

    Args:
        on_found: called with the answers by index, when all servers have answered or failed.

    Attributes:
        silent: the servers that have not answered the last attempt or search. The client updates it, too.
    """

    def __init__(self, clock: IReactorTime, network: INetwork, on_found: Found) -> None:
        self._clock = clock
        self._network = network
        self._on_found = on_found
        self._asked: dict[int, Deferred[Any]] = {}
        self._answers: dict[int, ReachableLeader] = {}
        self._started_at = -inf
        self._missing = 0
        self._suspected: set[int] = set()
        self.silent: set[int] = set()

    @property
    def awaited(self) -> set[int]:
        """The suspected servers for whose answers a search waits. An attempt at them would only wait as well."""
        return self._suspected & self.silent & self._asked.keys()

    def suspect(self, index: int) -> None:
        """Note a silent server. One search awaits it, not more: a distant server may answer only longer attempts."""
        self.silent.add(index)
        self._suspected.add(index)

    def start(self, endpoints: Sequence[str], seconds: float, is_urgent: bool = False) -> None:
        """Begin a search, unless one is running, or one began lately and this one is not urgent."""
        now = self._clock.seconds()
        if self._missing or (now < self._started_at + INTERVAL_SECONDS and not is_urgent):
            return
        self._started_at, self._answers, self._missing = now, {}, len(endpoints)
        body = WHO_REQUEST.encode(Who())
        for index, endpoint in enumerate(endpoints):
            self._asked[index] = self._network.call(endpoint, FIND_LEADER, body, seconds)
            self._asked[index].addBoth(self._on_answer, index)

    def cancel(self) -> None:
        """End the running search without a result, and forget the silent servers."""
        asked, self._asked, self._missing = self._asked, {}, 0
        self.silent, self._suspected = set(), set()
        for request in asked.values():
            request.cancel()

    def _on_answer(self, result: bytes | Failure, index: int) -> None:
        if self._asked.pop(index, None) is None:
            return
        self._suspected.discard(index)
        (self.silent.add if is_silence(result) else self.silent.discard)(index)
        try:
            answer = None if isinstance(result, Failure) else ANSWERS.decode(result)
        except Malformed:
            answer = None
        if isinstance(answer, ReachableLeader):
            self._answers[index] = answer
        self._missing -= 1
        if not self._missing:
            self._on_found(self._answers)


def is_silence(result: bytes | Failure) -> bool:
    """Return whether a call has ended without a sign of the server. A refusal, as by an older server, is one."""
    if not isinstance(result, Failure) or result.check(CallNotAuthorized, CancelledError):
        return False
    return not (isinstance(result.value, NotSent) and result.value.is_connected)
