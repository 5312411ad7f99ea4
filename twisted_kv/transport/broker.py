"""One end of a Perspective Broker connection, with limits that Twisted's own broker lacks.

It is compatible with Twisted's broker (profile "pb", version 6), so scripts need only Twisted. A server accepts the
commands *version* and *message*, the latter only for the "root" object. A client accepts *version*, *answer* and
*error*. Any other command, or anything that exceeds a limit, closes the connection.

Differences from Twisted's broker:

- The size and depth of each message are limited. Until negotiation completes, the limit is a few bytes.
- Only plain values are transferred, never classes or objects (transport/jelly).
- callRemote never raises: the Deferred fails, and nothing remains in the table of pending calls.
- An answer that is too large becomes an error. Twisted's broker would close the connection or never answer.
- Data is written to the socket immediately (``early_writer``).
- Unread answers are counted and limited, and no further requests are read from a client that does not read.
- Pending calls are limited in number and bytes. Additional calls are answered with Overloaded.
- Errors caused by clients are logged at a limited rate.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple, NoReturn

from twisted.internet.defer import Deferred, fail
from twisted.internet.interfaces import IHandshakeListener, IReactorTime
from twisted.internet.protocol import connectionDone
from twisted.protocols.policies import ProtocolWrapper
from twisted.python.failure import Failure
from twisted.spread import banana, pb
from zope.interface import classImplements

from twisted_kv.common.constants import MIB, WIRE_PART_BYTES
from twisted_kv.common.memory.request_memory import request_memory
from twisted_kv.common.scheduling.twisted_internals import FastDeferred, early_writer, shorten_tls_reads
from twisted_kv.errors import BadRequest, KVError, Overloaded, ValueTooLarge, WrongType
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.transport import fast_codec
from twisted_kv.transport.banana import Budget, Decoder, Expression, ProtocolViolation, encode
from twisted_kv.transport.chunks import PING
from twisted_kv.transport.jelly import Jelly, PlainOnly, PlainValue, from_jelly, to_jelly
from twisted_kv.transport.rate_limited_log import RateLimitedLogger, escape
from twisted_kv.transport.tcp_options import set_tcp_options
from twisted_kv.transport.wire_errors import error_to_send, from_wire, internal_error, to_wire

ROOT: Final = b"root"
_PING: Final = PING.encode()

UNREAD_BY_OUR_CLIENTS_BYTES: Final = 2 * WIRE_PART_BYTES

WRITE_BYTES_MAX: Final = 1 * MIB
"""A longer message is passed to the transport in pieces."""

NEGOTIATION: Final = Budget(bytes_max=256, items_max=8, depth_max=1)
UNAUTHENTICATED: Final = Budget(bytes_max=4096, items_max=64, depth_max=4)
REQUEST: Final = Budget(bytes_max=1 * MIB, items_max=16_384, depth_max=16)
ANSWER: Final = Budget(bytes_max=8 * MIB, items_max=1 << 19, depth_max=32)
REASON_CHARACTERS_MAX: Final = 200


class Limits(NamedTuple):
    """The limits on one connection to a server.

    An answer is *unread* while the server has to queue it because the client is not reading from its socket.

    Attributes:
        calls_max: the maximum number of pending calls.
        call_bytes_max: the maximum total size of the pending calls' requests.
        unread_bytes_max: the soft limit on unread answers. The connection is closed if it stays above this limit for
            ``unread_seconds``.
        unread_bytes_ceiling: the hard limit on unread answers. The connection is closed as soon as it is exceeded.
        unread_seconds: how long ``unread_bytes_max`` may be exceeded.
        unread_bytes_together: the limit on unread answers across all of the server's connections. Above it, a
            connection is closed if it has more unread data than this package's clients ever request at one time.
        reading_stops_bytes: the size of unread answers above which the server stops reading requests.
    """

    calls_max: int = 4096
    call_bytes_max: int = 32 * MIB
    unread_bytes_max: int = 8 * MIB
    unread_bytes_ceiling: int = 32 * MIB
    unread_seconds: float = 1.0
    unread_bytes_together: int = 128 * MIB
    reading_stops_bytes: int = 1 * MIB


LIMITS: Final = Limits()


class Unread:
    """The total size of the unread answers on all of a server's connections, in bytes."""

    def __init__(self) -> None:
        self.bytes = 0


class LimitedBroker(pb.Broker):
    """One end of a connection.

    Attributes:
        is_negotiated: whether the Perspective Broker negotiation is complete.
        is_authenticated: whether the other side is authenticated, or need not be.
        received_at: when data was last received.
        called_at: when the other side last made a call other than a ping.
        drained_at: when the transport last resumed accepting data.
        queued_bytes: the size of the data that is queued because the transport is full.
        calls: the number of pending calls from the other side.
        end_reason: why TLS or a timeout ended the connection, or "".
        awaits_login: whether the server requires authentication and this client has not made a call yet.
        on_handshake_step: called at each step of a client's handshake: the first TLS data, the completed TLS handshake,
            the negotiation, the first call, and the authentication. Other input does not count as a step, so a client
            cannot use it to prolong a handshake.
    """

    transport: Any
    factory: Any
    _write: Callable[[bytes], None]
    # The Deferred for each call's answer, by call number. It is None once the connection is lost.
    waitingForAnswers: Any

    def __init__(
        self,
        isClient: bool,
        clock: IReactorTime,
        complaints: RateLimitedLogger,
        limits: Limits,
        unread: Unread | None = None,
        welcome: Callable[[LimitedBroker], None] | None = None,
        unauthenticated_logger: RateLimitedLogger | None = None,
    ) -> None:
        pb.Broker.__init__(self, isClient, PlainOnly())
        self.knownDialects = [b"pb"]
        self._clock = clock
        self._authenticated_logger, self._unauthenticated_logger = complaints, unauthenticated_logger or complaints
        self._limits = limits
        self._decoder = Decoder(NEGOTIATION, self.callExpressionReceived, fast_codec.decode_frequent)
        self._commands: dict[bytes, tuple[int, Callable[..., None]]] = {b"version": (1, self._version)}
        if isClient:
            self._commands |= {b"answer": (2, self._answer), b"error": (2, self._error)}
        else:
            self._commands[b"message"] = (6, self._message)
        # The Deferred for each canceled call's late answer, by call number, if the caller wants that answer.
        self._cancelled: dict[int, Deferred[Any]] = {}
        self.is_negotiated = False
        self.is_authenticated = welcome is None
        self._welcome = welcome
        self.on_handshake_step: Callable[[], None] = lambda: None
        self.awaits_login = welcome is not None
        self.received_at = self.called_at = self.drained_at = clock.seconds()
        self.calls = 0
        self.end_reason = ""
        self._call_bytes = 0
        self._queue: deque[bytes] = deque()
        self.queued_bytes = 0
        # The queued bytes that belong to a message larger than WRITE_BYTES_MAX, which is first in the queue.
        self._large_bytes = 0
        self._unread = unread or Unread()
        self._transport_full = False
        self._reading_stopped = False
        self._unread_timeout: Any = None

    # ── connection ─────────────────────────────────────────────────────────────────────────────────

    def connectionMade(self) -> None:
        set_tcp_options(self.transport)
        self.transport.registerProducer(self, True)
        self._write = early_writer(self.transport)
        if not self.is_authenticated and isinstance(self.transport, ProtocolWrapper):
            _notify_of_first_data(self.transport, self.on_handshake_step)
        pb.Broker.connectionMade(self)

    def handshakeCompleted(self) -> None:
        """Report that the TLS handshake is complete (IHandshakeListener)."""
        self.on_handshake_step()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.end_reason = self.end_reason or tls_reason(reason)
        if self.end_reason and not (self.isClient or self._decoder.closed):
            why = self.end_reason
            self._logger.warn("refused {peer}: {why}", event="tls_refused", peer=self._peer(), why=why)
        self._decoder.closed = True
        self._clear_queue()
        self._cancel_unread_timeout()
        waiting, self.waitingForAnswers = self.waitingForAnswers, {}
        self._cancelled.clear()
        pb.Broker.connectionLost(self, reason)
        for request in tuple(waiting):
            # A callback may cancel other calls.
            answer = waiting.pop(request, None)
            if answer is not None:
                answer.errback(LostAnswer(f"the connection was lost: {reason.getErrorMessage()}"))

    @property
    def has_partial_message(self) -> bool:
        """Whether a message has been partly received."""
        return self._decoder.unfinished

    @property
    def is_closed(self) -> bool:
        """Whether further input is ignored, because the connection is being closed."""
        return self._decoder.closed

    def close(self) -> None:
        """Ignore further input, send queued data, then close. If the other side does not read, use ``abort``."""
        if self.disconnected:
            return
        self._decoder.closed = True
        self._cancel_unread_timeout()
        self.transport.unregisterProducer()
        self.transport.writeSequence(list(self._queue))
        self._clear_queue()
        self.transport.loseConnection()

    def abort(self) -> None:
        """Close immediately, and discard queued data."""
        self._decoder.closed = True
        if not self.disconnected:
            self.transport.abortConnection()

    def cut(self, reason: str) -> None:
        """Abort because of an error by the other side, and log the reason at a limited rate."""
        if not self._decoder.closed:
            self._logger.warn(
                "cut the connection of {peer}: {reason}", event="connection_cut", peer=self._peer(), reason=reason
            )
            self.abort()

    @property
    def _logger(self) -> RateLimitedLogger:
        """The logger to use.

        Unauthenticated clients have their own rate limit, so they cannot suppress other messages.
        """
        return (
            self._authenticated_logger if self.is_negotiated and self.is_authenticated else self._unauthenticated_logger
        )

    # ── input ──────────────────────────────────────────────────────────────────────────────────────

    def dataReceived(self, data: bytes) -> None:
        self.received_at = self._clock.seconds()
        if self._decoder.closed:
            return
        try:
            self._decoder.feed(data)
        except ProtocolViolation as violation:
            self.cut(str(violation))
        except Exception:
            self._logger.failure(
                "cut the connection of {peer}: a bug", Failure(), event="connection_broke", peer=self._peer()
            )
            self.abort()

    def callExpressionReceived(self, expression: Expression) -> None:
        if self.currentDialect is not None:
            self.expressionReceived(expression)
        elif self.isClient and isinstance(expression, list) and b"pb" in expression:
            self.sendEncoded(b"pb")
            self._negotiated()
        elif not self.isClient and expression == b"pb":
            self._negotiated()
        else:
            raise ProtocolViolation("it does not speak Perspective Broker")

    def _negotiated(self) -> None:
        self.currentDialect = b"pb"
        self._decoder.receive = self.expressionReceived
        self.connectionReady()

    def expressionReceived(self, expression: Expression) -> None:
        if type(expression) is not list or not expression or type(expression[0]) is not bytes:
            raise ProtocolViolation("an expression that is no command")
        length, act = self._commands.get(expression[0], (-1, _refuse_command))
        if len(expression) - 1 != length:
            raise ProtocolViolation("a command that has no place here")
        act(*expression[1:])

    def _version(self, version: Expression) -> None:
        if version != self.version:
            raise ProtocolViolation("another version of Perspective Broker")
        if not self.is_negotiated:
            shorten_tls_reads(self.transport)
            self.is_negotiated = True
            self.on_handshake_step()
        self._decoder.budget = ANSWER if self.isClient else REQUEST if self.is_authenticated else UNAUTHENTICATED
        if self._welcome is not None:
            self._welcome(self)

    def on_authenticated(self) -> None:
        """Record that the other side is authenticated, and apply the normal request limits from now on."""
        self.is_authenticated = True
        self._decoder.budget = REQUEST
        self.on_handshake_step()

    # ── calls of the other side (server) ───────────────────────────────────────────────────────────

    def _message(self, request: Any, target: Any, name: Any, answered: Any, args: Jelly, kw: Jelly) -> None:
        if not (self.is_negotiated and type(request) is int and type(target) is bytes and type(name) is bytes):
            raise ProtocolViolation("a malformed call")
        size = self._decoder.size
        if name != _PING:
            self.called_at = self.received_at
            if self.awaits_login:
                self.awaits_login = False
                self.on_handshake_step()
        self.calls += 1
        self._call_bytes += size
        result: Any
        try:
            if self.calls > self._limits.calls_max or self._call_bytes > self._limits.call_bytes_max:
                raise Overloaded("too many calls in flight on one connection")
            if target != ROOT:
                raise BadRequest("there is no such object")
            result = self.localObjects[ROOT].object.remoteMessageReceived(self, name, args, kw)
        except Exception:
            result = Failure()
        if isinstance(result, Deferred):
            result.addBoth(self._send_result, request, answered, size)
        else:
            self._send_result(result, request, answered, size)

    def _send_result(self, result: Any, request: int, answered: Any, size: int) -> None:
        """Send a call's answer or error."""
        self.calls -= 1
        self._call_bytes -= size
        if isinstance(result, Failure):
            self._send_error(result, request, answered)
        elif answered:
            data = fast_codec.encode_answer(request, result) if type(result) is bytes else None
            if data is not None:
                self._write_or_queue(data)
                return
            try:
                self._send(b"answer", request, result)
            except banana.BananaError:
                self._send(b"error", request, to_wire(ValueTooLarge("the answer is beyond what one message carries")))

    def _send_error(self, failure: Failure, request: int, answered: Any) -> None:
        assert failure.value is not None
        error = error_to_send(failure.value)
        if error is None:
            self._logger.failure("a call failed unexpectedly", failure, event="call_broke")
            error = internal_error()
        elif not answered:
            self._logger.warn(
                "a one-way call of {peer} failed: {error}",
                event="one_way_call_failed",
                peer=self._peer(),
                error=str(error),
            )
        if answered:
            self._send(b"error", request, to_wire(error))

    # ── our calls (client) ─────────────────────────────────────────────────────────────────────────

    def _sendMessage(
        self, prefix: bytes, perspective: object, target: bytes, name: bytes, args: Any, kw: dict[str, Any]
    ) -> Deferred[PlainValue] | None:
        """Send a call for callRemote. With ``pbanswer=False``, the call is one-way, returns None and ignores errors.

        The Deferred fires with a plain value, or fails with the other side's KVError, NotSent or LostAnswer. If it is
        canceled, a later answer is passed to the ``late`` function, if one was given.
        """
        answered, late = kw.pop("pbanswer", True), kw.pop("late", None)
        request = self.newRequestID()
        try:
            if self.disconnected or self._decoder.closed:
                raise NotSent("the connection is closed")
            data = None
            if len(args) == 1 and type(args[0]) is bytes and target == ROOT and not (kw or prefix):
                data = fast_codec.encode_call(request, name, answered, args[0])
            if data is not None:
                self._write_or_queue(data)
            else:
                self._send(prefix + b"message", request, target, name, int(answered), to_jelly(args), to_jelly(kw))
        except banana.BananaError as malformed:
            return fail(WrongType(str(malformed))) if answered else None
        except (NotSent, KVError) as error:
            return fail(error) if answered else None
        if not answered:
            return None
        table = self.waitingForAnswers

        def cancelled(_: Deferred[PlainValue]) -> None:
            if table.pop(request, None) is not None and late is not None:
                self._cancelled[request] = Deferred().addCallbacks(late, lambda _: None)

        waiting: Deferred[PlainValue] = FastDeferred(cancelled)
        table[request] = waiting
        return waiting

    def _answer(self, request: Any, result: Jelly) -> None:
        waiting = self._waiting(request)
        if waiting is None:
            return
        try:
            value = result if type(result) is bytes else from_jelly(result)
        except KVError as error:
            waiting.errback(LostAnswer(f"an answer that cannot be read: {error}"))
        else:
            waiting.callback(value)

    def _error(self, request: Any, jelly: Jelly) -> None:
        waiting = self._waiting(request)
        if waiting is not None:
            waiting.errback(from_wire(jelly))

    def _waiting(self, request: Any) -> Deferred[PlainValue] | None:
        """Return the Deferred for an answer, or None if the call was canceled and the answer is not wanted."""
        if type(request) is not int or not 0 < request <= self.currentRequestID:
            raise ProtocolViolation("an answer to nothing")
        waiting: Deferred[PlainValue] | None = self.waitingForAnswers.pop(request, None)
        return waiting or self._cancelled.pop(request, None)

    # ── output ─────────────────────────────────────────────────────────────────────────────────────

    def _send(self, *expression: Any) -> None:
        self.sendEncoded(expression)

    def sendEncoded(self, obj: Any) -> None:
        """Encode a message and write it, or queue it while the transport is full.

        Raises:
            BananaError: it cannot be encoded; nothing was sent.
        """
        self._write_or_queue(encode(obj) if self.currentDialect == b"pb" else encode(obj, {}))

    def _write_or_queue(self, data: bytes) -> None:
        if self._decoder.closed:
            return
        if self._transport_full:
            self._add_to_queue(data)
        elif len(data) <= WRITE_BYTES_MAX:
            self._write(data)
            return
        else:
            # Queue it in pieces, so that the part that the other side does not read is counted.
            self._large_bytes = len(data)
            self.drained_at = self._clock.seconds()
            for start in range(0, len(data), WIRE_PART_BYTES):
                self._add_to_queue(data[start : start + WIRE_PART_BYTES])
            self._write_queue()
        if not self.isClient:
            self._limit_unread()

    def _add_to_queue(self, data: bytes) -> None:
        self._queue.append(data)
        self.queued_bytes += len(data)
        self._unread.bytes += len(data)

    def _write_queue(self) -> None:
        """Write queued data until the transport is full."""
        while self._queue and not self._transport_full:
            data = self._queue.popleft()
            self.queued_bytes -= len(data)
            self._unread.bytes -= len(data)
            self._large_bytes = max(0, self._large_bytes - len(data))
            self._write(data)

    def pauseProducing(self) -> None:
        """Stop writing, because the transport is full."""
        self._transport_full = True

    def resumeProducing(self) -> None:
        """Resume writing, because the transport accepts data again."""
        self._transport_full = False
        self.drained_at = self._clock.seconds()
        self._write_queue()
        if self.queued_bytes <= self._limits.unread_bytes_max:
            self._cancel_unread_timeout()
        if self._reading_stopped and self.queued_bytes <= self._limits.reading_stops_bytes:
            self._reading_stopped = False
            self.transport.resumeProducing()

    def _limit_unread(self) -> None:
        """Enforce the limits on answers that the client has not read (see ``Limits``).

        As unread data accumulates, the server first stops reading requests, and eventually closes the connection. A
        single large answer may exceed the per-connection limits, but it counts toward the server-wide limit.
        """
        waiting = self.queued_bytes - self._large_bytes
        if waiting > self._limits.reading_stops_bytes and not self._reading_stopped:
            self._reading_stopped = True
            self.transport.pauseProducing()
        if waiting > self._limits.unread_bytes_ceiling:
            self.cut(f"{self.queued_bytes} bytes of answers unread")
        elif self.queued_bytes > UNREAD_BY_OUR_CLIENTS_BYTES and request_memory.exceeds(
            self._unread.bytes, self._limits.unread_bytes_together
        ):
            self.cut(f"{self.queued_bytes} bytes of answers unread, {self._unread.bytes} by all together")
        elif waiting > self._limits.unread_bytes_max and self._unread_timeout is None:
            self._unread_timeout = self._clock.callLater(self._limits.unread_seconds, self._on_unread_timeout)

    def _on_unread_timeout(self) -> None:
        self._unread_timeout = None
        self.cut(f"{self.queued_bytes} bytes of answers unread")

    def _clear_queue(self) -> None:
        self._queue.clear()
        self._unread.bytes -= self.queued_bytes
        self.queued_bytes = self._large_bytes = 0

    def _cancel_unread_timeout(self) -> None:
        if self._unread_timeout is not None:
            self._unread_timeout.cancel()
            self._unread_timeout = None

    def _peer(self) -> str:
        return str(self.transport.getPeer())

    # These methods of Twisted's broker are not used here. They are overridden in case something calls them.

    def serialize(
        self, object: Any, perspective: Any = None, method: Any = None, args: Any = None, kw: Any = None
    ) -> Jelly:
        return to_jelly(object)

    def unserialize(self, sexp: Jelly, perspective: Any = None) -> PlainValue:
        return from_jelly(sexp)


classImplements(LimitedBroker, IHandshakeListener)


def _notify_of_first_data(tls: Any, notify: Callable[[], None]) -> None:
    """Call ``notify`` when a TLS transport first receives data.

    The transport has to be patched for this, because the protocol above it does not see TLS handshake data.
    """

    def receive(data: bytes) -> None:
        del tls.dataReceived  # restores the class's method
        notify()
        tls.dataReceived(data)

    tls.dataReceived = receive


def _refuse_command(*ignored: object) -> NoReturn:
    raise ProtocolViolation("an unknown command")


def tls_reason(reason: Failure) -> str:
    """Return why TLS ended a connection, or "" if it did not. This works without the ``tls`` extra.

    >>> class Error(Exception):
    ...     "As OpenSSL raises it."
    >>> tls_reason(Failure(Error([("SSL routines", "", "tlsv1 alert unknown ca")])))
    'TLS: tlsv1 alert unknown ca'
    >>> tls_reason(Failure(OSError("gone")))
    ''
    """
    error = reason.value
    if type(error).__name__ == "VerificationError":
        return "TLS: its certificate is not for this host"
    errors = error.args[0] if error is not None and len(error.args) == 1 else None
    if not isinstance(errors, list) or not all(isinstance(each, tuple) and each for each in errors):
        return ""
    words = ", ".join(str(each[-1]) for each in errors) or "it ended without a reason"
    return f"TLS: {escape(words)[:REASON_CHARACTERS_MAX]}"
