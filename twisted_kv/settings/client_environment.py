"""Reads the files that contain a client's credentials."""

import json
import os
import re
import sys
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from twisted_kv.common.constants import KIB
from twisted_kv.errors import BadRequest
from twisted_kv.settings.credentials import Credentials, with_source
from twisted_kv.storage.home_paths import expand_home
from twisted_kv.storage.text_files import decode_text, read_toml

SECRET_FILE_BYTES_MAX: Final = 4 * KIB
_TRAILING_LINES: Final = re.compile(r"[\r\n]\s*\Z")


class CredentialsFile(msgspec.Struct, frozen=True):
    """The file that ``twisted-kv user set --out`` writes, in TOML: all that an application needs to connect.

    Attributes:
        authority: the CA certificate as PEM, or "" if the cluster has no TLS.
        hashed_secret: the result of ``scram.store_hash``. Files written up to version 0.3.0 lack it.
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
