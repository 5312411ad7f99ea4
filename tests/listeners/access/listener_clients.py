"""A server with all its listeners on real ports with TLS, and a client for each that has the same two methods.

``log_in`` and ``request`` return what the listener has answered, in the terms of none of them.
"""

import json
from enum import Enum
from pathlib import Path
from typing import Any
from urllib.parse import quote

from h2 import events
from h2.connection import H2Connection
from twisted.internet import reactor
from twisted.internet.defer import Deferred, DeferredQueue, succeed
from twisted.internet.endpoints import connectProtocol
from twisted.internet.protocol import Protocol
from twisted.internet.task import Clock
from twisted.spread import pb

from tests.listeners.etcd.etcd_server import CONTROLLER, OneGroup
from tests.listeners.etcd.grpc_client import PATHS, framed
from twisted_kv.listeners.etcd.grpc_messages import METHODS
from twisted_kv.server.common_setup import CommonSetup
from twisted_kv.server.process.reactor_lag import ReactorLag
from twisted_kv.server.server import ServerParts
from twisted_kv.server.server_clients import ServerClients
from twisted_kv.settings.credentials import LOGIN, PROVE, Credentials, load_security
from twisted_kv.settings.server_settings import Settings
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS
from twisted_kv.state_machine.users import Users
from twisted_kv.transport import scram
from twisted_kv.web.console_auth import ConsoleAuth
from twisted_kv.web.server_view import ServerView

ANY_PORT = "tcp:0:interface=127.0.0.1"
Answer = Enum("Answer", "DONE REFUSED TOO_MANY TRY_AGAIN")
"""A closed connection counts as REFUSED."""


class InstantGroup(OneGroup):
    """Answers at once, and leaves no timer in the reactor."""

    def call(self, *arguments: Any) -> Deferred[bytes]:
        answer = super().call(*arguments)
        self.clock.advance(0)
        return answer


class Server:
    """The listeners of a kv-node, without its members.

    Attributes:
        callers: for whom the requests were executed.
    """

    def __init__(self, path: Path, own: Credentials, users: Users, requests_per_second: int | None) -> None:
        self.users, self.callers = users, []
        files = {"tls_ca": own.authority, "tls_cert": own.certificate, "tls_key": own.key}
        ports = dict.fromkeys(("web", "etcd", "redis"), ANY_PORT)
        settings = Settings("node", path, ANY_PORT, requests_per_second=requests_per_second, **files, **ports)
        self.setup = CommonSetup(settings, reactor, lambda failure: failure.raiseException())
        self._server = self.setup.server(self._make_parts)
        self.start, self.stop, self.revoke = self._server.start, self._server.stop, self._server.revoke

    @property
    def refused(self) -> dict[tuple[str, str], int]:
        return dict(self.setup.access.refusal_counters.refused)

    def port(self, listener: str) -> int:
        setup = self.setup
        etcd, redis = setup.front_ends
        others = {"web": setup.web._web_server, "etcd": etcd.server, "redis": redis._port}
        return (others[listener].getHost() if listener in others else self._server.address).port

    def _make_parts(self, _: Any) -> ServerParts:
        setup = self.setup
        group = InstantGroup(Clock(), DEFAULT_KNOBS)
        setup.connect(ServerClients(reactor, group, lambda: (CONTROLLER,)), None)
        setup.front_ends[0].server.gateway.calls["/v3/kv/range"] = self._range

        def functions(caller: str) -> dict[str, Any]:
            return {"entry": lambda key, timeout=None: succeed(self.callers.append(caller))}

        view = ServerView((), None, setup.network, ReactorLag(reactor))
        setup.web._web_server.set_view(view, ConsoleAuth(setup.access, False, True, True), functions, functions)
        return ServerParts((), (view.reactor_lag,), functions, lambda: self.users)

    async def _range(self, asked: Any) -> dict[str, Any]:
        self.callers.append(asked.caller)
        return {}


class Client(Protocol):
    """One connection."""

    listener: str
    event: str
    """Of a failed login."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.closed: Deferred[None] = Deferred()
        self._received: DeferredQueue[bytes] = DeferredQueue()

    async def connect(self, credentials: Credentials) -> Client:
        await connectProtocol(self.endpoint(credentials), self)
        return self

    def endpoint(self, credentials: Credentials) -> Any:
        return load_security(credentials).client_endpoint(reactor, "127.0.0.1", self.server.port(self.listener))

    async def close(self) -> None:
        if not self.closed.called:
            self.transport.abortConnection()
            await self.closed

    def dataReceived(self, data: bytes) -> None:
        self._received.put(data)

    def connectionLost(self, reason: Any = None) -> None:
        self._received.put(b"")
        self.closed.callback(None)

    async def exchange(self, data: bytes) -> bytes:
        """Send something, and return what arrives next; nothing if the connection is closed."""
        if self.closed.called:
            return b""
        self.transport.write(data)
        return await self._received.get()

    async def post(self, path: str, body: str, headers: dict[str, str]) -> tuple[int, str, Any]:
        """Return status, head and JSON of the answer."""
        lines = [f"{name}: {value}\r\n" for name, value in {"Content-Length": len(body), **headers}.items()]
        answer = more = await self.exchange(
            f"POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n{''.join(lines)}\r\n{body}".encode()
        )
        while more and not answer.rstrip().endswith(b"}"):
            answer += (more := await self.exchange(b""))
        head, _, content = answer.decode().partition("\r\n\r\n")
        return (int(head.split()[1]), head, json.loads(content)) if more else (403, "", {})


class BrokerClient(Client):
    listener, event = "listen", "visitor_refused"

    async def connect(self, credentials: Credentials) -> Client:
        factory = pb.PBClientFactory()
        broker = await self.endpoint(credentials).connect(factory)
        broker.notifyOnDisconnect(self.connectionLost)
        self.transport, self._root = broker.transport, await factory.getRootObject()
        return self

    async def log_in(self, name: str, secret: str) -> Answer:
        async def prove() -> None:
            challenge = scram.Challenge(*await self._root.callRemote(LOGIN, name, b"nonce"))
            hashed = scram.hash_secret(secret, challenge.salt, challenge.cost)
            await self._root.callRemote(PROVE, scram.client_proof(hashed, scram.proof_data(name, b"nonce", challenge)))

        return await self._answer(prove)

    async def request(self) -> Answer:
        return await self._answer(lambda: self._root.callRemote("entry", "key"))

    async def _answer(self, call: Any) -> Answer:
        try:
            await call()
        except pb.RemoteError as error:
            answers = {
                b"NotAuthorized": Answer.REFUSED,
                b"Overloaded": Answer.TOO_MANY,
                b"Unavailable": Answer.TRY_AGAIN,
            }
            return answers[error.remoteType.rpartition(b".")[2]]
        except pb.PBConnectionLost, pb.DeadReferenceError:
            return Answer.REFUSED
        return Answer.DONE


class ConsoleClient(Client):
    listener, event = "web", "console_refused"
    _cookie = ""

    async def log_in(self, name: str, secret: str) -> Answer:
        return await self._ask("login", name=name, secret=secret)

    async def request(self) -> Answer:
        return await self._ask("value", key="")

    async def _ask(self, page: str, **asked: str) -> Answer:
        headers = {"Origin": "https://127.0.0.1", "X-Twisted-KV": quote(json.dumps(asked)), "Cookie": self._cookie}
        status, head, _ = await self.post(f"/console/{page}", "", headers)
        self._cookie = head.partition("Set-Cookie: ")[2].partition(";")[0] or self._cookie
        assert status != 429 or "Retry-After: " in head
        return {200: Answer.DONE, 403: Answer.REFUSED, 429: Answer.TOO_MANY, 409: Answer.TRY_AGAIN}[status]


class JsonClient(Client):
    listener, event = "etcd", "etcd_refused"
    _token = ""

    async def log_in(self, name: str, secret: str) -> Answer:
        return await self._ask("Authenticate", name=name, password=secret)

    async def request(self) -> Answer:
        return await self._ask("Range")

    async def _ask(self, method: str, **fields: str) -> Answer:
        code, token = await self._call(method, fields)
        self._token = token or self._token
        return {0: Answer.DONE, 3: Answer.REFUSED, 16: Answer.REFUSED, 8: Answer.TOO_MANY, 14: Answer.TRY_AGAIN}[code]

    async def _call(self, method: str, fields: dict[str, str]) -> tuple[int, str]:
        status, _, answer = await self.post(
            METHODS[PATHS[method]].path, json.dumps(fields), {"Authorization": self._token}
        )
        return answer.get("code", 0 if status == 200 else 16), answer.get("token", "")


class GrpcClient(JsonClient):
    def connectionMade(self) -> None:
        self._frames = H2Connection()
        self._frames.initiate_connection()

    async def _call(self, method: str, fields: dict[str, str]) -> tuple[int, str]:
        frames, stream, kinds = self._frames, self._frames.get_next_available_stream_id(), METHODS[PATHS[method]]
        headers = {":method": "POST", ":scheme": "https", ":path": PATHS[method], ":authority": "here:1"}
        frames.send_headers(stream, [*headers.items(), ("content-type", "application/grpc"), ("token", self._token)])
        frames.send_data(stream, framed(kinds.request(**fields).SerializeToString()), end_stream=True)
        token = ""
        while data := await self.exchange(frames.data_to_send()):
            for event in frames.receive_data(data):
                if isinstance(event, events.DataReceived):
                    token = getattr(kinds.answer.FromString(event.data[5:]), "token", "")
                elif code := dict(getattr(event, "headers", ())).get(b"grpc-status"):
                    return int(code), token
        return 16, ""


class RedisClient(Client):
    listener, event = "redis", "redis_refused"

    async def log_in(self, name: str, secret: str) -> Answer:
        return await self._ask(f'AUTH "{name}" "{secret}"')

    async def request(self) -> Answer:
        """Redis has no error for too many requests, and lets the client wait."""
        before = self.server.setup.access.clock.seconds()
        if (answer := await self._ask("PING")) is not Answer.DONE:
            return answer
        clients = self.server.setup.web.redis.clients.values()
        self.server.callers += [each.caller for each in clients if each.peer == self.transport.getHost()]
        return answer if self.server.setup.access.clock.seconds() == before else Answer.TOO_MANY

    async def _ask(self, command: str) -> Answer:
        reply = await self.exchange(command.encode() + b"\r\n")
        if reply.startswith(b"-TRYAGAIN"):
            return Answer.TOO_MANY if b"too many" in reply else Answer.TRY_AGAIN
        assert reply.startswith((b"+", b"-NOAUTH", b"-WRONGPASS")) or not reply, reply
        return Answer.DONE if reply.startswith(b"+") else Answer.REFUSED


CLIENTS = {
    "broker": BrokerClient,
    "console": ConsoleClient,
    "json": JsonClient,
    "grpc": GrpcClient,
    "redis": RedisClient,
}
