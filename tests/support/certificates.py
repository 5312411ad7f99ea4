"""Authorities and certificates for tests, most of them made with the code of ``twisted-kv certs``."""

import os
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from twisted_kv.operations.admin.certs import HOSTS, Authority, parse_identities
from twisted_kv.settings.credentials import Credentials

Names = Sequence[x509.GeneralName]
LOOPBACK: Names = (x509.DNSName("localhost"), x509.IPAddress(ip_address("127.0.0.1")))


class Certificates:
    """A directory with the certificates of one authority.

    Args:
        directory: for its files.
        label: name of the cluster.
        age_days: the authority and its certificates were issued that long ago.
    """

    def __init__(self, directory: Path, label: str = "prod", age_days: float = 0) -> None:
        self.directory = directory
        self.label = label
        self.age = timedelta(days=age_days)
        self.authority = Authority(directory, label, 1, now=self.now)

    def now(self) -> datetime:
        return datetime.now(UTC) - self.age

    @property
    def ca(self) -> Path:
        return self.directory / "ca.pem"

    def of(self, name: str, *hosts: str) -> Credentials:
        """Return the credentials of ``kind/name``; they are issued at the first call."""
        (identity,) = parse_identities([name], self.label)
        self.authority.issue(identity, hosts or HOSTS)
        path = self.directory / name.replace("/", "-")
        return Credentials(self.ca, f"{path}.pem", f"{path}.key")

    def expired(self, name: str) -> Credentials:
        """Return credentials that expired half an hour ago."""
        self.authority._days = -1 / 48  # type: ignore[assignment]
        return self.of(name)


class Chain:
    """A root authority, an intermediate one, and certificates issued by the latter.

    The file of trusted authorities contains only the root; certificate files contain the intermediate authority.
    """

    def __init__(self, directory: Path, root_days: float = 9, intermediate_days: float = 9) -> None:
        self.directory = directory
        directory.mkdir()
        self._root = _signed("root", None, root_days, authority=True)
        self._intermediate = _signed("intermediate", self._root, intermediate_days, authority=True)
        (directory / "root.pem").write_bytes(_pem(self._root[0]))

    def of(
        self, name: str, days: float = 9, usage: x509.ObjectIdentifier | None = None, hosts: Names | None = LOOPBACK
    ) -> Credentials:
        """Issue a certificate whose common name is ``name``. If ``hosts`` is None, it has no other names."""
        certificate, key = _signed(name, self._intermediate, days, authority=False, usage=usage, hosts=hosts)
        path = self.directory / name.replace("/", "-")
        private = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        Path(f"{path}.pem").write_bytes(_pem(certificate) + _pem(self._intermediate[0]))
        with open(os.open(f"{path}.key", os.O_CREAT | os.O_WRONLY, 0o600), "wb") as file:
            file.write(private)
        return Credentials(self.directory / "root.pem", f"{path}.pem", f"{path}.key")


Signed = tuple[x509.Certificate, ec.EllipticCurvePrivateKey]


def _signed(
    name: str,
    issuer: Signed | None,
    days: float,
    authority: bool,
    usage: x509.ObjectIdentifier | None = None,
    hosts: Names | None = (),
) -> Signed:
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject if issuer is None else issuer[0].subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(hours=1))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=authority, path_length=None), critical=True)
    )
    if not authority and hosts is not None:
        names = [x509.UniformResourceIdentifier(f"twisted-kv://prod/{name}"), *hosts]
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    if usage is not None:
        builder = builder.add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
    return builder.sign(key if issuer is None else issuer[1], hashes.SHA256()), key


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)
