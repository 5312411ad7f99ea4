"""Clients by which a server executes the plain calls of scripts: one for each caller.

If there are too many, those without pending calls are closed, the least recently used first.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping
from functools import partial, update_wrapper
from typing import Any, Final, Protocol

from twisted.internet.defer import Deferred

from twisted_kv.scheduling.waiting import gather

CALLERS_MAX: Final = 64


class IClosable(Protocol):
    """A Clerk, a ControllerClerk, or another user of connections."""

    def close(self) -> Deferred[None]: ...


class _Client:
    """A client and its functions, which count their pending calls."""

    def __init__(
        self, clerk: IClosable, functions: Mapping[str, Callable[..., Any]], on_ended: Callable[[], None]
    ) -> None:
        self.clerk = clerk
        self.pending = 0
        self.functions = {
            name: update_wrapper(partial(self._call, function), function) for name, function in functions.items()
        }
        self._on_ended = on_ended

    def _call(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result = function(*args, **kwargs)
        if isinstance(result, Deferred):
            self.pending += 1
            result.addBoth(self._end)
        return result

    def _end(self, result: Any) -> Any:
        self.pending -= 1
        self._on_ended()
        return result


class ClientCache:
    """The clients of one kind.

    Args:
        make: makes a client for a caller.
        names: returns the functions that use a client, by plain name.
        is_busy: returns whether a client has pending calls that were not made by these functions.
    """

    def __init__(
        self,
        make: Callable[[str], Any],
        names: Callable[[Any], Mapping[str, Callable[..., Any]]],
        is_busy: Callable[[Any], bool] = lambda clerk: False,
    ) -> None:
        self._make = make
        self._names = names
        self._is_busy = is_busy
        self._clients: OrderedDict[str, _Client] = OrderedDict()

    def names(self, caller: str) -> Mapping[str, Callable[..., Any]]:
        """Return plain name → function that acts for this caller."""
        return self._use(caller).functions

    def client(self, caller: str) -> Any:
        """Return the client of this caller."""
        return self._use(caller).clerk

    def _use(self, caller: str) -> _Client:
        if caller not in self._clients:
            clerk = self._make(caller)
            self._clients[caller] = _Client(clerk, self._names(clerk), self._close_oldest)
            self._close_oldest()
        self._clients.move_to_end(caller)
        return self._clients[caller]

    def close(self) -> Deferred[None]:
        """Close all clients; fires when they are closed."""
        kept, self._clients = self._clients, OrderedDict()
        return gather([client.clerk.close() for client in kept.values()]).addCallback(lambda _: None)

    def _close_oldest(self) -> None:
        """Close clients without pending calls, but not the newest: its first call is about to begin."""
        excess = len(self._clients) - CALLERS_MAX
        if excess > 0:
            others = [*self._clients.items()][:-1]
            idle = [caller for caller, client in others if not (client.pending or self._is_busy(client.clerk))]
            for caller in idle[:excess]:
                self._clients.pop(caller).clerk.close()
