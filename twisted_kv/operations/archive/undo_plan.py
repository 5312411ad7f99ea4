"""Decides which archived changes ``undo`` reverts, in a temporary database (docs/internals/archive.md).

A *unit* is a set of changes that is reverted whole or not at all. It is *blocked* if one of its keys has a later change
that stays: one that is not selected, is not archived yet, or is in a blocked unit. Each key returns to its value before
its first change that is not blocked. Units that share a key form a *part*, which one transaction reverts.

A key that has changed since is never written, so a repeated ``undo`` only writes the parts that are left.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from itertools import count, groupby
from math import inf
from operator import itemgetter
from typing import Final, NamedTuple

from twisted_kv.common.constants import MIB, VALUE_BYTES_CEILING
from twisted_kv.common.entry import Entry
from twisted_kv.operations.admin.change_feed import KeyChange
from twisted_kv.operations.admin.key_pages import TemporaryTable
from twisted_kv.operations.admin.restore_comparison import JOB_KEY
from twisted_kv.operations.archive.intervals import ChangeFilter
from twisted_kv.state_machine.quota_index import RESTORE_MARKS
from twisted_kv.state_machine.redis_values.paged_values import owner_of_page
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import STEPS_MAX

BATCH_KEYS: Final = 1000
BATCH_BYTES: Final = 4 * MIB
_PART_OVERHEAD_BYTES: Final = 64
"""At least the size of a key's condition and step, besides the key and its value."""
_TTL_ERROR_SECONDS: Final = 65.0
_OF_THE_STORE: Final = re.compile(
    rf"{RESTORE_MARKS}|\{{redis:[a-z]+\}}|\{{etcd-|queue/\{{[^{{}}]+\}}/(raising$|turn[./]|idle/)"
)
_LAYOUT: Final = re.compile(r"queue/\{[^{}]+\}/partitions")
_EVENT: Final = re.compile(r"topic/\{[^{}]+\}/(events|claims)/")
_JOB_ID: Final = re.compile(r"(queue/\{[^{}]+\}/)id(-[0-9]+)?/")


class UndoOutcome(StrEnum):
    """What happens to a key."""

    PENDING = "pending"
    REVERTED = "reverted"
    SAME = "same"
    """It has its old value already, or has had it since."""
    CHANGED = "changed"
    TIED = "tied"
    """It is in a transaction with a key that has changed since."""
    PARTLY = "partly"
    """Its last selected changes are reverted, but an earlier one is blocked."""
    TOO_LARGE = "too_large"
    INCOMPLETE = "incomplete"
    """It is a Redis collection, and some of its old pages are neither archived nor stored."""


class Revert(NamedTuple):
    """A key that must still have ``revision``, or be absent if that is 0. It gets ``value`` until ``expires``."""

    key: str
    revision: int
    value: Value | None
    expires: float
    needs_write: bool

    def value_at(self, now: float) -> Value | None:
        """Return the value, or None if it has expired."""
        return self.value if self.expires > now else None


_SCHEMA: Final = f"""
CREATE TABLE keys (
    key PRIMARY KEY,
    first,                  -- the number of its first selected change
    is_guard,               -- whether it is only a condition for other keys
    revision DEFAULT 0,     -- after its last archived change
    size DEFAULT 0,         -- of its value then
    barrier DEFAULT 0,      -- the number of its last change that is not selected
    is_same DEFAULT FALSE,  -- whether it has the value from before the first change
    is_open DEFAULT FALSE,  -- whether its last archived change is selected
    was_same DEFAULT FALSE, -- whether the change after the selected ones gave it that value, as an earlier undo does
    target,                 -- the number of its first change that is not blocked
    part,
    result,
    needs_write AS (target NOT NULL AND NOT (is_same AND target = first)),
    outcome AS (CASE
        WHEN (is_same OR was_same AND NOT is_guard) AND NOT needs_write THEN iif(is_guard, NULL, '{UndoOutcome.SAME}')
        WHEN result != '{UndoOutcome.REVERTED}' THEN result
        WHEN target > first THEN '{UndoOutcome.PARTLY}'
        WHEN needs_write THEN coalesce(result, '{UndoOutcome.PENDING}')
        WHEN barrier > first THEN '{UndoOutcome.CHANGED}'
        ELSE '{UndoOutcome.TIED}'
    END)
);
CREATE TABLE pages (key PRIMARY KEY, value);
CREATE TABLE blocked (unit INTEGER PRIMARY KEY);
CREATE INDEX by_key ON rows (key, number, unit);
CREATE INDEX by_unit ON rows (unit, key);
CREATE INDEX by_part ON keys (part) WHERE part NOT NULL;
"""
_NOTE_CHANGE: Final = """
WITH change(revision, size, barrier, is_selected, new, keeps_ttl, key) AS (VALUES (?, ?, ?, ?, ?, ?, ?))
UPDATE keys SET
    revision = change.revision,
    size = change.size,
    barrier = max(keys.barrier, change.barrier),
    is_open = is_selected OR is_open AND NOT change.barrier,
    was_same = NOT is_selected AND (
        was_same OR is_open AND change.barrier AND NOT keeps_ttl AND new IS (SELECT old FROM rows WHERE number = first)
    )
FROM change WHERE keys.key = change.key
"""
_BLOCK: Final = """
INSERT OR IGNORE INTO blocked WITH RECURSIVE found(unit) AS (
    SELECT unit FROM keys CROSS JOIN rows USING (key) WHERE number < barrier
    UNION
    SELECT (SELECT unit FROM rows WHERE key = later.key AND number < later.number ORDER BY number DESC LIMIT 1)
    FROM found CROSS JOIN rows AS later USING (unit)
) SELECT unit FROM found WHERE unit NOT NULL
"""
_SET_TARGETS: Final = """
UPDATE keys SET part = NULL, target = (SELECT min(number) FROM rows WHERE key = keys.key AND unit NOT IN blocked)
WHERE result IS NULL
"""
# A node is a key or a unit. Their types differ, so one is never taken for the other.
_SET_PART: Final = """
WITH RECURSIVE linked(node) AS (
    SELECT ?
    UNION SELECT unit FROM linked CROSS JOIN rows ON key = node WHERE unit NOT IN blocked
    UNION SELECT key FROM linked CROSS JOIN rows ON unit = node
) UPDATE keys SET part = ? WHERE key IN linked
"""
_REJECT_LARGE_PARTS: Final = f"""
UPDATE keys SET result = '{UndoOutcome.TOO_LARGE}' WHERE part IN (
    SELECT part FROM keys JOIN rows ON number = target WHERE result IS NULL GROUP BY part
    HAVING count(*) > ? OR total(2 * length(keys.key) + coalesce(length(CAST(old AS BLOB)), 0) + ?) > ?
)
"""


class UndoPlan(TemporaryTable):
    """Call ``add`` with the archive up to its end, ``compare`` with every batch of ``unsettled``, and then ``decide``.

    Args:
        is_partial: whether to split transactions. A job or a Redis collection is never split.
        part_keys_max: the most keys that one transaction can revert.

    Attributes:
        selection: the changes to revert. With None, further changes can only block earlier ones.
        changes: the number of selected changes.
        others: how many of them are selected only because they are in a transaction with one that matches.
    """

    _COLUMNS = "number INTEGER PRIMARY KEY, unit, key, old, expires"

    def __init__(self, selection: ChangeFilter, is_partial: bool = False, part_keys_max: int = STEPS_MAX) -> None:
        self.selection: ChangeFilter | None = selection
        self._is_partial = is_partial
        self._part_keys_max = part_keys_max
        self._numbers = count(1)
        self.changes = self.others = 0
        with self._opened() as database:
            database.executescript(_SCHEMA)

    def add(self, changes: list[KeyChange]) -> None:
        """Add the changes of the next segment."""
        units = [self._unit_of(change) for change in changes]
        matches = [self.selection is not None and self.selection.matches(change) for change in changes]
        selected = {
            unit: next(self._numbers) for unit, is_match in zip(units, matches, strict=True) if unit and is_match
        }
        written = {(unit, change.key) for unit, change in zip(units, changes, strict=True) if unit in selected}
        rows, keys, updates, pages = list[tuple[object, ...]](), [], [], []
        for change, unit, is_match in zip(changes, units, matches, strict=True):
            number, key = next(self._numbers), change.key.encode()
            if unit in selected:
                rows.append((number, selected[unit], key, change.old, change.time + (change.old_ttl or inf)))
                keys.append((key, number, False))
                self.changes, self.others = self.changes + 1, self.others + (not is_match)
                # A worker's claim has a lease, so it is not archived. The job must not be taken away from it.
                if (claim := _claim_of(change.key)) and (unit, claim) not in written:
                    rows.append((guard := next(self._numbers), selected[unit], claim.encode(), None, inf))
                    keys.append((claim.encode(), guard, True))
            elif change.new is None and (owner := owner_of_page(change.key)) is not None:
                pages.append((key, change.old, owner.encode()))
            # An expiry is nobody's work that could be lost, and the mistake may have caused it.
            barrier = 0 if unit in selected or (change.user is None and change.new is None) else number
            revision, size = (0, 0) if change.new is None else (change.revision, len(change.new))
            updates.append((revision, size, barrier, unit in selected, change.new, change.keeps_ttl, key))
        with self._opened() as database:
            database.executemany("INSERT INTO rows VALUES (?, ?, ?, ?, ?)", rows)
            database.executemany(
                "INSERT INTO keys (key, first, is_guard) VALUES (?, ?, ?) "
                "ON CONFLICT (key) DO UPDATE SET is_guard = is_guard AND excluded.is_guard",
                keys,
            )
            database.executemany(_NOTE_CHANGE, updates)
            database.executemany("INSERT OR IGNORE INTO pages SELECT ?, ? FROM keys WHERE key = ?", pages)

    def _unit_of(self, change: KeyChange) -> tuple[object, ...]:
        """Return the ID of a change's unit, or () if it is never selected. Pages follow their collection's key."""
        key = change.key
        if change.user is None or _OF_THE_STORE.match(key) or owner_of_page(key) is not None:
            return ()
        if change.new is not None and _LAYOUT.fullmatch(key):  # a queue never loses partitions
            return ()
        if change.new is not None and _EVENT.match(key):  # readers may have seen it, and its number is never reused
            return ()
        if not self._is_partial:
            return change.unit
        if job := JOB_KEY.match(key):
            return change.unit, job[1], job[3]
        if job_id := _JOB_ID.match(key):
            return change.unit, job_id[1], change.old if change.new is None else change.new
        return change.unit, key

    @property
    def has_absent_keys(self) -> bool:
        """Whether some key is deleted. It has no revision, so only the archive shows whether it has changed since."""
        with self._opened() as database:
            return database.execute("SELECT 1 FROM keys WHERE revision = 0").fetchone() is not None

    def unsettled(self) -> Iterator[list[str]]:
        """Yield the keys that have no final outcome, in batches."""
        batch, total = list[str](), 0
        with self._opened() as database:
            for key, size in database.execute("SELECT key, size FROM keys WHERE result IS NULL"):
                batch.append(key.decode())
                total += size
                if len(batch) >= BATCH_KEYS or total >= BATCH_BYTES:
                    yield batch
                    batch, total = [], 0
        if batch:
            yield batch

    def compare(self, keys: Iterable[str], entries: Mapping[str, Entry], now: float) -> None:
        """Record what the store has for these keys. ``entries`` lacks those that are absent."""
        with self._opened() as database:
            for key in keys:
                query = "SELECT revision, old, expires FROM keys JOIN rows ON number = first WHERE keys.key = ?"
                revision, value, expires = database.execute(query, (key.encode(),)).fetchone()
                old = Revert(key, revision, value, expires, needs_write=False)
                entry = entries.get(key)
                has_changed = (entry.revision if entry else 0) != old.revision
                database.execute(
                    "UPDATE keys SET is_same = ?, barrier = max(barrier, ?) WHERE key = ?",
                    (_is_same(entry, old, now, has_changed), inf if has_changed else 0, key.encode()),
                )

    def decide(self) -> None:
        """Find the blocked units and the parts."""
        with self._opened() as database:
            database.execute(_BLOCK)
            database.execute(_SET_TARGETS)
            key = b""
            query = "SELECT key FROM keys WHERE key > ? AND needs_write AND part IS NULL ORDER BY key LIMIT 1"
            while found := database.execute(query, (key,)).fetchone():
                database.execute(_SET_PART, (key := found[0], next(self._numbers)))
            database.execute(_REJECT_LARGE_PARTS, (self._part_keys_max, _PART_OVERHEAD_BYTES, VALUE_BYTES_CEILING))

    def parts(self) -> Iterator[list[Revert]]:
        """Yield the parts that have no result."""
        with self._opened() as database:
            rows = database.execute(
                "SELECT part, keys.key, revision, old, expires, needs_write FROM keys CROSS JOIN rows "
                "ON number = target WHERE part NOT NULL AND result IS NULL ORDER BY part"
            )
            for _, same in groupby(rows, itemgetter(0)):
                yield [Revert(key.decode(), *rest) for _, key, *rest in same]

    def deleted_page(self, key: str) -> Value | None:
        """Return a deleted page of a selected Redis collection, or None."""
        with self._opened() as database:
            found = database.execute("SELECT value FROM pages WHERE key = ?", (key.encode(),)).fetchone()
        return None if found is None else found[0]

    def settle(self, part: Iterable[Revert], result: UndoOutcome) -> None:
        """Record the final outcome of a part."""
        with self._opened() as database:
            database.executemany(
                "UPDATE keys SET result = ? WHERE key = ?", [(result, each.key.encode()) for each in part]
            )

    def counts(self) -> dict[UndoOutcome, int]:
        """Return the number of keys with each outcome."""
        with self._opened() as database:
            found = dict(database.execute("SELECT outcome, count(*) FROM keys GROUP BY outcome").fetchall())
        return {outcome: found.get(outcome, 0) for outcome in UndoOutcome}

    def keys_with(self, *outcomes: UndoOutcome) -> Iterator[tuple[str, UndoOutcome]]:
        """Yield the keys that have one of these outcomes, in ascending order."""
        with self._opened() as database:
            query = f"SELECT key, outcome FROM keys WHERE outcome IN ({','.join('?' * len(outcomes))}) ORDER BY key"
            for key, outcome in database.execute(query, outcomes):
                yield key.decode(), UndoOutcome(outcome)


def _claim_of(key: str) -> str:
    """If a key marks a job as running, return the key of the worker's claim, and otherwise ""."""
    return f"{job[1]}worker/{job[3]}" if (job := JOB_KEY.match(key)) and job[2] == "running" else ""


def _is_same(entry: Entry | None, old: Revert, now: float, has_changed: bool) -> bool:
    """Return whether a key is as it was. Expiry times are inexact, so they are restored again if that is possible."""
    if entry is None or entry.lease or entry.value != old.value_at(now):
        return entry is None and old.value_at(now) is None
    if entry.ttl is None:
        return old.expires == inf
    return has_changed and abs(now + entry.ttl - old.expires) <= _TTL_ERROR_SECONDS
