"""A sorted index of keys for scans, over one shard copy or over all shards that a group serves.

The order is built when it is first needed. Sorting a million keys takes seconds, so both sorting and later updates run
in slices. A change only records the key, and whether it exists is looked up when the change is processed. Changes may
therefore be recorded repeatedly and in any order, even for shards that leave and return meanwhile.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Final

from twisted_kv.common.memory.heap import hide_from_collector
from twisted_kv.state_machine.large_dict import Parts, large_sorted_list, sublists_of
from twisted_kv.state_machine.rows import merge_names, sort_names
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, MachineSettings
from twisted_kv.state_machine.slices import KEY_WORK, STEP_WORK, Work, finish

HIDDEN_KEYS: Final = 200_000
"""An order is hidden from the garbage collector whenever it has grown by this many keys, to keep collections short."""
CHANGES_MIN: Final = 250
CHANGED_SHARE: Final = 4
"""An order is abandoned when its pending changes exceed both CHANGES_MIN and its size divided by this.

It is probably no longer used, and sorting again would take about as long as applying the changes.
"""


class KeyOrder:
    """A sorted index of keys, which is built and updated incrementally.

    Args:
        tables: the collections that contain the current keys. They are read lazily and in order, so a key must not move
            to a later collection.
        exists: returns whether a key exists.

    Attributes:
        is_outdated: whether too many changes have accumulated. If so, the index has been discarded, and the caller must
            create a new one.
    """

    def __init__(
        self,
        tables: Sequence[Collection[str]],
        exists: Callable[[str], bool],
        settings: MachineSettings = MACHINE_SETTINGS,
    ) -> None:
        self._settings = settings
        self._exists = exists
        self._sorted = large_sorted_list()
        self._first_size = sum(map(len, tables))
        self._sorting = self._sort(tables)
        self._changed: list[str] = []
        self.is_outdated = False

    @property
    def pending(self) -> int:
        """The number of recorded changes that ``sort`` has yet to apply."""
        return len(self._changed)

    def record(self, key: str) -> None:
        """Record that a key was created or deleted."""
        if not self.is_outdated:
            self._changed.append(key)
            if len(self._changed) > CHANGES_MIN:
                self._limit_changes(0)

    def record_all(self, keys: Collection[str]) -> None:
        """Record that several keys were created or deleted."""
        if not self.is_outdated:
            self._limit_changes(len(keys))
        if not self.is_outdated:
            self._changed += keys

    def sort(self) -> Work[None]:
        """Bring the index up to date. During a pause, keys may change and another caller may continue the work."""
        # Not ``yield from``, which would close the shared generator together with this one.
        while (amount := next(self._sorting, None)) is not None:
            yield amount
        while self._changed:
            self._carry_out(self._changed.pop())
            yield STEP_WORK

    def advance(self) -> bool:
        """Do one slice of ``sort``; return whether all keys are sorted."""
        left = self._settings.sort_work
        for amount in self.sort():
            left -= amount
            if left <= 0:
                return False
        return True

    def count(self, start: str, end: str | None) -> int:
        """Return the number of keys in the range [start, end)."""
        finish(self.sort())
        last: int = len(self._sorted) if end is None else self._sorted.bisect_left(end)
        return max(0, last - int(self._sorted.bisect_left(start)))

    def position(self, key: str) -> int:
        """Return the number of keys before this one. ``sort`` must have ended."""
        return int(self._sorted.bisect_left(key))

    def key_at(self, position: int) -> str:
        """Return the key at this position. ``sort`` must have ended."""
        return str(self._sorted[position])

    def range(self, start: str, end: str | None, reverse: bool = False) -> Iterator[str]:
        """Yield the keys in the range [start, end). If ``end`` is None, the range is unbounded.

        This finishes any pending sorting first. The keys must not change during the iteration.
        """
        finish(self.sort())
        found: Iterator[str] = self._sorted.irange(start, end, (True, False), reverse)
        return found

    def _sort(self, tables: Iterable[Iterable[str]]) -> Iterator[int]:
        """Sort the keys of these tables."""
        runs = Parts()
        # A key that is created or deleted before its table is read is also among the changes.
        for run in sort_names(tables, 2 * self._settings.sorted_keys):
            runs.append(run)
            yield len(run) * KEY_WORK // 2
        hidden = 0
        for names in merge_names(runs, max(1, self._settings.sorted_keys // 10)):
            self._sorted.update(names)
            if len(self._sorted) // HIDDEN_KEYS > hidden:
                hidden += 1
                hide_from_collector(sublists_of(self._sorted))
            yield len(names) * 2 * KEY_WORK

    def _carry_out(self, key: str) -> None:
        if not self._exists(key):
            self._sorted.discard(key)
        elif key not in self._sorted:
            self._sorted.add(key)

    def _limit_changes(self, more: int) -> None:
        changed = len(self._changed) + more
        if changed > CHANGES_MIN and changed * CHANGED_SHARE > max(self._first_size, len(self._sorted)):
            self.is_outdated = True
            self._sorted, self._sorting, self._changed = large_sorted_list(), iter(()), []
