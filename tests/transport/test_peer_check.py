"""A connection with outstanding data is closed if its peer has vanished, but not if the peer has only stopped reading.

The kernel's timers cannot be simulated, so these tests run in real time with a limit of two seconds.
"""

import ctypes
import socket
import struct
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import deferLater

from tests.transport.pb_testing import reactor_test, until
from twisted_kv.transport import tcp_options

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_INFO of Linux")]

SECONDS = 2
BACKLOG = bytes(1_000_000)
SO_ATTACH_FILTER = 26
BPF_RET = 6


@asynccontextmanager
async def connection() -> AsyncIterator[tuple[Any, socket.socket]]:
    """Yield a server's transport and its client's socket. Afterwards, check that no timer is left."""
    from twisted.internet import reactor as installed

    reactor: Any = installed
    protocol: Any = Protocol()
    port = reactor.listenTCP(0, Factory.forProtocol(lambda: protocol), interface="127.0.0.1")
    with socket.create_connection(("127.0.0.1", port.getHost().port)) as client:
        await until(lambda: protocol.transport)
        await port.stopListening()
        transport = protocol.transport
        timers = {*reactor.getDelayedCalls()}
        tcp_options.set_tcp_options(transport, SECONDS, probes=1, probe_seconds=1)
        try:
            yield transport, client
        finally:
            transport.abortConnection()
            await until(lambda: transport.disconnected)
    assert {*reactor.getDelayedCalls()} <= timers
    assert "connectionLost" not in vars(transport)


def vanish(client: socket.socket) -> None:
    """Make the kernel drop all packets for this socket without acknowledging them."""
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RET, 0, 0, 0))
    client.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(drop_all)))


@reactor_test()
async def test_a_vanished_peer_with_unacknowledged_data_is_closed() -> None:
    started = time.monotonic()
    async with connection() as (transport, client):
        vanish(client)
        transport.write(b"hello")
        await until(lambda: transport.disconnected)
        assert time.monotonic() - started > 0.9 * SECONDS


@reactor_test()
async def test_a_peer_that_vanishes_with_a_zero_window_is_closed() -> None:
    async with connection() as (transport, client):
        transport.write(BACKLOG)
        await deferLater(transport.reactor, 0.5)
        vanish(client)
        await until(lambda: transport.disconnected)


@pytest.mark.long
@reactor_test()
async def test_a_live_peer_with_a_zero_window_stays_connected() -> None:
    async with connection() as (transport, client):
        transport.write(BACKLOG)
        await deferLater(
            transport.reactor, 3.5 * SECONDS
        )  # until the gap between two window probes has exceeded the limit
        assert not transport.disconnected
        client.setblocking(False)
        received = bytearray()

        def has_read_all() -> bool:
            with suppress(BlockingIOError):
                received.extend(client.recv(len(BACKLOG)))
            return received == BACKLOG

        await until(has_read_all)
