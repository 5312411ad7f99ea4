"""Error messages of both sides after a failed TLS handshake."""

import socket
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from OpenSSL.SSL import Error as SSLError
from OpenSSL.SSL import X509VerificationCodes
from twisted.internet.protocol import Factory, Protocol
from twisted.logger import formatEvent, globalLogPublisher
from twisted.python.failure import Failure

from tests.support.certificates import Certificates, Chain
from tests.transport.pb_testing import LoopbackServer, echo, reactor_test, until
from tests.transport.tls_server import TLSServer
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.settings.credentials import Credentials, load_security
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.tls_errors import cause, explain


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path / "certs")


@pytest.fixture
def refused() -> Iterator[list[str]]:
    """Return the log lines of servers about failed handshakes."""
    lines: list[str] = []

    def observe(event: dict[str, Any]) -> None:
        if event.get("event") == "tls_refused":
            lines.append(formatEvent(event))

    globalLogPublisher.addObserver(observe)
    yield lines
    globalLogPublisher.removeObserver(observe)


async def client_error(server: TLSServer, client: Credentials, host: str = "127.0.0.1") -> str:
    """Return the client's error message."""
    for timeout in (1.0, 10.0):
        with pytest.raises((NotSent, LostAnswer)) as caught:
            await server.call_as(client, host, timeout=timeout)
        if "no handshake within" not in str(caught.value):
            break
        # A busy machine may need longer for a handshake.
    return str(caught.value)


def validity(file: Any) -> tuple[str, str]:
    """Return the first and last moment at which the first certificate of a file is valid."""
    found = x509.load_pem_x509_certificate(Path(file).read_bytes())
    return f"{found.not_valid_before_utc:%Y-%m-%d %H:%M} UTC", f"{found.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"


Case = tuple[Credentials, str]


def _expired(certificates: Certificates, path: Path) -> Case:
    given = certificates.expired("node/1")
    return given, f"the certificate of twisted-kv://prod/node/1 ended on {validity(given.certificate)[1]}"


def _not_yet_valid(certificates: Certificates, path: Path) -> Case:
    certificates.age = timedelta(days=-2)
    given = certificates.of("node/1")
    return given, f"the certificate of twisted-kv://prod/node/1 is not valid before {validity(given.certificate)[0]}"


def _other_authority(certificates: Certificates, path: Path) -> Case:
    other = Certificates(path / "other", "test")
    return other.of("node/1"), "its authority 'twisted-kv authority of test' is not trusted here"


def _other_authority_of_that_name(certificates: Certificates, path: Path) -> Case:
    """As when ``twisted-kv certs`` was run on each host."""
    return Certificates(path / "other").of("node/1"), (
        "its authority 'twisted-kv authority of prod' is not the one of that name that is trusted here"
    )


def _other_host(certificates: Certificates, path: Path) -> Case:
    return certificates.of("node/1", "kv.example.org", "10.0.0.1"), (
        "its certificate is not for this host: it is for kv.example.org, 10.0.0.1, not for 127.0.0.1"
    )


def _client_certificate(certificates: Certificates, path: Path) -> Case:
    return certificates.of("client/bob"), "its certificate is not for this host: it is for clients, not for 127.0.0.1"


@pytest.mark.parametrize(
    "case",
    [_expired, _not_yet_valid, _other_authority, _other_authority_of_that_name, _other_host, _client_certificate],
)
@reactor_test()
async def test_errors_in_the_certificate_of_a_server(
    certificates: Certificates, tmp_path: Path, case: Callable[[Certificates, Path], Case]
) -> None:
    client = certificates.of("admin/alice")
    serving, expected = case(certificates, tmp_path)
    async with TLSServer(serving) as server:
        assert expected in await client_error(server, client)


@reactor_test()
async def test_an_expired_authority(tmp_path: Path) -> None:
    """The certificate itself is still valid."""
    chain = Chain(tmp_path / "chain", root_days=-1 / 48)
    given = chain.of("node/1")
    async with TLSServer(given) as server:
        text = await client_error(server, Credentials(given.authority))
    assert f"the certificate of 'root' ended on {validity(given.authority)[1]}" in text


@reactor_test()
async def test_a_certificate_for_clients_only(tmp_path: Path) -> None:
    chain = Chain(tmp_path / "chain")
    async with TLSServer(chain.of("node/1", usage=ExtendedKeyUsageOID.CLIENT_AUTH)) as server:
        assert "twisted-kv://prod/node/1 is not for this use" in await client_error(server, chain.of("admin/alice"))


@reactor_test()
async def test_errors_in_the_certificate_of_a_client(
    certificates: Certificates, tmp_path: Path, refused: list[str]
) -> None:
    """Both sides report the reason; the client derives it from its own files."""
    other = Certificates(tmp_path / "other", "test").of("admin/eve")
    foreign = Credentials(certificates.ca, other.certificate, other.key)
    ended = certificates.expired("admin/alice")
    until_when = validity(ended.certificate)[1]
    certificates.authority._days = 1
    async with TLSServer(certificates.of("node/1")) as server:
        text = await client_error(server, ended)
        assert f"refuses our certificate; the certificate of twisted-kv://prod/admin/alice ends on {until_when}" in text
        await until(lambda: bool(refused))
        assert f"verify failed: the certificate of twisted-kv://prod/admin/alice ended on {until_when}" in refused[0]
        refused.clear()
        assert "the other side does not trust the authority of our certificate" in await client_error(server, foreign)
        await until(lambda: bool(refused))
        assert "its authority 'twisted-kv authority of test' is not trusted here" in refused[0]


@reactor_test()
async def test_a_server_without_tls(certificates: Certificates) -> None:
    security = load_security(certificates.of("admin/alice"))

    class Web(Protocol):
        def connectionMade(self) -> None:
            self.transport.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    async with LoopbackServer({"echo": echo}) as plain:
        web = plain.reactor.listenTCP(0, Factory.forProtocol(Web), interface="127.0.0.1")
        network = PBNetwork(plain.reactor, security=security)
        try:
            for port in (plain.port, web.getHost().port):
                with pytest.raises(NotSent, match="the other side does not speak TLS"):
                    await network.call(f"tls:127.0.0.1:{port}", "echo", b"", 1.0)
        finally:
            await network.close()
            await web.stopListening()


@reactor_test()
async def test_a_client_without_tls(certificates: Certificates, refused: list[str]) -> None:
    async with TLSServer(certificates.of("node/1")) as server:
        with closing(socket.create_connection(("127.0.0.1", server.served.port))) as connection:
            connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
            await until(lambda: bool(refused))
        assert "the other side does not speak TLS" in refused[0]


def test_names_in_certificates_are_escaped_and_shortened(tmp_path: Path) -> None:
    """It may come from an unauthenticated client."""
    given = Chain(tmp_path / "chain").of("x\n\x1b[31m" + "y" * 50)
    [path] = [path for path in tmp_path.rglob("*.pem") if path.name.startswith("x")]
    assert path == Path(given.certificate or "")
    certificate = x509.load_pem_x509_certificate(path.read_bytes())
    text = cause(X509VerificationCodes.ERR_CERT_HAS_EXPIRED, certificate, ())
    assert text.startswith("the certificate of twisted-kv://prod/x\\n\\x1b[31my") and len(text) < 150


def test_a_certificate_that_cannot_be_read_still_ends_the_connection() -> None:
    lost: list[Failure] = []

    class Above:
        def connectionLost(self, reason: Failure) -> None:
            lost.append(reason)

    def failing(reason: Failure) -> Failure:
        raise ValueError("error parsing asn1 value")

    above, reason = Above(), Failure(SSLError([("", "", "certificate verify failed")]))
    explain(above, failing)
    above.connectionLost(reason)
    assert lost == [reason]
    above.connectionLost(reason)
    assert lost == [reason, reason], "the original method is back"
