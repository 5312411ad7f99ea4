"""A kv-node with all listeners in the test's process, and a table of every call in which a client can wait."""

import json
from base64 import b64encode
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from h2 import events
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from tests.listeners.access.listener_clients import ANY_PORT, Answer, BrokerClient, GrpcClient, JsonClient, RedisClient
from tests.listeners.etcd.grpc_client import PATHS, framed
from tests.support.certificates import Certificates
from twisted_kv import Clerk, ControllerClerk, Credentials
from twisted_kv.listeners.etcd.grpc_messages import METHODS
from twisted_kv.server.node import node_server
from twisted_kv.settings.server_settings import Settings

SECONDS = 120
ETCD = "{etcd:default}"


async def until(is_true: Callable[[], object]) -> None:
    deadline = reactor.seconds() + SECONDS
    while not is_true():
        assert reactor.seconds() < deadline
        await deferLater(reactor, 0.002)


class Node:
    """A running kv-node with TLS, and an administrator's clients."""

    def __init__(self, path: Path) -> None:
        self.certificates = Certificates(path / "certs")
        own = self.certificates.of("node/1")
        files = {"tls_ca": own.authority, "tls_cert": own.certificate, "tls_key": own.key}
        settings = Settings("node", path / "data", ANY_PORT, etcd=ANY_PORT, redis=ANY_PORT, **files)
        self.server = node_server(settings, reactor, lambda failure: failure.raiseException())
        self.setup: Any = self.server._listeners
        self.clients: list[Any] = []

    async def start(self) -> None:
        await self.server.start()
        self.endpoint, self.root = f"tls:127.0.0.1:{self.port('listen')}", self.certificates.of("admin/root")
        self.admin = ControllerClerk([self.endpoint], reactor, credentials=self.root)
        self.clerk = Clerk([self.endpoint], reactor, credentials=self.root)
        self.clients += (self.admin, self.clerk)
        await self.clerk.put("ready", "", timeout=SECONDS)

    async def stop(self) -> None:
        for client in self.clients:
            await client.close()
        await self.server.stop()

    def port(self, listener: str) -> int:
        etcd, redis = self.setup.front_ends
        return {"listen": self.server.address, "etcd": etcd.server.getHost(), "redis": redis._port.getHost()}[
            listener
        ].port

    async def wait_for_users(self) -> None:
        """Return when the group has the controller's user table."""
        controller, group = self.server._parts.members
        await until(lambda: group.machine.users.version == controller.machine.users.version)

    async def connect(self, kind: type, credentials: Credentials) -> Any:
        """Return a client that has logged in."""
        client = await kind(self).connect(credentials if credentials.certificate else Credentials(self.root.authority))
        self.clients.append(client)
        if credentials.user:
            assert await client.log_in(credentials.user, credentials.secret) is Answer.DONE
        return client


class Call:
    """A call that is waiting.

    Attributes:
        received: everything that has arrived for it.
        has_failed: whether it has ended with an error, or its connection was closed.
    """

    def __init__(self) -> None:
        self.received = b""
        self.has_failed = False

    def fail(self, *_: object) -> None:
        self.has_failed = True

    def follow(self, result: Deferred[Any]) -> Call:
        def on_result(value: object) -> None:
            self.received += repr(value).encode()

        result.addCallbacks(on_result, self.fail)
        return self

    def receive_from(self, client: Any, parse: Callable[[bytes], bytes] = bytes) -> None:
        def on_data(data: bytes) -> None:
            self.received += parse(data)
            self.has_failed |= b'"error"' in self.received or b"permission denied" in self.received

        client.dataReceived = on_data
        client.closed.addCallback(self.fail)


async def clerk_watch(node: Node, credentials: Credentials, name: str) -> Call:
    clerk = Clerk([node.endpoint], reactor, credentials=credentials)
    node.clients.append(clerk)
    watch = clerk.watch(name)
    await watch.wait_until_started(SECONDS)
    return Call().follow(Deferred.fromCoroutine(watch.page(10 * SECONDS, 1)))


async def script_watch(node: Node, credentials: Credentials, name: str) -> Call:
    root = (await node.connect(BrokerClient, credentials))._root
    position = (await root.callRemote("watch", name))["position"]
    call = Call().follow(root.callRemote("watch", name, position))
    await root.callRemote("get", name)
    return call


def etcd_request(method: str, name: str, lease: int) -> dict[str, Any]:
    return {
        "Watch": {"create_request": {"key": name.encode()}},
        "Observe": {"name": name.encode()},
        "LeaseKeepAlive": {"ID": lease},
    }.get(method, {"name": name.encode(), "lease": lease})


async def etcd_call(kind: type, method: str, node: Node, credentials: Credentials, name: str) -> Call:
    client, call, path = await node.connect(kind, credentials), Call(), METHODS[PATHS[method]].path
    lease = len(node.clients)
    assert await client._call("LeaseGrant", {"ID": lease, "TTL": 10 * SECONDS}) == (0, "")
    await node.clerk.put(f"{ETCD}{name}/holder", "")
    request = etcd_request(method, name, lease)
    if kind is JsonClient:
        body = json.dumps(request, default=lambda data: b64encode(data).decode())
        call.receive_from(client)
        head = f"POST {path} HTTP/1.1\r\nHost: kv\r\nAuthorization: {client._token}\r\nContent-Length: {len(body)}"
        client.transport.write(f"{head}\r\n\r\n{body}".encode())
    else:
        frames, stream = client._frames, client._frames.get_next_available_stream_id()

        def parse(data: bytes) -> bytes:
            received = frames.receive_data(data)
            statuses = [dict(getattr(event, "headers", ())).get(b"grpc-status", b"0") for event in received]
            call.has_failed |= any(status != b"0" for status in statuses)
            return b"".join([event.data for event in received if isinstance(event, events.DataReceived)])

        call.receive_from(client, parse)
        headers = {":method": "POST", ":scheme": "https", ":path": PATHS[method], ":authority": "kv:1"}
        frames.send_headers(stream, [*headers.items(), ("content-type", "application/grpc"), ("token", client._token)])
        frames.send_data(stream, framed(METHODS[PATHS[method]].request(**request).SerializeToString()))
        client.transport.write(frames.data_to_send())
    if method in ("Lock", "Campaign"):
        while await node.clerk.entry(f"{ETCD}{name}/{lease:x}") is None:
            assert not call.has_failed, call.received
    else:
        await until(lambda: call.received)
    return call


async def redis_call(command: str, node: Node, credentials: Credentials, name: str) -> Call:
    client, call = await node.connect(RedisClient, credentials), Call()
    if "GROUP" in command:
        assert await client._ask(f"XGROUP CREATE {name} group $ MKSTREAM") is Answer.DONE
    waiters = node.setup.front_ends[1].listener.shared.waiters
    call.receive_from(client)
    client.transport.write(command.format(name).encode() + b"\r\n")
    await until(lambda: call.received if "SUBSCRIBE" in command else f"redis:{name}" in waiters.by_key)
    return call


async def put(prefix: str, suffix: str, node: Node, name: str, value: str) -> None:
    await node.clerk.put(prefix + name + suffix, value)


async def release(node: Node, name: str, value: str) -> None:
    await node.clerk.delete(f"{ETCD}{name}/holder")


async def redis_write(command: str, node: Node, name: str, value: str) -> None:
    client = await node.connect(RedisClient, node.root)
    assert not (await client.exchange(command.format(name, value).encode() + b"\r\n")).startswith(b"-")


class Waiting(NamedTuple):
    """A kind of waiting call.

    Attributes:
        start: makes the call for a key, queue or channel name, and returns when the server is waiting.
        needs: the permissions that it needs: "r" to read, "w" to write.
        wake: makes the change for which it waits, with a value; None if there is no such change.
    """

    start: Callable[[Node, Credentials, str], Awaitable[Call]]
    needs: str
    wake: Callable[[Node, str, str], Awaitable[None]] | None


def _redis(command: str, needs: str, write: str) -> Waiting:
    return Waiting(partial(redis_call, command), needs, partial(redis_write, write))


WAITING = {
    "clerk-watch": Waiting(clerk_watch, "r", partial(put, "", "")),
    "script-watch": Waiting(script_watch, "r", partial(put, "", "")),
    **{
        f"{api}-{method}": Waiting(partial(etcd_call, kind, method), needs, wake)
        for api, kind in (("json", JsonClient), ("grpc", GrpcClient))
        for method, needs, wake in (
            ("Watch", "r", partial(put, ETCD, "")),
            ("Observe", "r", partial(put, ETCD, "/holder")),
            ("Lock", "rw", release),
            ("Campaign", "rw", release),
        )
    },
    "grpc-LeaseKeepAlive": Waiting(partial(etcd_call, GrpcClient, "LeaseKeepAlive"), "w", None),
    "SUBSCRIBE": _redis("SUBSCRIBE {0}", "r", "PUBLISH {0} {1}"),
    "PSUBSCRIBE": _redis("PSUBSCRIBE {0}*", "r", "PUBLISH {0} {1}"),
    "SSUBSCRIBE": _redis("SSUBSCRIBE {0}", "r", "SPUBLISH {0} {1}"),
    "BLPOP": _redis("BLPOP {0} 0", "rw", "RPUSH {0} {1}"),
    "BLMOVE": _redis("BLMOVE {0} {0}-to LEFT LEFT 0", "rw", "RPUSH {0} {1}"),
    "BLMPOP": _redis("BLMPOP 0 1 {0} LEFT", "rw", "RPUSH {0} {1}"),
    "BZPOPMIN": _redis("BZPOPMIN {0} 0", "rw", "ZADD {0} 1 {1}"),
    "XREAD": _redis("XREAD BLOCK 0 STREAMS {0} $", "r", "XADD {0} * field {1}"),
    "XREADGROUP": _redis("XREADGROUP GROUP group me BLOCK 0 STREAMS {0} >", "rw", "XADD {0} * field {1}"),
}
