"""The log and the state machine of a member, in memory. The state machine only hashes its commands."""

import zlib

import msgspec

from twisted_kv.consensus.types import (
    Entry,
    Position,
    Ready,
    Restored,
)
from twisted_kv.simulation.cores.model_checker.core_adapters import CoreAdapter, Disk


class MachineState(msgspec.Struct, frozen=True):
    """The state after an entry: a digest of all commands up to it."""

    index: int = 0
    term: int = 0
    digest: int = 0

    def with_entry(self, entry: Entry) -> MachineState:
        """Return the state after the next entry."""
        return MachineState(entry.index, entry.term, zlib.crc32(b"\0".join([b"", *entry.commands]), self.digest + 1))


class MemoryLog:
    """An in-memory log store. The core adapter decides which entries remain after a snapshot is installed."""

    def __init__(self, core: CoreAdapter) -> None:
        self.disk = Disk()
        self._adapter = core

    def restore(self) -> Restored:
        return Restored(self.disk.hard_state, self.disk.boundary, self.disk.entries)

    def save(self, ready: Ready) -> None:
        self.disk = self.disk.after_save(ready)

    def reset(self, index: int, term: int) -> None:
        self.disk = self._adapter.install_snapshot(self.disk, Position(index, term))

    def trim(self, index: int, term: int, rows_max: int) -> bool:
        self.disk = self.disk.after_truncation(Position(index, term))
        return True
