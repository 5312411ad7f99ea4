"""Postpones a new group's first freeze until the group has copied all the shards that it is receiving.

Once a shard is frozen, its source no longer serves it, so it depends on its destination. Without this barrier, a new
group that died halfway through its join would make half of its shards unavailable. With the barrier, the sources serve
all the shards until a short final phase.

A shard whose source has left the cluster does not wait, because it may already be unserved, or its source may be
failing.

The barrier is only the current leader's policy. It is not replicated, and no safety rule relies on it.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from twisted.internet.interfaces import IReactorTime

from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.leader_tasks import Pull, Task

STALLED_SECONDS: Final = 3.0
"""The barrier opens after this long without progress, which is longer than an election at a source.

The remaining shards may not fit, or may have no working source.
"""


class FreezeBarrier:
    """The freeze barrier of one group."""

    def __init__(self, machine: GroupMachine, clock: IReactorTime) -> None:
        self._machine = machine
        self._clock = clock
        self._tasks: Sequence[Task] = ()
        # The shards whose first full copy is incomplete, and when the last chunk of any of them arrived.
        self._uncopied: set[int] = set()
        self._progress_at: float | None = None
        # The copies that are waiting at the barrier. None of them was frozen at its last chunk.
        self._delayed: set[tuple[int, int]] = set()
        self._exempt: set[tuple[int, int]] = set()

    def is_closed(self, task: Pull) -> bool:
        """Return whether this shard should not be frozen yet, because other shards are still being copied."""
        self._update()
        machine, is_last = self._machine, len(self._uncopied) == (task.shard in self._uncopied)
        if is_last or machine.shard_table.serving:
            return False
        source = machine.configuration.member(task.source.gid)
        if source is None or source.joined != task.source.joined or (task.shard, task.num) in self._exempt:
            return False
        if self._progress_at is None:
            self._progress_at = self._clock.seconds()
        return self._clock.seconds() - self._progress_at < STALLED_SECONDS

    def exempt(self, blocking: Iterable[tuple[int, int]]) -> None:
        """Let the shards that block the next configuration pass the barrier. Their moves can no longer be canceled."""
        self._exempt = {*blocking}

    def on_progress(self) -> None:
        """Record that copying has made progress, which restarts the barrier's timeout."""
        self._progress_at = self._clock.seconds()

    def on_caught_up(self, task: Pull) -> None:
        """Record that an unfrozen shard has caught up. If the barrier is closed, the shard now waits at it."""
        if self.is_closed(task):
            self._delayed.add((task.shard, task.num))

    def holds(self, task: Pull) -> bool:
        """Return whether a task must wait at the barrier."""
        return task.freeze and (task.shard, task.num) in self._delayed and self.is_closed(task)

    def release(self, task: Pull) -> bool:
        """Stop delaying a shard, and return whether its task may request the freeze immediately.

        A shard that has waited at the barrier must first catch up with the changes made in the meantime.
        """
        has_waited = (task.shard, task.num) in self._delayed
        self._delayed.discard((task.shard, task.num))
        return task.freeze and not has_waited and not self.is_closed(task)

    def _update(self) -> None:
        if self._tasks is self._machine.tasks():
            return
        self._tasks = self._machine.tasks()
        pulls = [task for task in self._tasks if isinstance(task, Pull)]
        uncopied = {task.shard for task in pulls if not task.cursor.walked}
        if uncopied != self._uncopied:
            self._uncopied, self._progress_at = uncopied, None
        self._delayed &= {(task.shard, task.num) for task in pulls}
