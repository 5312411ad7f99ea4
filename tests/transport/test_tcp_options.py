"""Every listener detects a vanished client by TCP keepalive."""

import socket
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.certificates import Certificates
from tests.support.fake_access import fake_access
from tests.transport.pb_testing import LoopbackServer, reactor_test, until
from twisted_kv.listeners.etcd.server import EtcdServer
from twisted_kv.server.redis_setup import RedisSetup
from twisted_kv.settings.credentials import load_security
from twisted_kv.settings.server_settings import Settings
from twisted_kv.web.server import WebServer

ENDPOINT = "tcp:0:interface=127.0.0.1"


async def listen(kind: str, served: LoopbackServer, path: Path, stack: AsyncExitStack) -> int:
    """Start a listener, and return its port. The etcd listener serves both HTTP and gRPC."""
    if kind == "broker":
        return served.port
    reactor, security = served.reactor, served.network.security
    access = fake_access(reactor, has_tls=security is not None)
    server: Any = {
        "redis": lambda: RedisSetup(Settings("group", path, ENDPOINT, redis=ENDPOINT), reactor, served.network, access),
        "etcd": lambda: EtcdServer(ENDPOINT, reactor, security, "default", access),
        "web": lambda: WebServer(ENDPOINT, reactor, security),
    }[kind]()
    await server.listen()
    stack.push_async_callback(server.close)
    if kind == "redis":
        stack.push_async_callback(server.drain)
    return server._port.getHost().port


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="reads the socket options of Linux")
@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize(("kind", "seconds"), [("broker", 300), ("redis", 300), ("web", 300), ("etcd", 120)])
@reactor_test()
async def test_a_listener_detects_a_vanished_client(tmp_path: Path, kind: str, seconds: int, has_tls: bool) -> None:
    security = load_security(Certificates(tmp_path / "certs").of("node/1")) if has_tls else None
    async with LoopbackServer(security=security) as served, AsyncExitStack() as stack:
        port = await listen(kind, served, tmp_path, stack)
        before = {*served.reactor.getReaders()}
        with socket.create_connection(("127.0.0.1", port)):
            await until(lambda: {*served.reactor.getReaders()} - before)
            [option] = [each.getHandle().getsockopt for each in {*served.reactor.getReaders()} - before]
            is_checked = ["connectionLost" in vars(each) for each in {*served.reactor.getReaders()} - before]
            names = socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT, socket.TCP_NODELAY
            idle, interval, probes, no_delay = (option(socket.IPPROTO_TCP, name) for name in names)
            assert option(socket.SOL_SOCKET, socket.SO_KEEPALIVE) and no_delay
            assert idle + probes * interval == seconds
            assert not option(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT), "it would close slow readers"
            assert is_checked == [True], "keepalive does not cover outstanding data"
