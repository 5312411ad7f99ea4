"""The settings with which a leader schedules calls that want the same keys (docs/internals/overload.md).

They affect only speed and fairness. The margins before a call's deadline are in common/scheduling/budget.
"""

from dataclasses import dataclass, field
from math import inf
from typing import Final

from twisted_kv.common.constants import KIB, LOCK_POLL_SECONDS, LONG_POLLS_MAX, MIB, VALUE_BYTES_CEILING
from twisted_kv.common.scheduling.budget import lock_wait_seconds, turn_wait_seconds


@dataclass(frozen=True)
class QueueSettings:
    """The settings of the lock queue (replica/handlers/lock_queue).

    Attributes:
        age_seconds_max: the most time for which a transaction moves ahead in the queue because it has already waited at
            its coordinator. Without this credit, a coordinator with many callers would get a key no more often than a
            coordinator with one caller.
        lock_seconds_left: the most remaining time that is assumed for a lock. Its transaction may have
            more, but a single attempt does not wait longer.
        turns_max: the maximum number of turns that are waiting or granted. Further requests get no turn.
        old_lock_seconds: the age at which a lock is old (replica/handlers/lock_ages).
        silent_seconds: a coordinator is unresponsive if it has not answered about a lock for this long.
    """

    age_seconds_max: float = 0.5
    lock_seconds_left: float = 2.0
    turns_max: int = LONG_POLLS_MAX
    old_lock_seconds: float = 0.5
    silent_seconds: float = 1.0

    def __post_init__(self) -> None:
        assert self.old_lock_seconds < self.silent_seconds, "a coordinator is asked only about old locks"
        assert self.age_seconds_max < LOCK_POLL_SECONDS, "a waiting call must reach the front during one poll"

    def limit_lock(self, seconds_left: float) -> float:
        """Return the remaining time to assume for a lock, given its transaction's, which is 0 if it is not known."""
        return min(seconds_left or self.lock_seconds_left, self.lock_seconds_left)


@dataclass(frozen=True)
class BatchSettings:
    """The settings of batches of transactions (replica/tasks/batch_coordinator).

    Attributes:
        batch_transactions, batch_bytes: the size limits of a batch. A larger transaction uses stepwise commit.
        batch_seconds, slow_batch_transactions: batches that take longer shrink, down to this size. Otherwise slow
            servers would answer every request too late.
        waiting_max, waiting_bytes_max: the limits of all transactions in a leader's memory. Others wait in their
            Clerks.
        intents_max: the number of transactions with different keys for which a coordinator declares intents.
        intent_seconds: how long an intent lasts if its coordinator has gone.
        patience_seconds, patience_factor: a batch waits for a group this long, plus this many times its usual time.
        silent_retry_seconds: the delay before a silent group is asked again.
        old_group_seconds: how long stepwise commit is used for a group that has rejected a batch.
        pause_seconds_min, pause_seconds_max: the first and the longest pause after a batch has decided nothing.
        blocked_seconds_max: the longest time between two attempts of a transaction that is blocked.
        unknown_seconds: how long a transaction waits for its client's deadline after its request was answered.
        wait_seconds_max: how long any transaction may wait. Its Clerk then retries it.
    """

    batch_transactions: int = 256
    batch_seconds: float = 2.0
    slow_batch_transactions: int = 32
    batch_bytes: int = 512 * KIB
    waiting_max: int = 4096
    waiting_bytes_max: int = 8 * MIB
    intents_max: int = 64
    intent_seconds: float = 1.0
    patience_seconds: float = 0.2
    patience_factor: float = 2.0
    silent_retry_seconds: float = 0.05
    old_group_seconds: float = 5.0
    pause_seconds_min: float = 0.001
    pause_seconds_max: float = 0.016
    blocked_seconds_max: float = 0.25
    unknown_seconds: float = 2.0
    wait_seconds_max: float = 30.0

    def __post_init__(self) -> None:
        assert self.waiting_bytes_max < VALUE_BYTES_CEILING, "all waiting transactions can be aborted in one command"
        assert self.pause_seconds_min <= self.pause_seconds_max < self.intent_seconds

    def fit_batch(self, count: int, seconds: float) -> int:
        """Return the size limit of the next batch, after one with ``count`` transactions has taken this long.

        >>> [BatchSettings().fit_batch(200, seconds) for seconds in (0.05, 4.0, 20.0)]
        [256, 100, 32]
        """
        fitting = count * self.batch_seconds / seconds if seconds > 0 else inf
        return int(min(self.batch_transactions, max(self.slow_batch_transactions, fitting)))

    def patience(self, usual_seconds: float) -> float:
        """Return how long a batch waits for a group that has recently answered within this time."""
        return self.patience_seconds + self.patience_factor * usual_seconds

    def next_pause(self, seconds: float) -> float:
        """Return the pause after a batch that has decided nothing, given the pause before it."""
        return min(self.pause_seconds_max, max(self.pause_seconds_min, 2 * seconds))


@dataclass(frozen=True)
class CoordinatorSettings:
    """The settings of stepwise commit and of old locks (replica/tasks/coordinator).

    Attributes:
        locked_bytes_per_second: the assumed speed of locking, which gives large parts more time to vote.
        check_seconds: the interval at which it checks timeouts and old locks.
        retry_seconds: the delay before a step is retried.
        first_vote_seconds: a transaction is aborted if no group has voted or reported progress after this time.
        other_votes_seconds: a transaction is also aborted if the next vote does not arrive within this time, because a
            group may be down, and a shard move can cause a deadlock.
    """

    locked_bytes_per_second: int = 128 * KIB
    check_seconds: float = 0.1
    retry_seconds: float = 0.05
    first_vote_seconds: float = 2.0
    other_votes_seconds: float = 1.0

    def __post_init__(self) -> None:
        assert self.check_seconds < self.other_votes_seconds <= self.first_vote_seconds
        assert self.retry_seconds < lock_wait_seconds(self.other_votes_seconds, 0), "a later part must be able to wait"


@dataclass(frozen=True)
class ContentionSettings:
    """The settings of the lock queue and of the coordinator, which are checked for consistency with each other."""

    queue: QueueSettings = field(default_factory=QueueSettings)
    batches: BatchSettings = field(default_factory=BatchSettings)
    coordinator: CoordinatorSettings = field(default_factory=CoordinatorSettings)

    def __post_init__(self) -> None:
        lock_seconds = lock_wait_seconds(self.coordinator.other_votes_seconds, 0)
        assert turn_wait_seconds(self.queue.lock_seconds_left) < lock_seconds, "a turn must end before a lock gives up"
        assert self.queue.age_seconds_max < lock_seconds, "older locks must not pass a lock until it gives up"


CONTENTION: Final = ContentionSettings()
