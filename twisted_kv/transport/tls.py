"""TLS for both ends of a connection, and the identity that a certificate names.

TLS 1.2 or newer is required. A server's certificate must be issued by a trusted CA, and must name the host that was
dialed. A client may present no certificate and log in instead (listeners/access/control), but any certificate that it
presents must be issued by a trusted CA. Each connection uses the current files, so certificates can be renewed without
a restart. The certificates of a removed host are rejected in both directions (operations/hosts/certificates).

This module needs pyOpenSSL and service-identity, from the ``tls`` extra.
"""

from collections.abc import Callable, Collection
from functools import lru_cache
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit
from weakref import WeakKeyDictionary

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding
from OpenSSL.crypto import X509
from OpenSSL.SSL import TLS1_3_VERSION, VERIFY_CLIENT_ONCE, VERIFY_PEER, Connection, Context
from twisted.internet import ssl, tcp
from twisted.internet.abstract import isIPAddress
from twisted.internet.defer import Deferred, fail
from twisted.internet.endpoints import HostnameEndpoint, TCP4ClientEndpoint, wrapClientTLS, wrapServerTLS
from twisted.internet.interfaces import (
    IOpenSSLServerConnectionCreator,
    IProtocolFactory,
    IStreamClientEndpoint,
    IStreamServerEndpoint,
)
from twisted.protocols.tls import BufferingTLSTransport
from twisted.python.failure import Failure
from zope.interface import implementedBy, implementer
from zope.interface.declarations import Provides

from twisted_kv.errors import NotAuthorized
from twisted_kv.transport import tls_errors
from twisted_kv.transport.tls_host_names import HostCheckingEndpoint

SCHEME: Final = "twisted-kv"
SERVERS: Final = frozenset({"controller", "group", "node"})
"""The identity kinds that belong to servers."""
HOST_PREFIX: Final = "host-"
"""A kv-host has the kind "node", which clients accept as a server, and a name that begins with this."""
HOST_ATTRIBUTE: Final = x509.NameOID.ORGANIZATIONAL_UNIT_NAME
"""The subject attribute that holds the kv-host's name in the certificates of a kv-host and its servers."""
REVOKED: Final = "the certificate is revoked, because its host was removed from the cluster ({})"
CACHED_HOSTS_MAX: Final = 64
"""All outgoing connections to a host share one OpenSSL context. Each still has a full handshake."""


_DECLARATIONS: Final = [
    Provides(BufferingTLSTransport, provided)
    for transport in (tcp.Client, tcp.Server)
    for provided in (*implementedBy(transport), implementedBy(transport))
]
"""Twisted declares these for each TLS connection. They are slow to compute, and cached only while they are in use."""


class Files(NamedTuple):
    """A process's certificates and key, as PEM.

    Attributes:
        authority: the certificates of one or more trusted CAs.
        certificate: our own certificate followed by any intermediate ones, or empty if there is none.
        key: our certificate's private key.
    """

    authority: bytes
    certificate: bytes
    key: bytes


class Identity(NamedTuple):
    """The identity that a certificate names: ``twisted-kv://LABEL/KIND/NAME``.

    Attributes:
        label: the cluster's name.
        kind: "controller", "group", "node", "admin" or "client".
        name: the node number for a controller or kv-node, host-ID for a kv-host, GID/NODE for a group's server, or the
            name of a person or program.
    """

    label: str
    kind: str
    name: str

    @property
    def is_host(self) -> bool:
        """Whether this is a kv-host's identity."""
        return self.kind == "node" and self.name.startswith(HOST_PREFIX)

    def __str__(self) -> str:
        return f"{SCHEME}://{self.label}/{self.kind}/{self.name}"


def identity_from(uri: str) -> Identity | None:
    """Return the identity in a URI, or None if it has another form.

    >>> identity_from("twisted-kv://prod/group/100/2")
    Identity(label='prod', kind='group', name='100/2')
    >>> identity_from("spiffe://prod/bob") is None, identity_from("twisted-kv://[/admin/bob") is None
    (True, True)
    """
    try:
        parts = urlsplit(uri)
    except ValueError:  # brackets that hold no address
        return None
    kind, slash, name = parts.path.removeprefix("/").partition("/")
    if parts.scheme != SCHEME or not (parts.netloc and kind and slash and name) or parts.query or parts.fragment:
        return None
    return Identity(parts.netloc, kind, name)


def identity_of(certificate: x509.Certificate) -> Identity | None:
    """Return the identity that the certificate names, or None unless it names exactly one."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return None
    found = [identity_from(uri) for uri in names.get_values_for_type(x509.UniformResourceIdentifier)]
    known = [identity for identity in found if identity is not None]
    return known[0] if len(known) == 1 else None


def owner_of(certificate: x509.Certificate) -> str:
    """Return the name under which a certificate can be revoked, which is normally the ID of its host.

    Certificates signed before version 0.2.0 may not name a host. For such a server certificate, return KIND/NAME.
    """
    if named := certificate.subject.get_attributes_for_oid(HOST_ATTRIBUTE):
        return str(named[0].value).removeprefix(HOST_PREFIX)
    if (identity := identity_of(certificate)) is None:
        return ""
    is_of_host = identity.name.startswith(HOST_PREFIX)
    return identity.name.removeprefix(HOST_PREFIX) if is_of_host else f"{identity.kind}/{identity.name}"


def is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Return whether the issuer's key signed the certificate."""
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def binding_of(transport: Any) -> bytes | None:
    """Return the 32-byte "tls-exporter" channel binding (RFC 9266), or None before TLS 1.3, where it is not safe.

    Both ends of a connection compute the same value. A proxy that terminates TLS has a different value on each of its
    connections.
    """
    connection: Connection = transport.getHandle()
    if connection.get_protocol_version() < TLS1_3_VERSION:
        return None
    bound: bytes = connection.export_keying_material(b"EXPORTER-Channel-Binding", 32, b"")
    return bound


class TlsContext:
    """Creates TLS endpoints from a process's certificates.

    Args:
        read: returns the current Files. It must be cheap, and return the same object while the files are unchanged.
        label: the label of the cluster whose servers are accepted. If it is None, our own certificate's label is used,
            and without a certificate any label is accepted.
        trouble: returns the reason why the newest files cannot be used, or "" if they can. While they cannot, the
            previous files stay in use.
    Raises:
        ValueError: a method needs a file that is not usable. The message is a single line.
    """

    def __init__(
        self, read: Callable[[], Files], label: str | None = None, trouble: Callable[[], str] = lambda: ""
    ) -> None:
        self._read = read
        self._label = label
        self._trouble = trouble
        self._files: Files | None = None
        self._context: Context | None = None
        self._client_options = lru_cache(CACHED_HOSTS_MAX)(_client_options)
        self._revoked: frozenset[str] = frozenset()
        # The peer's identity and owner for each transport whose certificate was checked.
        self._peers: WeakKeyDictionary[Any, tuple[Identity | None, str]] = WeakKeyDictionary()

    def identity(self) -> Identity | None:
        """Return the identity in our own certificate, or None if it names none or there is no certificate."""
        files = self._read()
        return _identity_in(files.certificate) if files.certificate else None

    def authorities(self) -> str:
        """Return the trusted CAs' certificates as PEM, without any other text from their file."""
        return "".join([each.public_bytes(Encoding.PEM).decode() for each in _authorities(self._read())])

    def ends_at(self) -> float:
        """Return the Unix time at which new connections will start to fail.

        This is the earliest expiry of our certificate, the intermediate ones and the CA that issued them. Without a
        certificate, it is when the last trusted CA expires.
        """
        files = self._read()
        if files.certificate:
            return _first_to_end(files).not_valid_after_utc.timestamp()
        return max(each.not_valid_after_utc.timestamp() for each in _authorities(files))

    @property
    def file_problem(self) -> str:
        """Why the newest files are not used, or "" if they are."""
        self._read()
        return self._trouble()

    def check(self) -> None:
        """Raise ValueError unless all files are usable."""
        files = self._read()
        if files.certificate:
            self.identity()
            _context_of(files)
        else:
            _trusted(files)

    def server_endpoint(self, endpoint: IStreamServerEndpoint) -> IStreamServerEndpoint:
        """Return the endpoint wrapped in TLS."""
        wrapped: IStreamServerEndpoint = wrapServerTLS(_Incoming(self._newest), endpoint)
        return wrapped

    def client_endpoint(self, reactor: Any, host: str, port: int, **options: Any) -> IStreamClientEndpoint:
        """Return an endpoint that connects to a server over TLS. The options are passed to HostnameEndpoint."""
        # HostnameEndpoint spends much CPU time on choosing among the addresses of a name.
        kind = TCP4ClientEndpoint if isIPAddress(host) and not options else HostnameEndpoint
        return _Outgoing(self._read, self._client_options, host, kind(reactor, host, port, **options), reactor)

    def problem_with(self, transport: Any) -> str:
        """Return why the dialed server does not belong to our cluster, or "" if it does.

        A valid certificate for the host is not enough, because the CA may serve other clusters, even on the same host.
        If we have neither a certificate nor a label, servers of any cluster are accepted.
        """
        (shown, owner), own = self._peer_of(transport), self.identity()
        if shown is None or shown.kind not in SERVERS:
            return f"TLS: the certificate names {shown or 'nobody'}, which is not a server"
        if self._label not in (None, shown.label):
            return f"TLS: the certificate names {shown}, which does not belong to the cluster {self._label}"
        if own is not None and own.label != shown.label:
            return f"TLS: the certificate names {shown}, which belongs to another cluster than {own}"
        return f"TLS: {REVOKED.format(owner)}" if owner in self._revoked else ""

    def client_of(self, transport: Any) -> Identity | None:
        """Return the identity of a connection's client, or None if it presented no certificate.

        Raises:
            NotAuthorized: the certificate is valid, but for another cluster, or revoked.
        """
        if transport not in self._peers and transport.getPeerCertificate() is None:
            return None
        (shown, owner), own = self._peer_of(transport), self.identity()
        if shown is None or own is None or shown.label != own.label:
            raise NotAuthorized(
                f"the certificate names {shown or 'nobody'}, which this server ({own}) does not accept: "
                "use a certificate that twisted-kv certs has made for this cluster"
            )
        if owner in self._revoked:
            raise NotAuthorized(REVOKED.format(owner))
        return shown

    def revoke(self, owners: Collection[str]) -> None:
        """Reject the certificates of these owners (``owner_of``) from now on, and close their open connections."""
        added, self._revoked = frozenset(owners) - self._revoked, frozenset(owners)
        for transport, (_, owner) in [*self._peers.items()] if added else ():
            if owner in added and transport.getHandle() is not None:  # otherwise it is closed already
                transport.abortConnection()

    def _peer_of(self, transport: Any) -> tuple[Identity | None, str]:
        if transport not in self._peers:
            if (shown := transport.getPeerCertificate()) is None:
                return None, ""
            certificate = shown.to_cryptography()
            self._peers[transport] = identity_of(certificate), owner_of(certificate)
        return self._peers[transport]

    def _newest(self) -> tuple[Files, Context]:
        """Return the current files, and the context for incoming connections that was built from them."""
        files = self._read()
        if self._context is None or files is not self._files:
            self._context = _context_of(files)
            self._files = files
        return files, self._context


@implementer(IOpenSSLServerConnectionCreator)
class _Incoming:
    """Uses the newest files for each incoming connection."""

    def __init__(self, newest: Callable[[], tuple[Files, Context]]) -> None:
        self._newest = newest

    def serverConnectionForTLS(self, protocol: Any) -> Connection:
        files, context = self._newest()
        connection = Connection(context, None)

        def explained(reason: Failure) -> Failure:
            refused = connection.get_app_data()
            return tls_errors.of_client(reason, refused, _authorities(files), _first_to_end(files))

        tls_errors.explain(protocol.wrappedProtocol, explained)
        return connection


@implementer(IStreamClientEndpoint)
class _Outgoing:
    """Uses the newest files for each outgoing connection."""

    def __init__(
        self,
        read: Callable[[], Files],
        options_for: Callable[[Files, str], Any],
        host: str,
        endpoint: IStreamClientEndpoint,
        clock: Any,
    ) -> None:
        self._options_for = options_for
        self._read = read
        self._host = host
        self._endpoint = endpoint
        self._clock = clock

    def connect(self, factory: IProtocolFactory) -> Deferred[Any]:
        try:
            files = self._read()
            options = self._options_for(files, self._host)
        except ValueError as error:
            return fail(error)
        endpoint = HostCheckingEndpoint(wrapClientTLS(options, self._endpoint, clock=self._clock), self._host)
        return endpoint.connect(factory).addCallback(self._explaining, files)

    def _explaining(self, protocol: Any, files: Files) -> Any:
        def explained(reason: Failure) -> Failure:
            own = _first_to_end(files) if files.certificate else None
            connection = protocol.transport.getHandle()
            return tls_errors.of_server(reason, connection, self._host, _authorities(files), own)

        tls_errors.explain(protocol, explained)
        return protocol


@lru_cache(maxsize=8)
def _identity_in(pem: bytes) -> Identity | None:
    return identity_of(x509.load_pem_x509_certificate(pem))


def _client_options(files: Files, host: str) -> Any:
    own = _own(files) if files.certificate else None
    return ssl.optionsForClientTLS(
        host,
        trustRoot=_trusted(files),
        clientCertificate=own,
        # Twisted takes only the first certificate from clientCertificate.
        extraCertificateOptions={"extraCertChain": _intermediate(files)} if own else None,
    )


def _context_of(files: Files) -> Context:
    """Return a server's context, which accepts clients without a certificate, but not with an untrusted one."""
    own = _own(files)
    try:
        options = ssl.CertificateOptions(
            privateKey=own.privateKey.original,
            certificate=own.original,
            extraCertChain=_intermediate(files),
            trustRoot=_trusted(files),
        )
        context = options.getContext()
    except Exception as error:  # OpenSSL raises various exceptions, mostly without a message
        raise ValueError(f"the certificate and its key do not fit: {error}") from None
    context.set_verify(VERIFY_PEER | VERIFY_CLIENT_ONCE, _note_refusal)
    return context


def _note_refusal(connection: Connection, certificate: X509, code: int, depth: int, accepted: int) -> bool:
    """Record what is wrong with a client's certificate, to explain it when the connection ends."""
    if not accepted:
        connection.set_app_data((code, certificate))
    return bool(accepted)


def _own(files: Files) -> ssl.PrivateCertificate:
    try:
        own: ssl.PrivateCertificate = ssl.PrivateCertificate.loadPEM(files.certificate + b"\n" + files.key)
    except Exception as error:
        raise ValueError(f"the certificate or its key cannot be read: {error}") from None
    return own


def _intermediate(files: Files) -> list[X509]:
    return [X509.from_cryptography(each) for each in x509.load_pem_x509_certificates(files.certificate)[1:]]


def _authorities(files: Files) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(files.authority)
    except ValueError as error:
        raise ValueError(f"the authority cannot be read: {error}") from None


@lru_cache(maxsize=8)
def _trusted(files: Files) -> Any:
    return ssl.trustRootFromCertificates(
        [ssl.Certificate(X509.from_cryptography(each)) for each in _authorities(files)]
    )


def _first_to_end(files: Files) -> x509.Certificate:
    """Return the certificate that expires first in the chain from our own up to the CA."""
    own, *between = x509.load_pem_x509_certificates(files.certificate)
    others, path = [*between, *_authorities(files)], [own]
    # If several certificates issued the same one, any of them suffices, so use the one that expires last.
    while issuers := [each for each in others if each not in path and is_issued_by(path[-1], each)]:
        path.append(max(issuers, key=lambda each: each.not_valid_after_utc))
    # Prefer the CA in a tie, because renewing a certificate whose lifetime was capped at the CA's would not help.
    return min(reversed(path), key=lambda each: each.not_valid_after_utc)
