"""A gRPC server on HTTP/2, using h2 for framing.

Each call is a stream of headers, messages with a five-byte prefix, and trailers with the status. Twisted's HTTP/2
server cannot send trailers.

Source: doc/PROTOCOL-HTTP2.md of gRPC.
"""

import re
from collections.abc import Awaitable, Mapping
from contextlib import nullcontext, suppress
from functools import partial
from struct import Struct
from typing import Any, Final
from urllib.parse import quote

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes, Settings
from twisted.internet import protocol
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IPushProducer, IReactorTime, ISSLTransport
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from twisted_kv.common.constants import COMMAND_BYTES_MAX, KIB, MIB
from twisted_kv.common.memory.request_memory import request_memory
from twisted_kv.common.scheduling.tasks import Occurrence, Timer
from twisted_kv.common.scheduling.twisted_internals import early_writer
from twisted_kv.errors import KVError
from twisted_kv.listeners.etcd.errors import (
    BUG,
    CANCELLED,
    DEADLINE_EXCEEDED,
    EXHAUSTED,
    INTERNAL,
    INVALID_TOKEN,
    OK,
    STOPPED,
    TOO_LARGE,
    TOO_MANY_REQUESTS,
    UNIMPLEMENTED,
    EtcdError,
    translated,
    unsupported,
)
from twisted_kv.listeners.etcd.gateway import NO_LOGIN, RANGE, WATCH_HEALTH, Asked, Gateway
from twisted_kv.listeners.etcd.grpc_messages import METHODS, Method
from twisted_kv.listeners.etcd.http_server import UNAUTHENTICATED_BODY_BYTES_MAX, IListener
from twisted_kv.listeners.etcd.members import ClientRoute, make_url
from twisted_kv.listeners.etcd.messages import Fields
from twisted_kv.replica.log.work_queue import run_in_slices
from twisted_kv.transport.rate_limit import client_network

CALLS_MAX: Final = 1000
"""The maximum number of concurrent calls per connection. Clients queue additional ones."""
MESSAGE_BYTES_MAX: Final = COMMAND_BYTES_MAX + MIB
HEADERS_BYTES_MAX: Final = 48 * KIB
CALL_BYTES: Final = 1 * KIB
"""The memory charged for each call, in addition to its messages."""
WINDOW_BYTES: Final = 1 * MIB
ITERATION_BYTES_MAX: Final = 1 * MIB
"""The limit on the response bytes written to one connection in one reactor iteration."""
MESSAGES_AT_ONCE_MAX: Final = 128

_PREFIX: Final = Struct(">BI")
"""The prefix of each gRPC message: its compression flag and its length."""
_GRPC: Final = b"application/grpc"
_FIRST_HEADERS: Final = [(b":status", b"200"), (b"content-type", _GRPC)]
_AUTHORITY: Final = re.compile(r"([A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\]):[0-9]+")
_TIMEOUT: Final = re.compile(rb"([0-9]{1,8})([HMSmun])")
_SECONDS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_UNQUOTED: Final = "".join(map(chr, range(32, 127))).replace("%", "")


class _GrpcFrames(H2Connection):
    """The HTTP/2 state of a connection."""

    MAX_CLOSED_STREAMS = 2 * CALLS_MAX  # the default needs megabytes for each connection

    def __init__(self) -> None:
        # A call uses only a few headers, and checks these itself.
        checks = ("validate_inbound", "normalize_inbound", "validate_outbound", "normalize_outbound")
        options: dict[str, Any] = {f"{check}_headers": False for check in checks}
        super().__init__(H2Configuration(client_side=False, **options))
        limits = {
            SettingCodes.MAX_CONCURRENT_STREAMS: CALLS_MAX,
            SettingCodes.MAX_HEADER_LIST_SIZE: HEADERS_BYTES_MAX,
            SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
        }
        self.local_settings = Settings(client=False, initial_values=limits)
        self.decoder.max_header_list_size = HEADERS_BYTES_MAX
        self.initiate_connection()
        self.increment_flow_control_window(WINDOW_BYTES)

    def _receive_goaway_frame(self, frame: Any) -> tuple[list[Any], list[events.Event]]:
        """Ignore a graceful GOAWAY, so that running calls continue. h2 would end them."""
        return ([], []) if frame.error_code == ErrorCodes.NO_ERROR else super()._receive_goaway_frame(frame)


@implementer(IPushProducer)
class GrpcConnection(protocol.Protocol):
    """A connection. All frames of one reactor iteration are written together.

    Attributes:
        held_bytes: the total size of its running calls.
        is_paused: whether the client does not read fast enough.
        iteration_bytes: the size of the responses to be written at the end of this iteration.
        calls: the running calls, by stream ID.
        blocked: the calls that are waiting to send more data.
    """

    transport: Any

    def __init__(self, listener: IListener, clock: IReactorTime) -> None:
        self.listener = listener
        self.frames = _GrpcFrames()
        self.held_bytes = 0
        self.is_paused = False
        self.iteration_bytes = 0
        self.calls: dict[int, GrpcCall] = {}
        self.blocked: dict[GrpcCall, None] = {}
        self.clock = clock
        self._writing = Timer(clock)
        self._handler_count = 0
        self._is_closed = False

    @property
    def is_full(self) -> bool:
        """Whether nothing more can be sent at the moment."""
        return self.is_paused or self.iteration_bytes >= ITERATION_BYTES_MAX

    def connectionMade(self) -> None:
        self.place = client_network(self.transport.getPeer())
        self._send = early_writer(self.transport.transport)
        self.transport.registerProducer(self, True)
        self.write_soon()

    def dataReceived(self, data: bytes) -> None:
        if self._is_closed:
            return
        try:
            received = self.frames.receive_data(data)
        except ProtocolError:
            self._close()
            return
        if any(isinstance(event, events.ConnectionTerminated) for event in received):
            self._close()
            return
        # h2 has read all frames already, so nothing can be sent on a stream that a later one has reset.
        reset = {event.stream_id for event in received if isinstance(event, events.StreamReset)}
        for stream in reset & self.calls.keys():
            self.calls[stream].cancel()
        for event in received:
            if isinstance(event, events.RequestReceived) and event.stream_id not in reset:
                GrpcCall(self, event.stream_id).start(dict(event.headers))
            elif isinstance(event, events.DataReceived):
                self.frames.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                if event.stream_id in self.calls:
                    self.calls[event.stream_id].data_received(event.data)
            elif isinstance(event, events.StreamEnded) and event.stream_id in self.calls:
                self.calls[event.stream_id].requests_ended()
        self._unblock()
        self.write_soon()

    def connectionLost(self, reason: Failure = protocol.connectionDone) -> None:
        self._is_closed = True
        self._writing.stop()
        for call in [*self.calls.values()]:
            call.cancel()

    def write_soon(self) -> None:
        """Write the new frames at the end of this reactor iteration."""
        if not self._writing.is_running and not self._is_closed:
            self._writing.start(0, self._write)

    def count_handlers(self, change: int) -> None:
        """Update the number of running handlers. While there are none, a new connection can replace this one."""
        self._handler_count += change
        self.transport.is_idle = self._handler_count == 0

    def route_for(self, authority: str) -> ClientRoute:
        """Return how a client reached this server. Some clients send an arbitrary string as the authority."""
        local, is_secure = self.transport.getHost(), ISSLTransport.providedBy(self.transport)
        host, port = getattr(local, "host", ""), getattr(local, "port", 0)
        if _AUTHORITY.fullmatch(authority) is None:
            return ClientRoute(make_url(is_secure, host or "localhost", port), host, port, is_exact=False)
        return ClientRoute(f"{'https' if is_secure else 'http'}://{authority}", host, port, is_exact=False)

    def pauseProducing(self) -> None:
        """Stop reading from a client that reads too slowly, since many of its frames need a response."""
        self.is_paused = True
        self.transport.pauseProducing()

    def resumeProducing(self) -> None:
        """Called by Twisted when the client has read everything. Resumes reading and sending."""
        self.is_paused = False
        self.transport.resumeProducing()
        self._unblock()

    def stopProducing(self) -> None:
        """The connection is lost; ``connectionLost`` reports this, too."""

    def _unblock(self) -> None:
        for call in [*self.blocked]:
            if self.is_full or not self.frames.outbound_flow_control_window:
                break
            if call in self.blocked:
                call.send_unsent()

    def _write(self) -> None:
        if data := self.frames.data_to_send():
            self._send(data)
        was_full, self.iteration_bytes = self.is_full, 0
        if was_full:
            self._unblock()

    def _close(self) -> None:
        """Send the pending GOAWAY frame with the reason, and close the connection. h2 rejects all later frames."""
        self.connectionLost()
        self._write()
        self.transport.unregisterProducer()
        self.transport.loseConnection()


class GrpcCall:
    """A call, from its headers to its status."""

    log = Logger(__name__)
    _method: Method

    def __init__(self, connection: GrpcConnection, stream: int) -> None:
        self._connection = connection
        self._frames = connection.frames
        self._stream = stream
        self._running: Deferred[None] | None = None
        self._is_known = False
        self._held_bytes = 0
        self._received = bytearray()
        self._taken_bytes = 0
        self._has_all_requests = False
        self._receiving: Deferred[None] | None = None
        self._unsent = bytearray()
        self._unsent_bytes = 0
        self._deadline = Timer(connection.clock)
        self._sent = Occurrence()
        self._has_begun = False
        self._is_over = False

    def start(self, headers: Mapping[bytes, bytes]) -> None:
        """Start the call. Its request messages arrive later."""
        self._connection.calls[self._stream] = self
        self._running = Deferred.fromCoroutine(self._run(headers))

    def data_received(self, data: bytes) -> None:
        """Buffer received request data."""
        self._received += data
        try:
            self._admit(len(data))
        except EtcdError as error:
            self._abort(error.code, error.text)
        else:
            self._wake_receiver()

    def requests_ended(self) -> None:
        """Record that the client has finished sending."""
        self._has_all_requests = True
        self._wake_receiver()

    def cancel(self) -> None:
        """Stop the call without sending anything."""
        self._forget(CANCELLED)
        if self._running is not None:
            self._running.cancel()

    async def receive(self, count_max: int = MESSAGES_AT_ONCE_MAX) -> list[Fields]:
        """Wait for requests and return up to ``count_max``, or an empty list if the client has finished sending."""
        self._hold(-self._taken_bytes)
        self._taken_bytes = 0
        requests: list[Fields] = []
        while True:
            while len(requests) < count_max and (data := self._take_message()) is not None:
                requests.append(self._method.decode(data))
            if requests or (self._has_all_requests and not self._received):
                return requests
            if self._has_all_requests:
                raise EtcdError(INTERNAL, "grpc: the request is incomplete")
            self._receiving = Deferred()
            await self._receiving

    async def send(self, answer: dict[str, Any]) -> None:
        """Send a response message, and wait until the client can accept another one."""
        data = bytearray(_PREFIX.size)
        await run_in_slices(self._method.append(answer, data), self._connection.clock)
        _PREFIX.pack_into(data, 0, 0, len(data) - _PREFIX.size)
        if self._is_over:
            raise CancelledError
        if not self._has_begun:
            self._has_begun = True
            self._frames.send_headers(self._stream, _FIRST_HEADERS)
        if self._unsent:
            self._unsent += data
        else:
            self._unsent = data
        self.send_unsent()
        await self._wait_until_sent()

    def send_unsent(self) -> None:
        """Send as much buffered data as flow control allows."""
        connection, frames = self._connection, self._frames
        connection.blocked.pop(self, None)
        connection.write_soon()
        while self._unsent:
            size = min(
                len(self._unsent), frames.local_flow_control_window(self._stream), frames.max_outbound_frame_size
            )
            if size <= 0 or connection.is_full:
                connection.blocked[self] = None
                break
            frames.send_data(self._stream, bytes(self._unsent[:size]))
            del self._unsent[:size]
            connection.iteration_bytes += size
        # A single large answer must not use up the memory that all calls may hold.
        counted, self._unsent_bytes = self._unsent_bytes, min(len(self._unsent), MESSAGE_BYTES_MAX)
        self._hold(self._unsent_bytes - counted)
        if not self._unsent:
            self._sent.happen()

    async def _run(self, headers: Mapping[bytes, bytes]) -> None:
        with suppress(CancelledError):
            code, text = await self._find_status(headers)
            if not self._is_over:
                # The status must not follow half a message.
                await self._wait_until_sent()
                self._end(code, text)

    async def _find_status(self, headers: Mapping[bytes, bytes]) -> tuple[int, str]:
        try:
            await self._execute(headers)
        except (EtcdError, KVError) as raised:
            error = translated(raised) if isinstance(raised, KVError) else raised
            return error.code, error.text
        except CancelledError:
            return CANCELLED, "context canceled"
        except Exception:
            self.log.failure("Bug in a call of an etcd client", event="etcd_broke")
            return BUG
        return OK, ""

    async def _execute(self, headers: Mapping[bytes, bytes]) -> None:
        gateway, asked = self._accept(headers)
        path, needs_leader = self._method.path, headers.get(b"hasleader") == b"true"
        if b"grpc-timeout" in headers:
            self._set_deadline(headers[b"grpc-timeout"])
        if needs_leader:
            gateway.leader.check()
        if path in gateway.two_way_streams:
            stream = gateway.two_way_streams[path](asked, partial(self._receive_rate_limited, asked.caller), self.send)
        else:
            asked = asked._replace(fields=await self._receive_only_request())
            # A client can send the request long after the headers.
            if not self._connection.listener.access.is_valid(asked.login):
                raise EtcdError(*INVALID_TOKEN)
            if path not in gateway.streams:
                call = gateway.calls.get(path) or gateway.public_calls[path]
                # Only a read is cancelled when the leader is lost, since a write may still take effect.
                answer = gateway.leader.run_with_leader(call(asked)) if needs_leader and path == RANGE else call(asked)
                await self.send(await self._handle(answer))
                return
            stream = gateway.streams[path](asked, self.send)
        await self._handle(gateway.leader.run_with_leader(stream) if needs_leader else stream)

    async def _receive_rate_limited(self, caller: str) -> list[Fields]:
        """Return a stream's next requests, counting them as one for the rate limit.

        At the limit this waits instead of failing, because an error would end the client's watches.
        """
        if requests := await self.receive():
            await self._connection.listener.access.wait_for_rate_limit(caller)
        return requests

    async def _receive_only_request(self) -> Fields:
        requests = await self.receive(1)
        if not requests:
            raise EtcdError(INTERNAL, "grpc: the request is missing")
        due = self._deadline.due
        if due is not None and due <= self._connection.clock.seconds():
            raise EtcdError(*DEADLINE_EXCEEDED)
        return requests[0]

    def _set_deadline(self, timeout: bytes) -> None:
        found = _TIMEOUT.fullmatch(timeout)
        if found is None:
            raise EtcdError(INTERNAL, "grpc: the header grpc-timeout is not a number with a unit")
        seconds = int(found[1]) * _SECONDS[found[2]]
        self._deadline.start(seconds, self._abort, *DEADLINE_EXCEEDED)

    def _accept(self, headers: Mapping[bytes, bytes]) -> tuple[Gateway, Asked]:
        """Look up the method and authenticate the user. Return the gateway, and a request without fields."""
        connection, gateway = self._connection, self._connection.listener.gateway
        if headers.get(b":method") != b"POST" or not headers.get(b"content-type", b"").startswith(_GRPC):
            self._has_begun = True
            self._frames.send_headers(self._stream, [(b":status", b"415")])
            raise EtcdError(INTERNAL, "grpc: HTTP/2 is for gRPC only; JSON needs HTTP/1.1")
        name = headers.get(b":path", b"")
        if name not in METHODS:
            raise unsupported(name[:100].decode("latin-1"))
        self._method = METHODS[name]
        if gateway is None:
            raise EtcdError(*STOPPED)  # after "no leader", clients would end their watches
        token = (headers.get(b"token") or headers.get(b"authorization", b"")).decode("latin-1")
        login, is_public = NO_LOGIN, self._method.path in (*gateway.public_calls, WATCH_HEALTH)
        with suppress(EtcdError) if is_public else nullcontext():
            identify = connection.listener.login_of if is_public else connection.listener.admit
            login, self._is_known = identify(token, connection.transport), True
        self._admit(CALL_BYTES + sum(len(name) + len(value) for name, value in headers.items()))
        route = connection.route_for(headers.get(b":authority", b"").decode("latin-1"))
        return gateway, Asked(Fields({}), NO_LOGIN if is_public else login, route, connection.place)

    async def _handle(self, handler: Awaitable[Any]) -> Any:
        self._connection.count_handlers(1)
        try:
            return await handler
        finally:
            self._connection.count_handlers(-1)

    def _take_message(self) -> bytes | None:
        """Remove and return the next buffered message, or None if it is incomplete."""
        if len(self._received) < _PREFIX.size:
            return None
        is_compressed, size = _PREFIX.unpack_from(self._received)
        if is_compressed:
            raise EtcdError(UNIMPLEMENTED, "grpc: compression is not supported by twisted-kv")
        if size > MESSAGE_BYTES_MAX:
            raise EtcdError(EXHAUSTED, TOO_LARGE[1])
        end = _PREFIX.size + size
        if len(self._received) < end:
            return None
        data = bytes(self._received[_PREFIX.size : end])
        del self._received[:end]
        self._taken_bytes += end
        return data

    def _wake_receiver(self) -> None:
        receiving, self._receiving = self._receiving, None
        if receiving is not None and not receiving.called:
            receiving.callback(None)

    async def _wait_until_sent(self) -> None:
        if self._unsent:
            await self._sent.wait()

    def _admit(self, size: int) -> None:
        """Count received bytes. Beyond a small allowance per connection, they require a login and free memory."""
        self._hold(size)
        connection = self._connection
        if connection.held_bytes > UNAUTHENTICATED_BODY_BYTES_MAX and (
            not self._is_known
            or request_memory.exceeds(connection.listener.held_bytes, connection.listener.held_bytes_max)
        ):
            raise EtcdError(*TOO_MANY_REQUESTS)

    def _hold(self, size: int) -> None:
        if not self._is_over:
            self._held_bytes += size
            self._connection.held_bytes += size
            self._connection.listener.held_bytes += size

    def _abort(self, code: int, text: str) -> None:
        """End the call immediately. If a message is partly sent, reset the stream instead of sending the status."""
        if self._unsent:
            self._frames.reset_stream(self._stream, ErrorCodes.CANCEL)
            self._connection.write_soon()
            self._forget(code)
        self._end(code, text)
        self.cancel()

    def _end(self, code: int, text: str) -> None:
        """Send the status."""
        if self._is_over:
            return
        status = [(b"grpc-status", b"%d" % code)]
        if text:
            status.append((b"grpc-message", quote(text, _UNQUOTED, errors="replace").encode()))
        self._frames.send_headers(self._stream, status if self._has_begun else _FIRST_HEADERS + status, end_stream=True)
        # Otherwise the client would keep sending. The stream is already closed if its last frame has been read.
        if self._frames.streams[self._stream].open:
            self._frames.reset_stream(self._stream, ErrorCodes.NO_ERROR)
        self._connection.write_soon()
        self._forget(code)

    def _forget(self, code: int) -> None:
        if self._is_over:
            return
        self._hold(-self._held_bytes)
        self._is_over = True
        self._deadline.stop()
        del self._connection.calls[self._stream]
        self._connection.blocked.pop(self, None)
        self._connection.listener.count_call("grpc", code)
