"""The settings with which a leader schedules calls that want the same keys (docs/internals/overload.md).

They affect only speed and fairness. The margins before a call's deadline are in common/scheduling/budget.
"""

from dataclasses import dataclass, field
from typing import Final

from twisted_kv.common.constants import KIB, LOCK_POLL_SECONDS, LONG_POLLS_MAX
from twisted_kv.common.scheduling.budget import lock_wait_seconds, turn_wait_seconds
from twisted_kv.state_machine.commit_commands import OVERLOAD_MIN
from twisted_kv.state_machine.settings import MACHINE_SETTINGS

OPEN_MAX: Final = MACHINE_SETTINGS.replicated.open_max


@dataclass(frozen=True)
class QueueSettings:
    """The settings of the lock queue (replica/handlers/lock_queue).

    Attributes:
        age_seconds_max: the most time for which a transaction moves ahead in the queue because it has already waited at
            its coordinator. Without this credit, a coordinator with many callers would get a key no more often than a
            coordinator with one caller.
        lock_seconds_left: the most remaining time that is assumed for a lock or reservation. Its transaction may have
            more, but a single attempt does not wait longer.
        unpolled_seconds: how long a turn delays a write whose client is too old to wait in the queue.
        turns_max: the maximum number of turns that are waiting or granted. Further requests get no turn.
        old_lock_seconds: the age at which a lock is old (replica/handlers/lock_ages).
        silent_seconds: a coordinator is unresponsive if it has not answered about a lock for this long.
    """

    age_seconds_max: float = 0.5
    lock_seconds_left: float = 2.0
    unpolled_seconds: float = 0.25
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
class CoordinatorSettings:
    """The settings of the transaction coordinator (replica/tasks/coordinator).

    Attributes:
        locked_bytes_per_second: the assumed speed of locking, which gives large parts more time to vote.
        check_seconds: the interval at which it checks timeouts and old locks.
        retry_seconds: the delay before a step is retried.
        first_vote_seconds: a transaction is aborted if no group has voted or reported progress after this time.
        other_votes_seconds: a transaction is also aborted if the next vote does not arrive within this time, because a
            group may be down, and a shard move can cause a deadlock.
        unordered_votes: a transaction that has locks out of order waits for a lock for this many times the duration of
            its votes. That is enough for another transaction to finish, unless the two are in a deadlock.
        unordered_seconds_min: it waits as long for a group that has not answered, but at least this time.
        contended_seconds: after a key was found locked, the transactions on it lock in order for this long.
        in_order_seconds_max: if locking the remaining groups in order would take longer, they are asked together.
        suspect_seconds: how long a group is suspected after it has failed to vote in time. Transactions probe a
            suspected group before they lock keys in other groups.
        probe_seconds: the interval between those probes.
        suspect_waiters_max: the limit of transactions that wait for suspected groups.
        queued_max: the limit of transactions that wait for one key.
        active_max: how many transactions at the front of a key's queue ask for its lock.
        hot_factor: a transaction is redirected to the shard of a key that has this many times as many writers as the
            transaction's keys in this group.
    """

    locked_bytes_per_second: int = 128 * KIB
    check_seconds: float = 0.1
    retry_seconds: float = 0.05
    first_vote_seconds: float = 2.0
    other_votes_seconds: float = 1.0
    unordered_votes: int = 3
    unordered_seconds_min: float = 0.2
    contended_seconds: float = 1.0
    in_order_seconds_max: float = 1.5
    suspect_seconds: float = 30.0
    probe_seconds: float = 0.1
    suspect_waiters_max: int = 128
    queued_max: int = OPEN_MAX // 2
    active_max: int = 4
    hot_factor: int = 3

    def __post_init__(self) -> None:
        assert self.check_seconds < self.unordered_seconds_min < self.other_votes_seconds <= self.first_vote_seconds
        assert self.retry_seconds < lock_wait_seconds(self.other_votes_seconds, 0), "a later part must be able to wait"
        assert self.suspect_waiters_max < OPEN_MAX and self.queued_max < OPEN_MAX, "others need capacity too"
        assert 1 < self.active_max < OVERLOAD_MIN, "the lock must never be idle, nor overloaded by one coordinator"

    def limit_unordered_wait(self, vote_seconds: float) -> float:
        """Return how long a transaction with locks out of order may wait for another lock."""
        return min(self.unordered_votes * vote_seconds, lock_wait_seconds(self.other_votes_seconds, 0))


@dataclass(frozen=True)
class ContentionSettings:
    """The settings of the lock queue and of the coordinator, which are checked for consistency with each other."""

    queue: QueueSettings = field(default_factory=QueueSettings)
    coordinator: CoordinatorSettings = field(default_factory=CoordinatorSettings)

    def __post_init__(self) -> None:
        lock_seconds = lock_wait_seconds(self.coordinator.other_votes_seconds, 0)
        assert turn_wait_seconds(self.queue.lock_seconds_left) < lock_seconds, "a turn must end before a lock gives up"
        assert self.queue.age_seconds_max < lock_seconds, "older locks must not pass a lock until it gives up"


CONTENTION: Final = ContentionSettings()
