"""The Python side of the recorder: compile it, control it, add markers, and read its log.

``crash_recorder.c`` intercepts the calls; ``crash_disk`` computes from them what a disk may contain.
"""

import ctypes
import errno
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator
from enum import IntEnum
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

SOURCE: Final = Path(__file__).with_name("crash_recorder.c")
_RECORD: Final = struct.Struct("<cBiiqI")

CREATED: Final = 1
EMPTIED: Final = 2


class Call(IntEnum):
    """Kinds of calls that can be made to fail; the numbers are those of crash_recorder.c."""

    WRITE = 0
    SYNC = 1
    OPEN = 2
    TRUNCATE = 3
    UNLINK = 4
    RENAME = 5
    MKDIR = 6


FAILURE_CODES: Final = {"EIO": errno.EIO, "ENOSPC": errno.ENOSPC, "KILL": -1, "HALF": -2}
"""How a call fails. HALF: half of a write, then ENOSPC. KILL: the process ends, but the machine does not crash."""


class Record(NamedTuple):
    """One executed call, or a marker.

    Attributes:
        kind: O open, W write, T truncate, S sync, s failed sync, U unlink, R rename, D mkdir, M marker, F injected
            failure.
        at: offset of a write, size of a truncate.
        payload: written bytes, paths relative to the directory, or a marker.
    """

    kind: str
    flags: int
    pid: int
    fd: int
    at: int
    payload: bytes


def build_recorder(directory: Path) -> Path:
    """Compile the shared library into a directory; return its path."""
    compiler = shutil.which("cc")
    if compiler is None:
        raise SystemExit("the recorder needs a C compiler, cc")
    library = directory / "crash_recorder.so"
    command = [compiler, "-Wall", "-Werror", "-O2", "-shared", "-fPIC", "-o", str(library), str(SOURCE), "-ldl"]
    subprocess.run(command, check=True)
    return library


class Recorder:
    """Controls the recorder of this process, which must have been started with the library preloaded."""

    def __init__(self) -> None:
        try:
            self._library = ctypes.CDLL(None)
            self._library.crash_fail.argtypes = [ctypes.c_int, ctypes.c_long, ctypes.c_int, ctypes.c_int]
            self._library.crash_count.restype = ctypes.c_long
        except AttributeError:
            raise SystemExit("this process was not started with the recorder preloaded") from None

    def begin(self, directory: str, log: str) -> None:
        """Record all calls below a directory; append them to a log."""
        self._library.crash_begin(os.fsencode(directory), os.fsencode(log))

    def mark(self, *values: Any) -> None:
        """Add a marker to the log."""
        body = msgspec.msgpack.encode(values)
        self._library.crash_mark(body, len(body))

    def fail(self, call: Call, k: int, how: str, repeated: bool) -> None:
        """Make the k-th call of this kind from now on fail; with ``repeated``, all later ones too."""
        self._library.crash_fail(call, k, FAILURE_CODES[how], repeated)

    def count(self, call: Call) -> int:
        """Return the number of calls of this kind since ``begin``."""
        return int(self._library.crash_count(call))


def records(path: str) -> Iterator[Record]:
    """Return all records of a log."""
    content = Path(path).read_bytes()
    at = 0
    while at < len(content):
        kind, flags, pid, fd, where, length = _RECORD.unpack_from(content, at)
        at += _RECORD.size
        yield Record(kind.decode(), flags, pid, fd, where, content[at : at + length])
        at += length


def marker(record: Record) -> list[Any]:
    """Return the contents of a marker."""
    values: list[Any] = msgspec.msgpack.decode(record.payload)
    return values
