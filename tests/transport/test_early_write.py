"""Messages are written to the socket at once instead of in the next reactor iteration."""

import socket

import pytest
from twisted.internet.protocol import Protocol
from twisted.internet.tcp import Connection

from twisted_kv.common.scheduling.twisted_internals import early_writer


class FakeReactor:
    """A fake reactor: transports write when ``turn`` is called."""

    def __init__(self):
        self.writers = []

    def addWriter(self, transport):
        self.writers.append(transport)

    def removeWriter(self, transport):
        self.writers.remove(transport)

    def removeReader(self, transport):
        pass

    def turn(self):
        for transport in list(self.writers):
            transport.doWrite()


@pytest.fixture
def pair():
    """Return a transport, the socket at the other end, and the fake reactor."""
    ours, other = socket.socketpair()
    for end in (ours, other):
        end.setblocking(False)
    reactor = FakeReactor()
    transport = Connection(ours, Protocol(), reactor)
    transport.connected = 1
    yield transport, other, reactor
    ours.close()
    other.close()


def read(other):
    """Return all received bytes."""
    arrived = b""
    while True:
        try:
            part = other.recv(1 << 20)
        except BlockingIOError:
            return arrived
        if not part:
            return arrived
        arrived += part


def test_messages_are_written_at_once(pair):
    """So that the followers save an entry at the same time as the leader."""
    transport, other, reactor = pair
    send = early_writer(transport)
    send(b"one")
    send(b"two")
    assert read(other) == b"onetwo"
    assert not reactor.writers


def test_the_rest_of_a_large_message_is_written_later_in_order(pair):
    transport, other, reactor = pair
    send = early_writer(transport)
    large = bytes(range(256)) * 8192
    send(large)
    assert reactor.writers, "it is larger than the socket's buffer"
    send(b"small")
    arrived = read(other)
    assert large.startswith(arrived) and arrived != large
    while reactor.writers:
        reactor.turn()
        arrived += read(other)
    assert arrived == large + b"small"
    send(b"again")
    assert read(other) == b"again"
    assert not reactor.writers


def test_a_message_waits_for_earlier_unwritten_ones(pair):
    transport, other, reactor = pair
    transport.write(b"first ")
    early_writer(transport)(b"second")
    assert read(other) == b""
    reactor.turn()
    assert read(other) == b"first second"


def test_write_errors_are_left_to_the_reactor(pair):
    transport, other, reactor = pair
    other.close()
    send = early_writer(transport)
    send(b"x")
    assert reactor.writers == [transport]
    transport.connected = 0
    send(b"y")


def test_nothing_is_written_after_close(pair):
    transport, other, reactor = pair
    transport.write(b"last words")
    transport.loseConnection()
    early_writer(transport)(b" and one more")
    assert read(other) == b""
    while reactor.writers and not transport.disconnected:
        reactor.turn()
        reactor.writers = []
    assert b"last words" in read(other)


def test_connections_after_start_tls_use_the_normal_write(pair, monkeypatch):
    transport, other, _ = pair
    written = []
    monkeypatch.setattr(transport, "TLS", True, raising=False)
    monkeypatch.setattr(transport, "write", written.append)
    early_writer(transport)(b"secret")
    assert (read(other), written) == (b"", [b"secret"])


def test_other_transports_use_their_own_write():
    class Other:
        def write(self, data):
            raise AssertionError

    other = Other()
    assert early_writer(other) == other.write


def test_a_transport_without_the_private_attributes_uses_its_own_write(pair):
    """Another release of Twisted may lack the private attributes that are used."""
    transport, _, _ = pair
    del transport._tempDataBuffer
    assert early_writer(transport) == transport.write
