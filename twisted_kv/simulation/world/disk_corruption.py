"""Damages the files of a replica as a power failure, a torn write or a bad sector does.

A killed process loses nothing that it wrote, and closing an SQLite connection checkpoints its write-ahead log. So the
files are first put back to their state at the power failure. Then the last transaction is torn, which must be harmless,
or one bit is flipped, which must be harmless or detected. The last two transactions of a write-ahead log are never
flipped, because there damage looks like a torn write (docs/internals/storage.md).
"""

import os
import struct
from collections.abc import Callable, Collection, Mapping
from random import Random
from typing import Final

from twisted_kv.storage.schema import DATA, LOG

FILES: Final = tuple(f"{kind.file}{suffix}" for kind in (LOG, DATA) for suffix in ("", "-wal"))
_NONZERO_SHARE: Final = 0.7
"""Share of the flips that hit a byte other than zero. Most of a page is unused, and flips there are harmless."""

_HEADER_BYTES: Final = 32
_FRAME_HEADER_BYTES: Final = 24


def power_cut(path: str, close: Callable[[], None], unsynced: Collection[str] = ()) -> None:
    """Close a directory, and then restore its files to their state just before the close, as after a power failure.

    Args:
        unsynced: files whose commits are not synced one by one: everything in their write-ahead logs is lost.
    """
    before = {name: _read(os.path.join(path, name)) for name in FILES}
    before |= {f"{file}-wal": b"" for file in unsynced}
    close()
    for name, content in before.items():
        _write(os.path.join(path, name), content)


def append_torn_transaction(path: str, random: Random) -> None:
    """Append an unfinished transaction to both write-ahead logs."""
    for kind in (LOG, DATA):
        file = os.path.join(path, f"{kind.file}-wal")
        content = _read(file)
        if content is not None:
            torn, end = _torn_frames(content, random), (_transaction_ends(content) or [len(content)])[-1]
            _write(file, content[:end] + torn + content[end + len(torn) :])


def flip_bit(path: str, random: Random) -> str:
    """Flip one bit in one file of a directory. Returns the file's name and the offset of the byte."""
    sizes = {name: _flippable_bytes(name, _read(os.path.join(path, name))) for name in FILES}
    name = _choose_file(sizes, random)
    file = os.path.join(path, name)
    content = bytearray(_read(file) or b"")
    place = int(random.random() * sizes[name])
    if random.random() < _NONZERO_SHARE and any(content[: sizes[name]]):
        while not content[place]:
            place = int(random.random() * sizes[name])
    content[place] ^= 1 << int(random.random() * 8)
    _write(file, bytes(content))
    return f"{name}@{place}"


def _choose_file(sizes: Mapping[str, int], random: Random) -> str:
    """Choose one of the files that are not empty, each with the same probability."""
    names = [name for name, size in sizes.items() if size > 0]
    return names[int(random.random() * len(names))]


def _flippable_bytes(name: str, content: bytes | None) -> int:
    """Return the length of the initial part of a file in which a bit may be flipped."""
    if content is None or not name.endswith("-wal"):
        return len(content or b"")
    ends = _transaction_ends(content)
    return ends[-3] if len(ends) >= 3 else 0


def _transaction_ends(content: bytes) -> list[int]:
    """Return the end offset of each transaction in the current generation of a write-ahead log."""
    ends: list[int] = []
    if len(content) < _HEADER_BYTES:
        return ends
    (page_bytes,) = struct.unpack_from(">I", content, 8)
    salts = content[16:24]
    at, step = _HEADER_BYTES, _FRAME_HEADER_BYTES + page_bytes
    while at + step <= len(content) and content[at + 8 : at + 16] == salts:
        if content[at + 4 : at + 8] != b"\0\0\0\0":
            ends.append(at + step)
        at += step
    return ends


def _torn_frames(content: bytes, random: Random) -> bytes:
    """Return a random prefix of one or two write-ahead log frames that have no commit record."""
    if len(content) < _HEADER_BYTES:
        return b""
    (page_bytes,) = struct.unpack_from(">I", content, 8)
    pages = int(1 + 2 * random.random())
    frames = b""
    for _ in range(pages):
        number = 1 + int(random.random() * 20)
        sums = random.getrandbits(64).to_bytes(8, "big")
        frames += struct.pack(">II", number, 0) + content[16:24] + sums
        frames += random.getrandbits(8 * page_bytes).to_bytes(page_bytes, "big")
    return frames[: int(random.random() * len(frames))]


def _read(path: str) -> bytes | None:
    try:
        with open(path, "rb") as file:
            return file.read()
    except FileNotFoundError:
        return None


def _write(path: str, content: bytes | None) -> None:
    """Write the file, or delete it if ``content`` is None."""
    if content is None:
        if os.path.lexists(path):
            os.unlink(path)
        return
    with open(path, "wb") as file:
        file.write(content)
