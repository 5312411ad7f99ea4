"""Credentials of clients, commands and servers: certificate files, or a user and a secret.

Certificate files are checked for changes when a connection is made, at most once a second. If the new files cannot be
used, an event is logged and the previous ones stay in use. TLS is in transport/tls.py, the login in
transport/password_login.py.
"""

import os
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from importlib import import_module
from typing import Any, Final

from twisted.logger import Logger

from twisted_kv.errors import BadRequest
from twisted_kv.storage.text_files import normalized_text
from twisted_kv.transport.endpoints import TLS_MISSING
from twisted_kv.transport.password_login import LOGIN as LOGIN
from twisted_kv.transport.password_login import PROVE as PROVE
from twisted_kv.transport.password_login import Password, PasswordLogin
lazy from twisted_kv.transport.handshake import Login
lazy from twisted_kv.transport.tls import Files, TlsContext

CHECK_SECONDS: Final = 1.0
REMINDER_SECONDS: Final = 600.0
ROOT: Final = 0
_SOURCE: Final = "_reread"
"""The name of the attribute that rereads the password.

It is not a field, so that a password given to ``dataclasses.replace`` is not overridden by the file.
"""


@dataclass(frozen=True)
class Credentials:
    """The identity of a client or server, and the CAs that it trusts.

    Attributes:
        authority: the PEM file that contains the trusted CA certificates.
        certificate: the PEM file that contains the client's or server's certificate, followed by any intermediate
            certificates. None if it has no certificate.
        key: the PEM file that contains the private key. It must not be readable by other users. None if the key is in
            ``certificate``.
        user: the username for password login, for clients without a certificate.
        secret: the user's password.
        label: the cluster's name, as it appears in its certificates. Defaults to the label in ``certificate``. With
            neither a label nor a certificate, any cluster signed by the CA is accepted.
        bound: whether the login is bound to its TLS connection (RFC 9266), so that a proxy cannot reuse it. Set it to
            False if a proxy terminates TLS between the client and the server.
        hashed_secret: a precomputed hash of ``secret`` from a credentials file, which avoids the slow hashing step. It
            is ignored unless it matches both ``secret`` and the server's hash parameters.
    """

    authority: str | os.PathLike[str]
    certificate: str | os.PathLike[str] | None = None
    key: str | os.PathLike[str] | None = None
    user: str | None = None
    secret: str | None = None
    label: str | None = None
    bound: bool = True
    hashed_secret: str | None = None

    def __post_init__(self) -> None:
        if self.key is not None and self.certificate is None:
            raise BadRequest("credentials with a key need a certificate, too")
        if (self.user is None) != (self.secret is None):
            raise BadRequest("credentials need both a user and a password (the argument secret), or neither")

    def __repr__(self) -> str:
        return f"Credentials(authority={str(self.authority)!r}, certificate={self.certificate!r}, user={self.user!r})"


def preload_tls() -> None:
    """Do the one-time setup of TLS, if it is installed, so that processes that are forked later need not repeat it."""
    with suppress(ImportError):
        import_module("twisted_kv.transport.tls")
        import_module("twisted.internet.ssl").CertificateOptions()  # initializes OpenSSL, and caches the cipher list


def load_security(credentials: Credentials | None) -> TlsContext | None:
    """Return the TLS settings for these credentials, or None without credentials.

    Raises:
        BadRequest: a file cannot be used; the text is one line.
    """
    if credentials is None:
        return None
    try:
        from twisted_kv.transport.tls import TlsContext
    except ImportError:
        raise BadRequest(TLS_MISSING) from None
    reader = _FileReader(credentials)
    try:
        reader.read()
    except ValueError as error:
        raise BadRequest(str(error)) from None
    return TlsContext(reader.read, credentials.label, lambda: reader.last_error)


def make_login(credentials: Credentials | None) -> Login | None:
    """Return the function that logs a new connection in, or None if no login is needed."""
    if credentials is None or credentials.user is None:
        return None
    source: Callable[[], Credentials | None] | None = getattr(credentials, _SOURCE, None)

    def reread() -> Password | None:
        found = None if source is None else source()
        return _password_in(found) if found is not None and found.user == credentials.user else None

    password = _password_in(credentials)
    return PasswordLogin(credentials.user, password, credentials.bound, reread, time.monotonic, os.urandom).log_in


def _password_in(credentials: Credentials) -> Password:
    assert credentials.secret is not None
    return Password(credentials.secret, credentials.hashed_secret or "")


def with_source(credentials: Credentials, reread: Callable[[], Credentials | None]) -> Credentials:
    """Return a copy whose password is read again before each login.

    Args:
        reread: returns the current credentials, or None if they cannot be read. It must be picklable.
    """
    copied = replace(credentials)
    object.__setattr__(copied, _SOURCE, reread)
    return copied


class _FileReader:
    """Reads the certificate files, and rereads them when they change.

    Attributes:
        last_error: why the newest files cannot be used; empty if they are in use.
    """

    log = Logger(__name__)

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._checked_at = -CHECK_SECONDS
        self._stamps: tuple[Any, ...] = ()
        self._files: Files | None = None
        self.last_error = ""
        self._logged_at = -REMINDER_SECONDS

    def read(self) -> Files:
        now = time.monotonic()
        if self._files is not None and now - self._checked_at < CHECK_SECONDS:
            return self._files
        self._checked_at = now
        try:
            self._read_if_changed()
        except ValueError as error:
            # The files may be half-written: keep the previous ones.
            if self._files is None:
                raise
            self._log_failure(str(error), now)
        else:
            if self.last_error:
                self.log.info("The TLS files can be used again", event="tls_files_usable")
            self.last_error = ""
        assert self._files is not None
        return self._files

    def _log_failure(self, reason: str, now: float) -> None:
        """Log the failure at most once per REMINDER_SECONDS. Connections work until the old certificate expires."""
        if not self.last_error or now - self._logged_at >= REMINDER_SECONDS:
            self._logged_at = now
            text = "The TLS files cannot be used, the previous ones stay in use: {error}"
            self.log.warn(text, event="tls_files_unusable", error=reason)
        self.last_error = reason

    def _read_if_changed(self) -> None:
        authority, certificate = self._credentials.authority, self._credentials.certificate
        key = self._credentials.key or certificate
        stamps = tuple(_stamp(path) for path in (authority, certificate, key) if path is not None)
        if stamps == self._stamps and self._files is not None:
            return
        if certificate is not None and self._credentials.key is None and b"PRIVATE KEY" not in _contents(certificate):
            raise ValueError(f"{os.fspath(certificate)} contains no private key: give its file with --tls-key")
        private = b"" if key is None else _contents(key, private=True)
        own = b"" if certificate is None else _contents(certificate)
        if certificate is not None and not own.strip():
            raise ValueError(f"{os.fspath(certificate)} is empty: name a certificate in PEM format")
        if key is not None and not private.strip():
            raise ValueError(f"{os.fspath(key)} is empty: name a private key in PEM format")
        files = Files(_contents(authority), own, private)
        TlsContext(lambda: files).check()
        self._files, self._stamps = files, stamps


def _stamp(path: str | os.PathLike[str]) -> tuple[int, int, int]:
    try:
        result = os.stat(path)
    except OSError as error:
        raise ValueError(f"{os.fspath(path)}: {error.strerror}") from None
    return result.st_mtime_ns, result.st_size, result.st_ino


def is_private(mode: int, owner: int) -> bool:
    """Return whether a key file's permissions protect it from other users.

    The file's group may read it if root owns it. Kubernetes (``fsGroup``) and systemd (``LoadCredential``, whose access
    list shows as the group's permissions) provide keys in this way, even to processes that run as root.

    Args:
        mode, owner: ``st_mode`` and ``st_uid`` of ``os.stat``.

    >>> is_private(0o600, 1000), is_private(0o640, 1000), is_private(0o440, 0), is_private(0o444, 0)
    (True, False, True, False)
    """
    return not stat.S_IMODE(mode) & (0o037 if owner == ROOT else 0o077)


def _contents(path: str | os.PathLike[str], private: bool = False) -> bytes:
    """Return a PEM file's contents in the form OpenSSL needs, even if it uses UTF-16 or other line endings."""
    try:
        with open(path, "rb") as file:
            result = os.fstat(file.fileno())
            if private and not is_private(result.st_mode, result.st_uid):
                raise ValueError(f"{os.fspath(path)} can be read by others: run chmod 600 on it")
            content = file.read()
    except OSError as error:
        raise ValueError(f"{os.fspath(path)}: {error.strerror}") from None
    with suppress(ValueError):
        return normalized_text(content).encode()
    return content
