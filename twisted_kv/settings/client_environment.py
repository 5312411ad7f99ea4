"""Finds a client's controllers and credentials in the environment, if the program specifies none.

The command line reads the same variables.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from twisted_kv.constants import CONTROLLERS_VARIABLE, KIB, NODE_ENDPOINT, TLS_NODE_ENDPOINT
from twisted_kv.credentials import Credentials, with_source
from twisted_kv.errors import BadRequest, WrongType
from twisted_kv.settings.default_store import stand_ins
from twisted_kv.storage.home_paths import expand_home
from twisted_kv.storage.text_files import decode_text, read_toml
from twisted_kv.transport.endpoints import Endpoints, split_list

AUTHORITY_VARIABLE: Final = "TWISTED_KV_TLS_CA"
CREDENTIALS_VARIABLE: Final = "TWISTED_KV_CREDENTIALS"
SECRET_FILE_BYTES_MAX: Final = 4 * KIB
_TRAILING_LINES: Final = re.compile(r"[\r\n]\s*\Z")


class CredentialsFile(msgspec.Struct, frozen=True):
    """The file that ``twisted-kv user set --out`` writes, in TOML: all that an application needs to connect.

    Attributes:
        authority: the CA certificate as PEM, or "" if the cluster has no TLS.
        hashed_secret: the result of ``scram.store_hash``. Versions up to 0.3.0 neither write nor read it.
    """

    controllers: tuple[str, ...]
    user: str = ""
    secret: str = ""
    label: str = ""
    authority: str = ""
    hashed_secret: str = ""

    @property
    def text(self) -> str:
        """The content of the file. The certificate keeps its lines, so TLS can read the file itself as PEM."""
        fields = {name: getattr(self, name) for name in self.__struct_fields__ if name != "authority"}
        lines = [f"{name} = {json.dumps(value, ensure_ascii=False)}" for name, value in fields.items() if value]
        return "\n".join([*lines, *([f'authority = """\n{self.authority}"""'] if self.authority else []), ""])


def read_credentials_file(path: str) -> tuple[Sequence[str], Credentials | None]:
    """Return the controllers and the credentials in a CredentialsFile. Raises BadRequest if it cannot be used."""
    try:
        path = expand_home(path)
        file = msgspec.convert(read_toml(path), CredentialsFile)
    except OSError as error:
        raise BadRequest(f"the credentials file {path} cannot be read: {error.strerror}") from None
    except (ValueError, msgspec.ValidationError) as error:
        raise BadRequest(f"{path} is not a file that twisted-kv user set --out has written: {error}") from None
    if not file.authority:
        return file.controllers, None
    login = file.user or None, file.secret or None, file.label or None
    credentials = Credentials(path, None, None, *login, hashed_secret=file.hashed_secret or None)
    return file.controllers, with_source(credentials, partial(_reread_credentials_file, str(Path(path).absolute())))


def with_secret_file(credentials: Credentials, path: str | None) -> Credentials:
    """Return credentials that reread their password from ``path`` when needed, if it came from a file."""
    if path is None or path == "-":
        return credentials
    absolute = str(Path(expand_home(path)).absolute())
    return with_source(credentials, partial(_reread_secret_file, credentials, absolute))


def _reread_credentials_file(path: str) -> Credentials | None:
    with suppress(BadRequest):
        return read_credentials_file(path)[1] if os.path.isfile(path) else None  # to open a pipe would block
    return None


def _reread_secret_file(credentials: Credentials, path: str) -> Credentials | None:
    with suppress(ValueError):
        return replace(credentials, secret=read_secret(path)) if os.path.isfile(path) else None
    return None


def find_controllers(controllers: Endpoints | None, credentials: Credentials | None = None) -> Sequence[str]:
    """Return the controllers' endpoints: the given ones, else the environment's, else a local kv-node's."""
    if controllers is None and stand_ins and credentials is None:  # a stand-in has no TLS, which credentials need
        controllers = stand_ins[-1]()
    if controllers is None and os.environ.get(CREDENTIALS_VARIABLE) and not os.environ.get(CONTROLLERS_VARIABLE):
        controllers, _ = read_credentials_file(os.environ[CREDENTIALS_VARIABLE])
    elif controllers is None:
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
    if not all(endpoint.startswith("tls:") for endpoint in controllers):
        return None
    if not any(values):
        file = os.environ.get(CREDENTIALS_VARIABLE)
        return read_credentials_file(file)[1] if file else None
    if authority is None:
        raise BadRequest(f"credentials need {AUTHORITY_VARIABLE}, the certificate authority of the servers")
    if (user is None) != (secret_file is None):
        raise BadRequest("a login needs both TWISTED_KV_USER and TWISTED_KV_SECRET_FILE")
    if user and certificate:
        raise BadRequest("TWISTED_KV_USER and TWISTED_KV_TLS_CERT exclude each other: unset one")
    try:
        files = expand_home(authority), certificate and expand_home(certificate), key and expand_home(key)
        return with_secret_file(Credentials(*files, user, secret_file and read_secret(secret_file), label), secret_file)
    except ValueError as error:
        raise BadRequest(str(error)) from None


def read_secret(path: str) -> str:
    """Return the password in a file, without trailing line breaks and empty lines. Spaces are significant.

    Args:
        path: the file's path, or - for standard input.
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
