"""The reference model's record of all changes to one shard, and the checks of watch responses against it."""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from twisted_kv.common.entry import Entry
from twisted_kv.simulation.checkers.independent_rules import is_permitted, shard_of_key
from twisted_kv.state_machine.commands import FROM_NOW_ON, ChangesPage, Done, KeyRange, Read, ReadChanges, ShardPosition
from twisted_kv.state_machine.keys.recorded_ranges import EXACT_RANGES_MAX
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, ReplicatedLimits

CHANGE_BYTES_MAX: Final = 500
"""The maximum size of a change in a group's history, not counting its key and values."""
Place = tuple[int, str]
"""A change's revision and key, which determine the order of changes."""


class LoggedChange(NamedTuple):
    """A change to a key. ``new`` and ``old`` have the same meaning as in ShardChange."""

    revision: int
    key: str
    new: Entry | None
    old: Entry | None

    @property
    def place(self) -> Place:
        return self.revision, self.key


class ModelHistory:
    """The changes of a shard.

    Attributes:
        by_key: key → its changes.
        lost: the (revision, key) pairs of the changes that were lost with an abandoned group.
        kept_since: the revision after which groups must keep all changes, up to their byte limit. None if no history is
            kept.
        recorded: the ranges that a kept history must at least record, each after some revision. None: all keys.
            Ranges with another shard's tag are included: a shard may skip them, but must not report them as lost.
    """

    def __init__(self, limits: ReplicatedLimits = MACHINE_SETTINGS.replicated) -> None:
        self._limits = limits
        self.by_key: dict[str, list[LoggedChange]] = {}
        self.kept_since: int | None = None
        self.recorded: list[tuple[str, str | None, int]] | None = None
        self.lost: set[Place] = set()
        self._changes: list[LoggedChange] = []
        self._places: list[Place] = []

    def add(self, revision: int, key: str, new: Entry | None, old: Entry | None) -> None:
        """Record a change. A key that was created and deleted by one command has not changed."""
        if new is not None or old is not None:
            change = LoggedChange(revision, key, new, old)
            self._changes.append(change)
            self._places.append(change.place)
            self.by_key.setdefault(key, []).append(change)

    def lose_after(self, revision: int) -> None:
        """Remove the changes after a revision."""
        changes, self._changes, self._places, self.by_key = self._changes, [], [], {}
        for change in changes:
            if change.revision <= revision:
                self.add(*change)
            else:
                self.lost.add(change.place)

    def between(self, after: Place, last: Place) -> Sequence[LoggedChange]:
        """Return the changes after the (revision, key) position ``after``, up to and including ``last``."""
        return self._changes[bisect_right(self._places, after) : bisect_right(self._places, last)]

    def find(self, key: str, revision: int) -> tuple[LoggedChange | None, int]:
        """Return a key's change with this revision, and the revision of its previous change, or 0 if none."""
        before = 0
        for change in self.by_key.get(key, ()):
            if change.revision >= revision:
                return (change if change.revision == revision else None), before
            before = change.revision
        return None, before

    def restrict(self, ranges: Sequence[KeyRange]) -> None:
        """Require only these ranges from now on. A complete history stays complete if they are too many."""
        if self.recorded is None and (len(ranges) > EXACT_RANGES_MAX or ("", None) in ranges):
            return
        intersections = [
            (max(start, low), high if end is None else end if high is None else min(end, high), since)
            for start, end, since in ([("", None, 0)] if self.recorded is None else self.recorded)
            for low, high in ranges
        ]
        self.recorded = [*dict.fromkeys(intersections)]  # duplicates would multiply with each call

    def must_have(self, revision: int, ranges: Sequence[KeyRange]) -> bool:
        """Return whether a group is still required to retain the changes to these ranges from this revision on."""
        if self.kept_since is None or revision <= self.kept_since:
            return False
        for low, high in () if self.recorded is None else ranges:
            ends = [end for start, end, since in self.recorded or () if start <= low and since < revision]
            if not any(end is None or (high is not None and high <= end) for end in ends):
                return False
        changes = self._changes[bisect_right(self._places, (revision, "")) :]
        return sum(map(_bytes_of, changes)) <= self._limits.history_bytes


def _bytes_of(change: LoggedChange) -> int:
    return sum([len(entry.value) for entry in change[2:] if entry is not None]) + len(change.key) + CHANGE_BYTES_MAX


def wrong_versions(
    query: Read, outcomes: Sequence[Any], machine: Any, history_of: Callable[[int], ModelHistory]
) -> Iterator[str]:
    """Yield a text for each absent key whose version, which is negative, is from before its last deletion."""
    for key, known, outcome in zip(query.keys, query.versions, outcomes, strict=False):
        version = (known if outcome.value is True else outcome.value) if isinstance(outcome, Done) else None
        if type(version) is int and version < 0:
            shard = shard_of_key(key, len(machine.configuration.shards))
            (applied,) = machine.revisions([shard])
            for change in history_of(shard).by_key.get(key, ()):
                if -version < change.revision <= applied:
                    yield f"the absent key {key} has the version {version}, from before {change}"


def wrong_changes(
    query: ReadChanges, page: ChangesPage, machine: Any, history_of: Callable[[int], ModelHistory]
) -> Iterator[str]:
    """Yield a message for each error in the response to a watch request.

    The answering member may be behind, in which case its answer ends before the model's history does.
    """
    served = {asked for asked in query.positions if asked.shard in machine.serving}
    if {*page.missing} != {asked.shard for asked in query.positions if asked not in served}:
        yield f"shards {sorted(page.missing)} are called missing, and {sorted(machine.serving)} are served"
    reached = {position.shard: position for position in page.positions}
    for asked in sorted(served, key=lambda asked: asked.shard):
        shard = asked.shard
        if shard in page.lost:
            if history_of(shard).must_have(asked.revision, query.ranges or ((query.start, query.end),)):
                yield f"the changes of shard {shard} from revision {asked.revision} on must not be lost"
        elif shard not in reached:
            yield f"there is no position for shard {shard}"
        else:
            yield from _wrong_changes_of(query, asked, reached[shard], page, machine, history_of(shard))


def _wrong_changes_of(
    query: ReadChanges,
    asked: ShardPosition,
    reached: ShardPosition,
    page: ChangesPage,
    machine: Any,
    changes: ModelHistory,
) -> Iterator[str]:
    """Yield errors in one shard's changes, which must be exactly the changes between both positions, in order."""
    answered = [(change.revision, change.key, change.new, change.old) for change in page.changes]
    found = [change for change, of in zip(answered, page.changes, strict=True) if of.shard == asked.shard]
    present = (machine.revisions([asked.shard])[0] + 1, "")
    before, after = (asked.revision, asked.key), (reached.revision, reached.key)
    if asked.revision == FROM_NOW_ON:
        before = present
    end = max(before, present)
    ranges = query.ranges or ((query.start, query.end),)
    expected = [
        change
        for change in changes.between(before, after)
        if any(start <= change.key and (end is None or change.key < end) for start, end in ranges)
        and is_permitted(machine.users, query.caller, "r", change.key)
    ]
    if found != expected:
        yield f"from {before} to {after} shard {asked.shard} has the changes {expected}, not {found}"
    if not before <= after <= end or (after != end and not page.changes):
        yield f"the answer for shard {asked.shard} goes from {before} to {after}, and the last change is before {end}"
