"""Sends the calls to one group in batches.

The calls of one reactor iteration are sent together, in order. While several batches are in flight, further calls wait
until they form a batch of the same size. Each attempt forms new batches, so a canceled or expired call is not sent
again. Depending on its outcome, a call is settled, retried with the same IDs, or returned to the router. Calls that
wait for a transaction are repeated in a separate long poll, so that they delay no other calls.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any, Final, Protocol

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.client.batching.load_shedding import RETRY_SECONDS_MIN, RequestTime
from twisted_kv.client.batching.pending_calls import Call, Session, unsettled
from twisted_kv.client.routing.failed_attempts import (
    MAYBE_EXECUTED,
    RATE_LIMITED,
    RATE_LIMITED_SECONDS,
    NoAnswer,
    NotReached,
    busy_retry_after,
    failure_text,
    outcome_unknown,
)
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.client.settings import ClientSettings
from twisted_kv.common.constants import ENTRY_BYTES_MAX, KIB, MIB, OUTBOX_BYTES_MAX
from twisted_kv.common.scheduling.budget import SEND_SECONDS, poll_seconds, request_seconds, seconds_needed
from twisted_kv.common.scheduling.tasks import ROUNDING_SECONDS
from twisted_kv.errors import Reason, by_name
from twisted_kv.state_machine.abort_reasons import Abort
from twisted_kv.state_machine.commands import Done, Outcome, WrongGroup
from twisted_kv.state_machine.commit_commands import WAIT_REQUESTS, WaitKind, WaitRequest
from twisted_kv.state_machine.group.extents import count_many_steps
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE
from twisted_kv.state_machine.transactions import TRANSACTION_VERBS
from twisted_kv.transport.protocol import KV_WAIT, ErrorAnswer, Outcomes

BATCH_CALLS_MAX: Final = 128
"""Several smaller batches keep client, leader and followers busy at the same time."""
REST_CALLS_MAX: Final = BATCH_CALLS_MAX // 2
"""This many leftover calls join the previous batch, because a batch of their own would have to wait."""
BATCH_BYTES: Final = 512 * KIB
BATCHES_IN_FLIGHT_MAX: Final = 6
BYTES_IN_FLIGHT_MAX: Final = 12 * MIB
PURGE_SECONDS: Final = 1.0
"""While there is no route, settled calls are removed from the queue at this interval."""
KEY_LOCKED: Final = "a transaction has locked a key"
_BY_NUMBER: Final = attrgetter("number")

assert BYTES_IN_FLIGHT_MAX + ENTRY_BYTES_MAX <= OUTBOX_BYTES_MAX, "one more batch of any size must fit into the outbox"
assert BATCHES_IN_FLIGHT_MAX * BATCH_BYTES < BYTES_IN_FLIGHT_MAX, "only oversized batches may reach the byte limit"

_log: Final = Logger(__name__)


class IRouter(Protocol):
    """The methods that batchers call on the KeyRouter that owns them.

    Attributes:
        caller: the user on whose behalf calls are made. A server overwrites it in client requests.
        cluster: the ID of the controllers' cluster.
    """

    caller: str
    cluster: str
    settings: ClientSettings

    def route(self, call: Call) -> None:
        """Queue the call for the group that serves its key."""

    def on_wrong_group(self, call: Call, leader: LeaderClient, answer: WrongGroup) -> None:
        """Handle the answer that a leader's group does not serve the call's shard."""

    def retry_later(self, call: Call) -> None:
        """Retry the call after a short delay."""

    def on_aborted(self, call: Call, abort: Abort, write_seconds: float) -> None:
        """Retry a transaction that its coordinator has aborted or had no room for."""

    def session_of(self, shard: int) -> Session:
        """Return the session of a shard, which may not be open yet."""

    def unopened_sessions(self, gid: int, count: int) -> list[Session]:
        """Return up to ``count`` unopened sessions of shards that this group probably serves."""

    def on_session_lost(self, session: Session) -> None:
        """Handle the answer that the servers do not know the session."""

    def on_servers_unchanged(self) -> None:
        """Note that a group has confirmed that it knows no new servers."""

    def on_servers_changed(self) -> None:
        """Note that a group has learned of a new configuration or new controllers."""


class Request(msgspec.Struct, frozen=True):
    """One attempt: the request, and the functions that handle its results, a rejection, or any other answer.

    ``call_count`` is the number of calls in the request.
    """

    verb: str
    body: bytes
    seconds_max: float
    on_results: Callable[[Sequence[Outcome]], None]
    on_rejected: Callable[[ErrorAnswer], None]
    on_retry: Callable[[Any], None]
    call_count: int = 0


class Batcher(ABC):
    """Queue of calls of one kind to one group.

    Args:
        leader: the client for the group's leader, shared by all of the group's queues.

    Attributes:
        request_time: the duration of this queue's last request.
    """

    def __init__(self, router: IRouter, gid: int, leader: LeaderClient, clock: IReactorTime) -> None:
        self._router = router
        self._gid = gid
        self._leader = leader
        self._clock = clock
        self._queue: deque[Call] = deque()
        # Lease changes move to the front of the queue when a batch is formed, ahead of calls retried in the meantime.
        self._lease_changes: list[Call] = []
        self._in_flight = 0
        self._calls_in_flight = 0
        self._in_answer = False
        self._timer: IDelayedCall | None = None
        self._stopped = False
        self._servers_num = 0
        self._bytes_in_flight = 0
        self._awaits_route = False
        self.request_time = RequestTime(clock)

    def submit(self, call: Call) -> None:
        """Queue a call, to be sent at the end of this reactor iteration. Lease changes go first, then retried calls."""
        if call.verb == CHANGE_LEASE:
            self._lease_changes.append(call)
        else:
            (self._queue.appendleft if call.last_failure else self._queue.append)(call)
        if self._timer is None and not self._in_answer:
            self._timer = self._clock.callLater(0, self._flush)

    def take_queued(self) -> list[Call]:
        """Remove and return the queued calls. Calls in flight are routed again if their attempt fails."""
        queued = [call for call in (*self._lease_changes, *self._queue) if not call.settled]
        self._lease_changes.clear()
        self._queue.clear()
        return queued

    def stop(self) -> list[Call]:
        """Stop sending, and return the queued calls."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        return self.take_queued()

    # Implemented by the subclasses for reads and for writes.

    @abstractmethod
    def _next_request(self) -> Request | None:
        """Return the next request to send, or None if no call waits."""

    @abstractmethod
    def _can_send(self, call: Call) -> bool:
        """Return whether the call can be sent now. If not, this method has queued it elsewhere."""

    @abstractmethod
    def _on_results(self, calls: Sequence[Call], outcomes: Sequence[Outcome]) -> None:
        """Handle the results of the calls; there may be fewer results than calls."""

    def _flush(self) -> None:
        self._timer = None
        pause = self._leader.retry_delay()
        if pause > 0:
            self._flush_in(pause)
            return
        # Until the leader is known send one batch at a time: a wrong server would refuse them all.
        while self._in_flight < (BATCHES_IN_FLIGHT_MAX if self._leader.leader_known else 1):
            if self._leader.monitor.route is None or self._bytes_in_flight >= BYTES_IN_FLIGHT_MAX:
                break
            request = self._next_request()
            if request is None:
                if not self._in_flight:
                    self.request_time.end_backlog()
                return
            self._in_flight += 1
            self._calls_in_flight += request.call_count
            self._bytes_in_flight += len(request.body)
            attempt = self._leader.attempt(request.verb, request.body, request.seconds_max)
            attempt.addCallbacks(self._on_answer, self._log_bug, (request, self._clock.seconds(), self._in_flight))
        if self._leader.monitor.route is None and not self._awaits_route:
            self._wait_for_route()

    def _wait_for_route(self) -> None:
        queued = self.take_queued()
        for call in queued:
            (self._lease_changes if call.verb == CHANGE_LEASE else self._queue).append(call)
        if queued:
            self._awaits_route = True
            self.request_time.end_backlog()
            self._leader.wait_for_route(PURGE_SECONDS).addCallback(self._on_wait_ended)

    def _on_wait_ended(self, _: bool) -> None:
        self._awaits_route = False
        self._flush_in(0)

    def _flush_in(self, seconds: float) -> None:
        if self._timer is None and not self._stopped:
            self._timer = self._clock.callLater(seconds, self._flush)

    def _on_answer(self, answer: Any, request: Request, sent_at: float, in_flight: int) -> None:
        if request.call_count:
            self._measure(answer, request, self._clock.seconds() - sent_at, max(in_flight, self._in_flight))
        self._bytes_in_flight -= len(request.body)
        self._in_flight -= 1
        self._calls_in_flight -= request.call_count
        self._in_answer = True
        try:
            self._handle_answer(answer, request)
        except Exception:
            self._log_bug(Failure())
        self._in_answer = False
        if self._in_flight or self._timer is not None or self._stopped or type(answer) is not Outcomes:
            self._flush_in(0)
        else:
            # No other answer can add calls to the next batch in this iteration, so it need not wait for the end of it.
            self._flush()

    def _measure(self, answer: Any, request: Request, seconds: float, in_flight: int) -> None:
        time = self.request_time
        if type(answer) is Outcomes:
            if seconds < time.seconds and all(type(each) is WrongGroup for each in answer.outcomes):
                return  # nothing was logged, so a write takes longer than this
            # A request that was not executed has spent all its time waiting for other clients.
            time.record(seconds, in_flight if Done in map(type, answer.outcomes) else 1)
        elif request_seconds(request.seconds_max, seconds) <= 0:  # it has timed out, and would have taken even longer
            time.record(max(time.backlog_seconds, seconds), in_flight)
        time.was_large = len(request.body) > BATCH_BYTES

    def _handle_answer(self, answer: Any, request: Request) -> None:
        kind = type(answer)
        if kind is Outcomes:
            if answer.servers_num > self._servers_num:
                if self._servers_num:
                    self._router.on_servers_changed()
                self._servers_num = answer.servers_num
            elif answer.servers_num:
                self._router.on_servers_unchanged()
            request.on_results(answer.outcomes)
        elif kind is ErrorAnswer:
            request.on_rejected(answer)
        else:
            request.on_retry(answer)

    def _log_bug(self, failure: Failure) -> None:
        _log.failure("Bug: an answer of group {gid} could not be handled", failure, event="answer_broke", gid=self._gid)

    def _take_batch(self) -> list[Call]:
        """Remove the calls of the next batch from the queue and return them.

        Calls that would probably time out in flight are skipped. Otherwise a backlog could last forever, because its
        oldest calls are always about to time out. If only such calls are left, the ones that can still finish are sent.
        """
        if self._lease_changes:
            self._queue.extendleft(self._lease_changes)
            self._lease_changes.clear()
        elif not self._queue or self._is_too_small(len(self._queue)):
            return []
        seconds, sharing = self.request_time.backlog_seconds, self.request_time.sharing
        calls = self._take_calls(seconds * max(1.0, (self._in_flight + 1) / sharing))
        if calls or self._in_flight or not self._queue:
            return calls
        # One slow request says little about small ones, unless there is a long queue of them.
        oldest = self._queue[0]
        is_large = self.request_time.was_large and oldest.size > BATCH_BYTES
        is_slow = is_large or bool(oldest.estimator and oldest.estimator.wait_seconds)
        calls = self._take_calls(seconds / sharing if is_slow else 0.0)
        if not calls:
            self._queue.clear()  # they time out unsent, so their outcome is known
        return calls

    def _take_calls(self, work_seconds: float) -> list[Call]:
        """Return a batch of the calls that have enough time left for a request that takes ``work_seconds``."""
        calls: list[Call] = []
        queue = self._queue
        size, calls_max = 0, BATCH_CALLS_MAX
        if len(queue) <= BATCH_CALLS_MAX + REST_CALLS_MAX:
            calls_max += REST_CALLS_MAX
        now, needed = self._clock.seconds(), seconds_needed(work_seconds) if work_seconds else 0.0
        late: list[Call] = []
        while queue:
            call = queue[0]
            left = call.deadline - now
            # A request with no measurable time would time out and be resent in the same instant.
            is_due = left <= SEND_SECONDS + ROUNDING_SECONDS
            if call.settled or is_due or (call.last_failure and call.is_too_late_to_retry(now)):
                pass
            elif left < needed and now > call.budget.latest_start(work_seconds) and call.verb != CHANGE_LEASE:
                call.last_failure = "it has waited behind other calls"
                if self._leader.leader_known:
                    call.retry_after = RETRY_SECONDS_MIN
                late.append(call)
            elif self._can_send(call):
                if call.batch_calls_max < calls_max:
                    calls_max = call.batch_calls_max
                if calls and (len(calls) >= calls_max or size + call.size > BATCH_BYTES):
                    break
                calls.append(call)
                size += call.size
                call.in_flight = True
            queue.popleft()
        queue.extendleft(reversed(late))
        # Retries and late-opened sessions may have changed the order.
        calls.sort(key=_BY_NUMBER)
        return calls

    def _is_too_small(self, count: int) -> bool:
        """Return whether a batch of ``count`` calls should wait for more, because the batches in flight are larger.

        A few large batches cost a server less than many small ones. The calls that follow an answer may go to several
        groups, so batches would otherwise keep shrinking.
        """
        return count < BATCH_CALLS_MAX and count * self._in_flight < self._calls_in_flight

    def _make_request(self, verb: str, body: bytes, calls: list[Call]) -> Request:
        """Return a request for these calls."""

        def retry(some: Sequence[Call], failure: str, maybe_executed: bool) -> None:
            if self._leader.is_throttling:  # the request that happens to be last must not hide why the time is up
                self._retry(some, RATE_LIMITED, maybe_executed, RATE_LIMITED_SECONDS)
            else:
                self._retry(some, failure, maybe_executed)

        def on_results(outcomes: Sequence[Outcome]) -> None:
            self._on_results(calls, outcomes)
            # Calls without a result in the answer were executed too. A retry with the same IDs returns the result.
            if rest := calls[len(outcomes) :]:
                retry(rest, "the answer was too long", maybe_executed=True)

        def on_rejected(answer: ErrorAnswer) -> None:
            self._on_rejected(calls, answer)

        def on_retry(answer: Any) -> None:
            if type(answer) is NoAnswer or type(answer) is NotReached:
                retry(calls, answer.text, type(answer) is NoAnswer)
            else:
                self._retry(calls, failure_text(answer), isinstance(answer, MAYBE_EXECUTED), busy_retry_after(answer))

        seconds = request_seconds(max([call.deadline for call in calls]), self._clock.seconds())
        return Request(verb, body, seconds, on_results, on_rejected, on_retry, len(calls))

    def _long_poll(
        self,
        calls: list[Call],
        reason: str,
        kind: WaitKind,
        encode: Callable[[list[Call]], bytes],
        retry_after: float | None = None,
    ) -> Deferred[None] | None:
        """Resend calls in a long poll, which the leader holds until it can answer one of them.

        With ``retry_after``, a call that times out fails with Overloaded instead of Unavailable. Return a Deferred that
        fires when the answer has been handled, or None if nothing was sent.
        """
        now = self._clock.seconds()
        for call in calls:
            call.last_failure, call.retry_after = reason, retry_after
            if not call.has_waited and not call.settled:
                call.mark_waited()
        waits = {call: self._wait_seconds(call, kind, now) for call in unsettled(calls)}
        calls = [call for call, seconds in waits.items() if seconds > 0]
        if self._stopped or any(call.is_withdrawn and not call.maybe_executed for call in calls):
            self._retry(calls, reason, retry_after=retry_after)
        elif calls:
            for call in calls:
                call.in_flight = True
            left = min([call.deadline for call in calls]) - now
            seconds = min([poll_seconds(left), *[min(call.poll_seconds_max, waits[call]) for call in calls]])
            body = WAIT_REQUESTS.encode(WaitRequest(kind, encode(calls), seconds, self._router.caller, left))
            request = self._make_request(KV_WAIT, body, calls)
            attempt = self._leader.attempt(KV_WAIT, body, request.seconds_max)
            return attempt.addCallback(self._handle_answer, request).addErrback(self._log_bug)
        return None

    def _wait_seconds(self, call: Call, kind: WaitKind, now: float) -> float:
        """Return how long a call may still wait in long polls. A write must end early, to have a known outcome."""
        # The leader itself rejects a long write that is too late.
        if kind == "write":
            return (
                call.budget.latest_answer(0.0 if _is_long(call, self._router.settings) else self.request_time.seconds)
                - now
            )
        if kind != "decisions" and now >= call.budget.latest_answer(0.0):
            return 0.0  # another poll would only time out, and its error would hide why the call has waited
        return request_seconds(call.deadline, now)

    def _retry(
        self, calls: Sequence[Call], failure: str, maybe_executed: bool = False, retry_after: float | None = None
    ) -> None:
        for call in reversed(calls):
            if call.settled:
                continue
            call.in_flight = False
            call.maybe_executed = call.maybe_executed or maybe_executed
            call.prolong_if_take()  # now, because a call leaves the queue shortly before its deadline
            call.last_failure = failure
            call.retry_after = retry_after
            self._router.route(call)

    def _on_rejected(self, calls: Sequence[Call], answer: ErrorAnswer) -> None:
        """Find the call that made the server reject the batch, by halving the batch size until that call is alone.

        Long calls that have waited too long for a permit have no time for that, and fail (replica/handlers/long_work).
        """
        now = self._clock.seconds()
        late = [
            call
            for call in calls
            if answer.error == "Overloaded" and _has_waited_too_long(call, now, self._router.settings)
        ]
        if late:
            for call in unsettled(late):
                call.in_flight = False
                call.fail(by_name(answer.error, answer.text))
            self._retry(calls, failure_text(answer))
        elif len(calls) > 1:
            for call in calls:
                call.batch_calls_max = (len(calls) + 1) // 2
            self._retry(calls, failure_text(answer))
        elif not calls[0].settled and answer.error == "Unavailable":
            # A group that has just formed, or whose servers are being upgraded, will soon support the call.
            calls[0].in_flight, calls[0].last_failure = False, Reason.OLD_SERVERS.value
            self._router.retry_later(calls[0])
        elif not calls[0].settled:
            maybe_executed = calls[0].sequence and calls[0].maybe_executed
            calls[0].fail(
                outcome_unknown(failure_text(answer)) if maybe_executed else by_name(answer.error, answer.text)
            )


def _is_long(call: Call, settings: ClientSettings) -> bool:
    """Return whether a call probably needs a permit (replica/handlers/long_work)."""
    return call.size > BATCH_BYTES or (
        call.verb in TRANSACTION_VERBS and count_many_steps(call.value, settings.many_steps) > 0
    )


def _has_waited_too_long(call: Call, now: float, settings: ClientSettings) -> bool:
    """Return whether a long call has had no effect and has run out of time to get a permit."""
    is_late = now > call.budget.admission_deadline()
    return is_late and _is_long(call, settings) and not call.settled and not call.maybe_executed


def count_answers(calls: Sequence[Call], executed: int) -> None:
    """Report to the calls' queue estimator how many of them were executed."""
    estimator = calls[0].estimator
    if estimator is not None:
        estimator.count_answers(executed)
