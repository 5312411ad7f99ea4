"""Authorities and certificates: contents, permissions, renewal and replacement."""

import errno
import os
import shutil
import stat
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.certs import HOSTS, Authority, check, parse_identities
from twisted_kv.transport.tls import Identity, identity_of, is_issued_by


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_keys_are_readable_by_their_owner_only(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "certs", "prod", 1)
    authority.issue(Identity("prod", "admin", "alice"), ())
    assert mode(tmp_path / "certs") == 0o700
    assert {path.name: mode(path) for path in authority.written_files} == {
        "ca.key": 0o600,
        "ca.pem": 0o644,
        "admin-alice.key": 0o600,
        "admin-alice.pem": 0o644,
    }


def test_existing_files_are_kept(tmp_path: Path) -> None:
    first = Authority(tmp_path, "prod", 1)
    assert first.issue(Identity("prod", "admin", "alice"), ())
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    second = Authority(tmp_path, "prod", 1)
    assert not second.issue(Identity("prod", "admin", "alice"), ())
    assert second.issue(Identity("prod", "client", "bob"), ())
    assert {path: path.read_bytes() for path in before} == before
    assert [path.name for path in second.written_files] == ["client-bob.key", "client-bob.pem"]


def test_certificates_of_users_are_not_valid_for_servers(tmp_path: Path) -> None:
    authority = Authority(tmp_path, "prod", 1)
    for name, serves in (("admin/alice", False), ("client/bob", False), ("group/100/2", True), ("node/1", True)):
        (identity,) = parse_identities([name], "prod")
        authority.issue(identity, ("localhost", "10.0.0.1"))
        certificate = x509.load_pem_x509_certificate((tmp_path / f"{name.replace('/', '-')}.pem").read_bytes())
        uses = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        assert identity_of(certificate) == identity
        assert (ExtendedKeyUsageOID.SERVER_AUTH in uses) is serves
        assert names.get_values_for_type(x509.DNSName) == (["localhost"] if serves else [])
        assert len(names.get_values_for_type(x509.IPAddress)) == serves


@pytest.mark.parametrize(
    "name",
    [
        "alice",
        "admin/",
        "admin/a b",
        "controller/0",
        "controller/x",
        "controller/01",
        "group/1",
        "group/1/2/3",
        "group/1/0",
        "node/2",
        "root/x",
        "",
    ],
)
def test_an_invalid_identity_is_refused(name: str) -> None:
    with pytest.raises(CommandRefused, match="nothing was created"):
        parse_identities(["admin/alice", name], "prod")


def test_an_invalid_label_is_refused() -> None:
    with pytest.raises(CommandRefused):
        parse_identities(["node/1"], "a/b")


def test_invalid_files_of_an_authority_are_refused(tmp_path: Path) -> None:
    (tmp_path / "ca.key").write_text("x")
    (tmp_path / "ca.pem").write_text("x")
    with pytest.raises(CommandRefused, match="is not a valid authority"):
        Authority(tmp_path, "prod", 1)
    (tmp_path / "file").touch()
    with pytest.raises(CommandRefused):
        Authority(tmp_path / "file", "prod", 1)


def test_certificates_have_key_identifiers(tmp_path: Path) -> None:
    """RFC 5280 §4.2.1. Python 3.13 and other strict clients refuse certificates without it."""
    authority = Authority(tmp_path, "prod", 1)
    authority.issue(Identity("prod", "node", "1"), ["localhost"])
    issuer, server = (
        x509.load_pem_x509_certificate((tmp_path / f"{name}.pem").read_bytes()) for name in ("ca", "node-1")
    )
    identifier = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.key_identifier
    signed_by = server.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier
    own = server.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.key_identifier
    assert signed_by == identifier != own


@pytest.mark.parametrize(
    "host", ["\udcff", "h\u00f6st", "", "[::1", "[kv1]", "kv1:7001", "tls:kv1:7001", "10.0.0.300", "a..b", "-a", "a b"]
)
def test_an_invalid_host_is_refused(tmp_path: Path, host: str) -> None:
    """No client could connect to it by this name."""
    with pytest.raises(CommandRefused, match="is not a host"):
        Authority(tmp_path, "prod", 1).issue(Identity("prod", "node", "1"), [host])
    with pytest.raises(CommandRefused, match="is not a host"):
        check(tmp_path, (), [host])


@pytest.mark.parametrize(
    ("host", "name"),
    [
        ("[::1]", x509.IPAddress(ip_address("::1"))),
        ("10.0.0.1", x509.IPAddress(ip_address("10.0.0.1"))),
        ("kv1.example.org", x509.DNSName("kv1.example.org")),
        ("*.kv_group-100.svc", x509.DNSName("*.kv_group-100.svc")),
    ],
)
def test_addresses_and_names_are_valid_hosts(tmp_path: Path, host: str, name: x509.GeneralName) -> None:
    Authority(tmp_path, "prod", 1).issue(Identity("prod", "node", "1"), [host])
    names = read(tmp_path / "node-1.pem").extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert list(names)[1:] == [name]


# ── expiry, renewal and replacement ───────────────────────────────────────────────────────────

NODE, ALICE = Identity("prod", "node", "1"), Identity("prod", "admin", "alice")
BEGAN = datetime(2026, 1, 1, tzinfo=UTC)


def read(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


def after(days: int) -> Callable[[], datetime]:
    return lambda: BEGAN + timedelta(days=days)


def test_an_authority_outlives_its_certificates(tmp_path: Path) -> None:
    Authority(tmp_path, "prod", 365, now=after(0)).issue(NODE, HOSTS)
    assert read(tmp_path / "ca.pem").not_valid_after_utc == after(3652)()
    assert read(tmp_path / "node-1.pem").not_valid_after_utc == after(365)()
    Authority(tmp_path / "long", "prod", 5000, now=after(0)).issue(NODE, HOSTS)
    assert read(tmp_path / "long" / "ca.pem").not_valid_after_utc == after(5000)()


def test_no_certificate_outlives_its_authority(tmp_path: Path) -> None:
    Authority(tmp_path, "prod", 365, now=after(0))
    late = Authority(tmp_path, "prod", 365, now=after(3600))
    assert late.warning() == ""
    late.issue(NODE, HOSTS)
    assert read(tmp_path / "node-1.pem").not_valid_after_utc == after(3652)()
    assert "the authority ends on 2036-01-01, and the new certificates with it" in late.warning()
    assert "the authority ends on 2036-01-01" in Authority(tmp_path, "prod", 1, now=after(3640)).warning()
    with pytest.raises(CommandRefused, match=r"ended on 2036-01-01: create a new one with --new-authority"):
        Authority(tmp_path, "prod", 365, now=after(3652))


def test_when_a_certificate_has_to_be_renewed(tmp_path: Path) -> None:
    Authority(tmp_path, "prod", 365, now=after(0)).issue(NODE, HOSTS)
    for day, expected in (
        (300, (False, "")),
        (340, (False, "ends on 2027-01-01")),
        (365, (True, "ended on 2027-01-01")),
    ):
        assert Authority(tmp_path, "prod", 365, now=after(day)).check_certificate(NODE) == expected
    (tmp_path / "node-1.pem").write_bytes(b"")
    assert Authority(tmp_path, "prod", 365, now=after(0)).check_certificate(NODE) == (True, "cannot be read")


def test_a_renewed_certificate_has_the_hosts_and_the_permissions_of_the_old_one(tmp_path: Path) -> None:
    Authority(tmp_path, "prod", 365, now=after(0)).issue(NODE, ["kv1.example.org", "10.0.0.1"])
    old, old_key = read(tmp_path / "node-1.pem"), (tmp_path / "node-1.key").read_bytes()
    (tmp_path / "node-1.key").chmod(0o400)
    assert Authority(tmp_path, "prod", 365, now=after(400)).issue(NODE, ["10.0.0.1", "kv2.example.org"], renew=True)
    new = read(tmp_path / "node-1.pem")
    names = new.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["kv2.example.org", "kv1.example.org"]
    assert names.get_values_for_type(x509.IPAddress) == [ip_address("10.0.0.1")]
    assert new.not_valid_after_utc == after(765)() and new.public_key() != old.public_key()
    assert mode(tmp_path / "node-1.key") == 0o400 and (tmp_path / "node-1.key").read_bytes() != old_key
    assert not [path for path in tmp_path.iterdir() if path.name.startswith(".")]


def test_an_authority_is_replaced_in_three_steps(tmp_path: Path) -> None:
    Authority(tmp_path, "prod", 365, now=after(0)).issue(NODE, HOSTS)
    first = read(tmp_path / "ca.pem")
    second = Authority(tmp_path, "prod", 365, replace=True, now=after(1))
    assert x509.load_pem_x509_certificates((tmp_path / "ca.pem").read_bytes()) == [read(tmp_path / "ca.pem"), first]
    assert second.check_certificate(NODE) == (False, "was issued by the previous authority")
    with pytest.raises(CommandRefused, match=r"issued by the old authority: .*node-1.pem: renew each"):
        second.drop_old()
    second.issue(NODE, HOSTS, renew=True)
    second.drop_old()
    (left,) = x509.load_pem_x509_certificates((tmp_path / "ca.pem").read_bytes())
    assert left != first and is_issued_by(read(tmp_path / "node-1.pem"), left)


def test_an_expired_authority_is_not_kept(tmp_path: Path) -> None:
    Authority(tmp_path, "prod", 1, now=after(0)).issue(NODE, HOSTS)
    first = read(tmp_path / "ca.pem")
    later = Authority(tmp_path, "prod", 1, replace=True, now=after(4000))
    (left,) = x509.load_pem_x509_certificates((tmp_path / "ca.pem").read_bytes())
    assert left != first and later.warning() == ""


def test_the_key_of_another_authority_signs_nothing(tmp_path: Path) -> None:
    """An interrupted replacement leaves the new key with the old certificate."""
    Authority(tmp_path, "prod", 1)
    Authority(tmp_path / "other", "prod", 1)
    shutil.copy(tmp_path / "other" / "ca.key", tmp_path / "ca.key")
    with pytest.raises(CommandRefused, match=r"ca.key is not the key of the authority in .*--new-authority"):
        Authority(tmp_path, "prod", 1)
    assert Authority(tmp_path, "prod", 1, replace=True).issue(ALICE, ())


def test_an_authority_whose_key_is_kept_elsewhere_is_not_replaced(tmp_path: Path) -> None:
    """Servers that use this ca.pem would refuse all present certificates."""
    Authority(tmp_path, "prod", 1)
    (tmp_path / "ca.key").unlink()
    before = (tmp_path / "ca.pem").read_bytes()
    with pytest.raises(CommandRefused, match=r"ca.key, the key of the authority, is not here: .*--new-authority"):
        Authority(tmp_path, "prod", 1)
    assert (tmp_path / "ca.pem").read_bytes() == before
    Authority(tmp_path, "prod", 1, replace=True)
    assert (tmp_path / "ca.pem").read_bytes().endswith(before)


@pytest.mark.parametrize("renewed", ["node-1", "ca"])
def test_a_full_disk_does_not_separate_a_certificate_from_its_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, renewed: str
) -> None:
    """A server could not start with them, and the key of an authority would be lost."""
    node = Identity("prod", "node", "1")
    authority = Authority(tmp_path, "prod", 1)
    authority.issue(node, ())
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    open_file = os.open

    def refuse_certificates(path: Path, *arguments: int) -> int:
        if f"{renewed}.pem" in str(path):
            raise OSError(errno.ENOSPC, "No space left on device", str(path))
        return open_file(path, *arguments)

    monkeypatch.setattr(os, "open", refuse_certificates)
    with pytest.raises((OSError, CommandRefused), match="No space left"):
        if renewed == "ca":
            Authority(tmp_path, "prod", 1, replace=True)
        else:
            authority.issue(node, (), renew=True)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before
