"""A simulated network that delivers requests and answers as messages, with latency, loss, duplicates and partitions.

The conditions of a link (links.py) decide at random when a request is delivered and whether its answer comes back.
Callers get the errors of a real network: NotSent only if the connection was refused or could not be made; LostAnswer
for everything else, also if the request was never delivered. Messages are not ordered.
"""

import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Final

import msgspec
from twisted.internet.defer import Deferred, maybeDeferred, succeed
from twisted.internet.interfaces import IDelayedCall
from twisted.python.failure import Failure

from twisted_kv.common.scheduling.callers import Caller
from twisted_kv.errors import Reason
from twisted_kv.interfaces import Handler, INetwork, LostAnswer, NotSent
from twisted_kv.simulation.world.links import RELIABLE, Conditions, Links
from twisted_kv.simulation.world.world import Host, World, between, chance
from twisted_kv.transport.connection import TIMEOUTS

DISCONNECT_SECONDS_MAX: Final = 0.1
"""Callers of a server that died see the lost connection within this time."""
SILENCE_SECONDS: Final = 1.0
"""A caller notices a silent loss after this time, unless the link is cut."""
PING_SECONDS: Final = (TIMEOUTS.ping_after + TIMEOUTS.ping) / 2
"""A server that is silent for two of these intervals in a row has lost its connections."""


class Traffic(msgspec.Struct):
    """Counters of the network traffic.

    Attributes:
        attempts: the number of messages and calls by verb, whether or not they were delivered.
        served: the number of messages and calls that reached a handler, by endpoint.
        bytes: size of all requests sent and all answers received.
    """

    attempts: Counter[str] = msgspec.field(default_factory=Counter)
    served: Counter[str] = msgspec.field(default_factory=Counter)
    bytes: int = 0


class Hub(Links):
    """The simulated network that connects all hosts of a run.

    Attributes:
        traffic: counters of the traffic.
        handler_errors: unexpected errors of handlers.
        leaks: resources that hosts did not release when they closed their network, as text.
        wrong_refusals: calls whose unknown error was reported to the caller as NotSent, as text.
        must_withhold: (sending host, body) → whether to withhold this one-way message, in addition to those chosen at
            random.
    """

    def __init__(self, world: World, conditions: Conditions = RELIABLE) -> None:
        super().__init__(conditions)
        self.world = world
        self.traffic = Traffic()
        self.handler_errors: list[Failure] = []
        self.leaks: list[str] = []
        self.wrong_refusals: list[str] = []
        self.random = world.random_for("network")
        self._listeners: dict[str, Listener] = {}
        self._host_names: dict[str, str] = {}
        self._withheld: list[SimulatedRequest] = []
        self._watchers: dict[str, list[tuple[Host, Callable[[], None]]]] = {}
        self.must_withhold: Callable[[str, bytes], bool] = _withhold_nothing

    def at(self, host: Host) -> INetwork:
        """Return the network as this host uses it."""
        return SimulatedNetwork(self, host)

    def listen(self, endpoint: str, host: Host, handlers: Mapping[str, Handler]) -> None:
        """Deliver messages for this endpoint to these handlers, as calls on the clock of the host."""
        assert endpoint not in self._listeners, f"{endpoint} is in use"
        self._listeners[endpoint] = Listener(endpoint, host, handlers)
        self._host_names[endpoint] = host.name

    def is_listening(self, endpoint: str) -> bool:
        """Whether a server listens there."""
        return endpoint in self._listeners

    def stop_listening(self, endpoint: str) -> None:
        """Stop listening: answers that are not sent yet are discarded, and their callers see the connection close."""
        self._stop_listening(endpoint, silent=False)

    def _stop_listening(self, endpoint: str, silent: bool) -> None:
        listener = self._listeners.pop(endpoint)
        listener.closed = True
        for request in listener.in_progress:
            delay = between(self.random, 0.0, DISCONNECT_SECONDS_MAX)
            self.world.clock.callLater(delay, request.fail, LostAnswer(f"{endpoint} went away"))
        if not silent:
            for watcher, lost in self._watchers.get(endpoint, ()):
                delay = between(self.random, 0.0, DISCONNECT_SECONDS_MAX)
                self.world.clock.callLater(delay, self._notify, listener.host, watcher, lost)

    def watch(self, endpoint: str, host: Host, lost: Callable[[], None]) -> None:
        """Call ``lost`` on this host whenever the server at this endpoint closes its connections."""
        self._watchers.setdefault(endpoint, []).append((host, lost))

    def _notify(self, gone: Host, watcher: Host, lost: Callable[[], None]) -> None:
        if not (self.is_cut(gone.name, watcher.name) or watcher.clock.stopped):
            watcher.clock.callLater(0, lost)

    def is_silent(self, source: Host, endpoint: str) -> bool:
        """Whether the server at this endpoint would ignore this host's pings, while its connections stay open."""
        listener = self._listeners.get(endpoint)
        if listener is None:
            return False
        names = source.name, listener.host.name
        return listener.host.clock.is_paused or self.is_cut(*names) or self.is_cut(*names[::-1])

    def process_died(self, host: Host, silent: bool = False) -> None:
        """Handle the end of a process: its listeners are gone.

        Args:
            silent: whether its host has lost power. Waiting callers notice this anyway; watchers do not.
        """
        for endpoint in [name for name, listener in self._listeners.items() if listener.host is host]:
            self._stop_listening(endpoint, silent)

    @property
    def hosts(self) -> Sequence[Host]:
        """All processes that have connections to close."""
        return ()

    def close_host(self, host: Host) -> Deferred[None]:
        """Close all connections of a process; fires when this is done. This network has none."""
        return succeed(None)

    def release_withheld(
        self, of: Callable[[str], bool] | None = None, twice: bool = False, elected: bool = False
    ) -> None:
        """Deliver the withheld messages.

        Args:
            of: selects the sending hosts. None selects all.
            twice: whether to keep the messages, to deliver them again later.
            elected: whether they are released because a leader was elected.
        """
        kept = [request for request in self._withheld if of is None or of(request.source.name)]
        if not twice:
            self._withheld = [request for request in self._withheld if not (of is None or of(request.source.name))]
        for request in kept:
            copy = request.duplicate() if twice else request
            copy.after_election = copy.after_election or elected
            self._deliver_later(copy, between(self.random, *self.conditions.request_seconds))

    # Called by Request and SimulatedNetwork only.

    def send_request(self, request: SimulatedRequest) -> None:
        """Send a request."""
        self.traffic.attempts[request.verb] += 1
        self.traffic.bytes += len(request.body)
        link = self.link(request.source.name, request.target)
        delay = between(self.random, *link.request_seconds)
        if chance(self.random, link.late):
            delay += between(self.random, *link.late_seconds)
        is_duplicated = chance(self.random, link.duplicate)
        is_withheld = chance(self.random, link.withhold)
        if self.is_cut(request.source.name, request.target):
            request.lose("cut")
        elif chance(self.random, link.request_loss):
            request.lose("lost")
        elif request.answer is None and (is_withheld or self.must_withhold(request.source.name, request.body)):
            self._withheld.append(request)
            if is_duplicated:
                self._deliver_later(request.duplicate(), delay)
        else:
            self._deliver_later(request, delay)
            if is_duplicated:
                self._deliver_later(request.duplicate(), 2 * delay + between(self.random, *link.request_seconds))

    def host_of(self, endpoint: str) -> str:
        """Return the host that listens at an endpoint, or was the last one to do so."""
        return self._host_names.get(endpoint, endpoint)

    def _deliver_later(self, request: SimulatedRequest, delay: float) -> None:
        self.world.clock.callLater(delay, self._deliver, request)

    def _deliver(self, request: SimulatedRequest) -> None:
        listener = self._listeners.get(request.endpoint)
        if self.is_cut(request.source.name, request.target):
            request.lose("cut")
        elif listener is None:
            request.refuse()
        else:
            listener.accept(request, self)


class Listener:
    """A server at one endpoint, until it stops."""

    def __init__(self, endpoint: str, host: Host, handlers: Mapping[str, Handler]) -> None:
        self._endpoint = endpoint
        self.host = host
        self._handlers = handlers
        self._callers: defaultdict[str, Caller] = defaultdict(Caller)
        self.closed = False
        self.in_progress: dict[SimulatedRequest, None] = {}

    def accept(self, request: SimulatedRequest, hub: Hub) -> None:
        """Accept a request. Its handler is called on the clock of the host, which may be paused."""
        self.in_progress[request] = None
        self.host.clock.callLater(0, self._serve, request, hub)

    def _serve(self, request: SimulatedRequest, hub: Hub) -> None:
        if not request.may_execute():
            del self.in_progress[request]
            return
        if request.verb not in self._handlers:
            del self.in_progress[request]
            request.fail(NotSent(f"{Reason.UNKNOWN_NAME.value} {request.verb}", is_connected=True))
            return
        hub.traffic.served[self._endpoint] += 1
        request.record("served")
        if request.after_election:
            hub.world.reach("withheld message delivered")
        answer = maybeDeferred(self._callers[request.source.name].call, self._handlers[request.verb], request.body)
        answer.addCallbacks(self._on_answer, self._on_error, callbackArgs=(request,), errbackArgs=(request, hub))

    def _on_answer(self, reply: bytes, request: SimulatedRequest) -> None:
        if not self.closed:
            del self.in_progress[request]
            request.send_reply(reply)

    def _on_error(self, failure: Failure, request: SimulatedRequest, hub: Hub) -> None:
        hub.handler_errors.append(failure)
        request.record("broke", error=failure.type.__name__ if failure.type is not None else "?")
        if not self.closed:
            del self.in_progress[request]
            request.lose("lost")


class SimulatedRequest:
    """A request in flight, and its pending response if the sender waits for one."""

    def __init__(self, hub: Hub, source: Host, endpoint: str, verb: str, body: bytes) -> None:
        assert isinstance(body, bytes), f"{verb} carries {type(body).__name__}, not bytes"
        self._hub = hub
        self.source = source
        self.endpoint = endpoint
        self.target = hub.host_of(endpoint)
        self.verb = verb
        self.body = body
        self.answer: Deferred[bytes] | None = None
        self.on_settled: Callable[[], None] = lambda: None
        self.after_election = False
        self._has_duplicate = False
        self._original: SimulatedRequest | None = None
        self._is_answered = False
        self._executed_again = False

    def duplicate(self) -> SimulatedRequest:
        """Return a duplicate whose response is discarded. From now on, this request never fails with NotSent."""
        self._has_duplicate = True
        copy = SimulatedRequest(self._hub, self.source, self.endpoint, self.verb, self.body)
        copy._original = self if self.answer is not None else None
        return copy

    def may_execute(self) -> bool:
        """Return whether the request may be executed now. False for a duplicate of a call that was already answered."""
        if self._original is not None:
            if self._original._is_answered:
                return False
            self._original._executed_again = True
        return True

    def record(self, fate: str, **facts: object) -> None:
        """Record in the trace what happened to the request."""
        trace = self._hub.world.trace
        trace.record(self.source.name, self.verb, to=self.endpoint, crc=zlib.crc32(self.body), fate=fate, **facts)

    def refuse(self) -> None:
        """Fail with NotSent: no server listens at the endpoint."""
        self.record("refused")
        self._fail_later(self._link.error_seconds, self._not_sent_error(f"{self.endpoint} refused the connection"))

    def lose(self, reason: str) -> None:
        """Lose the request or its answer.

        The caller sees a lost connection, either soon or after some silence. If the link is cut, it may get NotSent
        instead.
        """
        self.record(reason)
        outcome = self._hub.random.random()
        if reason == "cut" and outcome < 0.25:
            self._fail_later(self._link.error_seconds, self._not_sent_error(f"no connection to {self.endpoint}"))
        elif outcome < 1 - self._link.silence:
            self._fail_later(self._link.error_seconds, LostAnswer(f"the connection to {self.endpoint} dropped"))
        elif self.answer is not None:
            self._hub.world.clock.callLater(SILENCE_SECONDS, self._end_silence)

    def _end_silence(self) -> None:
        """Break the connection once the link works: TCP never skips one message and delivers the following ones."""
        if self.answer is None or self.source.clock.stopped:
            return
        if self._hub.is_cut(self.source.name, self.target) or self._hub.is_cut(self.target, self.source.name):
            self._hub.world.clock.callLater(SILENCE_SECONDS, self._end_silence)
        else:
            self.fail(LostAnswer(f"the connection to {self.endpoint} dropped"))

    def send_reply(self, reply: bytes) -> None:
        """Send the answer."""
        assert isinstance(reply, bytes), f"{self.verb} answered {type(reply).__name__}, not bytes"
        if self.answer is None:
            return
        hub, conditions = self._hub, self._hub.link(self.target, self.source.name)
        delay = between(hub.random, *conditions.reply_seconds)
        if chance(hub.random, conditions.late):
            delay += between(hub.random, *conditions.late_seconds)
        if hub.is_cut(self.target, self.source.name):
            self.lose("reply cut")
        elif chance(hub.random, conditions.reply_loss):
            self.lose("reply lost")
        else:
            hub.world.clock.callLater(delay, self._reply_arrived, reply)

    def fail(self, reason: NotSent | LostAnswer) -> None:
        """Report an error to the caller."""
        self._call_soon(lambda answer: answer.errback(reason))

    def _reply_arrived(self, reply: bytes) -> None:
        if self._hub.is_cut(self.target, self.source.name):
            self.lose("reply cut")
        elif self._executed_again:
            self.lose("reply lost")
        else:
            self._is_answered = True
            self._hub.traffic.bytes += len(reply)
            self._call_soon(lambda answer: answer.callback(reply))

    def _not_sent_error(self, text: str) -> NotSent | LostAnswer:
        return LostAnswer(text) if self._has_duplicate else NotSent(text)

    def _fail_later(self, seconds: tuple[float, float], reason: NotSent | LostAnswer) -> None:
        if self.answer is not None:
            self._hub.world.clock.callLater(between(self._hub.random, *seconds), self.fail, reason)

    def _call_soon(self, settle: Callable[[Deferred[bytes]], None]) -> None:
        self.source.clock.callLater(0, self._settle, settle)

    def _settle(self, settle: Callable[[Deferred[bytes]], None]) -> None:
        answer, self.answer = self.answer, None
        if answer is not None:
            self.on_settled()
            settle(answer)

    @property
    def _link(self) -> Conditions:
        return self._hub.link(self.source.name, self.target)


class SimulatedNetwork:
    """The INetwork of one host. Messages that a host sends in the iteration in which it dies are discarded."""

    def __init__(self, hub: Hub, host: Host) -> None:
        self._hub = hub
        self._host = host
        self._open_calls: dict[SimulatedRequest, IDelayedCall] = {}
        self._closed = False

    def send(self, endpoint: str, verb: str, body: bytes) -> None:
        if not (self._closed or self._host.clock.stopped):
            self._hub.send_request(SimulatedRequest(self._hub, self._host, endpoint, verb, body))

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, seconds_max: float = inf) -> Deferred[bytes]:
        request, timeout = SimulatedRequest(self._hub, self._host, endpoint, verb, body), min(timeout, seconds_max)
        answer: Deferred[bytes] = Deferred(lambda _: self._end_call(request))
        request.answer = answer
        request.on_settled = lambda: self._end_call(request)
        self._wait_for_answer(request, timeout, LostAnswer(f"no answer from {endpoint} within {timeout} s"))
        if self._closed:
            request.fail(NotSent("this network is closed"))
        elif not self._host.clock.stopped:
            self._hub.send_request(request)
        return answer

    def _wait_for_answer(
        self, request: SimulatedRequest, seconds: float, timed_out: LostAnswer, was_silent: bool = False
    ) -> None:
        """End the call after ``seconds``, or as soon as a ping would detect that the server is silent."""
        if seconds <= PING_SECONDS:
            self._open_calls[request] = self._host.clock.callLater(seconds, request.fail, timed_out)
            return

        def check() -> None:
            is_silent = self._hub.is_silent(self._host, request.endpoint)
            if is_silent and was_silent:
                request.fail(LostAnswer(f"{request.endpoint} gives no sign of life"))
            else:
                self._wait_for_answer(request, seconds - PING_SECONDS, timed_out, is_silent)

        self._open_calls[request] = self._host.clock.callLater(PING_SECONDS, check)

    def watch(self, endpoint: str, lost: Callable[[], None]) -> None:
        self._hub.watch(endpoint, self._host, lost)

    def close(self) -> Deferred[None]:
        self._closed = True
        for request in list(self._open_calls):
            request.fail(LostAnswer("this network was closed"))
        return succeed(None)

    def _end_call(self, request: SimulatedRequest) -> None:
        request.answer = None
        timer = self._open_calls.pop(request, None)
        if timer is not None and timer.active():
            timer.cancel()


def _withhold_nothing(source: str, body: bytes) -> bool:
    """Withhold no message."""
    return False
