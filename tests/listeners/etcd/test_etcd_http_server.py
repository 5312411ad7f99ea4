"""Requests over HTTP, byte by byte."""

import socket
from collections.abc import Iterator
from typing import Any

import pytest
from twisted.internet.interfaces import ITCPTransport
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransportWithDisconnection
from twisted.protocols.policies import ProtocolWrapper, WrappingFactory
from zope.interface import implementer

from tests.listeners.etcd.etcd_server import Connection, EtcdTestServer
from tests.support.fake_access import fake_access
from twisted_kv.errors import StartRefused
from twisted_kv.listeners.etcd.http_server import BODY_BYTES_MAX, UNAUTHENTICATED_BODY_BYTES_MAX
from twisted_kv.listeners.etcd.server import EtcdServer

RANGE = b'{"key":"YQ=="}'


@pytest.fixture
def connection(server: EtcdTestServer) -> Iterator[Connection]:
    made = Connection(server)
    yield made
    made.close()


def test_the_version_is_one_that_clients_know(connection: Connection) -> None:
    connection.send("/version", b"", method="GET")
    assert connection.take().endswith(b'\r\n\r\n{"etcdserver":"3.6.14","etcdcluster":"3.6.0","storage":"3.6.0"}\n')


def test_health(server: EtcdTestServer, connection: Connection) -> None:
    connection.send("/health", b"", method="GET")
    assert b'"health":"true"' in connection.take()
    server.group.is_down = True
    connection.send("/health", b"", method="GET")
    server.run(11)
    assert connection.take().startswith(b"HTTP/1.1 503 ")


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [("GET", "/v3/kv/range", 405), ("OPTIONS", "/v3/kv/put", 405), ("POST", "/version", 405), ("GET", "/", 404)],
)
def test_other_methods_and_paths(connection: Connection, method: str, path: str, status: int) -> None:
    connection.send(path, b"", method=method)
    assert int(connection.take().split()[1]) == status


def test_json_that_is_called_a_form_is_not_parsed_as_one(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As curl sends it. Twisted would parse it in the reactor, which then does nothing else for up to a minute."""
    parsed: list[bytes] = []
    monkeypatch.setattr("twisted.web.http.parse_qs", lambda text, keep: parsed.append(text) or {})
    connection.send("/v3/kv/range?a=b", RANGE, "Content-Type: application/x-www-form-urlencoded")
    assert connection.take().startswith(b"HTTP/1.1 200 ")
    assert parsed == []


def test_requests_of_web_pages_are_refused(connection: Connection) -> None:
    """A browser sends them for any page, also to a server that only this machine can reach."""
    connection.send("/v3/kv/put", RANGE, "Origin: http://127.0.0.1:2379")
    assert connection.take().startswith(b"HTTP/1.1 403 ")


def test_a_body_in_chunks(server: EtcdTestServer, connection: Connection) -> None:
    head = b"POST /v3/kv/range HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n"
    connection.protocol.dataReceived(head + b"%x\r\n%b\r\n0\r\n\r\n" % (len(RANGE), RANGE))
    server.run()
    assert connection.take().startswith(b"HTTP/1.1 200 ")


@pytest.mark.parametrize("is_closed", [False, True])
def test_the_size_of_a_body_is_limited(is_closed: bool) -> None:
    """Before authentication to much less. It is refused before it is read."""
    server = EtcdTestServer(is_closed=is_closed)
    limit = UNAUTHENTICATED_BODY_BYTES_MAX if is_closed else BODY_BYTES_MAX
    for length, is_refused in ((limit + 1, True), (limit, False)):
        connection = Connection(server)
        head = b"POST /v3/kv/range HTTP/1.1\r\nHost: h\r\nContent-Length: %d\r\n\r\n" % length
        connection.protocol.dataReceived(head)
        assert connection.take().startswith(b"HTTP/1.1 413 ") is is_refused
        connection.close()
    server.close()


@pytest.mark.parametrize("server", [{"held_bytes_max": 150_000}], indirect=True)
def test_the_size_of_all_bodies_is_limited(server: EtcdTestServer) -> None:
    head = b"POST /v3/kv/range HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n186a0\r\n"  # 100,000
    first, second = Connection(server), Connection(server)
    for each in (first, second):
        each.protocol.dataReceived(head + b" " * 100_000)
    assert server.http.held_bytes == 100_000
    second.protocol.dataReceived(b"\r\n0\r\n\r\n")
    answer = second.take()
    assert answer.startswith(b"HTTP/1.1 429") and b'"code":8,"message":"etcdserver: too many requests"' in answer
    second.send("/v3/kv/range", b'{"key":"AA=="}')
    assert (first.take(), second.take()[:12]) == (b"", b"HTTP/1.1 200"), "its client can try again"
    first.close()
    third = Connection(server)
    third.protocol.dataReceived(head + b" " * 100_000)
    assert server.http.held_bytes == 100_000
    second.close()
    third.close()


@pytest.mark.parametrize("has_tls", [False, True])
def test_a_client_that_has_vanished_is_noticed_soon(server: EtcdTestServer, has_tls: bool) -> None:
    """By the system, which sends its first probe after two hours by default."""

    @implementer(ITCPTransport)
    class Tcp(StringTransportWithDisconnection):
        def __init__(self) -> None:
            super().__init__()
            self.socket = socket.socket()
            self.setTcpNoDelay = lambda on: None
            self.setTcpKeepAlive = lambda on: self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, on)
            self.getHandle = lambda: self.socket

    tcp, protocol = Tcp(), server.http._factory.buildProtocol(None)
    assert protocol is not None
    tcp.protocol = protocol
    if has_tls:
        wrapper = ProtocolWrapper(WrappingFactory(Factory()), protocol)
        wrapper.transport = tcp
        protocol.makeConnection(wrapper)
    else:
        protocol.makeConnection(tcp)
    assert tcp.socket.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    if hasattr(socket, "TCP_KEEPIDLE"):
        assert tcp.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 30
    tcp.socket.close()
    tcp.loseConnection()


def test_a_bug_is_only_in_the_log(
    server: EtcdTestServer, monkeypatch: pytest.MonkeyPatch, logged_errors: list[dict[str, Any]]
) -> None:
    def broken(caller: str) -> Any:
        raise ZeroDivisionError("secret")

    server.put("a")
    monkeypatch.setattr(server.http.gateway._store, "_clerk_of", broken)  # type: ignore[union-attr]
    status, answer = server.post("/v3/kv/put", {"key": "YQ=="})
    assert (status, answer["code"]) == (500, 2) and "secret" not in answer["message"]
    assert logged_errors.pop()["log_failure"].check(ZeroDivisionError)
    monkeypatch.undo()


def test_before_the_start_there_is_no_leader(server: EtcdTestServer) -> None:
    server.http.disconnect()
    status, answer = server.post("/v3/kv/put", {"key": "YQ=="})
    assert (status, answer["message"]) == (503, "etcdserver: no leader")


def test_an_endpoint_in_use_is_named(server: EtcdTestServer) -> None:
    class Reactor(Clock):
        def listenTCP(self, *arguments: Any, **names: Any) -> Any:
            raise OSError("in use")

    refused: list[Any] = []
    EtcdServer("tcp:1", Reactor(), None, "default", fake_access(Clock())).listen().addErrback(refused.append)
    assert refused[0].check(StartRefused) and "cannot listen on --etcd tcp:1: in use" in str(refused[0].value)
