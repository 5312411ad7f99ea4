"""Authentication of servers and clients by TLS certificates."""

import socket
import ssl as stdlib_ssl
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.defer import succeed
from twisted.internet.threads import deferToThread
from twisted.spread import banana

from tests.support.certificates import Certificates, Chain
from tests.support.ticking_time import ticking_time
from tests.transport.pb_testing import reactor_test, until
from tests.transport.tls_server import TLSServer
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.settings import credentials
from twisted_kv.settings.credentials import Credentials, load_security
from twisted_kv.transport import fast_codec, listener
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.tls import Identity, binding_of, identity_from


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path / "certs")


@reactor_test()
async def test_both_sides_authenticate(certificates: Certificates) -> None:
    async with TLSServer(certificates.of("group/100/1")) as server:
        for host in ("127.0.0.1", "localhost"):
            assert await server.call_as(certificates.of("client/bob"), host) == b"hello"
        assert await server.call_as(Credentials(certificates.ca)) == b"hello"
    assert server.identities == [Identity("prod", "client", "bob")] * 2 + [None]


@reactor_test()
async def test_messages_are_written_at_once_and_in_order(certificates: Certificates) -> None:
    """So that the followers save an entry at the same time as the leader, also with TLS."""
    transports: list[Any] = []
    async with TLSServer(certificates.of("node/1")) as server:
        security, endpoint = load_security(Credentials(certificates.ca)), f"tls:localhost:{server.served.port}"
        network = PBNetwork(server.served.reactor, security=security, login=lambda _, t: succeed(transports.append(t)))
        await network.call(endpoint, "echo", b"connect", 5.0)
        (transport,) = transports
        collected = fast_codec.encode_call(1, b"note", False, b"written before" * 2)
        notes: list[bytes] = []
        server.served.handlers["note"] = lambda body: succeed(notes.append(body) or b"")
        transport.write(collected)
        answer = network.call(endpoint, "note", b"written at once", 5.0)
        assert not transport._aggregator._buffer and transport.transport not in server.served.reactor.getWriters()
        await answer
        assert notes == [b"written before" * 2, b"written at once"]
        await network.close()


@reactor_test()
async def test_certificates_of_an_intermediate_authority(tmp_path: Path) -> None:
    """Both sides have only the root certificate."""
    chain = Chain(tmp_path / "chain")
    async with TLSServer(chain.of("group/100/1")) as server:
        assert await server.call_as(chain.of("group/100/2")) == b"hello"
    assert server.identities == [Identity("prod", "group", "100/2")]


@reactor_test()
async def test_both_sides_have_the_same_channel_binding(certificates: Certificates) -> None:
    """RFC 9266: it differs between connections, and needs TLS 1.3."""
    client_bindings: list[bytes | None] = []

    def login(call: Any, transport: Any) -> Any:
        client_bindings.append(binding_of(transport))
        return succeed(None)

    async with TLSServer(certificates.of("node/1")) as server:
        for _ in range(2):
            network = PBNetwork(
                server.served.reactor, security=load_security(Credentials(certificates.ca)), login=login
            )
            assert await network.call(f"tls:localhost:{server.served.port}", "echo", b"x", 5.0) == b"x"
            await network.close()
        assert client_bindings == server.bindings
        assert len({*client_bindings}) == 2 and all(len(binding or b"") == 32 for binding in client_bindings)

        def handshake() -> None:
            context = stdlib_ssl.create_default_context(cafile=certificates.ca)
            context.maximum_version = stdlib_ssl.TLSVersion.TLSv1_2
            plain = socket.create_connection(("127.0.0.1", server.served.port), 5.0)
            with context.wrap_socket(plain, server_hostname="localhost") as secure:
                secure.sendall(banana.encode(b"pb") + banana.encode([b"version", 6]))
                secure.recv(100)

        await deferToThread(handshake)
        await until(lambda: len(server.bindings) > 2)  # the server sends its greeting first
        assert server.bindings[2:] == [None]


@reactor_test()
async def test_a_client_without_a_certificate_can_require_a_cluster(certificates: Certificates) -> None:
    """An authority may issue certificates for several clusters."""
    async with TLSServer(certificates.of("node/1")) as server:
        assert await server.call_as(Credentials(certificates.ca, label="prod")) == b"hello"
        with pytest.raises(NotSent, match="names twisted-kv://prod/node/1, which does not belong to the cluster test"):
            await server.call_as(Credentials(certificates.ca, label="test"), timeout=0.5)


@reactor_test()
async def test_large_bodies_over_tls(certificates: Certificates) -> None:
    async with TLSServer(certificates.of("group/100/1")) as server:
        network = PBNetwork(server.served.reactor, security=load_security(certificates.of("client/bob")))
        body = bytes(3_000_000)
        assert await network.call(f"tls:localhost:{server.served.port}", "echo", body, 10.0) == body
        await network.close()


@pytest.mark.slow
@pytest.mark.parametrize("case", ["authority", "expired", "host", "client's", "plain", "unknown authority"])
@reactor_test()
async def test_refused_certificates(certificates: Certificates, tmp_path: Path, case: str) -> None:
    """Hazard S8."""
    other_authority = Certificates(tmp_path / "other_authority").of("admin/eve")
    serving = {"host": ("node/1", "kv.example.org"), "client's": ("client/bob",)}.get(case, ("node/1",))
    good = certificates.of(*serving), certificates.of("client/good")
    credentials = {
        "authority": lambda: Credentials(certificates.ca, other_authority.certificate, other_authority.key),
        "expired": lambda: certificates.expired("admin/alice"),
        "plain": lambda: None,
        "unknown authority": lambda: other_authority,
    }.get(case, lambda: certificates.of("admin/alice"))()
    async with TLSServer(good[0]) as server:
        with pytest.raises((NotSent, LostAnswer)):
            await server.call_as(credentials, timeout=1.0)
        assert server.identities == []
        if case not in ("host", "client's"):
            assert await server.call_as(good[1]) == b"hello", "the server still accepts other clients"


@pytest.mark.parametrize("version", ["TLSv1_1", "TLSv1_2", "TLSv1_3"])
@pytest.mark.filterwarnings("ignore:ssl.TLSVersion.TLSv1:DeprecationWarning")
@reactor_test()
async def test_old_tls_versions_are_refused(certificates: Certificates, version: str) -> None:
    async with TLSServer(certificates.of("node/1")) as server:

        def handshake() -> str | None:
            context = stdlib_ssl.SSLContext(stdlib_ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(certificates.ca)
            context.minimum_version = context.maximum_version = getattr(stdlib_ssl.TLSVersion, version)
            context.set_ciphers("ALL:@SECLEVEL=0")
            with socket.create_connection(("127.0.0.1", server.served.port), 5.0) as plain:
                try:
                    with context.wrap_socket(plain, server_hostname="localhost") as secure:
                        return secure.version()
                except stdlib_ssl.SSLError, OSError:
                    return None

        agreed = await deferToThread(handshake)
        assert agreed == {"TLSv1_1": None, "TLSv1_2": "TLSv1.2", "TLSv1_3": "TLSv1.3"}[version]


@reactor_test()
async def test_a_renewed_certificate_is_used_for_new_connections(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(credentials, "time", ticking_time(credentials.CHECK_SECONDS))
    current, renewed = certificates.of("client/bob"), certificates.of("client/bob-renewed")
    async with TLSServer(certificates.of("node/1")) as server:
        network = PBNetwork(server.served.reactor, security=load_security(current))
        endpoint = f"tls:localhost:{server.served.port}"
        await network.call(endpoint, "echo", b"", 5.0)
        for new, old in ((renewed.certificate, current.certificate), (renewed.key, current.key)):
            Path(old or "").write_bytes(Path(new or "").read_bytes())
        await network.call(endpoint, "echo", b"", 5.0)
        assert [identity.name for identity in server.identities if identity] == ["bob"], "a connection was reopened"
        await network.close()
        again = PBNetwork(server.served.reactor, security=load_security(current))
        await again.call(endpoint, "echo", b"", 5.0)
        await again.close()
        assert [identity.name for identity in server.identities if identity] == ["bob", "bob-renewed"]


@pytest.mark.parametrize(
    "uri",
    [
        "",
        "twisted-kv:",
        "twisted-kv://",
        "twisted-kv://prod",
        "twisted-kv://prod/",
        "twisted-kv://prod/admin",
        "twisted-kv://prod/admin/",
        "twisted-kv:///admin/alice",
        "https://prod/admin/alice",
        "twisted-kv://prod/admin/alice?x=1",
        "twisted-kv://prod/admin/alice#x",
    ],
)
def test_invalid_identity_uris(uri: str) -> None:
    assert identity_from(uri) is None


def test_an_identity_can_be_parsed_from_its_uri() -> None:
    identity = Identity("prod", "group", "100/2")
    assert identity_from(str(identity)) == identity


@reactor_test()
async def test_connections_to_a_host_share_a_context_but_no_keys(certificates: Certificates) -> None:
    security, contexts = load_security(Credentials(certificates.ca)), []

    def login(call: Any, transport: Any) -> Any:
        return succeed(contexts.append(transport.getHandle().get_context()))

    async with TLSServer(certificates.of("node/1")) as server:
        for _ in range(2):
            network = PBNetwork(server.served.reactor, security=security, login=login)
            await network.call(f"tls:127.0.0.1:{server.served.port}", "echo", b"x", 60.0)
            await network.close()
    assert contexts[0] is contexts[1] and len({*server.bindings}) == 2


@reactor_test()
async def test_both_round_trips_of_tls_count_as_progress(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    negotiated: list[bool] = []
    monkeypatch.setattr(
        listener._Handshakes, "_on_step", lambda _, broker: negotiated.append(bool(broker.currentDialect))
    )
    async with TLSServer(certificates.of("node/1")) as server:
        await server.call_as(Credentials(certificates.ca))
    assert negotiated[:3] == [False, False, True]


@pytest.mark.skipif(not hasattr(socket, "TCP_DEFER_ACCEPT"), reason="only Linux defers accepts")
@pytest.mark.parametrize(("syn_cookies", "accepted"), [("1", 1), ("0", 2)])
@reactor_test()
async def test_a_client_that_has_not_sent_anything_yet_waits_in_the_kernel(
    certificates: Certificates, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, syn_cookies: str, accepted: int
) -> None:
    monkeypatch.setattr(listener, "DEFERRED_ACCEPT_SECONDS", 120)
    monkeypatch.setattr(listener, "SYN_COOKIES", tmp_path / "setting")
    listener.SYN_COOKIES.write_text(syn_cookies)
    async with TLSServer(certificates.of("node/1")) as server:
        with socket.create_connection(("127.0.0.1", server.served.port)) as slow:
            await server.call_as(Credentials(certificates.ca))
            assert server.served.listening.accepted == accepted
            slow.sendall(b"\x16")
            await until(lambda: server.served.listening.accepted == 2)


FIRST_CALL = """
import sys
from twisted_kv.blocking import Clerk, Credentials, Unavailable
before = {*sys.modules}
try:
    Clerk(sys.argv[1], credentials=Credentials(sys.argv[2])).get("key", timeout=0.1)
except Unavailable:
    print([name for name in {*sys.modules} - before if name.startswith("twisted")])
"""


@pytest.mark.process
def test_the_first_connection_imports_nothing(certificates: Certificates) -> None:
    """Each forked worker would repeat the imports."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        words = [sys.executable, "-c", FIRST_CALL, f"tls:127.0.0.1:{server.getsockname()[1]}", certificates.ca]
        assert subprocess.check_output(words, text=True, timeout=120) == "[]\n"
