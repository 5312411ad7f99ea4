"""Postpones the freeze of each arriving shard until all shards of the same configuration have been copied.

A frozen shard depends on its destination. Without the barrier, a new group that died halfway through a resharding would
take half of its shards with it. With it, the sources serve all of them until a short last phase.

The barrier is only the policy of the present leader. It is not replicated, and no safety rule relies on it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from twisted.internet.interfaces import IReactorTime

from twisted_kv.state_machine.feature_level import MOVES_LEVEL
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.leader_tasks import Pull, Task

STALLED_SECONDS: Final = 3.0
"""The barrier opens after so long without progress, because the remaining shards may not fit or have no working source.
An election at a source takes less."""


class FreezeBarrier:
    """The barrier of one group."""

    def __init__(self, machine: GroupMachine, clock: IReactorTime) -> None:
        self._machine = machine
        self._clock = clock
        self._tasks: Sequence[Task] = ()
        # Configuration number → the shards that have not been copied once yet, and when the last chunk of one arrived.
        self._uncopied: dict[int, set[int]] = {}
        self._progress_at: dict[int, float] = {}
        # The waiting copies. Each was still served at its last chunk, so a frozen one never waits.
        self._held: set[tuple[int, int]] = set()
        self._exempt: set[tuple[int, int]] = set()

    def is_closed(self, task: Pull) -> bool:
        """Return whether other shards of the same configuration are being copied."""
        self._update()
        uncopied, now = self._uncopied.get(task.num, ()), self._clock.seconds()
        if self._machine.level < MOVES_LEVEL or len(uncopied) == (task.shard in uncopied):
            return False
        is_stalled = now - self._progress_at.setdefault(task.num, now) >= STALLED_SECONDS
        return not is_stalled and (task.shard, task.num) not in self._exempt

    def exempt(self, blocking: Iterable[tuple[int, int]]) -> None:
        """Let the copies pass that block the next configuration. Their moves can no longer be cancelled anyway."""
        self._exempt = {*blocking}

    def on_progress(self, task: Pull) -> None:
        """Record that the copies of a configuration are not stalled."""
        self._progress_at[task.num] = self._clock.seconds()

    def on_caught_up(self, task: Pull) -> None:
        """Record that a shard is still served, and may be ready for its freeze."""
        if self.is_closed(task):
            self._held.add((task.shard, task.num))

    def holds(self, task: Pull) -> bool:
        """Return whether a task has to wait."""
        return task.freeze and (task.shard, task.num) in self._held and self.is_closed(task)

    def release(self, task: Pull) -> bool:
        """Return whether a task may request the freeze at once. After a wait, it fetches the new changes first."""
        has_waited = (task.shard, task.num) in self._held
        self._held.discard((task.shard, task.num))
        return task.freeze and not has_waited and not self.is_closed(task)

    def _update(self) -> None:
        if self._tasks is self._machine.tasks():
            return
        self._tasks, self._uncopied = self._machine.tasks(), {}
        pulls = [task for task in self._tasks if isinstance(task, Pull)]
        for task in pulls:
            if not task.cursor.walked:
                self._uncopied.setdefault(task.num, set()).add(task.shard)
        self._progress_at = {num: at for num, at in self._progress_at.items() if num in self._uncopied}
        self._held &= {(task.shard, task.num) for task in pulls}
