"""The production name resolver on virtual time: a look-up takes a moment, hangs, or fails.

Caching and sharing of look-ups are the code under test (transport/resolver.py). There are no threads, and no limit of
concurrent look-ups.
"""

import socket
from collections.abc import Callable
from typing import Any, Final, Literal

from twisted.internet.interfaces import IReactorTime

from twisted_kv.transport.resolver import Resolver

LookupFault = Literal["", "hangs", "fails"]

LOOK_UP_SECONDS: Final = 0.001
HANGING_SECONDS: Final = 0.1
"""Time between the end of a fault and the answer to a look-up that hung."""


class SimulatedResolver(Resolver):
    """Resolves names of simulated hosts; their addresses are the names themselves.

    Args:
        reactor: the reactor of its process.
        clock: runs the look-ups.
        fault_of: returns the current fault of a name.
    """

    def __init__(self, reactor: Any, clock: IReactorTime, fault_of: Callable[[str], LookupFault]) -> None:
        super().__init__(reactor)
        self.users = 0  # each network that uses this resolver increments it
        self._clock = clock
        self._fault_of = fault_of

    def _begin(self) -> None:
        for name in self._queued:
            self._running.add(name)
            self._clock.callLater(LOOK_UP_SECONDS, self._look_up, name)
        self._queued.clear()

    def _look_up(self, name: str) -> None:
        match self._fault_of(name):
            case "hangs":
                self._clock.callLater(HANGING_SECONDS, self._look_up, name)
            case "fails":
                self._ended(name, (), "no such name")
            case _:
                self._ended(name, ((socket.AF_INET, (name,)),), "")
