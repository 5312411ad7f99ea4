"""Computes what a disk may contain after a power failure: everything that was synced, and any part of the rest.

The model makes the weakest assumptions that POSIX allows. Writes and truncates of a file are durable after a sync of
the file. Names in a directory (created, renamed, deleted) are durable after a sync of the directory; before, each
change may be lost independently of the others. A write may be torn at a multiple of 512 or 4,096 bytes. A failed sync
makes nothing durable: the changes are never written unless they are written again, although the program can still read
them (Rebello et al., ATC'20: the kernel marks the pages clean).

Source: ALICE (OSDI'14); hazards 27, 30, 35.
"""

import hashlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from tests.crash_points.crash_recording import CREATED, EMPTIED, Record

SECTOR: Final = 512
PAGE: Final = 4096


class File:
    """A file, independent of its name."""

    def __init__(self) -> None:
        self.durable = b""
        self.pending: list[Change] = []


class Change(NamedTuple):
    """A change that is not durable yet, of a file or of the names in a directory (``file`` is None).

    Attributes:
        what: W write, T truncate; C create, U unlink, R rename, D mkdir.
        lost: a sync of it has failed, so later syncs do not make it durable.
    """

    number: int
    what: str
    file: File | None
    at: int = 0
    content: bytes = b""
    path: str = ""
    other: str = ""
    new_file: File | None = None
    lost: bool = False


class DiskState(NamedTuple):
    """A directory after a crash: path → content, None for a directory."""

    files: Mapping[str, bytes | None]

    def digest(self) -> bytes:
        """Return a hash of names and contents."""
        found = hashlib.blake2b(digest_size=16)
        for path, content in sorted(self.files.items()):
            found.update(f"{path}\0{-1 if content is None else len(content)}\0".encode())
            found.update(content or b"")
        return found.digest()

    def put(self, directory: Path) -> None:
        """Write the files into an empty directory."""
        for path, content in sorted(self.files.items()):
            if content is None:
                (directory / path).mkdir(mode=0o700)
            else:
                descriptor = os.open(directory / path, os.O_WRONLY | os.O_CREAT, 0o600)
                os.write(descriptor, content)
                os.close(descriptor)


class Subset(NamedTuple):
    """Numbers of the pending changes that have reached the disk, and the range of a torn write."""

    present: frozenset[int]
    torn: int | None = None
    torn_from: int = 0
    torn_to: int = 0


class Disk:
    """The state of a recorded directory.

    Attributes:
        pending_count: number of changes that are not durable.
    """

    def __init__(self) -> None:
        self._names: dict[str, File | None] = {}
        self._durable_names: dict[str, File | None] = {}
        self._pending: list[Change] = []
        self._open: dict[tuple[int, int], File | str] = {}
        self._count = 0

    @property
    def pending_count(self) -> int:
        return len(self._pending)

    def apply(self, record: Record) -> bool:
        """Process the next record; return whether there is a new crash point after it."""
        handler = getattr(self, f"_on_{record.kind}", None)
        return handler is not None and handler(record) is not False

    # ── records ────────────────────────────────────────────────────────────────────────────────────

    def _on_O(self, record: Record) -> bool:
        path = record.payload.decode()
        if not path or (path in self._names and self._names[path] is None):
            self._open[record.pid, record.fd] = path
            return False
        if record.flags & CREATED:
            new_file = File()
            self._names[path] = new_file
            self._add("C", None, path=path, new_file=new_file)
        file = self._names[path]
        assert file is not None
        self._open[record.pid, record.fd] = file
        if record.flags & EMPTIED:
            self._add("T", file, at=0)
        return bool(record.flags & (CREATED | EMPTIED))

    def _on_W(self, record: Record) -> None:
        self._add("W", self._file(record), at=record.at, content=record.payload)

    def _on_T(self, record: Record) -> None:
        self._add("T", self._file(record), at=record.at)

    def _on_U(self, record: Record) -> None:
        path = record.payload.decode()
        del self._names[path]
        self._add("U", None, path=path)

    def _on_R(self, record: Record) -> None:
        path, other = record.payload.decode().split("\0")
        self._names[other] = self._names.pop(path)
        self._add("R", None, path=path, other=other)

    def _on_D(self, record: Record) -> None:
        path = record.payload.decode()
        self._names[path] = None
        self._add("D", None, path=path)

    def _on_S(self, record: Record) -> bool:
        synced = [change for change in self._pending_of(record) if not change.lost]
        for change in synced:
            if change.file is None:
                _rename(self._durable_names, change)
            else:
                change.file.durable = _changed(change.file.durable, change)
        deletions = {change.number for change in synced}
        self._pending = [change for change in self._pending if change.number not in deletions]
        for change in synced:
            self._pending = [piece for older in self._pending for piece in _without(older, change)]
        return bool(synced)

    def _on_s(self, record: Record) -> bool:
        """Handle a failed sync: pages are lost; changes of names stay in the file system's journal."""
        dropped = {change.number for change in self._pending_of(record) if change.what == "W"}
        self._pending = [change._replace(lost=True) if change.number in dropped else change for change in self._pending]
        return True

    # ── possible states ────────────────────────────────────────────────────────────────────────────

    def subsets(self, random: Random, count_max: int) -> list[Subset]:
        """Return subsets of the pending changes: none, all, and as many others as allowed, drawn at random."""
        numbers = [change.number for change in self._pending]
        all_changes = frozenset(numbers)
        always = [Subset(frozenset()), Subset(all_changes)] if numbers else [Subset(frozenset())]
        candidates = [Subset(all_changes - {number}) for number in numbers]
        candidates += [Subset(frozenset({number})) for number in numbers]
        candidates += [Subset(frozenset(numbers[:length])) for length in range(1, len(numbers))]
        candidates += self._torn(all_changes)
        candidates += [Subset(frozenset(n for n in numbers if random.random() < 0.5)) for _ in range(len(numbers) // 2)]
        candidates = [subset for subset in dict.fromkeys(candidates) if subset not in always]
        room = count_max - len(always)
        return always + (candidates if len(candidates) <= room else random.sample(candidates, room))

    def _torn(self, all_changes: frozenset[int]) -> Iterator[Subset]:
        writes = [change for change in self._pending if change.what == "W" and len(change.content) > 1]
        if not writes:
            return
        last = writes[-1]
        end = last.at + len(last.content)
        for step in (SECTOR, PAGE):
            first = (last.at // step + 1) * step
            boundaries = range(first, end, step)
            for boundary in {*boundaries[:2], *boundaries[-2:]}:
                split = boundary - last.at
                yield Subset(all_changes, last.number, 0, split)
                yield Subset(all_changes, last.number, split, len(last.content))
                yield Subset(frozenset({last.number}), last.number, 0, split)

    def describe(self, subset: Subset) -> str:
        """Describe a subset for a violation."""
        if len(subset.present) in (0, len(self._pending)):
            return "all" if subset.present else "none"
        return "only " + ", ".join(
            f"{change.what} {change.path or change.at}" for change in self._pending if change.number in subset.present
        )

    def state_with(self, subset: Subset) -> DiskState:
        """Return the directory if exactly this subset has reached the disk."""
        names = dict(self._durable_names)
        contents: dict[int, bytes] = {}
        for change in self._pending:
            if change.number not in subset.present:
                continue
            if (file := change.file) is None:
                _rename(names, change)
                continue
            if change.number == subset.torn:
                content = change.content[subset.torn_from : subset.torn_to]
                change = change._replace(at=change.at + subset.torn_from, content=content)
            contents[id(file)] = _changed(contents.get(id(file), file.durable), change)
        files: dict[str, bytes | None] = {}
        for path, file in sorted(names.items()):
            parent = os.path.dirname(path)
            if not parent or parent in files:
                files[path] = None if file is None else contents.get(id(file), file.durable)
        return DiskState(files)

    def _add(self, what: str, file: File | None, **fields: object) -> None:
        self._count += 1
        self._pending.append(Change(self._count, what, file, **fields))  # type: ignore[arg-type]

    def _file(self, record: Record) -> File:
        file = self._open[record.pid, record.fd]
        assert isinstance(file, File)
        return file

    def _pending_of(self, record: Record) -> list[Change]:
        opened = self._open[record.pid, record.fd]
        if isinstance(opened, File):
            return [change for change in self._pending if change.file is opened]
        return [change for change in self._pending if change.file is None and os.path.dirname(change.path) == opened]


def _changed(content: bytes, change: Change) -> bytes:
    if change.what == "T":
        return content[: change.at].ljust(change.at, b"\0")
    end = change.at + len(change.content)
    return content[: change.at].ljust(change.at, b"\0") + change.content + content[end:]


def _without(older: Change, newer: Change) -> Iterator[Change]:
    """Return the parts of a lost write that a newer durable change of the same file did not overwrite."""
    if older.file is None or older.file is not newer.file:
        yield older
        return
    end = older.at + len(older.content)
    start = newer.at + len(newer.content) if newer.what == "W" else end
    for first, last in ((older.at, min(end, newer.at)), (max(older.at, start), end)):
        if first < last:
            yield older._replace(at=first, content=older.content[first - older.at : last - older.at])


def _rename(names: dict[str, File | None], change: Change) -> None:
    """Apply a change of names; it has no effect if its file is missing."""
    if change.what in "CD":
        names[change.path] = change.new_file
    elif change.what == "U":
        names.pop(change.path, None)
    elif change.path in names:
        names[change.other] = names.pop(change.path)
