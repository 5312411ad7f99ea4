"""A name that cannot be parsed neither matches a host nor disables the check, whichever endpoint is used."""

import shutil
from contextlib import nullcontext
from pathlib import Path

import pytest
from cryptography import x509

from tests.support.certificates import LOOPBACK, Chain
from tests.transport.pb_testing import LoopbackServer, echo, reactor_test
from tests.transport.tls_server import TLSServer
from twisted_kv.errors import CommandRefused
from twisted_kv.interfaces import NotSent
from twisted_kv.operations.admin.certs import Authority, check, names_exactly
from twisted_kv.settings.credentials import Credentials, load_security
from twisted_kv.transport import tls_host_names
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.tls import Identity

UNPARSABLE = {
    "short wildcard": x509.DNSName("*.lan"),
    "inner wildcard": x509.DNSName("kv.*.example.org"),
    "address as a name": x509.DNSName("10.0.0.1"),
    "uuid": x509.UniformResourceIdentifier("urn:uuid:f81d4fae-7dec-11d0-a765-00a0c91e6bf6"),
    "url with a port": x509.UniformResourceIdentifier("https://example.org:8443"),
}
ENDPOINTS = {
    "address with credentials": "tls:127.0.0.1:{port}",
    "name with credentials": "tls:localhost:{port}",
    "trustRoots": "tls:localhost:{port}:trustRoots={roots}",
    "trustRoots with credentials": "tls:127.0.0.1:{port}:trustRoots={roots}",
    "ssl": "ssl:127.0.0.1:{port}:hostname=localhost:caCertsDir={roots}",
    "ssl with a name": "ssl:localhost:{port}:hostname=localhost:caCertsDir={roots}",
}


async def call(chain: Chain, hosts: list[x509.GeneralName], kind: str) -> bytes:
    roots = chain.directory / "roots"
    roots.mkdir(exist_ok=True)
    shutil.copy(chain.directory / "root.pem", roots)
    async with TLSServer(chain.of("node/1", hosts=hosts)) as server:
        credentials = Credentials(roots / "root.pem") if "credentials" in kind else None
        network = PBNetwork(server.served.reactor, security=load_security(credentials))
        try:
            return await network.call(ENDPOINTS[kind].format(port=server.served.port, roots=roots), "echo", b"x", 60)
        finally:
            await network.close()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ENDPOINTS)
@pytest.mark.parametrize("name", UNPARSABLE)
@reactor_test()
async def test_only_the_other_names_of_the_certificate_count(tmp_path: Path, name: str, kind: str) -> None:
    chain = Chain(tmp_path / "chain")
    with pytest.raises(NotSent, match="not for this host"):
        await call(chain, [UNPARSABLE[name]], kind)
    assert await call(chain, [UNPARSABLE[name], *LOOPBACK], kind) == b"x"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("common_name", "hosts", "host", "is_valid"),
    [
        ("localhost", None, "localhost", True),
        ("127.0.0.1", None, "127.0.0.1", True),
        ("kv1", [x509.DNSName("127.0.0.1")], "127.0.0.1", True),
        ("kv1", None, "localhost", False),
        ("*.lan", None, "kv1.lan", True),
        ("kv1", [x509.DNSName("*.LAN")], "Kv1.lan", True),
        ("kv1", [x509.DNSName("*.lan")], "lan", False),
        ("kv1", [x509.DNSName("*.lan")], "kv1.office.lan", False),
        ("kv1", [x509.DNSName("*.lan")], "kv1.wlan", False),
        ("kv1", [x509.DNSName("*.lan")], "kv1.lan.org", False),
        ("kv1", [x509.DNSName("*")], "kv1", False),
        ("kv1", [x509.DNSName("*.*")], "kv1.lan", False),
        ("kv1", [x509.DNSName("kv*.lan")], "kv1.lan", False),
        ("10.0.0.1", None, "127.0.0.1", False),
        ("localhost", [x509.DNSName("kv1")], "localhost", False),
        ("localhost", [], "localhost", False),
    ],
)
@reactor_test()
async def test_a_certificate_can_name_its_host_in_a_legacy_form(
    tmp_path: Path, common_name: str, hosts: list[x509.GeneralName] | None, host: str, is_valid: bool
) -> None:
    """By default, ``openssl req`` sets only the common name."""
    own, roots = Chain(tmp_path / "chain").of(common_name, hosts=hosts), tmp_path / "roots"
    roots.mkdir()
    shutil.copy(tmp_path / "chain" / "root.pem", roots)
    files = f"privateKey={own.key}:certKey={own.certificate}:extraCertChain={own.certificate}"
    async with LoopbackServer() as served:
        listening = await served.network.listen(f"ssl:0:interface=127.0.0.1:{files}", {"echo": echo}, {})
        endpoint = f"ssl:127.0.0.1:{listening.getHost().port}:hostname={host}:caCertsDir={roots}"
        try:
            with nullcontext() if is_valid else pytest.raises(NotSent, match="not for this host"):
                assert await served.network.call(endpoint, "echo", b"x", 60) == b"x"
        finally:
            await served.network.close()
            await listening.stop()


@reactor_test()
async def test_an_unexpected_error_rejects_the_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls_host_names, "verify_service_identity", lambda *_: 1 / 0)
    with pytest.raises(NotSent, match="not for this host"):
        await call(Chain(tmp_path / "chain"), [*LOOPBACK], "name with credentials")


def test_renewal_keeps_a_short_wildcard_and_drops_a_name_that_cannot_be_checked(tmp_path: Path) -> None:
    old = Chain(tmp_path / "chain").of("node/1", hosts=[x509.DNSName("*.lan"), x509.DNSName("kv.*.lan")])
    shutil.copy(old.certificate, tmp_path)
    Authority(tmp_path, "prod", 1).issue(Identity("prod", "node", "1"), [], renew=True)
    renewed = x509.load_pem_x509_certificate((tmp_path / "node-1.pem").read_bytes())
    assert names_exactly(renewed, ["*.lan"]) and b"kv.*.lan" not in renewed.tbs_certificate_bytes


def test_only_a_certificate_that_has_a_short_wildcard_may_be_given_it(tmp_path: Path) -> None:
    """A script that created the certificate with an earlier version repeats its --host option."""
    node, controller = Identity("prod", "node", "1"), Identity("prod", "controller", "1")
    Authority(tmp_path, "prod", 1).issue(node, ["*.lan"])
    check(tmp_path, [node, Identity("prod", "client", "web")], ["*.lan"])
    for identities, host in (([node, controller], "*.lan"), ([node], "*.org")):
        with pytest.raises(CommandRefused, match="a wildcard needs two labels"):
            check(tmp_path, identities, [host])
