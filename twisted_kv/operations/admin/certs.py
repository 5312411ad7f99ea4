"""``twisted-kv certs``: creates, renews and replaces the certificate authority and certificates of a cluster.

One directory contains ``ca.pem``, ``ca.key``, and a ``.pem`` and a ``.key`` file for each server and user. Keys are
ECDSA P-256. Needs the extra ``tls``.
"""

import datetime
import ipaddress
import os
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.atomic_file import replacing, sync_file
from twisted_kv.state_machine.users import NAME_PATTERN
from twisted_kv.storage.path_checks import exists
from twisted_kv.transport.tls import HOST_ATTRIBUTE, HOST_PREFIX, SERVERS, Identity, identity_of, is_issued_by
from twisted_kv.transport.tls_host_names import is_checkable, is_short_wildcard

AUTHORITY: Final = "ca"
AUTHORITY_DAYS: Final = 3652
"""Validity of a new authority, unless its first certificates are valid for longer."""
HOSTS: Final = ("localhost", "127.0.0.1", "::1")
RENEWAL_PERIOD: Final = datetime.timedelta(days=30)
"""Certificates that expire within this time should be renewed."""
_CLOCK_SKEW: Final = datetime.timedelta(hours=1)
_HOST_PATTERN: Final = re.compile(
    r"(\*\.)?([a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?\.)*[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?", re.I
)


def utc_now() -> datetime.datetime:
    """Return the current time."""
    return datetime.datetime.now(datetime.UTC)


def parse_identities(texts: Sequence[str], label: str) -> list[Identity]:
    """Return the identities for ``controller/1``, ``group/100/2``, ``node/1``, ``admin/NAME``, ``client/NAME``.

    Raises:
        CommandRefused: a text has another form, or the label is not a valid name of a cluster.
    """
    if NAME_PATTERN.fullmatch(label) is None:
        raise CommandRefused(f"{label!r} is not a valid name of a cluster: use at most 64 letters, digits and . _ @ -")
    return [_parse_identity(text, label) for text in texts]


def check(directory: Path, identities: Iterable[Identity], hosts: Sequence[str], renew: bool = True) -> None:
    """Check the arguments before anything is written.

    Raises:
        CommandRefused: a host is neither a name nor an address, a wildcard is too short, or a file that would be
            replaced belongs to another cluster or program.
    """
    for host in hosts:
        _parse_host(host)
    for identity in identities:
        path = _path(directory, identity)
        existing = _load_certificate(path)
        named = None if existing is None else identity_of(existing)
        if existing is not None and named != identity:
            owner = named or existing.subject.rfc4514_string()
            raise CommandRefused(f"{path} already exists, for {owner}: use another --out; nothing was created")
        if not (renew or exists(path)) and exists(key := path.with_suffix(".key")):
            raise CommandRefused(f"{key} exists without a certificate: move it away; nothing was created")
        if identity.kind in SERVERS:
            _check_wildcards(hosts, existing)


class Authority:
    """The certificate authority in a directory; created if there is none.

    Attributes:
        written_files: files written so far.

    Args:
        directory: the authority's directory, which is created with mode 0700 if necessary.
        days: the number of days for which new certificates are valid.
        replace: whether to create a new authority. Older authorities that are still valid remain trusted, and are
            listed after the new one in ``ca.pem``.
        now: returns the time in UTC.
    Raises:
        CommandRefused: the files cannot be read or written, or are not a valid authority.
    """

    def __init__(
        self,
        directory: Path,
        label: str,
        days: int,
        replace: bool = False,
        now: Callable[[], datetime.datetime] = utc_now,
    ) -> None:
        self._directory = directory
        self._days = days
        self._now = now
        self._issuer: x509.Certificate | None = None
        self._is_shortened = False
        self.written_files: list[Path] = []
        key_file, file = (directory / f"{AUTHORITY}.{suffix}" for suffix in ("key", "pem"))
        advice = "create a new one with --new-authority"
        if exists(file) and not (replace or exists(key_file)):
            raise CommandRefused(
                f"{key_file}, the key of the authority, is not here: run this where it is kept, or {advice}"
            )
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            if replace or not exists(key_file):
                self._create(label, self._load_authorities() if replace and exists(file) else [])
            key = serialization.load_pem_private_key(key_file.read_bytes(), None)
            issuer = self._load_authorities()[0]
        except OSError as error:
            raise CommandRefused(f"{error.filename}: {error.strerror}") from None
        except ValueError, TypeError:
            raise CommandRefused(
                f"{directory / AUTHORITY}.pem or .key is not a valid authority: restore both files, or use "
                "another --out"
            ) from None
        if key.public_key() != issuer.public_key():
            raise CommandRefused(f"{key_file} is not the key of the authority in {file}: {advice}")
        if issuer.not_valid_after_utc <= now():
            raise CommandRefused(f"the authority {file} ended on {_end_date(issuer)}: {advice}")
        self._key: Any = key  # ECDSA, unless another program created the authority
        self._issuer = issuer

    def warning(self) -> str:
        """Return a warning if the authority expires soon or limits the validity of new certificates, or else ""."""
        assert self._issuer is not None
        ends, advice = _end_date(self._issuer), "create a new one with --new-authority"
        if self._is_shortened:
            return f"the authority ends on {ends}, and the new certificates with it, sooner than --days says: {advice}"
        ends_soon = self._issuer.not_valid_after_utc - self._now() <= RENEWAL_PERIOD
        return f"the authority ends on {ends}, and all its certificates with it: {advice}" if ends_soon else ""

    def issue(self, identity: Identity, hosts: Iterable[str], renew: bool = False) -> bool:
        """Write a certificate and its key.

        Args:
            hosts: the server's host names and addresses. They are ignored for an administrator or client.
            renew: whether to replace an existing certificate. The new certificate also covers the old one's hosts.
        Returns:
            False if there is a certificate and ``renew`` is not set: nothing was written.
        Raises:
            CommandRefused: a host is neither a name nor an address.
        """
        path = _path(self._directory, identity)
        if exists(path) and not renew:
            return False
        key = ec.generate_private_key(ec.SECP256R1())
        former = [str(name.value) for name in _hosts_of(_load_certificate(path))]
        self._write(_file_name(identity), [self.sign(identity, [*hosts, *former], key.public_key())], key)
        return True

    def sign(
        self, identity: Identity, hosts: Iterable[str], key: ec.EllipticCurvePublicKey, host_id: str = ""
    ) -> x509.Certificate:
        """Sign and return a certificate for a public key, without writing any file.

        ``hosts`` works as for ``issue``. If ``host_id`` is given, the certificate names that kv-host as its owner.
        """
        assert self._issuer is not None
        serves = identity.kind in SERVERS
        uses = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if serves else [])]
        names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(str(identity))]
        if serves:
            names += dict.fromkeys(map(_parse_host, hosts))
        builder = (
            self._builder(f"{identity.kind}/{identity.name}", key, host_id)
            .issuer_name(self._issuer.subject)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_identifier_of(self._issuer), critical=False)
        )
        has_own_hash = isinstance(self._key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
        return builder.sign(self._key, None if has_own_hash else hashes.SHA256())

    def check_certificate(self, identity: Identity, hosts: Iterable[str] = ()) -> tuple[bool, str]:
        """Check an existing certificate.

        Return whether it is unusable, and the reason to renew it, which is "" if it needs no renewal.
        """
        existing = _load_certificate(_path(self._directory, identity))
        if existing is None:
            return True, "cannot be read"
        left = existing.not_valid_after_utc - self._now()
        if left <= datetime.timedelta(0):
            return True, f"ended on {_end_date(existing)}"
        if existing.not_valid_before_utc > self._now():
            return True, f"is not valid before {existing.not_valid_before_utc:%Y-%m-%d}"
        if not any(is_issued_by(existing, authority) for authority in self._load_authorities()):
            return True, f"was issued by an authority that is not in {self._directory / AUTHORITY}.pem"
        present = _hosts_of(existing)  # none in the certificate of a user
        if missing := [host for host in hosts if present and _parse_host(host) not in present]:
            return True, f"is not valid for {', '.join(missing)}"
        if left <= RENEWAL_PERIOD:
            return False, f"ends on {_end_date(existing)}"
        return False, "" if is_issued_by(
            existing, self._load_authorities()[0]
        ) else "was issued by the previous authority"

    def drop_old(self) -> None:
        """Remove all authorities but the current one from ``ca.pem``.

        Raises:
            CommandRefused: an old authority has issued a certificate in the directory that is still valid.
        """
        current, *old = self._load_authorities()
        used = [path for path in sorted(self._directory.glob("*.pem")) if self._is_valid_by(path, old)]
        if used:
            raise CommandRefused(
                f"issued by the old authority: {', '.join(map(str, used))}: renew each with --renew first, or delete it"
            )
        if old:
            self._write_files([(f"{AUTHORITY}.pem", _pem([current]), 0o644)])

    def _is_valid_by(self, path: Path, authorities: Sequence[x509.Certificate]) -> bool:
        """Return whether a file other than ``ca.pem`` is an unexpired certificate from one of these authorities."""
        try:
            certificate = x509.load_pem_x509_certificate(path.read_bytes())
        except OSError, ValueError:
            return False
        if path.stem == AUTHORITY or certificate.not_valid_after_utc <= self._now():
            return False
        return any(is_issued_by(certificate, each) for each in authorities)

    def _create(self, label: str, before: Iterable[x509.Certificate]) -> None:
        key = ec.generate_private_key(ec.SECP256R1())
        usage = x509.KeyUsage(
            digital_signature=True,
            key_cert_sign=True,
            crl_sign=True,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            encipher_only=False,
            decipher_only=False,
        )
        builder = self._builder(f"twisted-kv authority of {label}", key.public_key())
        certificate = (
            builder.issuer_name(_name(f"twisted-kv authority of {label}"))
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(usage, critical=True)
            .sign(key, hashes.SHA256())
        )
        valid = [each for each in before if each.not_valid_after_utc > self._now()]
        self._write(AUTHORITY, [certificate, *valid], key)

    def _builder(self, name: str, key: ec.EllipticCurvePublicKey, host_id: str = "") -> x509.CertificateBuilder:
        now = self._now()
        ends = now + datetime.timedelta(days=self._days)
        begins = now - _CLOCK_SKEW
        if self._issuer is None:
            # Unlike a certificate, an authority that was made while the clock was ahead cannot simply be replaced.
            begins = now - datetime.timedelta(days=AUTHORITY_DAYS)
            ends = max(ends, now + datetime.timedelta(days=AUTHORITY_DAYS))
        elif ends > self._issuer.not_valid_after_utc:
            ends = self._issuer.not_valid_after_utc
            # The first certificates may be created a moment after their authority, with the same validity.
            self._is_shortened = self._is_shortened or now + datetime.timedelta(days=self._days) > ends + _CLOCK_SKEW
        return (
            x509.CertificateBuilder()
            .subject_name(_name(name, host_id))
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(begins)
            .not_valid_after(ends)
            # RFC 5280 §4.2.1; Python's ssl module refuses certificates without it.
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        )

    def _load_authorities(self) -> list[x509.Certificate]:
        """Return the authorities in ``ca.pem``, the current one first."""
        return x509.load_pem_x509_certificates((self._directory / f"{AUTHORITY}.pem").read_bytes())

    def _write(self, name: str, certificates: Iterable[x509.Certificate], key: ec.EllipticCurvePrivateKey) -> None:
        # The key first: the next run would not replace a certificate whose key is missing.
        self._write_files([(f"{name}.key", private_pem(key), 0o600), (f"{name}.pem", _pem(certificates), 0o644)])

    def _write_files(self, files: Sequence[tuple[str, bytes, int]]) -> None:
        """Write files, each given as (name, contents, mode).

        A file that is replaced keeps its owner and group, and its mode is not made more permissive. If any file cannot
        be written, none is replaced.
        """
        with ExitStack() as stack:
            for name, contents, mode in reversed(files):  # the stack replaces the last one first
                path = self._directory / name
                file = stack.enter_context(replacing(path, mode))
                file.write(contents)
                with suppress(FileNotFoundError, PermissionError):
                    old = path.stat()
                    os.fchown(file.fileno(), old.st_uid, old.st_gid)
                    # A server may read a key owned by root through its group (``credentials.is_private``).
                    os.fchmod(file.fileno(), old.st_mode & (mode if old.st_uid else mode | 0o040))
                sync_file(file)
        self.written_files += [self._directory / name for name, _, _ in files]


def private_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a private key as PEM, without a password."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def names_exactly(certificate: x509.Certificate, hosts: Iterable[str]) -> bool:
    """Return whether a certificate lists these names and addresses, and no others."""
    return {*map(_parse_host, hosts)} == {*_hosts_of(certificate)}


def _key_identifier_of(issuer: Any) -> x509.AuthorityKeyIdentifier:
    """Return the authority key identifier for certificates that ``issuer`` signs.

    The issuer's own subject key identifier is used if it has one. OpenSSL requires the two to match, and programs
    compute the identifier in different ways.
    """
    with suppress(x509.ExtensionNotFound):
        own = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)
    return x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.public_key())


def _path(directory: Path, identity: Identity) -> Path:
    return directory / f"{_file_name(identity)}.pem"


def _load_certificate(path: Path) -> x509.Certificate | None:
    with suppress(OSError, ValueError):
        return x509.load_pem_x509_certificate(path.read_bytes())
    return None


def _pem(certificates: Iterable[x509.Certificate]) -> bytes:
    return b"".join(certificate.public_bytes(serialization.Encoding.PEM) for certificate in certificates)


def _end_date(certificate: x509.Certificate) -> str:
    return f"{certificate.not_valid_after_utc:%Y-%m-%d}"


def _hosts_of(certificate: x509.Certificate | None) -> list[x509.GeneralName]:
    """Return the names and addresses that a certificate is valid for."""
    if certificate is None:
        return []
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    hosts = [name for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]
    return [host for host in hosts if isinstance(host, x509.IPAddress) or is_checkable(host.value)]


def _file_name(identity: Identity) -> str:
    return f"{identity.kind}-{identity.name.replace('/', '-')}"


def _parse_identity(text: str, label: str) -> Identity:
    kind, _, name = text.partition("/")
    numbers = name.split("/")
    good = {
        "controller": len(numbers) == 1 and _all_numbers(numbers),
        "group": len(numbers) == 2 and _all_numbers(numbers),
        "node": name == "1",
        "admin": NAME_PATTERN.fullmatch(name) is not None,
        "client": NAME_PATTERN.fullmatch(name) is not None,
    }
    if not good.get(kind):
        raise CommandRefused(
            f"{text!r} is not controller/NODE, group/GID/NODE, node/1, admin/NAME or client/NAME; nothing was created"
        )
    return Identity(label, kind, name)


def _all_numbers(texts: Sequence[str]) -> bool:
    return all(text.isascii() and text.isdigit() and str(int(text)) == text != "0" for text in texts)


def _parse_host(text: str) -> x509.GeneralName:
    """Parse a host as an IP address or a DNS name. An address may be in brackets, as in a URL.

    >>> _parse_host("[::1]"), _parse_host("kv1.example.org")
    (<IPAddress(value=::1)>, <DNSName(value='kv1.example.org')>)
    """
    bare = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    with suppress(ValueError):
        # A certificate cannot hold the scope of an IPv6 address, as in fe80::1%eth0.
        return x509.IPAddress(ipaddress.ip_address(ipaddress.ip_address(bare).packed))
    # A name that ends in a number is a mistyped address; one with a port or a scheme would never match a server.
    if _HOST_PATTERN.fullmatch(text) is None or text.rpartition(".")[2].isdecimal():
        raise CommandRefused(f"{text!r} is not a host: use a DNS name or an IP address")
    return x509.DNSName(text)


def _check_wildcards(hosts: Iterable[str], existing: x509.Certificate | None) -> None:
    """Reject a name such as ``*.lan``, unless the existing certificate has it.

    Clients before version 0.5 accept a certificate with such a name for every host.
    """
    for host in filter(is_short_wildcard, hosts):
        if x509.DNSName(host) not in _hosts_of(existing):
            raise CommandRefused(f"{host!r} is not a host: a wildcard needs two labels after it, as in *.example.org")


def _name(text: str, host_id: str = "") -> x509.Name:
    host = [x509.NameAttribute(HOST_ATTRIBUTE, HOST_PREFIX + host_id)] if host_id else []
    return x509.Name([*host, x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])
