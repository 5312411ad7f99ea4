"""Computes every margin before a call's deadline, for Clerks and leaders alike (docs/internals/overload.md).

A write that is still in flight at its deadline has an unknown outcome. So work starts only if it can end in time, and a
call that cannot start fails with a definite error. Only the Clerk allows for the network: a deadline that it sends to a
coordinator is already early enough for the response.

The Clerk's estimate is the duration of its last write to the group, plus the run time of a transaction's function. A
call stops waiting early (``give_up_at``) only if its key is overloaded, as defined by ``commit_commands.OVERLOAD_MIN``.
"""

from math import ceil, inf
from typing import Final, NamedTuple

SEND_SECONDS: Final = 0.01
"""No request is sent this close to a deadline. A batch also ends this early, since its response decides the errors."""
JITTER_SECONDS: Final = 0.05
"""A Clerk adds this to every estimate, for delays that it has not measured."""
SAFETY_FACTOR: Final = 1.5
"""Work may take this many times as long as it has recently."""
ESTIMATE_SHARE_MAX: Final = 1 / 2
"""An estimate reserves at most this share of a timeout, so that an outdated one cannot reject every call."""
COMMIT_SHARE_MAX: Final = 3 / 8
"""The same limit for a call that has already waited or run its function."""
ANSWER_SHARE_MAX: Final = 1 / 4
"""The same limit for the response to a write that a leader has been holding."""
CROSS_GROUP_WRITES: Final = 3
"""A cross-group commit takes about as long as this many writes."""
OVERLOAD_SHARE: Final = 1 / 8
OVERLOAD_SECONDS: Final = 1.0
"""A call stops waiting for an overloaded key when the smaller of these two is left, or a multiple if it needs more."""
OVERLOAD_SHARE_MAX: Final = 3 / 4
QUEUE_SHARE: Final = 0.3
"""A Clerk rejects a new call that would spend more than this share of its time in the Clerk's queue."""
ADMISSION_SHARE: Final = 2 / 3
"""A large request may wait for this share of its time to be admitted."""
TURN_SHARE: Final = 1 / 3
"""A waiting call ends a turn that has lasted for this share of the call's remaining time."""
POLL_SHARE: Final = 1 / 2
"""A long poll, or a wait that the call can do without, lasts for at most this share of the remaining time."""
RETRY_SHARE: Final = 1 / 4
"""A backoff lasts for at most this share of the remaining time, unless the key is overloaded."""
VOTE_SECONDS: Final = 0.2
"""A transaction stops waiting for a lock this long before its coordinator would abort it, so that its vote arrives."""

assert SEND_SECONDS < JITTER_SECONDS
assert QUEUE_SHARE + ESTIMATE_SHARE_MAX < 1, "a queued call must still have time when it is sent"
assert ANSWER_SHARE_MAX < COMMIT_SHARE_MAX < ESTIMATE_SHARE_MAX, "a call that has come further reserves less"
assert ADMISSION_SHARE + ANSWER_SHARE_MAX < 1, "a large request must learn that it was not admitted"
assert TURN_SHARE < POLL_SHARE, "a turn must end during the poll of the call that ends it"
assert OVERLOAD_SHARE < ESTIMATE_SHARE_MAX < OVERLOAD_SHARE_MAX < 1, "a call that gets its key may still commit"


class CallBudget(NamedTuple):
    """The time of one call, which began ``timeout`` seconds before its ``deadline``."""

    deadline: float
    timeout: float

    def latest_start(self, work_seconds: float) -> float:
        """Return the last moment at which a Clerk may start work that has recently taken this long.

        >>> CallBudget(10, 10).latest_start(0.1), CallBudget(10, 10).latest_start(60)
        (9.8, 5.0)
        """
        return self.deadline - min(seconds_needed(work_seconds), ESTIMATE_SHARE_MAX * self.timeout)

    def latest_commit(self, work_seconds: float) -> float:
        """Return ``latest_start`` for a call that has already waited or run its function.

        It reserves a smaller share of the timeout, because one slow write must not waste what the call has done.

        >>> CallBudget(10, 10).latest_commit(0.1), CallBudget(10, 10).latest_commit(60)
        (9.8, 6.25)
        """
        return self.deadline - min(seconds_needed(work_seconds), COMMIT_SHARE_MAX * self.timeout)

    def latest_answer(self, write_seconds: float) -> float:
        """Return when a leader must stop holding a write, so that the Clerk learns the outcome in time.

        The leader then needs one write to execute or abort it, and the result may just miss a long poll.

        >>> CallBudget(10, 10).latest_answer(0.1), CallBudget(10, 10).latest_answer(60)
        (9.65, 7.5)
        """
        return self.deadline - min(seconds_needed(2 * write_seconds), ANSWER_SHARE_MAX * self.timeout)

    def give_up_at(self, work_seconds: float) -> float:
        """Return when the call stops waiting for an overloaded key, if it needs this long once it has the key.

        The oldest waiter gets the key. If waiters stayed until their deadlines, none would have time to use it. The
        reserve is rounded up, because a Clerk with a slightly lower estimate would otherwise always win.

        >>> CallBudget(10, 10).give_up_at(0.1), CallBudget(1, 1).give_up_at(0.1), CallBudget(10, 10).give_up_at(1.5)
        (9.0, 0.75, 7.0)
        """
        unit = max(SEND_SECONDS, min(OVERLOAD_SECONDS, OVERLOAD_SHARE * self.timeout))
        return self.deadline - min(unit * ceil(seconds_needed(work_seconds) / unit), OVERLOAD_SHARE_MAX * self.timeout)

    def admission_deadline(self) -> float:
        """Return the time by which a large request must be admitted."""
        return inf if self.deadline == inf else self.deadline - (1 - ADMISSION_SHARE) * self.timeout

    def retry_delay(self, now: float, backoff: float, work_seconds: float, is_overloaded: bool) -> float | None:
        """Return how long to wait before a retry, at most ``backoff``. Return None if it could not end in time."""
        if is_overloaded:  # the retry needs time to reach the key's queue and to commit
            usable = min(self.latest_start(2 * work_seconds), self.give_up_at(0.0)) - now
        else:
            usable = RETRY_SHARE * (self.latest_commit(work_seconds) - now)
        return min(backoff, usable) if usable > 0 else None


def seconds_needed(work_seconds: float) -> float:
    """Return the time to allow for work that has recently taken this long."""
    return JITTER_SECONDS + SAFETY_FACTOR * work_seconds


def can_try_reads(rounds: int, round_seconds: float, seconds_left: float) -> bool:
    """Return whether to spend time on rounds of reads across groups, which need two-phase commit after a conflict.

    They must leave time for it, unless it would not end in time even without them.

    >>> [can_try_reads(2, 0.2, seconds_left) for seconds_left in (0.6, 1.0, 2.0)]
    [True, False, True]
    """
    if seconds_left < JITTER_SECONDS + CROSS_GROUP_WRITES * round_seconds:
        return True
    return seconds_needed((rounds + CROSS_GROUP_WRITES) * round_seconds) < seconds_left


def request_seconds(deadline: float, now: float) -> float:
    """Return how long a request may take. No request is sent unless this is positive."""
    return deadline - now - SEND_SECONDS


def queue_seconds(seconds_left: float) -> float:
    """Return how long a new call may wait in its Clerk's queue."""
    return QUEUE_SHARE * seconds_left


def poll_seconds(seconds_left: float) -> float:
    """Return how long a long poll may last, or another wait after which the call must still make a request."""
    return POLL_SHARE * seconds_left


def turn_wait_seconds(seconds_left: float) -> float:
    """Return how long a turn may delay a call, counted from the start of the turn."""
    return TURN_SHARE * seconds_left


def lock_wait_seconds(abort_at: float, now: float) -> float:
    """Return how long a transaction may wait for a lock. A lock that it got any later would only be wasted."""
    return abort_at - now - VOTE_SECONDS
