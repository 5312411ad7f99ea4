"""Explains failed TLS handshakes, such as which certificate expired, who issued it, or which hosts it is for.

OpenSSL reports most of them as "certificate verify failed". Its text is kept at the start of each message.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from cryptography import x509
from cryptography.x509.oid import NameOID
from OpenSSL.crypto import X509, X509Store, X509StoreContext, X509StoreContextError
from OpenSSL.SSL import Connection, Error, X509VerificationCodes
from service_identity.exceptions import VerificationError
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure

from twisted_kv.transport.rate_limited_log import short_name

VERIFY_FAILED: Final = "certificate verify failed"
NO_TLS: Final = frozenset({"wrong version number", "packet length too long", "http request", "record layer failure"})
"""OpenSSL's error messages for a peer that does not speak TLS."""
HOSTS_MAX: Final = 4

_Codes = X509VerificationCodes
_NOT_TRUSTED: Final = frozenset(
    {
        _Codes.ERR_UNABLE_TO_GET_ISSUER_CERT,
        _Codes.ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY,
        _Codes.ERR_UNABLE_TO_VERIFY_LEAF_SIGNATURE,
        _Codes.ERR_CERT_SIGNATURE_FAILURE,
        _Codes.ERR_DEPTH_ZERO_SELF_SIGNED_CERT,
        _Codes.ERR_SELF_SIGNED_CERT_IN_CHAIN,
    }
)


class HandshakeFailed(Error):
    """A failed handshake and its cause. The arguments have the same form as in OpenSSL's own errors."""

    def __init__(self, text: str) -> None:
        super().__init__([("twisted-kv", "", text)])
        self.text = text

    def __str__(self) -> str:
        return self.text


def explain(protocol: Any, explained: Callable[[Failure], Failure]) -> None:
    """Pass the reason for a TLS failure through ``explained`` before the protocol receives it."""

    def connection_lost(reason: Failure = connectionDone) -> None:
        del protocol.connectionLost  # restores the class's method
        if reason.check(Error, VerificationError):
            # An unreadable certificate may raise anything. In that case, keep OpenSSL's own message.
            with suppress(Exception):
                reason = explained(reason)
        protocol.connectionLost(reason)

    protocol.connectionLost = connection_lost


def of_server(
    reason: Failure,
    connection: Connection,
    host: str,
    trusted: Sequence[x509.Certificate],
    own: x509.Certificate | None,
) -> Failure:
    """Return why we rejected a server that we dialed, or why it rejected us.

    Args:
        host: the host name that was dialed.
        trusted: the trusted CAs.
        own: the first certificate to expire in our own chain, or None if we present none.
    """
    chain = [each.to_cryptography() for each in connection.get_peer_cert_chain() or ()]
    if isinstance(reason.value, VerificationError):
        named = _hosts(chain[0]) if chain else []
        hosts = ", ".join(named[:HOSTS_MAX]) + (f" and {len(named) - HOSTS_MAX} more" if named[HOSTS_MAX:] else "")
        return _failure("its certificate is not for this host", f"it is for {hosts or 'clients'}, not for {host}")
    words = _words(reason)
    if words == VERIFY_FAILED and chain:
        return _failure(words, _refused_because(chain, trusted))
    return _common(reason, words, own)


def of_client(
    reason: Failure,
    refused: tuple[int, X509] | None,
    trusted: Sequence[x509.Certificate],
    own: x509.Certificate,
) -> Failure:
    """Return why we rejected a client, or why it rejected us.

    Args:
        refused: OpenSSL's error code and the certificate that it concerns, or None if there was no such error.
        trusted, own: as for ``of_server``.
    """
    words = _words(reason)
    if words == VERIFY_FAILED and refused is not None:
        code, certificate = refused
        return _failure(words, cause(code, certificate.to_cryptography(), trusted))
    return _common(reason, words, own)


def cause(code: int, certificate: x509.Certificate, trusted: Sequence[x509.Certificate]) -> str:
    """Describe a certificate's problem from OpenSSL's error code, or return "" for rare codes."""
    if code == _Codes.ERR_CERT_HAS_EXPIRED:
        return f"{_holder(certificate)} ended on {certificate.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
    if code == _Codes.ERR_CERT_NOT_YET_VALID:
        return f"{_holder(certificate)} is not valid before {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
    if code == _Codes.ERR_INVALID_PURPOSE:
        return f"{_holder(certificate)} is not for this use"
    if code in _NOT_TRUSTED:
        same = any(each.subject == certificate.issuer for each in trusted)
        why = "is not the one of that name that is trusted here" if same else "is not trusted here"
        return f"its authority {_name(certificate.issuer)} {why}"
    return ""


def _refused_because(chain: Sequence[x509.Certificate], trusted: Sequence[x509.Certificate]) -> str:
    """Verify a server's certificates again to find the problem, because Twisted does not report it."""
    store = X509Store()
    for each in trusted:
        store.add_cert(X509.from_cryptography(each))
    leaf, *between = [X509.from_cryptography(each) for each in chain]
    try:
        X509StoreContext(store, leaf, between).verify_certificate()
    except X509StoreContextError as error:
        return cause(error.errors[0], error.certificate.to_cryptography(), trusted)
    # The only thing that this does not check is whether the certificate is for servers.
    return cause(_Codes.ERR_INVALID_PURPOSE, chain[0], trusted)


def _common(reason: Failure, words: str, own: x509.Certificate | None) -> Failure:
    if words in NO_TLS:
        return _failure(words, "the other side does not speak TLS")
    if own is not None and words.endswith("alert certificate expired"):
        ends = f"{own.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
        return _failure(words, f"the other side refuses our certificate; {_holder(own)} ends on {ends}")
    if words.endswith("alert unknown ca"):
        return _failure(words, "the other side does not trust the authority of our certificate")
    return reason


def _words(reason: Failure) -> str:
    """Return OpenSSL's message for a failure, or "". Some versions add a less specific second reason."""
    error = reason.value
    found = error.args[0] if isinstance(error, Error) and len(error.args) == 1 else None
    return str(found[0][-1]) if isinstance(found, list) and found else ""


def _failure(words: str, cause: str) -> Failure:
    return Failure(HandshakeFailed(f"{words}: {cause}" if cause else words))


def _holder(certificate: x509.Certificate) -> str:
    """Describe a certificate by its subject, for messages."""
    uris = _names(certificate, x509.UniformResourceIdentifier)
    return f"the certificate of {short_name(uris[0]) if uris else _name(certificate.subject)}"


def _name(name: x509.Name) -> str:
    common = name.get_attributes_for_oid(NameOID.COMMON_NAME)
    return f"'{short_name(common[0].value if common else name.rfc4514_string())}'"


def _hosts(certificate: x509.Certificate) -> list[str]:
    return [short_name(str(host)) for kind in (x509.DNSName, x509.IPAddress) for host in _names(certificate, kind)]


def _names(certificate: x509.Certificate, kind: type[x509.GeneralName]) -> list[Any]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound, ValueError:
        return []
    return [name.value for name in names if isinstance(name, kind)]
