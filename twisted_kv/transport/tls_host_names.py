"""Checks that a server's certificate names the host that the client connects to.

This replaces Twisted's check, which accepts a certificate for any host if service-identity cannot parse one of its
names, such as ``*.lan`` or a ``urn:uuid:`` URI. Here, ``*.lan`` matches like any other wildcard, the other unparsable
names match no host, and any error rejects the server.

This module needs the ``tls`` extra.
"""

import re
from contextlib import suppress
from functools import partial
from typing import Any, Final

from cryptography import x509
from OpenSSL.crypto import X509
from OpenSSL.SSL import VERIFY_FAIL_IF_NO_PEER_CERT, VERIFY_PEER, Connection, X509VerificationCodes
from service_identity.exceptions import CertificateError, VerificationError
from service_identity.hazmat import DNS_ID, DNSPattern, IPAddress_ID, IPAddressPattern, verify_service_identity
from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IProtocolFactory, IStreamClientEndpoint
from twisted.python.failure import Failure
from zope.interface import implementer

_SHORT_WILDCARD: Final = re.compile(r"\*\.(?![0-9]+$)[A-Za-z0-9_-]+")


def is_short_wildcard(name: str) -> bool:
    """Return whether a DNS name is a wildcard with only one label after it.

    >>> [is_short_wildcard(name) for name in ("*.lan", "*.kv.lan", "*", "*.", "*.*", "kv*.lan", "*.1")]
    [True, False, False, False, False, False, False]
    """
    return _SHORT_WILDCARD.fullmatch(name) is not None


def is_checkable(name: str) -> bool:
    """Return whether a DNS name in a certificate can match a host.

    >>> is_checkable("lan"), is_checkable("*.kv.lan"), is_checkable("*.lan"), is_checkable("10.0.0.1")
    (True, True, True, False)
    """
    try:
        _parse_name(name)
    except CertificateError:
        return False
    return True


def _parse_name(name: str) -> DNSPattern:
    return DNSPattern(name.lower().encode()) if is_short_wildcard(name) else DNSPattern.from_bytes(name.encode())


@implementer(IStreamClientEndpoint)
class HostCheckingEndpoint:
    """Wraps a TLS client endpoint, and fails the handshake unless the certificate is valid for ``host``."""

    def __init__(self, endpoint: IStreamClientEndpoint, host: str) -> None:
        self._endpoint = endpoint
        self._host = host

    def connect(self, factory: IProtocolFactory) -> Deferred[Any]:
        connecting: Deferred[Any] = self._endpoint.connect(factory)
        return connecting.addCallback(self._replace_check)

    def _replace_check(self, protocol: Any) -> Any:
        # The TLS layer of an ``ssl:`` endpoint is the protocol of its transport.
        tls = protocol.transport if hasattr(protocol.transport, "failVerification") else protocol.transport.protocol
        connection: Connection = tls.getHandle()
        assert connection.get_peer_cert_chain() is None, "nothing is received before an endpoint has connected"
        connection.set_verify(VERIFY_PEER | VERIFY_FAIL_IF_NO_PEER_CERT, partial(self._verify, [tls]))
        return protocol

    def _verify(self, pending: list[Any], _: Connection, certificate: X509, code: int, depth: int, ok: int) -> bool:
        """Verify one certificate. OpenSSL calls this for each one in the chain, ending with the server's own."""
        # OpenSSL's own errors take precedence, except for a client's certificate, which names no hosts.
        if depth or not (ok or code == X509VerificationCodes.ERR_INVALID_PURPOSE):
            return bool(ok)
        tls = pending.pop() if pending else None  # a reference cycle would delay freeing the connection
        with suppress(Exception):
            _verify_host(certificate.to_cryptography(), self._host)
            return bool(ok)
        if tls is not None:
            tls.failVerification(Failure(VerificationError(errors=[])))
        return False


def _verify_host(certificate: x509.Certificate, host: str) -> None:
    """Raise an exception unless one of the certificate's names matches the host."""
    names, addresses = _hosts_of(certificate)
    if not (isIPAddress(host) or isIPv6Address(host)):
        patterns = [_parse_name(name) for name in names if is_checkable(name)]
        verify_service_identity(patterns, [DNS_ID(host)], [])
    elif host not in names:  # an address that is written as a name matches only itself
        verify_service_identity([*map(IPAddressPattern, addresses)], [IPAddress_ID(host)], [])


def _hosts_of(certificate: x509.Certificate) -> tuple[list[str], list[Any]]:
    """Return the DNS names and the IP addresses. The common name is used only if there are no alternative names."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return [str(each.value) for each in certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)], []
    return names.get_values_for_type(x509.DNSName), names.get_values_for_type(x509.IPAddress)
