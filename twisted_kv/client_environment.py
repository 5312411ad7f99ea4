"""The controllers and credentials of a client whose program names none. The command line reads the same variables."""

from __future__ import annotations

import os
import re
import sys
from asyncio import AbstractEventLoop
from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from typing import Final, Protocol
from weakref import WeakKeyDictionary

from twisted_kv.constants import CONTROLLERS_VARIABLE, KIB, NODE_ENDPOINT, TLS_NODE_ENDPOINT
from twisted_kv.credentials import Credentials
from twisted_kv.errors import BadRequest, WrongType
from twisted_kv.storage.home_paths import expand_home
from twisted_kv.storage.text_files import decode_text
from twisted_kv.transport.endpoints import Endpoints, split_list

AUTHORITY_VARIABLE: Final = "TWISTED_KV_TLS_CA"
SECRET_FILE_BYTES_MAX: Final = 4 * KIB
_TRAILING_LINES: Final = re.compile(r"[\r\n]\s*\Z")


def find_controllers(controllers: Endpoints | None) -> Sequence[str]:
    """Return the endpoints of the controllers: as given, or from the environment, or a kv-node of this machine."""
    if controllers is None:
        node = TLS_NODE_ENDPOINT if os.environ.get(AUTHORITY_VARIABLE) else NODE_ENDPOINT
        controllers = os.environ.get(CONTROLLERS_VARIABLE) or node
    if isinstance(controllers, str):
        controllers = [endpoint for endpoint in split_list(controllers) if endpoint.strip()]
    several = isinstance(controllers, Iterable) and not isinstance(controllers, bytes)
    if not several or not all(isinstance(endpoint, str) for endpoint in controllers):
        raise WrongType("controllers are Twisted client endpoint strings, such as tcp:127.0.0.1:7000")
    if not controllers:
        raise BadRequest("at least one controller is needed")
    return tuple(endpoint.strip() for endpoint in controllers)


def find_credentials(controllers: Sequence[str]) -> Credentials | None:
    """Return the credentials in the environment, if there are any and these controllers use TLS.

    Raises:
        BadRequest: the variables contradict each other, or a file cannot be read.
    """
    names = ("TLS_CA", "TLS_CERT", "TLS_KEY", "TLS_LABEL", "USER", "SECRET_FILE")
    values = [os.environ.get(f"TWISTED_KV_{name}") or None for name in names]
    authority, certificate, key, label, user, secret_file = values
    if not any(values) or not all(endpoint.startswith("tls:") for endpoint in controllers):
        return None
    if authority is None:
        raise BadRequest(f"credentials need {AUTHORITY_VARIABLE}, the certificate authority of the servers")
    if (user is None) != (secret_file is None):
        raise BadRequest("a login needs both TWISTED_KV_USER and TWISTED_KV_SECRET_FILE")
    if user and certificate:
        raise BadRequest("TWISTED_KV_USER and TWISTED_KV_TLS_CERT exclude each other: unset one")
    try:
        files = expand_home(authority), certificate and expand_home(certificate), key and expand_home(key)
        return Credentials(*files, user, secret_file and read_secret(secret_file), label)
    except ValueError as error:
        raise BadRequest(str(error)) from None


def read_secret(path: str) -> str:
    """Return the secret in a file, without the line end and empty lines after it. Spaces are a part of the secret.

    Args:
        path: - is standard input.
    Raises:
        ValueError: there is no secret, or more than ``SECRET_FILE_BYTES_MAX``. Nothing is read beyond the limit.
    """
    try:
        with nullcontext(sys.stdin.buffer) if path == "-" else open(expand_home(path), "rb") as file:
            raw = file.read(SECRET_FILE_BYTES_MAX + 1)
        if len(raw) > SECRET_FILE_BYTES_MAX:
            raise ValueError(f"it has more than {SECRET_FILE_BYTES_MAX} bytes")
        secret = _TRAILING_LINES.sub("", decode_text(raw))
        if not secret.strip():
            raise ValueError("there are only spaces in it" if secret else "it is empty")
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}") from None
    except ValueError as error:
        raise ValueError(f"{path} holds no valid password: {error}") from None
    return secret


class IRedirected(Protocol):
    """A client that can be sent to another store."""

    def _redirect(self, controllers: Sequence[str]) -> None: ...


clients_without_controllers: Final[WeakKeyDictionary[IRedirected, AbstractEventLoop | None]] = WeakKeyDictionary()
"""Client → the event loop in which it must be used; None: that of Twisted."""


def redirect_clients() -> None:
    """Let the existing clients that were given no controllers use those that the environment names now."""
    controllers = find_controllers(None)
    for client, loop in [*clients_without_controllers.items()]:
        if loop is None:
            client._redirect(controllers)
        elif not loop.is_closed():
            loop.call_soon_threadsafe(client._redirect, controllers)
