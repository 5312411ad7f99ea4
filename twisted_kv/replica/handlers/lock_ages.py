"""Tracks how long the leader has known about each two-phase commit lock. This is kept only in memory.

Most locks last for only a few commits. A lock that has lasted longer is *old*, and may remain for a long time because
its coordinator shard is down. The leader therefore asks the coordinator shard about an old lock, and does not let the
calls that wait for that lock delay other calls.
"""

from dataclasses import dataclass

from twisted_kv.replica.contention_settings import QueueSettings
from twisted_kv.state_machine.commit_commands import AskHome
from twisted_kv.state_machine.group.cross_shard_transactions import CrossShardTransactions
from twisted_kv.state_machine.keys.footprints import Access, AccessSet


@dataclass(slots=True)
class SeenLock:
    """A lock that the leader knows.

    Attributes:
        access: the keys that the lock covers, or None until it is old.
        answered_at: when the lock's coordinator shard last answered. It is initially ``since``, the time when the lock
            was first seen.
        is_coordinator_silent: whether its coordinator shard was silent at the last update.
    """

    since: float
    answered_at: float
    access: Access | None = None
    is_coordinator_silent: bool = False


class LockAges:
    """The ages of one group member's locks.

    Attributes:
        seen: the known locks, oldest first.
    """

    def __init__(self, cross_shard: CrossShardTransactions, settings: QueueSettings) -> None:
        self._settings = settings
        self._cross_shard = cross_shard
        self._old = AccessSet()
        self.seen: dict[AskHome, SeenLock] = {}

    def has_silent_coordinator(self) -> bool:
        """Return whether any lock is waiting for an unresponsive group."""
        return any(seen.is_coordinator_silent for seen in self.seen.values())

    def is_behind_old_lock(self, access: Access) -> bool:
        """Return whether a call conflicts with a lock that had lasted for ``old_lock_seconds`` at the last check."""
        return bool(self.seen) and self._old.excludes(access)

    def update(self, now: float) -> list[tuple[AskHome, SeenLock]]:
        """Synchronize the known locks with the state machine, and return the old ones."""
        present = dict.fromkeys(self._cross_shard.locks())
        for lock in [lock for lock in self.seen if lock not in present]:
            if (access := self.seen.pop(lock).access) is not None:
                self._old.remove(access)
        for lock in present:
            seen = self.seen.setdefault(lock, SeenLock(now, now))
            seen.is_coordinator_silent = now - seen.answered_at >= self._settings.silent_seconds
            if seen.access is None and now - seen.since >= self._settings.old_lock_seconds:
                seen.access = self._cross_shard.access_of(lock)
                self._old.add(seen.access)
        return [(lock, seen) for lock, seen in self.seen.items() if seen.access is not None]

    def clear(self) -> None:
        """Forget all locks, because this member is not the leader."""
        if self.seen:
            self._old, self.seen = AccessSet(), {}
