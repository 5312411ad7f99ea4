"""Runs a state machine's background tasks while this replica is the leader, and retries the failed ones.

The tasks are derived from the state (state_machine/leader_tasks) and stored nowhere, so a crash or a new leader needs
no recovery. Two concurrent leaders do no harm, because every decision is a log command that names its configuration.
"""

from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.common.codec import Malformed
from twisted_kv.common.scheduling.tasks import Periodic
from twisted_kv.consensus.types import Entry, NotLeader
from twisted_kv.errors import KVError
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten, ReadAbandoned
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.state_machine.leader_tasks import AskDrop, HandOver, Pull

_log: Final = Logger(__name__)
ROUND_SECONDS: Final = 0.1
PAUSE_SECONDS: Final = 0.1
TASKS_AT_ONCE: Final = 9


class NotReady(Exception):
    """The other side is not ready, so the task should be retried after a delay."""


_WAITS: Final = (NotReady, NotLeader, LeadershipLost, ReadAbandoned, Overwritten)
_FAILED_CALLS: Final = (KVError, Malformed)
REPEATED_ERRORS: Final = _WAITS + _FAILED_CALLS
"""The temporary errors after which a leader retries its work."""


class Reconciler:
    """Runs the tasks of one state machine.

    Args:
        tasks: returns the current state's tasks (interfaces.IStateMachine). It returns the same object until they
            change.
        work: maps each task type to the coroutine function that executes it. A task that fails is retried.
    """

    def __init__(
        self,
        replica: Replica,
        tasks: Callable[[], Sequence[Any]],
        work: Mapping[type, Callable[[Any], Any]],
        clock: IReactorTime,
    ) -> None:
        self._replica = replica
        self._tasks = tasks
        self._functions = work
        self._clock = clock
        self._running: dict[Any, Deferred[None]] = {}
        self._paused_until: dict[Any, float] = {}
        self._logged: set[Any] = set()
        self._last_tasks: Sequence[Any] = ()
        self._rounds = Periodic(clock, ROUND_SECONDS, self._next_round)
        self._slots = TASKS_AT_ONCE
        self._stopped = False

    def start(self) -> None:
        """Check for tasks every ROUND_SECONDS, and after each ``poke``."""
        self._rounds.start()

    def stop(self) -> None:
        """Cancel all tasks."""
        self._stopped = True
        self._rounds.stop()
        self._cancel(list(self._running))

    def poke(self) -> None:
        """Start new tasks after a state change, and cancel the tasks that are no longer needed."""
        if self._stopped:
            return
        before, self._last_tasks = self._last_tasks, self._tasks() if self._replica.is_leader else ()
        if self._last_tasks is before and len(self._running) == min(len(before), self._slots):
            return
        wanted = {task_key(task): task for task in self._last_tasks}
        self._cancel([key for key in self._running if key not in wanted])
        self._logged.intersection_update(wanted)
        # A HandOver gets an extra slot, because it only waits, possibly for as long as its destination is down.
        self._slots = TASKS_AT_ONCE + sum([isinstance(task, HandOver) for task in wanted.values()])
        now = self._clock.seconds()
        for key, task in sorted(wanted.items(), key=self._failed_at):
            if len(self._running) >= self._slots:
                break
            if key not in self._running and self._paused_until.get(key, 0.0) <= now:
                self._start_task(key, task)

    def _failed_at(self, wanted: tuple[Any, Any]) -> float:
        """Return a task's sort key. Failed moves go last, so that an unresponsive group does not delay all others."""
        key, task = wanted
        return self._paused_until.get(key, 0.0) if isinstance(task, Pull | AskDrop) else 0.0

    def _next_round(self) -> None:
        now, present = self._clock.seconds(), {task_key(task) for task in self._tasks()}
        self._paused_until = {key: until for key, until in self._paused_until.items() if until > now or key in present}
        self.poke()

    def _start_task(self, key: Any, task: Any) -> None:
        running: Deferred[None] = ensureDeferred(self._functions[type(task)](task))
        self._running[key] = running
        running.addErrback(self._on_failed, key, task)
        running.addCallback(self._on_ended, key)

    def _on_failed(self, failure: Failure, key: Any, task: Any) -> None:
        self._paused_until[key] = self._clock.seconds() + PAUSE_SECONDS
        if failure.check(CancelledError, *_WAITS) is None:
            if failure.check(*_FAILED_CALLS) is None:
                _log.failure("A task failed: {chore}", failure, event="chore_broke", chore=type(task).__name__)
            elif key not in self._logged:
                self._logged.add(key)
                _log.info(
                    "{chore} waits: {error}",
                    event="chore_waits",
                    chore=type(task).__name__,
                    error=failure.getErrorMessage(),
                )

    def _on_ended(self, _: None, key: Any) -> None:
        self._running.pop(key, None)

    def _cancel(self, keys: Sequence[Any]) -> None:
        for key in keys:
            self._running[key].cancel()


def task_key(task: Any) -> Any:
    """Return the key that identifies a running task.

    All the chunks of one incoming shard share a key, and so do all HandOver tasks for the same destination.
    """
    if isinstance(task, HandOver):
        return HandOver, task.destination.gid
    return (task.shard, task.num) if isinstance(task, Pull) else task


class ClaimState(Enum):
    """What a server knows about whether its group is the registered owner of its gid (replica/tasks/claim_check).

    Attributes:
        CONFIRMED: no other group owns the gid. This always applies to the controllers, which need no registration.
        ASSUMED: the controllers have not confirmed the ownership since this server started.
        MISSING: the group was recovered and may be missing writes, so it serves neither clients nor other groups.
    """

    CONFIRMED = auto()
    ASSUMED = auto()
    MISSING = auto()


class Tasks:
    """Executes the background tasks of a state machine. This base class has none."""

    @property
    def work(self) -> Mapping[type, Callable[[Any], Any]]:
        """The coroutine function for each task type."""
        return {}

    def start(self) -> None:
        """Start the work that is not derived from the state."""

    def stop(self) -> None:
        """Stop the work that ``start`` began."""

    def on_applied(self, entries: tuple[Entry, ...]) -> None:
        """Called after these entries were applied."""

    def on_role_change(self) -> None:
        """Called when the replica's role may have changed."""

    def on_members_changed(self) -> None:
        """Called when the group's members have changed."""

    @property
    def claim(self) -> ClaimState:
        """What the tasks have learned about whether this group owns its gid."""
        return ClaimState.CONFIRMED

    def status(self, role_since: float) -> ReplicaStatus:
        """Return the tasks' status fields. ``role_since`` is when the replica got its current role."""
        return ReplicaStatus()
