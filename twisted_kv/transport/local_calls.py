"""A network wrapper that lets a server call its own handlers directly. Calls to other servers are sent as usual."""

from collections.abc import Callable, Collection, Mapping
from math import inf
from typing import Any

from twisted.internet.defer import Deferred, maybeDeferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.common.scheduling.callers import Caller
from twisted_kv.common.scheduling.twisted_internals import FastDeferred
from twisted_kv.interfaces import Handler, INetwork, LostAnswer, connections_of


class LocalCalls:
    """An INetwork that short-circuits calls to this server's own handlers.

    They behave like remote calls: they are answered in a later reactor iteration, have a timeout, and continue if the
    caller cancels them.

    Args:
        network: the network for all other calls. This object does not close it.
        own_endpoints: returns this server's client endpoints.
        handlers: this server's handlers, by verb.
    """

    log = Logger(__name__)

    def __init__(
        self,
        network: INetwork,
        clock: IReactorTime,
        own_endpoints: Callable[[], Collection[str | None]],
        handlers: Mapping[str, Handler],
    ) -> None:
        self._network = network
        self.connections = connections_of(network)
        self._clock = clock
        self._own_endpoints = own_endpoints
        self._handlers = handlers
        self._caller = Caller()

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, seconds_max: float = inf) -> Deferred[bytes]:
        handler = self._handlers.get(verb)
        if handler is None or endpoint not in self._own_endpoints():
            return self._network.call(endpoint, verb, body, timeout, seconds_max)

        timeout = min(timeout, seconds_max)
        answer: Deferred[bytes] = FastDeferred(lambda _: timer.cancel())
        timer = self._clock.callLater(timeout, lambda: answer.errback(LostAnswer(f"{endpoint} did not answer in time")))

        def on_result(result: Any) -> None:
            nonlocal timer
            if isinstance(result, Failure):
                self.log.failure("a call failed unexpectedly", result, event="call_broke")
            if not answer.called:
                timer.cancel()
                timer = self._clock.callLater(0, answer.callback, result)

        maybeDeferred(self._caller.call, handler, body).addBoth(on_result)
        return answer

    def send(self, endpoint: str, verb: str, body: bytes) -> Deferred[None] | None:
        return self._network.send(endpoint, verb, body)

    def watch(self, endpoint: str, lost: Callable[[], None]) -> None:
        self._network.watch(endpoint, lost)

    def close(self) -> Deferred[None]:
        return succeed(None)
