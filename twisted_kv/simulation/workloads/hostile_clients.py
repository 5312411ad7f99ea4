"""Clients that violate the protocol. Only for simulated TCP.

They connect to a server now and then, and send a call that must not be executed:

- a call in parts that are out of order, missing or repeated;
- a call whose arguments are each smaller than the limit of one message, and together larger.
"""

from collections.abc import Callable, Iterator, Sequence
from random import Random
from typing import Any, Final, cast

from twisted.internet.defer import Deferred
from twisted.internet.endpoints import clientFromString
from twisted.internet.protocol import Factory, Protocol
from twisted.python.failure import Failure
from twisted.spread import pb
from twisted.spread.banana import encode

from twisted_kv.common.constants import KIB, WIRE_PART_BYTES
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.simulation.world.tcp_reactor import HostReactor
from twisted_kv.simulation.world.world import between, one_of, shuffled
from twisted_kv.transport.banana import Decoder
from twisted_kv.transport.broker import ANSWER, REQUEST
from twisted_kv.transport.chunks import PART, WHOLE
from twisted_kv.transport.protocol import WHO

PAUSE_SECONDS: Final = (0.1, 1.0)
CONNECTION_SECONDS: Final = 5.0
"""Connections are closed after this time, with or without an answer."""
PARTS: Final = (3, 4, 6)
PART_BYTES: Final = 40
ARGUMENT_BYTES: Final = (60 * KIB, 250 * KIB, 600 * KIB)


class HostileClient:
    """Connects to random servers and sends them invalid calls.

    Args:
        servers: returns the current endpoints.

    Attributes:
        violations: calls that were executed and should have been refused.
        refusals: number of calls that were refused with an error. Others ended with the connection.
    """

    def __init__(self, reactor: HostReactor, random: Random, servers: Callable[[], Sequence[str]]) -> None:
        self._reactor = reactor
        self._random = random
        self._servers = servers
        self.refusals = 0
        self._next = Timer(self._reactor)
        self._connections: list[Protocol] = []
        self.violations: list[str] = []

    def start(self) -> None:
        """Start to connect now and then."""
        self._next.start(between(self._random, *PAUSE_SECONDS), self._connect)

    def stop(self) -> None:
        """Close all connections, and open no more."""
        self._next.stop()
        for protocol in list(self._connections):
            self._disconnect(protocol)

    def _connect(self) -> None:
        endpoint = one_of(self._random, self._servers())
        make = one_of(self._random, (self._make_parts_client, self._make_large_call_client))
        connection = clientFromString(self._reactor, endpoint).connect(make(endpoint))
        connection.addCallbacks(self._on_connected, lambda failure: None)
        self.start()

    def _on_connected(self, protocol: Any) -> None:
        self._connections.append(protocol)
        self._reactor.callLater(CONNECTION_SECONDS, self._disconnect, protocol)

    def _disconnect(self, protocol: Protocol) -> None:
        if protocol in self._connections:
            self._connections.remove(protocol)
            if protocol.transport is not None:
                cast("Any", protocol.transport).abortConnection()

    # ── parts in any order ─────────────────────────────────────────────────────────────────────────

    def _make_parts_client(self, endpoint: str) -> Any:
        """Return a factory for the standard Perspective Broker client."""
        factory = pb.PBClientFactory()
        factory.noisy = False
        factory.getRootObject().addCallbacks(self._send_parts, lambda failure: None, callbackArgs=(endpoint,))
        return factory

    def _send_parts(self, root: Any, endpoint: str) -> None:
        count = one_of(self._random, PARTS)
        order = list(wrong_order(self._random, count))
        for index in order:
            self._ignore_errors(root.callRemote(PART, 1, index, count, bytes(min(PART_BYTES, WIRE_PART_BYTES))))
        whole: Deferred[Any] = root.callRemote(WHOLE, WHO, 1)
        whole.addCallbacks(self._on_answered, self._on_refused, callbackArgs=(f"{endpoint}: parts {order} of {count}",))

    def _ignore_errors(self, answer: Deferred[Any]) -> None:
        answer.addErrback(lambda failure: None)

    def _on_refused(self, failure: Failure) -> None:
        if isinstance(failure, pb.CopiedFailure):
            self.refusals += 1

    def _on_answered(self, _: object, call: str) -> None:
        self.violations.append(f"{call} were executed")

    # ── calls larger than the limit ────────────────────────────────────────────────────────────────

    def _make_large_call_client(self, endpoint: str) -> Any:
        size = one_of(self._random, ARGUMENT_BYTES)

        def on_answer(answer: object) -> None:
            self.violations.append(
                f"{endpoint}: arguments of {size} bytes each, together too many, got an answer: {answer!r}"
            )

        return Factory.forProtocol(lambda: _LargeCallClient(size, on_answer))


class _LargeCallClient(Protocol):
    """Sends a greeting and one call that is too large, and reports the answer to it."""

    def __init__(self, size: int, on_answer: Callable[[object], None]) -> None:
        self._size = size
        self._on_answer = on_answer
        self._decoder = Decoder(ANSWER, self._received)
        self._greeted = False

    def dataReceived(self, data: bytes) -> None:
        self._decoder.feed(data)

    def _received(self, expression: Any) -> None:
        """Respond to the server's handshake, which has its capabilities and version, by sending the oversized call."""
        if not self._greeted:
            self._greeted = True
            count = 2 + REQUEST.bytes_max // self._size
            arguments = [b"tuple", *[bytes(self._size)] * count]
            call = [b"message", 1, b"root", WHO.encode(), 1, arguments, [b"dictionary"]]
            for item in (b"pb", [b"version", pb.Broker.version], call):
                cast("Any", self.transport).write(encode(item))
        elif expression[0] in (b"answer", b"error"):
            self._on_answer(expression[0])


def wrong_order(random: Random, count: int) -> Iterator[int]:
    """Yield the numbers of ``count`` parts in a wrong order, possibly with some missing or repeated.

    Part 0 always comes first, to start an upload.
    """
    order = [0, *shuffled(random, range(1, count))]
    if random.random() < 0.3:
        order[-1] = order[1]
    if order == list(range(count)):
        order[1], order[2] = order[2], order[1]
    return iter(order)
