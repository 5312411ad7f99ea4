"""Requests over HTTP, byte by byte."""

from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransportWithDisconnection

from twisted_kv.listeners.restricted_http import (
    CONNECTIONS_MAX,
    HEADERS,
    IDLE_SECONDS,
    BoundedFactory,
    HttpAnswer,
    Root,
    make_factory,
)


def raise_error(request: Any) -> HttpAnswer:
    raise ValueError("secret")


class Site:
    def __init__(self) -> None:
        self.clock = Clock()
        self.later: Deferred[HttpAnswer] = Deferred()
        self.requests: list[Any] = []
        self.held: list[Deferred[HttpAnswer]] = []
        pages = {b"page": self.page, b"broken": raise_error, b"later": lambda _: self.later, b"held": self.hold}
        self.factory: BoundedFactory = make_factory(Root(lambda _: HttpAnswer(b"index\n"), pages), self.clock)
        self.factory.doStart()

    def page(self, request: Any) -> HttpAnswer:
        self.requests.append(request)
        return HttpAnswer(b"hello\n")

    def hold(self, _: Any) -> Deferred[HttpAnswer]:
        self.held.append(Deferred())
        return self.held[-1]

    def connect(self) -> tuple[Any, StringTransportWithDisconnection]:
        protocol = self.factory.buildProtocol(None)
        assert protocol is not None
        transport = StringTransportWithDisconnection()
        transport.protocol = protocol
        transport.abortConnection = transport.loseConnection
        protocol.makeConnection(transport)
        return protocol, transport

    def send(self, request: bytes) -> tuple[int, dict[str, str], bytes]:
        protocol, transport = self.connect()
        protocol.dataReceived(request)
        head, _, body = transport.value().partition(b"\r\n\r\n")
        first, *lines = head.decode().split("\r\n")
        headers = dict(line.lower().split(": ", 1) for line in lines)
        if transport.connected:
            transport.loseConnection()
        return int(first.split()[1]), headers, body

    def ask(self, method: str, path: str) -> tuple[int, dict[str, str], bytes]:
        return self.send(f"{method} {path} HTTP/1.1\r\nHost: h\r\n\r\n".encode())


@pytest.fixture
def site() -> Any:
    made = Site()
    yield made
    made.factory.doStop()
    assert made.factory.protocols == {}
    assert made.clock.getDelayedCalls() == []


def test_pages(site: Site) -> None:
    assert site.ask("GET", "/")[::2] == (200, b"index\n")
    assert site.ask("GET", "/page")[::2] == (200, b"hello\n")
    assert site.ask("GET", "/page?verbose")[::2] == (200, b"hello\n")


def test_only_the_cookie_that_is_needed_is_parsed(site: Site) -> None:
    """Twisted would parse all of them, and the query, before a request is authenticated."""
    site.send(b"GET /page?a=b&c HTTP/1.1\r\nHost: h\r\nCookie: a=1; b=2=3;ab=4\r\nCookie: c=5\r\n\r\n")
    [request] = site.requests
    assert [request.getCookie(name) for name in (b"a", b"b", b"c", b".")] == [b"1", b"2=3", b"5", None]
    assert (request.args, request.received_cookies, request.query) == ({}, {}, b"a=b&c")


def test_head_is_the_same_without_the_body(site: Site) -> None:
    status, headers, body = site.ask("HEAD", "/page")
    assert (status, headers["content-length"], body) == (200, "6", b"")


def test_a_page_may_return_a_deferred(site: Site) -> None:
    protocol, transport = site.connect()
    protocol.dataReceived(b"GET /later HTTP/1.1\r\nHost: h\r\n\r\n")
    assert transport.value() == b""
    site.later.callback(HttpAnswer(b"at last\n"))
    assert transport.value().endswith(b"\r\n\r\nat last\n")
    transport.loseConnection()


def test_a_closed_connection_gets_no_answer(site: Site) -> None:
    connected = site.connect()
    connected[0].dataReceived(b"GET /later HTTP/1.1\r\nHost: h\r\n\r\n")
    connected[1].loseConnection()
    site.later.callback(HttpAnswer(b"at last\n"))
    assert connected[1].value() == b""


@pytest.mark.parametrize("path", ["/none", "/page/", "/page/below", "//", "/..", "/page%2f", "/etc/passwd"])
def test_other_paths_are_not_found(site: Site, path: str) -> None:
    """No listings, no redirects."""
    assert site.ask("GET", path)[0] == 404


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS", "TRACE", "NONSENSE"])
def test_only_get_and_head(site: Site, method: str) -> None:
    status, headers, _ = site.ask(method, "*" if method == "OPTIONS" else "/page")
    assert (status, headers["allow"]) == (405, "get, head")


def test_details_of_an_error_are_only_in_the_log(site: Site, logged_errors: list[dict[str, Any]]) -> None:
    status, _, body = site.ask("GET", "/broken")
    assert status == 500
    assert b"secret" not in body and b"Traceback" not in body
    assert logged_errors.pop()["log_failure"].check(ValueError)


@pytest.mark.parametrize(
    "request_",
    [
        b"GET /page HTTP/1.1\r\n\r\n",
        b"GET /none HTTP/1.1\r\n\r\n",
        b"POST /page HTTP/1.1\r\nContent-Length: 0\r\n\r\n",
        b"GET /page HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc",
    ],
    ids=["200", "404", "405", "413"],
)
def test_every_answer_has_the_security_headers(site: Site, request_: bytes) -> None:
    _, headers, _ = site.send(request_)
    for name, value in HEADERS.items():
        assert headers[name.decode()] == value.decode().lower()


@pytest.mark.parametrize(
    "body",
    [
        b"Content-Length: 1\r\n\r\nx",
        b"Content-Length: 99999999999\r\n\r\n" + bytes(100_000),
        b"Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
    ],
    ids=["one byte", "very long", "of unknown length"],
)
def test_a_request_with_a_body_is_refused(site: Site, body: bytes) -> None:
    """It is refused before the body is read, and the page is not called."""
    status, headers, rest = site.send(b"GET /page HTTP/1.1\r\n" + body)
    assert (status, headers["connection"], rest) == (413, "close", b"")


def test_the_size_of_headers_is_limited(site: Site) -> None:
    long_line = b"x" * 20_000
    for request in (b"GET /" + long_line, b"GET / HTTP/1.1\r\nX: " + long_line):
        connected = site.connect()
        connected[0].dataReceived(request)
        assert (connected[1].value(), connected[1].connected) == (b"", False)
    assert site.send(b"GET / HTTP/1.1\r\n" + b"X: x\r\n" * 1000 + b"\r\n")[0] == 400


def test_the_number_of_connections_is_limited(site: Site) -> None:
    connected = [site.connect() for _ in range(CONNECTIONS_MAX + 2)]
    assert [transport.connected for _, transport in connected] == [False] * 2 + [True] * CONNECTIONS_MAX
    assert len(site.factory.protocols) == CONNECTIONS_MAX
    assert site.ask("GET", "/page")[0] == 200
    site.factory.close_all()
    assert site.factory.protocols == {}


def test_a_connection_that_waits_for_an_answer_is_not_replaced(site: Site) -> None:
    """Such as those of browsers that wait for events. What is not a whole request yet counts as idle."""
    connected = [site.connect() for _ in range(CONNECTIONS_MAX)]
    for protocol, _ in connected[1:]:
        protocol.dataReceived(b"GET /held HTTP/1.1\r\nHost: h\r\n\r\n")
    connected[0][0].dataReceived(b"GET /held HTTP/1.1\r\n")
    connected.append(site.connect())
    assert [transport.connected for _, transport in connected] == [False] + [True] * CONNECTIONS_MAX
    connected[-1][0].dataReceived(b"GET /held HTTP/1.1\r\nHost: h\r\n\r\n")
    assert not site.connect()[1].connected, "all others wait"
    site.held[0].callback(HttpAnswer(b"at last\n"))
    assert site.connect()[1].connected
    assert [transport.connected for _, transport in connected] == [False] * 2 + [True] * (CONNECTIONS_MAX - 1)
    site.factory.close_all()


def test_an_idle_connection_is_closed(site: Site) -> None:
    connected = site.connect()
    site.clock.advance(IDLE_SECONDS + 1)
    assert not connected[1].connected
