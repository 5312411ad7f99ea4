"""Writes the credentials file for a new password, without ever losing that password.

The file is written under a temporary name before the password changes, so a full disk stops the command before anything
has changed. After the change, the new file replaces the old one. If the password may have changed but the old file was
not replaced, the new file is kept under its temporary name.
"""

import os
import secrets
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from twisted_kv.errors import BadRequest, CommandRefused, KVError
from twisted_kv.operations.admin.atomic_file import sync_directory, sync_file
from twisted_kv.settings.client_environment import CredentialsFile, read_credentials_file
from twisted_kv.settings.credentials import Credentials, load_security
from twisted_kv.state_machine.users import Verifier
from twisted_kv.storage.path_checks import exists, is_file
from twisted_kv.transport import scram

PRIVATE_MODE: Final = 0o600


def read_replaced_file(path: Path) -> tuple[Sequence[str], Credentials | None]:
    """Return the controllers and credentials in the file to be replaced, or ((), None) if it is missing or empty.

    Raises:
        CommandRefused: the file cannot be written, or is not a credentials file.
    """
    if not os.access(os.path.dirname(os.path.realpath(path)), os.W_OK):
        raise CommandRefused(f"--out {path}: its directory is missing or not writable; nothing was changed")
    if not exists(path) or (is_file(path) and not path.stat().st_size):
        return (), None
    with suppress(BadRequest):
        if is_file(path):
            return read_credentials_file(str(path))
    raise CommandRefused(f"--out {path} is another file than one of credentials; nothing was changed")


def make_file(
    own: Credentials | None, endpoints: Sequence[str], user: str, secret: str, verifier: Verifier
) -> CredentialsFile:
    """Build a user's credentials file, for the same cluster as the administrator's credentials ``own``."""
    if own is None:
        return CredentialsFile(tuple(endpoints))
    security: Any = load_security(own)
    hashed_secret = scram.store_hash(secret, verifier.salt, verifier.cost)
    return CredentialsFile(tuple(endpoints), user, secret, _label_of(own), security.authorities(), hashed_secret)


def _label_of(own: Credentials) -> str:
    security: Any = load_security(own)
    return own.label or str(getattr(security.identity(), "label", ""))


@contextmanager
def replacing_file(path: Path, file: CredentialsFile, keeps_mode: bool, warn: Callable[[str], None]) -> Iterator[None]:
    """A context manager around a password change, which replaces the file at ``path`` if the change succeeds.

    If the block raises a ``definite`` KVError, the password is assumed to be unchanged, and the new file is deleted.
    Running programs must still be able to read the file, so it keeps its owner, and symbolic links are followed.

    Args:
        keeps_mode: whether the file also keeps its mode, instead of getting PRIVATE_MODE.

    Raises:
        CommandRefused: the file cannot be written or renamed.
    """
    target = Path(os.path.realpath(path))
    staged = target.with_name(f"{target.name}.{secrets.token_hex(4)}.new")
    try:
        _write(staged, file, target, keeps_mode, warn)
    except OSError as error:
        with suppress(OSError):
            staged.unlink()
        raise CommandRefused(f"--out {path} cannot be written: {error.strerror}; nothing was changed") from None
    try:
        yield
    except BaseException as error:
        if isinstance(error, KVError) and error.definite:
            staged.unlink()
        else:
            warn(f"the password may have changed: if {staged} works, rename it to {target}; otherwise delete it")
        raise
    try:
        os.replace(staged, target)
    except OSError as error:
        text = f"the password has changed, but {path} cannot be replaced ({error.strerror}): copy {staged} there"
        raise CommandRefused(text) from None
    sync_directory(target.parent)


def _write(staged: Path, file: CredentialsFile, target: Path, keeps_mode: bool, warn: Callable[[str], None]) -> None:
    old = target.stat() if exists(target) else None
    with open(os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL, PRIVATE_MODE), "wb") as stream:
        mode = PRIVATE_MODE
        if old is not None:
            try:
                os.fchown(stream.fileno(), old.st_uid, old.st_gid)
                mode = stat.S_IMODE(old.st_mode) if keeps_mode and old.st_size else mode
            except PermissionError:
                warn(f"{target} gets another owner or group: check that the application can still read it")
        os.fchmod(stream.fileno(), mode)
        stream.write(file.text.encode())
        sync_file(stream)
    sync_directory(staged.parent)
