import socket
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol
from twisted.internet.protocol import Protocol
from twisted.internet.task import Clock

from tests.support.fake_access import fake_access
from tests.support.scripted_network import ScriptedNetwork
from twisted_kv.errors import StartRefused
from twisted_kv.server.redis_setup import RedisSetup
from twisted_kv.settings.server_settings import Settings


class Asker(Protocol):
    def __init__(self) -> None:
        self.answer: Deferred[bytes] = Deferred()
        self.lost: Deferred[None] = Deferred()

    def dataReceived(self, data: bytes) -> None:
        self.answer.callback(data)

    def connectionLost(self, reason: Any = None) -> None:
        self.lost.callback(None)


def make_setup(path: Path, port: int) -> RedisSetup:
    from twisted.internet import reactor

    settings = Settings("group", path, "tcp:0", redis=f"tcp:{port}:interface=127.0.0.1")
    return RedisSetup(settings, reactor, ScriptedNetwork(), fake_access(Clock(), has_tls=False))  # type: ignore[arg-type]


@pytest_twisted.ensureDeferred
async def test_a_port_in_use_refuses_the_start(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        setup = make_setup(tmp_path, other.getsockname()[1])
        with pytest.raises(StartRefused, match="cannot listen on --redis"):
            await setup.listen()
        await setup.close()


@pytest_twisted.ensureDeferred
async def test_a_server_without_controllers_answers_and_a_stop_ends_its_connections(tmp_path: Path) -> None:
    from twisted.internet import reactor

    setup = make_setup(tmp_path, 0)
    await setup.listen()
    client = await connectProtocol(TCP4ClientEndpoint(reactor, "127.0.0.1", setup._port.getHost().port), Asker())
    client.transport.write(b"GET a\r\n")
    assert (await client.answer).startswith(b"-TRYAGAIN this server waits")
    await setup.drain()
    await setup.close()
    await client.lost
