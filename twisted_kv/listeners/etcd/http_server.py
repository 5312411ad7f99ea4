"""The HTTP server for etcd clients. HTTP/2 connections are handed to the gRPC server.

Request bodies are limited in size and kept in memory. A watch responds with a stream of messages, each sent as one
newline-terminated chunk, because some clients parse every chunk as one message. Requests from web pages are refused,
since a browser on this machine can reach a server that has no authentication.
"""

from collections.abc import Callable
from http import HTTPStatus
from io import BytesIO
from typing import Any, Final, Protocol

import msgspec
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IProtocol, IPushProducer, IReactorTime
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET, Request
from zope.interface import implementer

from twisted_kv.common.constants import COMMAND_BYTES_MAX, KIB, MIB
from twisted_kv.common.memory.request_memory import request_memory
from twisted_kv.errors import KVError
from twisted_kv.listeners.access.control import AccessControl, Login
from twisted_kv.listeners.etcd.errors import (
    BUG,
    CANCELLED,
    DENIED,
    NO_LEADER,
    OK,
    TOO_MANY_REQUESTS,
    EtcdError,
    translated,
    unsupported,
)
from twisted_kv.listeners.etcd.gateway import (
    CLUSTER_VERSION,
    KEEP_ALIVE,
    NO_LOGIN,
    RANGE,
    VERSION,
    Asked,
    Gateway,
    Stream,
)
from twisted_kv.listeners.etcd.leader_probe import LeaderProbe
from twisted_kv.listeners.etcd.members import ClientRoute
from twisted_kv.listeners.etcd.messages import append_json, parse
from twisted_kv.listeners.restricted_http import (
    TOO_LARGE,
    BoundedFactory,
    HttpAnswer,
    HttpConnection,
    PlainRequest,
    QuietSite,
    header_text,
    send_answer,
)
from twisted_kv.replica.log.work_queue import run_in_slices
from twisted_kv.transport.listener import log_connections_exceeded
from twisted_kv.transport.rate_limit import client_network
from twisted_kv.transport.rate_limited_log import RateLimitedLogger

IDLE_SECONDS: Final = 120
"""The timeout between two requests on a connection, and between two parts of a request."""
BODY_BYTES_MAX: Final = 4 * COMMAND_BYTES_MAX // 3 + MIB
"""The limit on a request body, which fits the largest transaction in base64."""
UNAUTHENTICATED_BODY_BYTES_MAX: Final = 64 * KIB
BODIES_BYTES_MAX: Final = 128 * MIB

HTTP2_PREFACE: Final = b"PRI * HTTP/2.0\r\n"
JSON: Final = b"application/json"
OTHER_SERVICES: Final = ("/v3/auth/", "/v3/cluster/", "/v3/maintenance/")
"""The path prefixes of etcd services whose calls are only partly implemented."""
NOT_FOUND: Final = HttpAnswer(b"Not Found\n", 404)
NOT_ALLOWED: Final = HttpAnswer(b"Method Not Allowed\n", 405)


class IListener(Protocol):
    """The interface that connections need from their listener (EtcdServer).

    Attributes:
        held_bytes, held_bytes_max: the total size of all running calls, and its limit.
    """

    held_bytes: int
    held_bytes_max: int
    access: AccessControl

    @property
    def gateway(self) -> Gateway | None:
        """The call handlers, or None if the server is not running."""

    def login_of(self, token: str, transport: Any) -> Login:
        """Return the login of a call; raises EtcdError."""

    def admit(self, token: str, transport: Any) -> Login:
        """Return the login like ``login_of``, and count the call towards its user's rate limit."""

    def count_call(self, api: str, code: int) -> None:
        """Count a finished call by its gRPC status code."""


class EtcdRequest(PlainRequest):
    """A request with a body of limited size.

    Attributes:
        lacks_memory: whether the body was discarded to save memory. It is still read to its end, so that the client
            receives the error.
    """

    lacks_memory = False
    _received = _held_bytes = 0
    _is_refused = False

    def gotLength(self, length: int | None) -> None:
        # Twisted would write a long body to a file.
        self.content = BytesIO()
        self.notifyFinish().addBoth(self._on_finished, self._listener)
        self._check_size(length or 0)

    def handleContentChunk(self, data: bytes) -> None:
        self._received += len(data)
        self._check_size(self._received)
        if not (self._is_refused or self.lacks_memory):
            self._held_bytes += len(data)
            self._listener.held_bytes += len(data)
            super().handleContentChunk(data)

    def process(self) -> None:
        if not self._is_refused:
            super().process()

    def _check_size(self, size: int) -> None:
        if size <= UNAUTHENTICATED_BODY_BYTES_MAX or self._is_refused:
            return
        if size > BODY_BYTES_MAX or not self._is_known():
            self._is_refused = True
            connection: Any = self.channel.transport
            connection.write(TOO_LARGE)
            connection.loseConnection()
        elif request_memory.exceeds(self._listener.held_bytes - self._held_bytes + size, self._listener.held_bytes_max):
            self.lacks_memory = True

    def _is_known(self) -> bool:
        try:
            self._listener.login_of(*_credentials_of(self))
        except EtcdError:
            return False
        return True

    def _on_finished(self, _: object, listener: IListener) -> None:
        listener.held_bytes -= self._held_bytes

    @property
    def _listener(self) -> IListener:
        channel: Any = self.channel
        listener: IListener = channel.site.resource.listener
        return listener


class EtcdSite(QuietSite):
    """The site of one listener."""

    requestFactory = EtcdRequest


class EtcdConnection(HttpConnection):
    """A connection that switches to HTTP/2 if its first bytes or ALPN ask for it, and otherwise uses HTTP/1.1."""

    _first_bytes: bytes | None = b""

    def dataReceived(self, data: bytes) -> None:
        if self._first_bytes is not None:
            data = self._first_bytes = self._first_bytes + data
            if len(data) < len(HTTP2_PREFACE) and HTTP2_PREFACE.startswith(data):
                return
            self._first_bytes = None
            if data.startswith(HTTP2_PREFACE) or getattr(self.transport, "negotiatedProtocol", None) == b"h2":
                self._switch_to_grpc()
        super().dataReceived(data)

    def _switch_to_grpc(self) -> None:
        factory: Any = self.factory
        if factory.make_grpc is not None:
            self.unregisterProducer()
            self.wrappedProtocol.connectionLost(connectionDone)
            grpc = factory.make_grpc()
            self.wrappedProtocol = grpc
            grpc.makeConnection(self)


class EtcdFactory(BoundedFactory):
    """Makes the connections.

    Attributes:
        make_grpc: returns the protocol for an HTTP/2 connection. It is None if the libraries are not installed.
    """

    protocol: Any = EtcdConnection
    vanished_seconds = IDLE_SECONDS

    def __init__(
        self, listener: IListener, clock: IReactorTime, make_grpc: Callable[[], IProtocol] | None, connections_max: int
    ) -> None:
        super().__init__(EtcdSite(Calls(listener, clock), IDLE_SECONDS, clock))
        self.make_grpc = make_grpc
        self.connections_max = connections_max
        self._logger = RateLimitedLogger(clock)

    def close_excess(self) -> None:
        if len(self.protocols) > self.connections_max:
            log_connections_exceeded(self._logger, "--etcd", self.connections_max)
        super().close_excess()

    def acceptableProtocols(self) -> list[bytes]:
        """Return the protocols for ALPN. gRPC clients offer only h2, while JSON clients may offer both."""
        return [b"http/1.1"] if self.make_grpc is None else [b"http/1.1", b"h2"]


class Calls(Resource):
    """The resource that serves all paths."""

    isLeaf = True
    log = Logger(__name__)

    def __init__(self, listener: IListener, clock: IReactorTime) -> None:
        super().__init__()
        self.listener = listener
        self._clock = clock

    def render(self, request: Request) -> int:
        gone: list[Failure] = []
        ended = request.notifyFinish()
        answering = ensureDeferred(self._answer(request))

        def on_gone(failure: Failure) -> None:
            # The client will resend the request, so stop retrying this one.
            gone.append(failure)
            answering.cancel()

        ended.addErrback(on_gone)
        answering.addErrback(self._on_error)
        answering.addCallback(lambda answer: None if answer is None else send_answer(answer, request, gone))
        return NOT_DONE_YET

    async def _answer(self, request: Request) -> HttpAnswer | None:
        """Return the response, or None if it has already been sent."""
        try:
            return await self._find_answer(request)
        except (EtcdError, KVError) as raised:
            return self._error_answer(translated(raised) if isinstance(raised, KVError) else raised)

    async def _find_answer(self, request: Request) -> HttpAnswer | None:
        # Old clients use the path of etcd 3.3.
        path, gateway = request.path.decode("latin-1").replace("/v3beta/", "/v3/", 1), self.listener.gateway
        if path in ("/version", "/health"):
            if request.method not in (b"GET", b"HEAD"):
                return NOT_ALLOWED
            return (
                _json_answer({"etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION, "storage": CLUSTER_VERSION})
                if path == "/version"
                else (await self._check_health(gateway))
            )
        if not path.startswith("/v3/"):
            return NOT_FOUND
        if request.method != b"POST":
            return NOT_ALLOWED
        if header_text(request, "origin"):
            raise EtcdError(DENIED, "etcdserver: requests of web pages are refused")
        if gateway is None:
            raise EtcdError(*NO_LEADER)
        return await self._find_call(request, path, gateway)

    async def _find_call(self, request: Request, path: str, gateway: Gateway) -> HttpAnswer | None:
        asked = Asked(
            parse(_body_of(request)), NO_LOGIN, _route_of(request), client_network(request.getClientAddress())
        )
        needs_leader = header_text(request, "grpc-metadata-hasleader") == "true"
        if needs_leader:
            gateway.leader.check()
        if path in gateway.public_calls:
            return await self._call_answer(await gateway.public_calls[path](asked))
        call, stream = gateway.calls.get(path), gateway.streams.get(path)
        if call is None and stream is None:
            if path.startswith(OTHER_SERVICES):
                raise unsupported(path)
            return NOT_FOUND
        asked = asked._replace(login=self.listener.admit(*_credentials_of(request)))
        if call is not None:
            answer = await (
                gateway.leader.run_with_leader(call(asked)) if needs_leader and path == RANGE else call(asked)
            )
            # The keep-alive response is wrapped like a stream message, because the call is a stream in gRPC.
            return await self._call_answer({"result": answer} if path == KEEP_ALIVE else answer)
        assert stream is not None
        leader = gateway.leader if needs_leader else None
        await self._stream(request, stream, asked, leader)
        return None

    async def _stream(self, request: Request, call: Stream, asked: Asked, leader: LeaderProbe | None) -> None:
        stream, code = MessageStream(request), OK

        async def send(answer: dict[str, Any]) -> None:
            await stream.send(await self._encode({"result": answer}))

        try:
            sending = call(asked, send)
            await (sending if leader is None else leader.run_with_leader(sending))
        except (EtcdError, KVError) as raised:
            if not stream.has_begun:
                raise
            error = translated(raised) if isinstance(raised, KVError) else raised
            codes = {"grpc_code": error.code, "http_code": error.status, "http_status": HTTPStatus(error.status).phrase}
            await stream.send(msgspec.json.encode({"error": codes | {"message": error.text}}))
            code = error.code
        self.listener.count_call("json", code)
        stream.finish()

    async def _check_health(self, gateway: Gateway | None) -> HttpAnswer:
        try:
            if gateway is None:
                return _json_answer({"health": "false", "reason": "the server is starting"}, 503)
            await gateway.check_health()
        except (KVError, EtcdError) as error:
            return _json_answer({"health": "false", "reason": error.text}, 503)
        return _json_answer({"health": "true", "reason": ""})

    def _on_error(self, failure: Failure) -> HttpAnswer | None:
        if failure.check(CancelledError):
            self.listener.count_call("json", CANCELLED)
            return None
        self.log.failure("Bug in a call of an etcd client", failure, event="etcd_broke")
        return self._error_answer(EtcdError(*BUG))

    async def _call_answer(self, answer: dict[str, Any]) -> HttpAnswer:
        body = await self._encode(answer)
        self.listener.count_call("json", OK)
        return HttpAnswer(body + b"\n", 200, JSON)

    async def _encode(self, answer: dict[str, Any]) -> bytes:
        text = bytearray()
        await run_in_slices(append_json(answer, text), self._clock)
        return bytes(text)

    def _error_answer(self, error: EtcdError) -> HttpAnswer:
        self.listener.count_call("json", error.code)
        return _json_answer({"error": error.text, "code": error.code, "message": error.text}, error.status)


@implementer(IPushProducer)
class MessageStream:
    """Sends the messages of a call, as fast as the client reads them.

    Attributes:
        has_begun: whether a message was sent.
    """

    def __init__(self, request: Any) -> None:
        self._request = request
        self._paused: Deferred[None] | None = None
        self.has_begun = False

    async def send(self, message: bytes) -> None:
        """Send a message, and wait until the client can accept another one."""
        if not self.has_begun:
            self.has_begun = True
            self._request.setHeader(b"content-type", JSON)
            self._request.registerProducer(self, True)
        self._request.write(message + b"\n")
        if self._paused is not None:
            await self._paused

    def finish(self) -> None:
        """End the response."""
        self._request.unregisterProducer()
        self._request.finish()

    def pauseProducing(self) -> None:
        """Called by Twisted when the client is not reading fast enough. Makes ``send`` wait."""
        if self._paused is None:
            self._paused = Deferred()

    def resumeProducing(self) -> None:
        """Called by Twisted when the client has read everything. Lets ``send`` return."""
        paused, self._paused = self._paused, None
        if paused is not None:
            paused.callback(None)

    def stopProducing(self) -> None:
        """The connection is lost; ``notifyFinish`` reports this, too."""


def _credentials_of(request: Any) -> tuple[str, Any]:
    return header_text(request, "authorization"), request.channel.transport


def _body_of(request: Any) -> bytes:
    if request.lacks_memory:
        raise EtcdError(*TOO_MANY_REQUESTS)
    body: bytes = request.content.read()
    return body


def _route_of(request: Request) -> ClientRoute:
    local = request.getHost()
    host, port = getattr(local, "host", ""), getattr(local, "port", 0)
    return ClientRoute(
        f"{'https' if request.isSecure() else 'http'}://{header_text(request, 'host') or host}", host, port
    )


def _json_answer(answer: dict[str, Any], status: int = 200) -> HttpAnswer:
    return HttpAnswer(msgspec.json.encode(answer) + b"\n", status, JSON)
