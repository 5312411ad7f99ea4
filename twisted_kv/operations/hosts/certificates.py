"""The certificates of a host: one for itself, one for each of its servers, and one for an administrator on it.

All of these certificates are for one key, which the host generates and which never leaves it. A host that runs a
controller has the CA key, and signs the other hosts' certificates, as the host table permits. A host proves its ID with
its secret rather than a certificate, so it gets new ones even if the old ones expired while it was off. Needs the
``tls`` extra.

Each certificate names its host, so one ID revokes them all. Hosts receive the IDs of removed hosts with their row and
store them, so the list is available before any port opens. An allowlist would not work, because a member that was down
would refuse the new members from which it must catch up. A CRL needs the CA key, which no server process has.
"""

import datetime
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec.structs import replace
from twisted.internet import ssl
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import wrapClientTLS, wrapServerTLS
from twisted.internet.interfaces import IHandshakeListener, IStreamServerEndpoint
from twisted.internet.protocol import Factory, Protocol
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from twisted_kv.errors import CommandRefused, KVError, StartRefused, Unavailable
from twisted_kv.operations.admin.atomic_file import write_durably
from twisted_kv.operations.admin.certs import Authority, names_exactly, private_pem, utc_now
from twisted_kv.operations.hosts.host_directory import SERVER_NAME
from twisted_kv.operations.hosts.messages import ReportAnswer
from twisted_kv.operations.hosts.supervisor import Supervisor
from twisted_kv.settings.host_access import tls_files
from twisted_kv.state_machine.hosts import HostRow
from twisted_kv.state_machine.members import CONTROLLERS
from twisted_kv.storage.path_checks import exists
from twisted_kv.transport.endpoints import client_endpoint
from twisted_kv.transport.resolver import shared_resolver
from twisted_kv.transport.tls import HOST_PREFIX, Identity, identity_of, owner_of

VALID_DAYS: Final = 30
RENEWAL_DAYS: Final = 20
"""A certificate is renewed when it has fewer than this many days left."""
CHECK_SECONDS: Final = 600
RETRY_SECONDS: Final = 30
"""The delay before renewing again if new certificates are already due for renewal, because host clocks differ."""
CONNECT_SECONDS: Final = 5.0
HOST: Final = "host"
ADMIN: Final = "admin"
MARK_FILE: Final = ".kv-host"
"""Marks a directory as created by a host, even before that host has a record."""
_OWN_FILE: Final = re.compile(rf"(ca|host)\.(pem|key)|(admin|{SERVER_NAME})\.pem")
_PEM: Final = serialization.Encoding.PEM


def identities_of(row: HostRow, label: str) -> dict[str, Identity]:
    """Return the certificate identities that the host with this row is entitled to, by file name."""
    if row.state == "removed":
        return {}
    servers = {
        server.name: Identity(label, "group", f"{server.gid}/{server.node}")
        if server.gid != CONTROLLERS
        else Identity(label, "controller", str(server.node))
        for server in row.needed_servers
    }
    name = f"{HOST_PREFIX}{row.id}"
    return {HOST: Identity(label, "node", name), ADMIN: Identity(label, "admin", name), **servers}


def fingerprint_of(pem: bytes) -> bytes:
    """Return the SHA-256 of the first certificate in a PEM file, which is the current CA's."""
    return x509.load_pem_x509_certificates(pem)[0].fingerprint(hashes.SHA256())


class TemporaryCertificate:
    """A self-signed certificate that exists only in memory, for the health checks of a host that has not joined yet.

    A health check has a fixed scheme, so the port must speak HTTPS both before and after the host has joined.
    """

    def server_endpoint(self, endpoint: IStreamServerEndpoint) -> IStreamServerEndpoint:
        """Wrap a server endpoint in TLS, using a new self-signed certificate."""
        key, now = ec.generate_private_key(ec.SECP256R1()), utc_now()
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "a host that belongs to no cluster yet")])
        end = now + datetime.timedelta(days=VALID_DAYS)
        builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), now, end)
        pem = builder.sign(key, hashes.SHA256()).public_bytes(_PEM) + private_pem(key)
        options = ssl.PrivateCertificate.loadPEM(pem).options()  # type: ignore[no-untyped-call]
        wrapped: IStreamServerEndpoint = wrapServerTLS(options, endpoint)
        return wrapped


class HostCertificates:
    """The files in the subdirectory ``tls`` of a host.

    Args:
        now: returns the time in UTC.
        names: the names that the host's own certificate covers, in addition to its address.
    """

    log = Logger(__name__)

    def __init__(self, path: Path, now: Callable[[], datetime.datetime] = utc_now, names: tuple[str, ...] = ()) -> None:
        self._names = names
        self._problem = ""
        self._path = path
        self._now = now
        self._authority_key = path / "ca.key"
        self._checked: tuple[HostRow, datetime.datetime, int] | None = None  # the row, the time, and seconds valid

    def files(self, name: str) -> tuple[Path, Path, Path]:
        """Return the paths of the CA certificate, the named certificate and its key."""
        return tls_files(self._path, name)

    def has(self, name: str) -> bool:
        """Return whether there is a certificate with this name."""
        return exists(self._path / f"{name}.pem")

    def public_key(self) -> bytes:
        """Return the host's public key as PEM, generating the key first if necessary."""
        path = self._path / "host.key"
        if not exists(path):
            write_durably(path, private_pem(ec.generate_private_key(ec.SECP256R1())))
        public = serialization.load_pem_private_key(path.read_bytes(), None).public_key()
        return public.public_bytes(_PEM, serialization.PublicFormat.SubjectPublicKeyInfo)

    def check_unused(self) -> None:
        """Raise StartRefused if a new host would overwrite files that no host has written."""
        is_empty = not exists(self._path) or (self._path.is_dir() and not any(self._path.iterdir()))
        if not (is_empty or exists(self._path / MARK_FILE) or self._has_own_certificate()):
            raise StartRefused(
                f"the host needs {self._path} for its own certificates, and has not written the files there: move "
                "them out of its directory. To keep their authority, name the new place with host init --authority"
            )

    def trust(self, authority: bytes | None) -> None:
        """Reset the directory, and store the cluster's CA certificate if there already is one."""
        self.check_unused()
        self.delete()
        self._path.mkdir(mode=0o700, exist_ok=True)
        (self._path / MARK_FILE).touch()
        if authority is not None:
            write_durably(self._path / "ca.pem", authority, 0o644)

    def found(self, row: HostRow, label: str, existing: Path | None) -> None:
        """Create a new CA, or copy an existing one, and sign the first certificates.

        Raises:
            StartRefused: the existing CA cannot be used.
        """
        try:
            files = [(existing / name).read_bytes() for name in ("ca.pem", "ca.key")] if existing else None
            self.trust(files[0] if files else None)
            if files is not None:
                write_durably(self._authority_key, files[1])
            self._store(self._sign(row, label, self.public_key(), self._names))
        except (OSError, CommandRefused) as error:
            raise StartRefused(f"the certificate authority cannot be used: {error}") from None
        for name in ("ca.pem", "ca.key"):
            write_durably(self._path / name, (self._path / name).read_bytes())

    def delete(self) -> None:
        """Delete the keys and certificates of the host, and the directory unless it contains other files."""
        for path in self._path.glob("*"):
            if _OWN_FILE.fullmatch(path.name):
                path.unlink()
        (self._path / MARK_FILE).unlink(missing_ok=True)
        with suppress(OSError):
            self._path.rmdir()

    def sign_for(self, answer: ReportAnswer, public_key: bytes, names: Sequence[str] = ()) -> ReportAnswer:
        """Return the controllers' response to a host, with that host's certificates added if this host can sign them.

        Raises:
            ValueError: the public key is invalid, or the host's address is not allowed in a certificate.
        """
        row = answer.assignment.row
        if not exists(self._authority_key):
            return answer
        try:
            certificates = self._sign(row, self._label(), public_key, names)
        except CommandRefused as error:
            raise ValueError(str(error)) from None
        key = self._authority_key.read_text() if _runs_controller(row) else ""
        return replace(answer, certificates=certificates, authority_key=key)

    def accept(self, answer: ReportAnswer) -> None:
        """Store the certificates that another host has signed, and the CA key if it was sent."""
        if answer.authority_key:
            write_durably(self._authority_key, answer.authority_key.encode())
        self._store(answer.certificates)

    def sign_own(self, row: HostRow) -> None:
        """Renew this host's expiring certificates locally, if it has the CA key."""
        with self._logging_failure():
            if exists(self._authority_key) and self.has(HOST) and self._are_due(row):
                self._store(self._sign(row, self._label(), self.public_key(), self._names))

    async def renew(self, supervisor: Supervisor) -> None:
        """Obtain the certificates that are missing or due. After a failure, the next call tries again."""
        row, now = supervisor.record.row, self._now()
        if self._checked and self._checked[0] == row and abs(now - self._checked[1]).total_seconds() < self._checked[2]:
            return
        with self._logging_failure():
            if not _runs_controller(row):
                self._authority_key.unlink(missing_ok=True)
            for server in row.servers:
                if server.stage == "deletes":
                    self.files(server.name)[1].unlink(missing_ok=True)
            self.sign_own(row)
            for gateway in supervisor.gateways:
                if self._are_due(row):
                    with suppress(KVError):
                        answer = await supervisor.enroll(gateway, self.public_key(), self._names)
                        self.accept(answer)
                        self._checked = (row, now, RETRY_SECONDS) if answer.certificates else self._checked
            if not self._are_due(row):
                self._checked, self._problem = (row, now, CHECK_SECONDS), ""

    @contextmanager
    def _logging_failure(self) -> Iterator[None]:
        """Log and suppress errors, so that a full disk, damaged file or wrong clock does not stop the host.

        The existing certificates may still be valid.
        """
        try:
            yield
        except (OSError, ValueError, CommandRefused) as error:
            if self._problem != str(error):
                self._problem = str(error)
                text = "This host cannot renew its certificates in {path}, and keeps trying: {error}"
                self.log.warn(text, event="renewal_failed", path=str(self._path), error=self._problem)

    def _are_due(self, row: HostRow) -> bool:
        if _runs_controller(row) and not exists(self._authority_key):
            return True
        now = self._now()
        authority_ends = x509.load_pem_x509_certificates((self._path / "ca.pem").read_bytes())[0].not_valid_after_utc
        # No certificate outlives its CA, so renewing does not help shortly before the CA expires.
        due = min(now + datetime.timedelta(days=RENEWAL_DAYS), authority_ends)
        for name in identities_of(row, ""):
            try:
                certificate = x509.load_pem_x509_certificate((self._path / f"{name}.pem").read_bytes())
            except OSError, ValueError:
                return True
            # A certificate that was signed while the clock was ahead is not valid yet.
            if certificate.not_valid_after_utc < due or certificate.not_valid_before_utc > now:
                return True
            if owner_of(certificate) != row.id:  # an older version signed it without the host ID
                return True
            if name != ADMIN and not names_exactly(certificate, _hosts_for(name, row, self._names)):
                return True
        return False

    def _has_own_certificate(self) -> bool:
        """Return whether the directory contains a host certificate. The first version with hosts wrote no MARK_FILE."""
        for name in (HOST, ADMIN):
            with suppress(OSError, ValueError):
                identity = identity_of(x509.load_pem_x509_certificate(self.files(name)[1].read_bytes()))
                if identity is not None and identity.name.startswith(HOST_PREFIX):
                    return True
        return False

    def _label(self) -> str:
        identity = identity_of(x509.load_pem_x509_certificate((self._path / f"{HOST}.pem").read_bytes()))
        assert identity is not None, "this module has signed it"
        return identity.label

    def _sign(self, row: HostRow, label: str, public_key: bytes, names: Sequence[str] = ()) -> dict[str, str]:
        key = serialization.load_pem_public_key(public_key)
        if not isinstance(key, ec.EllipticCurvePublicKey):
            raise ValueError("the key of a host is an elliptic-curve key")
        authority = Authority(self._path, label, VALID_DAYS, now=self._now)
        identities = identities_of(row, label).items()
        signed = {
            name: authority.sign(identity, _hosts_for(name, row, names), key, row.id) for name, identity in identities
        }
        return {name: certificate.public_bytes(_PEM).decode() for name, certificate in signed.items()}

    def _store(self, certificates: Mapping[str, str]) -> None:
        for name, pem in certificates.items():
            write_durably(self._path / f"{Path(name).name}.pem", pem.encode(), 0o644)
        if certificates:
            names = ", ".join(certificates)
            self.log.info("This host has new certificates: {names}", event="certificates_renewed", names=names)


def _hosts_for(name: str, row: HostRow, further: Sequence[str]) -> list[str]:
    """Return the host names that a certificate covers.

    ``localhost`` is for probes and browsers on the same machine. Only the host's own certificate gets the additional
    names, because only the host has listeners for clients.
    """
    return [row.address.host, "localhost", *(further if name == HOST else ())]


def _runs_controller(row: HostRow) -> bool:
    return any(server.gid == CONTROLLERS for server in row.needed_servers)


@implementer(IHandshakeListener)
class _ChainReader(Protocol):
    """Reads the certificate chain that a server presents, and sends nothing."""

    def __init__(self) -> None:
        self.chain: Deferred[list[x509.Certificate]] = Deferred(lambda _: self._abort())

    def handshakeCompleted(self) -> None:
        transport: Any = self.transport
        shown = transport.getHandle().get_peer_cert_chain() or []
        transport.loseConnection()
        self.chain.callback([certificate.to_cryptography() for certificate in shown])

    def connectionLost(self, reason: Failure | None = None) -> None:
        if not self.chain.called:
            self.chain.errback(reason)

    def _abort(self) -> None:
        transport: Any = self.transport
        transport.abortConnection()


async def fetch_authority(reactor: Any, gateway: str, fingerprint: bytes) -> bytes:
    """Return the CA certificate with this fingerprint from the chain that a host presents.

    This connection is not verified, and carries nothing else. The next one is verified against the CA.

    Raises:
        Unavailable: the host does not answer.
        StartRefused: the host has a different CA.
    """
    reader = _ChainReader()
    resolver = shared_resolver(reactor)
    plain = client_endpoint(reactor, "tcp" + gateway.removeprefix("tls"), resolver=resolver)
    endpoint = wrapClientTLS(ssl.CertificateOptions(), plain)
    factory = Factory.forProtocol(lambda: reader)
    factory.noisy = False
    try:
        await endpoint.connect(factory).addTimeout(CONNECT_SECONDS, reactor)
        chain = await reader.chain.addTimeout(CONNECT_SECONDS, reactor)
    except Exception as error:
        raise Unavailable(f"the host at {gateway} does not answer: {error}") from None
    finally:
        if resolver is not None:
            resolver.close()
    for certificate in chain:
        if certificate.fingerprint(hashes.SHA256()) == fingerprint:
            return certificate.public_bytes(_PEM)
    raise StartRefused(
        f"the host at {gateway} belongs to another cluster than the token, so its secret was not sent: make a new "
        "token with twisted-kv host token"
    )
