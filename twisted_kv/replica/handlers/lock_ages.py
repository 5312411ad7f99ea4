"""How long the leader has known each lock of two-phase commit. This is in memory only.

Most locks last for a few commits. An *old* lock may stay for long, because its coordinator shard is down. So the leader
asks the coordinator shard about it, and lets no call that waits for it delay other calls.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from twisted_kv.state_machine.commit_commands import AskHome
from twisted_kv.state_machine.group.cross_shard_transactions import CrossShardTransactions
from twisted_kv.state_machine.keys.footprints import Access, AccessSet

OLD_SECONDS = 0.5
SILENT_SECONDS: Final = 1.0
"""A coordinator shard is silent if it has not answered about a lock for so long."""


@dataclass(slots=True)
class SeenLock:
    """A lock that the leader knows.

    Attributes:
        access: what it covers; None until it is old.
        answered_at: when its coordinator shard has last answered; at first ``since``.
        is_coordinator_silent: as of the last update.
    """

    since: float
    answered_at: float
    access: Access | None = None
    is_coordinator_silent: bool = False


class LockAges:
    """The locks of one member of a group.

    Attributes:
        seen: the oldest first.
    """

    def __init__(self, cross_shard: CrossShardTransactions) -> None:
        self._cross_shard = cross_shard
        self._old = AccessSet()
        self.seen: dict[AskHome, SeenLock] = {}

    def has_silent_coordinator(self) -> bool:
        """Return whether a lock waits for a group that does not answer."""
        return any(seen.is_coordinator_silent for seen in self.seen.values())

    def is_behind_old_lock(self, access: Access) -> bool:
        """Return whether a call conflicts with a lock that was old at the last update."""
        return bool(self.seen) and self._old.excludes(access)

    def update(self, now: float) -> list[tuple[AskHome, SeenLock]]:
        """Compare the known locks with those of the state machine, and return the old ones."""
        present = dict.fromkeys(self._cross_shard.locks())
        for lock in [lock for lock in self.seen if lock not in present]:
            if (access := self.seen.pop(lock).access) is not None:
                self._old.remove(access)
        for lock in present:
            seen = self.seen.setdefault(lock, SeenLock(now, now))
            seen.is_coordinator_silent = now - seen.answered_at >= SILENT_SECONDS
            if seen.access is None and now - seen.since >= OLD_SECONDS:
                seen.access = self._cross_shard.access_of(lock)
                self._old.add(seen.access)
        return [(lock, seen) for lock, seen in self.seen.items() if seen.access is not None]

    def clear(self) -> None:
        """Forget all locks: this member does not lead."""
        if self.seen:
            self._old, self.seen = AccessSet(), {}
