"""Caches the clients that a server uses to execute calls on behalf of its callers. Each caller has its own client."""

import time
from collections import OrderedDict
from collections.abc import Callable, Mapping
from functools import partial, update_wrapper
from itertools import islice
from typing import Any, Final, Protocol

from twisted.internet.defer import Deferred

from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.state_machine.users import USERS_MAX

CALLERS_KEPT: Final = 64
"""This many clients stay open however long they are idle."""
IDLE_SECONDS: Final = 60.0
"""Additional clients are closed when they have been idle this long."""
CALLERS_MAX: Final = USERS_MAX + CALLERS_KEPT
"""Large enough for every user. Otherwise, users who alternate would each need a new client for every call."""

Functions = Mapping[str, Callable[..., Any]]


class IClosable(Protocol):
    """A Clerk, a ControllerClerk, or any other object that holds connections."""

    def close(self) -> Deferred[None]: ...


class ClientCache[Client: IClosable]:
    """A cache of clients of one kind. If there are too many, idle ones are closed, least recently used first.

    Args:
        make: creates a client for a caller.
        is_busy: returns whether a client has pending calls.
        now: returns the time.
    """

    def __init__(
        self,
        make: Callable[[str], Client],
        is_busy: Callable[[Client], bool] = lambda client: False,
        now: Callable[[], float] = time.monotonic,
        callers_max: int = CALLERS_MAX,
    ) -> None:
        self._callers_max = callers_max
        self._now = now
        self._used_at: dict[str, float] = {}
        self._make = make
        self._is_busy = is_busy
        self._clients: OrderedDict[str, Client] = OrderedDict()

    def client(self, caller: str) -> Client:
        """Return the client of this caller."""
        if caller not in self._clients:
            self._clients[caller] = self._make(caller)
        self._clients.move_to_end(caller)
        self._used_at[caller] = self._now()
        self.close_excess()
        return self._clients[caller]

    def close_excess(self) -> None:
        """Close idle clients while the cache is over its limit.

        The most recently requested client is never closed, because its call is about to start.
        """
        count, kept = len(self._clients), min(CALLERS_KEPT, self._callers_max)
        if count <= kept:
            return
        idle_since, closing = self._now() - IDLE_SECONDS, list[str]()
        for caller, client in islice(self._clients.items(), count - 1):
            left = count - len(closing)
            if left <= kept or (left <= self._callers_max and self._used_at[caller] > idle_since):
                break
            if not self._is_busy(client):
                closing.append(caller)
        for caller in closing:
            del self._used_at[caller]
        for client in [self._clients.pop(caller) for caller in closing]:
            client.close()

    def close(self) -> Deferred[None]:
        """Close all clients. Fires when they are closed."""
        kept, self._clients = self._clients, OrderedDict()
        return gather([client.close() for client in kept.values()]).addCallback(lambda _: None)


class FunctionCache:
    """The functions that scripts or the console may call, each bound to its caller's client.

    Args:
        make: creates a client for a caller.
        functions_of: returns the functions that use a client, by name.
    """

    def __init__[Client: IClosable](
        self, make: Callable[[str], Client], functions_of: Callable[[Client], Functions], callers_max: int = CALLERS_MAX
    ) -> None:
        def make_counted(caller: str) -> _CountedClient:
            client = make(caller)
            return _CountedClient(client, functions_of(client), self._cache.close_excess)

        self._cache: ClientCache[_CountedClient] = ClientCache(
            make_counted, lambda client: client.pending > 0, callers_max=callers_max
        )

    def names(self, caller: str) -> Functions:
        """Return the functions that act for this caller, by name."""
        return self._cache.client(caller).functions

    def close(self) -> Deferred[None]:
        return self._cache.close()


class _CountedClient:
    """A client and its functions, which count their pending calls."""

    def __init__(self, client: IClosable, functions: Functions, on_ended: Callable[[], None]) -> None:
        self._client = client
        self.pending = 0
        self.functions = {
            name: update_wrapper(partial(self._call, function), function) for name, function in functions.items()
        }
        self._on_ended = on_ended

    def close(self) -> Deferred[None]:
        return self._client.close()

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
