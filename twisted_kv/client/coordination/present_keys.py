"""Collects the present keys for a watch, page by page, and what changes meanwhile.

After each page the watch asks for the changes since the one before. The history of the servers may not last until all
keys are read. And a change tells the program something new only if it concerns a key that was returned, or a new one
that still exists.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from twisted_kv.client.calls.key_scans import KeyScan
from twisted_kv.client.coordination.watched_changes import Change, convert_last
from twisted_kv.state_machine.commands import Entry, RangePage, ShardChange


class PresentKeys:
    """The keys that were read, and the changes since then.

    Attributes:
        scan: the position in the keys.
        has_begun: whether there was a first page.
    """

    def __init__(self, scan: KeyScan) -> None:
        self.scan = scan
        self.has_begun = False
        # Of the last page: the first key that it could have, and the revisions of those that it has.
        self._start = ""
        self._revisions: dict[str, int] = {}
        # The last key that was read. It is returned when it is known whether it completes the state.
        self._last: Sequence[Change] = ()
        self._changes: list[ShardChange] = []
        # Key with changes → whether it was returned before these.
        self._is_returned: dict[str, bool] = {}

    def take(self, page: RangePage) -> Iterable[Change]:
        """Return the next changes for the program, after a page of keys."""
        assert self.scan.request is not None
        found = [*self._last] if self.has_begun else [Change("", None, 0, None, True)]
        self.has_begun = True
        self._start = self.scan.request.bounds[0]
        entries = [Entry(*stored) for _, stored in self.scan.take(page)]
        self._revisions = {entry.key: entry.revision for entry in entries}
        found += [Change(entry.key, entry.value, entry.revision, None, True) for entry in entries]
        self._last = (found.pop(),)
        return found

    def add(self, changes: Iterable[ShardChange]) -> None:
        """Add what has changed after the page before the last one."""
        next_start = None if self.scan.request is None else self.scan.request.bounds[0]
        for change in changes:
            key = change.key
            if (next_start is not None and key >= next_start) or change.revision <= self._revisions.get(key, 0):
                continue  # a page has the key as it is after this change, or will have it so
            if key not in self._is_returned:
                self._is_returned[key] = key in self._revisions or (key < self._start and change.old is not None)
            self._changes.append(change)

    def finish(self, position: str) -> Iterable[Change]:
        """Return the last changes for the program; ``position`` is that after all of them."""
        deleted = {change.key: place for place, change in enumerate(self._changes) if change.new is None}
        changes = [
            change
            for place, change in enumerate(self._changes)
            if self._is_returned[change.key] or place > deleted.get(change.key, -1)
        ]
        return convert_last([replace(last, complete=True) for last in self._last], changes, position)
