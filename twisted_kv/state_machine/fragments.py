"""Splits a large command into fragments in the log, so that it does not delay other commands on links and disks.

The last fragment executes the command. A group collects the fragments of one command at a time. A failed leader's
fragments stay until the next large command begins, so they take at most the memory of one command.
"""

import zlib
from typing import Final

import msgspec

from twisted_kv.state_machine.outcomes import Done
from twisted_kv.state_machine.rows import Value

FRAGMENT_SPACE: Final = "fragment"
INCOMPLETE: Final = Done("incomplete")


class Fragment(msgspec.Struct, frozen=True, array_like=True, tag="g", gc=False):
    """One fragment of an encoded command. Result: the command's result if it is now complete, otherwise INCOMPLETE.

    Attributes:
        id: a random number that all fragments of the command share. With Paxos, two leaders' fragments can be
            interleaved.
        number, count: its index, from 0, and the total number of fragments.
    """

    id: int
    number: int
    count: int
    data: bytes


class Fragments:
    """The fragments received so far, stored as rows by command id and fragment number."""

    def __init__(self) -> None:
        self._rows: dict[str, bytes] = {}
        self._stored: set[str] = set()

    def completed_by(self, fragment: Fragment) -> bytes | None:
        """Return the encoded command that this fragment would complete, or None if the command would be incomplete."""
        if fragment.number != fragment.count - 1:
            return None
        names = [f"{fragment.id}/{number}" for number in range(fragment.number)]
        if not all(name in self._rows for name in names):
            return None
        return b"".join([*[self._rows[name] for name in names], fragment.data])

    def add(self, fragment: Fragment) -> bytes | None:
        """Collect a fragment; return the command if it is complete now."""
        command = self.completed_by(fragment)
        if command is not None or not fragment.number:
            self._rows = {}
        if command is None and (not fragment.number or f"{fragment.id}/0" in self._rows):
            self._rows[f"{fragment.id}/{fragment.number}"] = fragment.data
        return command

    def take_changes(self) -> dict[str, Value | None]:
        """Return the rows that have changed since the last call, with None for each deleted row.

        Most fragments are added and removed between two calls, so they are never written to a checkpoint.
        """
        changed: dict[str, Value | None] = dict.fromkeys(sorted(self._stored - self._rows.keys()))
        changed |= {name: data for name, data in self._rows.items() if name not in self._stored}
        self._stored = {*self._rows}
        return changed

    def load(self, name: str, value: Value) -> None:
        """Restore a stored row."""
        assert isinstance(value, bytes)
        self._rows[name] = value
        self._stored.add(name)

    def digest(self) -> int:
        """Return a hash of all rows, independent of their order."""
        return sum([zlib.crc32(data, zlib.crc32(name.encode())) for name, data in self._rows.items()])
