"""The events that a browser gets, byte by byte."""

import json
from typing import Any

import pytest
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransportWithDisconnection

from twisted_kv.listeners.restricted_http import IDLE_SECONDS, HttpAnswer, Root, make_factory
from twisted_kv.web.console_files import Console
from twisted_kv.web.server_sent_events import UNREAD_SECONDS_MAX, WATCHERS_MAX


class Watch:
    """A source of events that the test controls."""

    def __init__(self) -> None:
        self.followers: list[Any] = []

    @property
    def browser_count(self) -> int:
        return len(self.followers)

    def add(self, follower: Any) -> None:
        self.followers.append(follower)
        follower.send(self.full_state())

    def remove(self, follower: Any) -> None:
        self.followers.remove(follower)

    def full_state(self) -> bytes:
        return b'{"all":1}'

    def send(self, parts: dict[str, Any]) -> None:
        for follower in self.followers:
            follower.send(json.dumps(parts).encode())


class Env:
    def __init__(self) -> None:
        self.clock = Clock()
        self.watch: Watch | None = Watch()
        root = Root(lambda _: HttpAnswer(b"index\n"), {})
        root.putChild(b"console", Console(lambda: self.watch, self.clock))  # type: ignore[arg-type, return-value]
        self.factory = make_factory(root, self.clock)
        self.factory.doStart()

    def connect(self, request: str) -> StringTransportWithDisconnection:
        protocol: Any = self.factory.buildProtocol(None)
        transport = StringTransportWithDisconnection()
        transport.protocol = protocol
        transport.abortConnection = transport.loseConnection
        protocol.makeConnection(transport)
        protocol.dataReceived(f"{request} HTTP/1.1\r\nHost: 127.0.0.1:9100\r\n\r\n".encode())
        return transport

    def follow(self) -> StringTransportWithDisconnection:
        return self.connect("GET /console/events")


@pytest.fixture
def env() -> Any:
    made = Env()
    yield made
    made.factory.close_all()
    made.factory.doStop()
    assert made.clock.getDelayedCalls() == []


def events(transport: Any) -> list[str]:
    """Return the events so far, one line each, without header and chunk sizes."""
    lines = transport.value().decode().split("\r\n")
    return [line.strip().replace("\n", " ") for line in lines if line.startswith(("event:", "retry:"))]


def test_a_browser_gets_everything_and_then_changes(env: Env) -> None:
    assert env.watch is not None
    transport = env.follow()
    assert b"content-type: text/event-stream" in transport.value().lower()
    assert b"content-security-policy: default-src 'self'" in transport.value().lower()
    env.watch.send({"seen": 3})
    env.watch.followers[0].tick()
    assert events(transport) == [
        "retry: 1000",
        'event: picture data: {"all":1}',
        'event: picture data: {"seen": 3}',
        "event: tick data:",
    ]


def test_a_following_browser_is_not_disconnected(env: Env) -> None:
    """The timeout of the site is only for connections without a request."""
    transport = env.follow()
    env.clock.advance(10 * IDLE_SECONDS)
    assert transport.connected


def test_a_disconnected_browser_is_removed(env: Env) -> None:
    assert env.watch is not None
    env.follow().loseConnection()
    assert env.watch.followers == []


def test_a_browser_that_does_not_read_gets_everything_when_it_does(env: Env) -> None:
    assert env.watch is not None
    transport = env.follow()
    transport.clear()
    [follower] = env.watch.followers
    transport.producer.pauseProducing()
    for number in range(100):
        env.watch.send({"number": number})
        follower.tick()
    assert transport.value() == b""
    env.clock.advance(UNREAD_SECONDS_MAX * 0.9)
    transport.producer.resumeProducing()
    assert events(transport) == ['event: picture data: {"all":1}']
    env.clock.advance(UNREAD_SECONDS_MAX)
    assert transport.connected


def test_a_browser_that_stops_reading_is_disconnected(env: Env) -> None:
    assert env.watch is not None
    transport = env.follow()
    transport.producer.pauseProducing()
    env.clock.advance(UNREAD_SECONDS_MAX)
    assert not transport.connected
    assert env.watch.followers == []


def test_the_number_of_browsers_is_limited(env: Env) -> None:
    followers = [env.follow() for _ in range(WATCHERS_MAX)]
    refused = env.follow().value()
    assert refused.startswith(b"HTTP/1.1 503")
    assert b"retry-after: 10" in refused.lower()
    followers[0].loseConnection()
    assert env.follow().value().startswith(b"HTTP/1.1 200")


def test_before_the_directories_are_open(env: Env) -> None:
    env.watch = None
    assert env.follow().value().startswith(b"HTTP/1.1 503")


def test_head_starts_no_stream(env: Env) -> None:
    assert env.watch is not None
    assert env.connect("HEAD /console/events").value().startswith(b"HTTP/1.1 200")
    assert env.watch.followers == []


def test_paths_below_are_not_found(env: Env) -> None:
    assert env.connect("GET /console/events/x").value().startswith(b"HTTP/1.1 404")
