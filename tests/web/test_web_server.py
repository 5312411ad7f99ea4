import socket
import ssl
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred, succeed
from twisted.internet.endpoints import HostnameEndpoint
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import Clock
from twisted.internet.threads import deferToThread
from twisted.python.failure import Failure

from tests.support.certificates import Certificates
from tests.web.fake_server import CONTROLLERS, PEERS, FakeNetwork, Port, ReactorLag, Replica, group_view
from twisted_kv.errors import StartRefused
from twisted_kv.settings.credentials import load_security
from twisted_kv.web.health import Check
from twisted_kv.web.server import WebServer, readiness
from twisted_kv.web.server_view import HostView, ServerView


class Env:
    """A real web server for a simulated server."""

    def __init__(self, reactor: Any) -> None:
        self.reactor = reactor
        self.links = FakeNetwork(Clock())
        self.web = WebServer("tcp:0:interface=127.0.0.1", reactor)

    async def ask(self, path: str, method: str = "GET", headers: str = "") -> tuple[int, str]:
        endpoint = HostnameEndpoint(self.reactor, "127.0.0.1", self.web.getHost().port)
        answer = await endpoint.connect(Factory.forProtocol(ReadAll))
        answer.transport.write(f"{method} {path} HTTP/1.0\r\n{headers}\r\n".encode())
        head, _, body = (await answer.ended.addTimeout(60, self.reactor)).decode().partition("\r\n\r\n")
        return int(head.split()[1]), body


class ReadAll(Protocol):
    """Collects all data until the connection ends."""

    def __init__(self) -> None:
        self.ended: Deferred[bytes] = Deferred()
        self.received = b""

    def dataReceived(self, data: bytes) -> None:
        self.received += data

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.ended.callback(self.received)


@pytest.fixture
def env() -> Any:
    from twisted.internet import reactor

    made = Env(reactor)
    pytest_twisted.blockon(made.web.listen())
    yield made
    pytest_twisted.blockon(made.web.close())


@pytest_twisted.ensureDeferred
async def test_without_members_it_is_alive_and_not_ready(env: Env) -> None:
    """It listens before the directories are open."""
    assert await env.ask("/livez") == (200, "alive\n")
    assert await env.ask("/readyz") == (
        503,
        "not ready: server: directory: the server has not opened its directories yet, or waits for a cluster\n",
    )
    status, text = await env.ask("/metrics")
    assert status == 200
    assert "twisted_kv_build_info" in text
    assert "/readyz" in (await env.ask("/"))[1]


@pytest_twisted.ensureDeferred
async def test_with_members_it_reports_their_state(env: Env, tmp_path: Path) -> None:
    replica = Replica()
    env.web.set_view(ServerView([group_view(tmp_path, replica)], Port(), env.links, ReactorLag()))
    assert await env.ask("/readyz") == (200, "ready\n")
    replica.disk_full = True
    assert await env.ask("/readyz") == (503, "not ready: group 100 node 1: disk: the disk is full\n")
    _, verbose = await env.ask("/readyz?verbose")
    assert "ok  group 100 node 1: leader\n" in verbose
    assert "not group 100 node 1: disk: the disk is full\n" in verbose
    _, text = await env.ask("/metrics")
    assert 'twisted_kv_disk_full{gid="100",kind="group",node="1"} 1.0' in text


def test_peers_and_controllers_are_probed(env: Env, tmp_path: Path) -> None:
    env.web.set_view(ServerView([group_view(tmp_path, Replica())], Port(), env.links, ReactorLag()))
    assert {endpoint for endpoint, _ in env.links.asked} == {*PEERS.values(), *CONTROLLERS}


@pytest_twisted.ensureDeferred
async def test_a_port_in_use_refuses_the_start(env: Env) -> None:
    second = WebServer(f"tcp:{env.web.getHost().port}:interface=127.0.0.1", env.reactor)
    with pytest.raises(StartRefused, match="cannot listen on --web"):
        await second.listen()
    await second.close()


@pytest_twisted.ensureDeferred
async def test_tls_with_alpn(tmp_path: Path) -> None:
    from twisted.internet import reactor

    certificates = Certificates(tmp_path)
    web = WebServer("tcp:0:interface=127.0.0.1", reactor, load_security(certificates.of("controller/1")))
    await web.listen()
    context = ssl.create_default_context(cafile=certificates.ca)
    context.set_alpn_protocols(["h2", "http/1.1"])

    def ask() -> tuple[str | None, bytes]:
        address = ("127.0.0.1", web.getHost().port)
        with (
            socket.create_connection(address, 5) as plain,
            context.wrap_socket(plain, server_hostname="127.0.0.1") as secured,
        ):
            secured.sendall(b"GET /livez HTTP/1.0\r\n\r\n")
            return secured.selected_alpn_protocol(), b"".join(iter(lambda: secured.recv(4096), b""))

    try:
        negotiated, answer = await deferToThread(ask)
    finally:
        await web.close()
    assert (negotiated, answer.rpartition(b"\r\n")[2]) == ("http/1.1", b"alive\n")


def test_text_of_the_readiness() -> None:
    checks = [Check("a", "disk", None), Check("b", "leader", "nobody")]
    assert readiness(checks[:1], verbose=False) == "ready\n"
    assert readiness(checks, verbose=False) == "not ready: b: leader: nobody\n"
    assert readiness(checks, verbose=True) == "ok  a: disk\nnot b: leader: nobody\nnot ready: b: leader: nobody\n"


@pytest_twisted.ensureDeferred
async def test_a_host_answers_for_its_servers(env: Env) -> None:
    servers, own = {"controller-1": "", "group-1-1": "it does not vote yet"}, ["no controller answers"]
    texts = [b'# HELP a_total A.\n# TYPE a_total counter\na_total{server="%d"} 1.0\n' % number for number in (1, 2)]
    unused: Any = None
    host = HostView("10.0.0.1", tuple, lambda: own[0], lambda: servers, lambda: succeed([*texts, b""]), unused)
    env.web.set_view(ServerView((), Port(), env.links, ReactorLag(), host=host))
    problems = "host 10.0.0.1: controllers: no controller answers; group-1-1: ready: it does not vote yet"
    assert await env.ask("/readyz") == (503, f"not ready: {problems}\n")
    own[0] = ""
    assert (await env.ask("/readyz"))[0] == 503
    _, text = await env.ask("/metrics")
    assert text.endswith(
        '# HELP a_total A.\n# TYPE a_total counter\na_total{server="1"} 1.0\na_total{server="2"} 1.0\n'
    )
    assert 'twisted_kv_server_ready{server="group-1-1"} 0.0' in text and "twisted_kv_host_reports 1.0" in text
    servers["group-1-1"] = ""
    assert await env.ask("/readyz") == (200, "ready\n")
