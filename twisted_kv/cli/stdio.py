"""Sets standard streams, arguments and file names to UTF-8 in every locale, and replaces closed streams.

Python sets a stream that was closed at startup (``get k >&-``) to None. It is replaced by one that fails with an
OSError, because a closed input must not be read as an empty value. Output to an unwritable standard error is discarded.
"""

import errno
import io
import os
import stat
import sys
from contextlib import suppress
from typing import Any, NoReturn


class ClosedStream(io.RawIOBase):
    """A stream on which reading and writing fail because it is closed."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self._name = name

    def readable(self) -> bool:
        return True

    def writable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> NoReturn:
        self._refuse()

    def read1(self, size: int = -1) -> NoReturn:  # this stream takes the place of a buffered one
        self._refuse()

    def write(self, data: Any) -> NoReturn:
        self._refuse()

    def _refuse(self) -> NoReturn:
        raise OSError(errno.EBADF, "it is closed", self._name)


class ErrorStream(io.FileIO):
    """Standard error, with write errors ignored. A closed pipe or full disk does not change the command's result."""

    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except OSError:
            return len(data)


def restart_in_utf8() -> None:
    """Restart this process in Python's UTF-8 mode, unless it already decodes arguments and file names as UTF-8.

    Python decodes them according to the locale. In another encoding, ``put größe x`` would store a different key than
    was typed, and JSON would be written in that encoding.
    """
    chosen = "utf8" in sys._xoptions  # by a restart, or by the user, who may have switched it off
    if sys.getfilesystemencoding() != "utf-8" and sys.executable and not chosen:
        os.execv(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]])


def prepare_streams() -> None:
    """Replace closed standard streams, and set all of them to UTF-8.

    Free descriptors from 0 to 2 are occupied, so that no file opened later becomes a standard stream.
    """
    for number in (0, 1, 2):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)
    if sys.stdin is None:
        sys.stdin = make_closed_stream("standard input")
    if sys.stdout is None:
        sys.stdout = make_closed_stream("standard output")
    if sys.stderr is None:
        sys.stderr = open(os.devnull, "w")  # noqa: SIM115 - open until the process ends
    elif sys.stderr is sys.__stderr__:  # not replaced by a test
        unbuffered: Any = ErrorStream(2, "wb", closefd=False)
        sys.stderr = io.TextIOWrapper(unbuffered, write_through=True)
    for stream, errors in ((sys.stdout, "surrogateescape"), (sys.stderr, "backslashreplace")):
        if isinstance(stream, io.TextIOWrapper):  # PYTHONIOENCODING may have set another encoding
            stream.reconfigure(encoding="utf-8", errors=errors)


def make_closed_stream(name: str) -> io.TextIOWrapper:
    """Return a text stream that fails on every use. It is unbuffered, so nothing is flushed at exit."""
    raw: Any = ClosedStream(name)
    return io.TextIOWrapper(raw, encoding="utf-8", write_through=True)


def make_output_private() -> None:
    """If the shell has created or emptied a file for the output, let only its owner and group access it."""
    with suppress(OSError):
        status = os.fstat(descriptor := sys.stdout.fileno())
        if stat.S_ISREG(status.st_mode) and not status.st_size:
            os.fchmod(descriptor, stat.S_IMODE(status.st_mode) & ~stat.S_IRWXO)
