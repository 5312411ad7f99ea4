"""Checks that a member's files return exactly what was written, and that only one process and connection writes them.

- A log contains exactly the entries that were saved and not deleted, including the entry of the last checkpoint.
- Loaded rows give the state that the state machine had when they were written.
- Installing a snapshot deletes no entries that were saved after it.
- The connection of a reader cannot write.

The production stores and state machine run inside wrappers that change nothing. The expected content is kept across
restarts.
"""

import sqlite3
from collections.abc import Callable
from copy import deepcopy
from typing import Any, Final

import msgspec

from twisted_kv.consensus.types import HardState, Position, Ready, Restored
from twisted_kv.simulation.checkers.checkers import AS_WRITTEN, NOT_FORGOTTEN, ONE_WRITER, ReportViolation
from twisted_kv.simulation.checkers.core_kinds import CoreKind
from twisted_kv.simulation.checkers.raft_kind import RAFT

_EMPTY_WRITE: Final = "DELETE FROM position WHERE 0"
"""A statement that needs a writable connection, but changes nothing."""


class StorageChecker:
    """Checks the files of all members of a cluster, across all restarts.

    Args:
        report: called with the checker's name and the text of each violation.
        kind_of: name of a member → kind of its consensus core.
    """

    def __init__(self, report: ReportViolation, kind_of: Callable[[str], CoreKind] = lambda name: RAFT) -> None:
        self._report = report
        self._kind_of = kind_of
        self._logs: dict[str, _ExpectedLog] = {}
        self._digests: dict[tuple[int, int], tuple[int, str]] = {}
        self._taken_digests: dict[str, int] = {}
        self._copied: dict[str, _ExpectedLog] = {}

    def on_wiped(self, name: str) -> None:
        """Forget a member whose directory was wiped on purpose."""
        self._logs.pop(name, None)

    def on_copied(self, name: str) -> None:
        """Record that the directory of a member was copied."""
        self._copied[name] = deepcopy(self._logs.get(name, _ExpectedLog()))

    def on_directory_replaced(self, name: str) -> None:
        """Record that a member's directory was replaced with its earlier copy."""
        self._logs[name] = deepcopy(self._copied.get(name, _ExpectedLog()))

    def on_restored(self, name: str, restored: Restored, position: Position) -> bool:
        """Check a starting member's log. ``position`` is the position of its last checkpoint.

        Returns whether the log was reset legitimately, because the member had stopped while installing a snapshot.
        """
        entries = {entry.index: entry.term for entry in restored.entries}
        boundary = restored.boundary
        content = _ExpectedLog(boundary, entries, self._chosen_up_to(name, restored.hard_state))
        if boundary.index > position.index or not content.fits_rows_at(position):
            self._report(
                AS_WRITTEN, f"{name} has rows at {position}, which do not fit its log {_log_text(boundary, entries)}"
            )
        known = self._logs.setdefault(name, _ExpectedLog())
        remaining = self._remaining_entries(name, known, position)
        is_reset = (boundary, entries) == (position, remaining) and not known.fits_rows_at(position)
        if not is_reset and (boundary, entries) != (known.boundary, known.entries):
            saved = _log_text(known.boundary, known.entries)
            self._report(AS_WRITTEN, f"{name} had saved {saved}, and restarted with {_log_text(boundary, entries)}")
        self._logs[name] = content
        return is_reset

    def on_saved(self, name: str, ready: Ready) -> None:
        """Record a save."""
        known = self._logs.setdefault(name, _ExpectedLog())
        if ready.cut is not None:
            known.entries = {index: term for index, term in known.entries.items() if index < ready.cut}
        known.entries.update((entry.index, entry.term) for entry in ready.entries)
        if ready.hard_state is not None:
            known.chosen_up_to = self._chosen_up_to(name, ready.hard_state)

    def on_truncated(self, name: str, boundary: Position) -> None:
        """Record that the log up to this position is deleted, or will be."""
        known = self._logs.setdefault(name, _ExpectedLog())
        if boundary.index > known.boundary.index:
            known.boundary = boundary
            known.entries = {index: term for index, term in known.entries.items() if index > boundary.index}

    def on_log_reset(self, name: str, position: Position) -> None:
        """Check a log that was reset after a snapshot ending at this position."""
        known = self._logs.setdefault(name, _ExpectedLog())
        remaining = self._remaining_entries(name, known, position)
        later = [index for index in known.entries if index > position.index and index not in remaining]
        if later and known.fits_rows_at(position):
            lost = f"{min(later)} to {max(later)}"
            self._report(
                NOT_FORGOTTEN, f"{name} deleted entries {lost} when it installed a snapshot that ends at {position}"
            )
        known.boundary, known.entries = position, remaining

    def _chosen_up_to(self, name: str, state: HardState) -> int | None:
        """Return the slot up to which a Paxos log is known to be chosen, or None for Raft. It is stored as the vote."""
        return None if self._kind_of(name).chained else state.vote

    def _remaining_entries(self, name: str, known: _ExpectedLog, position: Position) -> dict[int, int]:
        """Return the entries that remain after a log reset.

        Paxos keeps all later slots. Raft keeps nothing, because the entries may follow a different history.
        """
        if self._kind_of(name).chained:
            return {}
        return {index: term for index, term in known.entries.items() if index > position.index}

    def on_changes_taken(self, digest: int, name: str) -> None:
        """Record the digest of the state whose changes are about to be written."""
        self._taken_digests[name] = digest

    def on_rows_committed(self, gid: int, index: int, name: str) -> None:
        """Record that the changes from ``on_changes_taken`` are on disk, as the checkpoint at ``index``."""
        if name in self._taken_digests:
            self.check_state(gid, index, self._taken_digests[name], name)

    def forget_digests(self) -> None:
        """Forget all digests, because later ones cannot be compared with them."""
        self._digests.clear()
        self._taken_digests.clear()

    def check_state(self, gid: int, index: int, digest: int, name: str) -> None:
        """Check that a state which was written to or loaded from a checkpoint equals all others at the same index."""
        known, other = self._digests.setdefault((gid, index), (digest, name))
        if known != digest:
            self._report(AS_WRITTEN, f"the rows of {name} at {index} differ from the state of {other} there")

    def forget_states(self, gid: int, first: int) -> None:
        """Forget the states of a group from this index on, because it was recovered without these entries."""
        self._digests = {key: known for key, known in self._digests.items() if key[0] != gid or key[1] < first}

    def check_reader(self, name: str, snapshot: Any) -> None:
        """Check that the connection of a new snapshot cannot write."""
        try:
            snapshot.connection.execute(_EMPTY_WRITE)
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode == sqlite3.SQLITE_READONLY:
                return
        self._report(ONE_WRITER, f"a connection that {name} uses to read a snapshot can write")


class _ExpectedLog(msgspec.Struct):
    """The expected content of a log file.

    It has a boundary, the term of each later entry by index, and the slot up to which a Paxos log is known to be chosen
    (None in Raft).
    """

    boundary: Position = Position(0, 0)
    entries: dict[int, int] = {}
    chosen_up_to: int | None = None

    def fits_rows_at(self, position: Position) -> bool:
        """Return whether the log can continue from a checkpoint at this position."""
        if position == self.boundary:
            return True
        is_uncertain = self.chosen_up_to is not None and self.chosen_up_to < position.index
        return not is_uncertain and self.entries.get(position.index) == position.term


def _log_text(boundary: Position, entries: dict[int, int]) -> str:
    """Return a log as short text: ranges of entries of one term."""
    runs: list[list[int]] = []
    for index, term in sorted(entries.items()):
        if runs and runs[-1][1:] == [index - 1, term]:
            runs[-1][1] = index
        else:
            runs.append([index, index, term])
    text = ", ".join(f"{first}-{last} of term {term}" for first, last, term in runs)
    return f"({text or 'no entries'} after {boundary.index} of term {boundary.term})"
