"""Replaces a text file atomically: writes a temporary file, syncs it and renames it."""

from __future__ import annotations

import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final

TEMPORARY_SUFFIX: Final = ".unfinished"


@contextmanager
def write_atomically(path: str) -> Iterator[IO[str]]:
    """Yield a file to write to, which replaces ``path`` when the block has ended without an error.

    Pipes, terminals and devices are written to directly.

    Raises:
        OSError: the file cannot be written.
    """
    # Not of the resolved path: the link /dev/stdout leads to a pipe that has none.
    if os.path.exists(path) and not os.path.isfile(path):
        with open(path, "w", encoding="utf-8") as stream:
            yield stream
        return
    target = Path(os.path.realpath(path))
    # Another command may write the same file at the same time.
    unfinished = target.with_name(f"{target.name}.{secrets.token_hex(4)}{TEMPORARY_SUFFIX}")
    try:
        with open(unfinished, "x", encoding="utf-8") as file:
            if target.exists():
                old = target.stat()
                with suppress(PermissionError):  # only root can give a file away
                    os.fchown(file.fileno(), old.st_uid, old.st_gid)
                shutil.copymode(target, unfinished)
            yield file
            file.flush()
            os.fsync(file.fileno())
        os.replace(unfinished, target)
    except BaseException:
        unfinished.unlink(missing_ok=True)
        raise
