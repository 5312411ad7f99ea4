"""The calls of a client until they are settled, and the sessions that number its writes.

A write that times out fails with OutcomeUnknown if some attempt may have been executed, else with Overloaded or
Unavailable. All calls of a client share one timer.

A session belongs to one shard and moves with it. A write gets its sequence number before it is first sent and keeps it
in every retry, so servers recognise a repeat. The floor is the lowest number whose result the client still needs;
servers discard results below it and refuse late copies of those writes. Source: Ongaro's thesis §6.3, extended to
several calls in flight.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, cast

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.batching.load_shedding import RETRY_SECONDS_MAX, QueueEstimator
from twisted_kv.client.routing.failed_attempts import closed_error, outcome_unknown
from twisted_kv.common.constants import EXPIRING_NONCE, LOCK_POLL_SECONDS, SESSION_RESULTS_MAX
from twisted_kv.common.scheduling.budget import CallBudget
from twisted_kv.common.scheduling.deadlines import Deadlines
from twisted_kv.common.scheduling.twisted_internals import FastDeferred
from twisted_kv.errors import BadRequest, KVError, Overloaded, Unavailable, WrongType, by_name
from twisted_kv.interfaces import Random
from twisted_kv.state_machine.keys.jobs import JOB_CHANGES, TakeJob
from twisted_kv.state_machine.operations import CHANGE_JOB
from twisted_kv.state_machine.outcomes import ErrorOutcome
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import TRANSACTION_VERBS, TRANSACTIONS

READ: Final = "r"
ENTRY: Final = "e"
"""A read that returns a value with its revision and other metadata."""
READ_VERBS: Final = frozenset({READ, ENTRY})
CONFIGURATION: Final = "configuration"
"""A call that waits until the Clerk has a configuration. It is never sent to a group."""
SECONDS_MAX: Final = 1e9
TAKE_SECONDS_MAX: Final = 300.0
"""How long to retry taking a job if the call may have been executed. Only its answer identifies the job taken."""
_NO_BATCH_LIMIT: Final = 1 << 30


def check_timeout(seconds: Any) -> BadRequest | None:
    """Return the error for an invalid timeout, or None. It must be a number above 0; infinity and NaN are invalid.

    >>> check_timeout(0.5), check_timeout("5")
    (None, WrongType('a timeout must be a number of seconds, not str'))
    """
    if type(seconds) is not float and (not isinstance(seconds, int | float) or isinstance(seconds, bool)):
        return WrongType(f"a timeout must be a number of seconds, not {type(seconds).__name__}")
    if not 0 < seconds < SECONDS_MAX:
        return BadRequest(f"a timeout must be above 0 and below {SECONDS_MAX:,.0f} seconds")
    return None


def deadline_after(clock: IReactorTime, timeout: Any, default: float) -> float:
    """Return a call's deadline on ``clock``, using ``default`` if ``timeout`` is None. Raise if it is invalid."""
    if timeout is None:
        return clock.seconds() + default
    invalid = check_timeout(timeout)
    if invalid is not None:
        raise invalid
    return clock.seconds() + cast(float, timeout)


def plain_text(text: Any) -> Any:
    """Convert a subclass of str, such as an enumeration, to a plain str, which is all that can be sent."""
    return str.__str__(text) if isinstance(text, str) else text


def draw_nonce(random: Random) -> bytes:
    """Return 16 bytes that identify a request to open sessions."""
    return EXPIRING_NONCE + random.getrandbits(128).to_bytes(16, "big")[len(EXPIRING_NONCE) :]


def check_scan(scan: Any) -> BadRequest | None:
    """Return the error for a ``Scan`` with invalid arguments, or None."""
    for what, number in (("shard", scan.shard), ("number of bytes", scan.bytes_max)):
        if not isinstance(number, int) or isinstance(number, bool):
            return WrongType(f"a {what} must be a whole number, not {type(number).__name__}")
        if not -(2**63) <= number < 2**63:
            return BadRequest(f"the {what} is out of range")
    after: Any = scan.after
    if after is None:
        return None
    if not isinstance(after, str):
        return WrongType(f"a scan continues after a key, which is text, not {type(after).__name__}")
    try:
        after.encode()
    except UnicodeEncodeError:
        return WrongType("a scan continues after a key, which is text without lone surrogates")
    return None


def refusal_error(outcome: ErrorOutcome, key: str, transaction: Any = None) -> KVError:
    """Return the exception for a rejected call on a key, or for a rejected encoded transaction.

    The keys are added to a NotAuthorized message, because the user of a lock or queue has never seen them. The server's
    message omits them, because it is stored in sessions and must be the same in all versions.
    """
    text = outcome.text
    if outcome.error == "NotAuthorized" and "this key" in text:
        parts = () if transaction is None else TRANSACTIONS.decode(transaction).parts()
        keys = [*dict.fromkeys([part.key for part in parts])] or [key]
        named = ", ".join([quote(each) for each in _most_different(keys, 3)]) + (", …" if len(keys) > 3 else "")
        text += f" ({'one of the keys' if len(keys) > 1 else 'the key is'} {named})"
    return by_name(outcome.error, text)


def _most_different(keys: list[str], count: int) -> list[str]:
    """Return ``count`` keys with short common prefixes, in their order. Permissions differ most between such keys.

    >>> _most_different(["a/1", "a/2", "a/3", "b/1", "a/4"], 2)
    ['a/1', 'b/1']
    """
    chosen = {keys[0]}
    while len(chosen) < min(count, len(keys)):
        others = [key for key in keys if key not in chosen]
        chosen.add(min(others, key=lambda key: max([_common_length(key, each) for each in chosen])))
    return [key for key in keys if key in chosen]


def _common_length(one: str, other: str) -> int:
    """Return the length of the longest common prefix."""
    length = min(len(one), len(other))
    return next((index for index in range(length) if one[index] != other[index]), length)


class Call:
    """One call made by the program.

    Attributes:
        number: position in the order of the calls.
        verb: as in ``commands.Operation``, or one of READ_VERBS.
        timeout: seconds from its start to ``deadline``, for the error message.
        size: approximate bytes in a batch.
        shard: shard of the key.
        session, sequence: the IDs by which servers recognize a repeated write. They are None and 0 for reads, and until
            assigned.
        in_flight: whether an attempt is in flight.
        maybe_executed: whether an attempt with these ids may have been executed, or may be later.
        has_waited: whether it has had to wait for a lock or for other groups, so that it may take long.
        poll_seconds_max: how long a leader may hold one of its long polls.
        is_withdrawn: whether it should fail instead of being retried, unless it may have been executed.
        last_failure: why the last attempt failed.
        retry_after: ``retry_after`` of the last answer if a server was overloaded, else None.
        redirected: whether the call has gone to another group since its last backoff.
        waits: how often it has waited for a group that can execute it.
        work_seconds: how long its next attempt will take, if its last one was aborted or throttled. Otherwise 0.
        batch_calls_max: the maximum size of a batch that contains this call.
        estimator: queue estimator of the group for which it waits.
    """

    __slots__ = (
        "_calls",
        "batch_calls_max",
        "deadline",
        "default",
        "deferred",
        "estimator",
        "has_waited",
        "in_flight",
        "is_withdrawn",
        "key",
        "last_failure",
        "maybe_executed",
        "number",
        "poll_seconds_max",
        "redirected",
        "retry_after",
        "sequence",
        "session",
        "settled",
        "shard",
        "size",
        "timeout",
        "value",
        "verb",
        "waits",
        "work_seconds",
    )

    def __init__(
        self,
        calls: PendingCalls,
        verb: str,
        key: str,
        value: Value | None,
        default: Any,
        deadline: float,
        timeout: float,
    ) -> None:
        self._calls = calls
        self.number = calls.count
        self.verb = verb
        self.key = key
        self.value = value
        self.default = default
        self.deadline = deadline
        self.timeout = timeout
        self.size = len(key) + 40 + (len(value) if value else 0)
        self.shard = 0
        self.session: Session | None = None
        self.sequence = 0
        self.in_flight = False
        self.maybe_executed = False
        self.has_waited = False
        self.poll_seconds_max = LOCK_POLL_SECONDS
        self.is_withdrawn = False
        self.settled = False
        self.last_failure = ""
        self.retry_after: float | None = None
        self.redirected = False
        self.waits = 0
        self.work_seconds = 0.0
        self.batch_calls_max = _NO_BATCH_LIMIT
        self.estimator: QueueEstimator | None = None
        self.deferred: Deferred[Any] = FastDeferred(self._cancelled)

    @property
    def budget(self) -> CallBudget:
        """The call's deadline and timeout."""
        return CallBudget(self.deadline, self.timeout)

    @property
    def is_outcome_unknown(self) -> bool:
        """Whether it is a write that may have been executed, or may be later."""
        return bool(self.sequence) and (self.in_flight or self.maybe_executed)

    def is_too_late_to_retry(self, now: float) -> bool:
        """Return whether a call that has failed should be left to time out, instead of being sent again.

        A retry is planned in time, but it may then wait for a sequence number. A call that may have been executed is
        sent for as long as possible, because only a response can make its outcome known.
        """
        return now >= self.budget.latest_commit(0.0 if self.maybe_executed else self.work_seconds)

    def prolong_if_take(self) -> bool:
        """Extend the timeout to TAKE_SECONDS_MAX if the call may have taken a job. Return whether it was extended."""
        if not (self.is_outcome_unknown and self.timeout < TAKE_SECONDS_MAX and _is_take(self)):
            return False
        self.deadline, self.timeout = self.deadline + TAKE_SECONDS_MAX - self.timeout, TAKE_SECONDS_MAX
        self._calls.pending.add(self, self.deadline)
        return True

    def succeed(self, result: Any) -> None:
        """Settle the call with its result."""
        self._settle()
        self.deferred.callback(result)

    def fail(self, error: KVError) -> None:
        """Settle the call with an error."""
        self._settle()
        self.deferred.errback(error)

    def refuse(self, outcome: ErrorOutcome) -> None:
        """Fail the call with the error that a server returned."""
        self.fail(refusal_error(outcome, self.key, self.value if self.verb in TRANSACTION_VERBS else None))

    def give_up(self, why: str) -> None:
        """Fail the call with the error that fits its attempts. The message combines ``why`` and the last failure."""
        text = f"{why}; {self.last_failure or 'no server has answered'}"
        retry_after = self.retry_after
        if retry_after is None and self.estimator is not None:
            retry_after = (
                None if self.estimator.wait_seconds is None else min(self.estimator.wait_seconds, RETRY_SECONDS_MAX)
            )
        if self.is_outcome_unknown:
            self.fail(outcome_unknown(text))
        elif retry_after is not None:
            self.fail(Overloaded(text, retry_after))
        else:
            self.fail(Unavailable(text))

    def withdraw(self) -> None:
        """Fail with a definite error as soon as it is certain that the call was not executed.

        A call that may have been executed continues, so that its outcome becomes known.
        """
        self.is_withdrawn = True
        if not self.is_outcome_unknown:
            self.give_up("the call was withdrawn")

    def mark_waited(self) -> None:
        """Note that the call waits for a lock or for other groups, and so is no longer in the queue of its group."""
        self.has_waited = True
        if self.estimator is not None:
            self.estimator.waiting -= 1
            self.estimator = None
        if self.session is not None:
            self.session.release_waiting()

    def clear_ids(self) -> None:
        """Remove session and sequence number. Only allowed if no attempt with them can have been executed."""
        assert not self.maybe_executed
        session, self.session = self.session, None
        if session is not None:
            session.remove(self)
        self.sequence = 0

    def _settle(self) -> None:
        assert not self.settled
        self.settled = True
        self._calls.pending.drop(self)
        if self.session is not None:
            self.session.remove(self)
        if self.estimator is not None:
            self.estimator.waiting -= 1

    def _cancelled(self, _: Deferred[Any]) -> None:
        self._settle()


def _is_take(call: Call) -> bool:
    return call.verb == CHANGE_JOB and isinstance(JOB_CHANGES.decode(cast(bytes, call.value)), TakeJob)


def unsettled(calls: Iterable[Call]) -> Iterator[Call]:
    """Yield the unsettled calls, checking each one lazily, because the program may cancel some when others fail."""
    for call in calls:
        if not call.settled:
            yield call


class PendingCalls:
    """The calls of one client.

    Args:
        explain: returns why a call timed out, or "" if its last failure is the reason.

    Attributes:
        count: number of calls so far.
        pending: calls that are not settled.
    """

    def __init__(self, clock: IReactorTime, explain: Callable[[Call], str] = lambda _: "") -> None:
        self._clock = clock
        self._explain = explain
        self.count = 0
        self.pending: Deadlines[Call] = Deadlines(clock, self._on_deadline)

    def _on_deadline(self, call: Call) -> None:
        if call.prolong_if_take():
            return
        self.time_out(call)

    def time_out(self, call: Call) -> None:
        """Fail a call because its time is up."""
        call.last_failure = self._explain(call) or call.last_failure
        call.give_up(f"the call timed out after {max(0.01, round(call.timeout, 2)):g} s")

    def begin(self, verb: str, key: str, value: Value | None, default: Any, timeout: float) -> Call:
        """Create a call that fails after ``timeout`` seconds."""
        deadline = self._clock.seconds() + timeout
        self.count += 1
        call = Call(self, verb, key, value, default, deadline, timeout)
        self.pending.add(call, deadline)
        return call

    def find(self, deferred: Deferred[Any]) -> Call | None:
        """Return the pending call that has this Deferred."""
        return next((call for call in self.pending.waiting if call.deferred is deferred), None)

    def withdraw(self, deferred: Deferred[Any]) -> None:
        """Withdraw the call that has this Deferred, if it is pending."""
        if (call := self.find(deferred)) is not None:
            call.withdraw()

    def limit_long_polls(self, deferred: Deferred[Any], seconds: float) -> None:
        """Shorten the long polls of the call with this Deferred, so that it can be withdrawn promptly."""
        if (call := self.find(deferred)) is not None:
            call.poll_seconds_max = seconds

    def end_all(self, but: str = "") -> None:
        """End the pending calls, except those with the verb ``but``.

        They fail with Closed, or with OutcomeUnknown if an attempt may have been executed.
        """
        for call in unsettled([call for call in self.pending.waiting if call.verb != but]):
            if call.is_outcome_unknown:
                call.give_up("this Clerk was closed")
            else:
                call.fail(closed_error())

    def close(self) -> None:
        """End every pending call, and leave nothing in the reactor."""
        self.pending.stop()
        self.end_all()


SEQUENCES_IN_FLIGHT_MAX: Final = SESSION_RESULTS_MAX // 2
"""How many sequence numbers may be assigned, counting from the floor. This is half of the results a server stores."""


class Session:
    """The session of one client in one shard.

    Args:
        nonce: 16 random bytes; a repeated request to open with the same nonce returns the same session.
        send: sends a call from ``waiting`` that now has a sequence number.

    Attributes:
        number: assigned by the servers; 0 until then.
        opening: whether a request to open is queued or in flight.
        waiting: calls without a sequence number.
        used_at: when it was last chosen for a write.
    """

    __slots__ = (
        "_floor",
        "_in_flight",
        "_next_sequence",
        "_on_empty",
        "_send",
        "nonce",
        "number",
        "opening",
        "shard",
        "used_at",
        "waiting",
    )

    def __init__(self, shard: int, nonce: bytes, send: Callable[[Call], None]) -> None:
        self.shard = shard
        self.nonce = nonce
        self.number = 0
        self.opening = False
        self.used_at = 0.0
        self.waiting: deque[Call] = deque()
        self._send = send
        self._next_sequence = 1
        self._floor = 1
        self._in_flight: dict[int, Call] = {}
        self._on_empty: Callable[[Session], None] | None = None

    @property
    def floor(self) -> int:
        """The lowest sequence number whose result is still needed."""
        while self._floor < self._next_sequence and self._floor not in self._in_flight:
            self._floor += 1
        return self._floor

    @property
    def is_idle(self) -> bool:
        """Whether it is open, and has no calls."""
        return self.number != 0 and not self._in_flight and not self.waiting

    @property
    def is_stalled(self) -> bool:
        """Whether the session is full and blocked by a call that may take long. New calls then use another session."""
        if self._next_sequence - self._floor < SEQUENCES_IN_FLIGHT_MAX:
            return False
        floor = self.floor
        return self._next_sequence - floor >= SEQUENCES_IN_FLIGHT_MAX and self._in_flight[floor].has_waited

    def retire(self, on_empty: Callable[[Session], None]) -> None:
        """Call ``on_empty`` when the last call has ended. The session must not be given new calls."""
        self._on_empty = on_empty

    def release_waiting(self) -> None:
        """Send the waiting calls to another session if this one is stalled."""
        if self.waiting and self.is_stalled:
            for call in self.take_waiting():
                self._send(call)

    def assign_sequence(self, call: Call) -> bool:
        """Assign the next sequence number to the call; return False if too many are in flight."""
        sequence = self._next_sequence
        # The stored floor may be too low, never too high.
        is_full = sequence - self._floor >= SEQUENCES_IN_FLIGHT_MAX and sequence - self.floor >= SEQUENCES_IN_FLIGHT_MAX
        if is_full or not self.number:
            return False
        self._next_sequence = sequence + 1
        self._in_flight[sequence] = call
        call.session = self
        call.sequence = sequence
        return True

    def set_number(self, number: int) -> None:
        """Store the number that the servers assigned, and send the waiting calls."""
        self.opening = False
        self.number = number
        self._send_waiting()

    def remove(self, call: Call) -> None:
        """Remove a call whose result is no longer needed."""
        del self._in_flight[call.sequence]
        if self.waiting:
            self._send_waiting()
            self.release_waiting()
        if self._on_empty is not None and not self._in_flight:
            self._on_empty(self)

    def take_waiting(self) -> list[Call]:
        """Remove and return the calls without a sequence number, to send them elsewhere."""
        waiting = [call for call in self.waiting if not call.settled]
        self.waiting.clear()
        return waiting

    def _send_waiting(self) -> None:
        while self.waiting:
            if self.waiting[0].settled:
                self.waiting.popleft()
            elif self.assign_sequence(self.waiting[0]):
                self._send(self.waiting.popleft())
            else:
                return
