"""Sends the writes of one group in batches, and opens the sessions that they need."""

from collections import deque
from collections.abc import Sequence
from math import ceil, inf
from typing import Any, Final, cast

from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.batching.batcher import (
    KEY_LOCKED,
    Batcher,
    IRouter,
    Request,
    count_answers,
)
from twisted_kv.client.batching.pending_calls import Call, Session, unsettled
from twisted_kv.client.batching.transaction_backlog import TransactionBacklog
from twisted_kv.client.routing.failed_attempts import (
    RATE_LIMITED,
    RATE_LIMITED_SECONDS,
    busy_retry_after,
    failure_text,
    outcome_unknown,
)
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.common.constants import KIB, MIB
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.errors import by_name
from twisted_kv.state_machine.abort_reasons import AbortKind, parse_abort
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    Done,
    ErrorOutcome,
    Expired,
    Open,
    Operation,
    Outcome,
    Undecided,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.commit_commands import (
    DECISION_READS,
    ReadDecisions,
)
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES
from twisted_kv.state_machine.operations import TRANSACT_CROSS_SHARD
from twisted_kv.state_machine.outcomes import TOO_MANY_THROTTLED
from twisted_kv.state_machine.quoting import quote
from twisted_kv.transport.protocol import KV_OPEN, KV_WRITE, ErrorAnswer

SESSION_FULL_RETRY_SECONDS: Final = 0.1
DECIDE_SECONDS_MAX: Final = 3600.0
THROTTLED_BYTES_MAX: Final = 1 * MIB
"""While this much waits at the leader for the user's rate limit, further writes are deferred. Each long poll resends
its calls, so a long backlog would otherwise flood the leader."""
UPLOAD_BYTES_MIN: Final = 32 * KIB
UPLOAD_SHARE: Final = 1 / 8
"""Resending a larger write than UPLOAD_BYTES_MIN is assumed to take this share of its timeout."""
UPLOAD_POLL_SECONDS: Final = 0.75
"""Such a write makes short polls, because it occupies one of the leader's upload slots meanwhile (transport/chunks)."""


class WriteBatcher(Batcher):
    """Queue of writes, each in the session of its shard. Sessions are opened when first needed.

    A client that writes to several shards will probably write to others. So each request to open sessions also opens as
    many in advance as have been opened so far. This takes few round trips and at most doubles the session count.
    """

    def __init__(self, router: IRouter, gid: int, leader: LeaderClient, clock: IReactorTime) -> None:
        super().__init__(router, gid, leader, clock)
        self._sessions_to_open: list[Session] = []
        self._opened_count = 0
        # The writes that wait here for the user's rate limit. For the writes that wait at the leader, the start of
        # each one's long poll, and their total size.
        self._deferred: deque[Call] = deque()
        self._polled: dict[Call, float] = {}
        self._throttled_bytes = 0
        # Runs after the leader had no room for a throttled write.
        self._pause = Timer(clock)
        self._backlog = TransactionBacklog(clock, self.request_time, self._send_admitted)

    def take_queued(self) -> list[Call]:
        queued = [*unsettled(self._deferred), *self._backlog.take_all(), *super().take_queued()]
        self._deferred.clear()
        self._pause.stop()
        for session in self._sessions_to_open:
            session.opening = False
            queued += session.take_waiting()
        self._sessions_to_open.clear()
        return queued

    def _next_request(self) -> Request | None:
        while self._queue and (self._throttled_bytes >= THROTTLED_BYTES_MAX or self._pause.is_running):
            call = self._queue.popleft()
            if call.verb == CHANGE_LEASE and LEASE_CHANGES.decode(cast(bytes, call.value)).action != "grant":
                self._lease_changes.append(call)
            elif not call.settled:
                self._defer(call)
        if self._bytes_in_flight >= THROTTLED_BYTES_MAX and self._leader.is_throttling and not self._lease_changes:
            return None  # more would only be rejected, and would delay the answers to the others
        calls = [] if self._sessions_to_open else self._take_batch()
        if calls:
            return self._make_request(KV_WRITE, self._encode(calls), calls)
        return self._open_request() if self._sessions_to_open else None

    def _defer(self, call: Call) -> None:
        """Keep a write until there is room at the leader. It counts as waiting, so that it cannot block its session."""
        call.last_failure, call.retry_after = RATE_LIMITED, RATE_LIMITED_SECONDS
        self._allow_for_upload(call)
        self._deferred.append(call)
        if not call.has_waited:
            call.mark_waited()

    def _allow_for_upload(self, call: Call) -> None:
        """Make a large throttled write give up early, because its outcome is unknown while a poll is resending it.

        A poll takes longer if its upload has to wait for other clients' uploads.
        """
        if call.size > UPLOAD_BYTES_MIN:
            poll_seconds = self._clock.seconds() - self._polled.get(call, inf)
            call.work_seconds = max(call.work_seconds, UPLOAD_SHARE * call.timeout, poll_seconds)
            call.poll_seconds_max = min(call.poll_seconds_max, UPLOAD_POLL_SECONDS)

    def _wait_for_rate_limit(self, throttled: list[Call]) -> None:
        """Let throttled writes wait at the leader. Defer those for which there is no room there, or no time."""
        self._leader.note_throttled()
        now, has_room, calls = self._clock.seconds(), self._throttled_bytes < THROTTLED_BYTES_MAX, list[Call]()
        for call in throttled:
            self._allow_for_upload(call)
            is_late = call.work_seconds and call.is_too_late_to_retry(now)
            if call.maybe_executed or (not is_late and (has_room or call in self._polled)):
                calls.append(call)
            else:
                self._defer(call)
        if (poll := self._long_poll(calls, RATE_LIMITED, "write", self._encode, RATE_LIMITED_SECONDS)) is not None:
            self._throttled_bytes += sum([call.size for call in calls])
            self._polled |= dict.fromkeys(calls, now)
            poll.addCallback(lambda _: self._resume(calls, now))

    def _resume(self, ended: Sequence[Call] = (), began: float = 0.0) -> None:
        """Queue the deferred writes for which there is room, or all of them if no long poll is left to trigger this."""
        self._throttled_bytes -= sum([call.size for call in ended])
        for call in ended:
            if self._polled.get(call) == began:  # otherwise its next poll has started
                del self._polled[call]
        calls: list[Call] = []
        room = 0 if self._pause.is_running else THROTTLED_BYTES_MAX - self._throttled_bytes
        while self._deferred and room > 0:
            if not (call := self._deferred.popleft()).settled:
                calls.append(call)
                room -= call.size if self._throttled_bytes else 0
        if calls:
            self._queue.extendleft(reversed(calls))
            self._flush_in(0)

    def _encode(self, calls: list[Call]) -> bytes:
        operations = [
            Operation(call.verb, call.key, call.value, session.number, call.sequence, session.floor)
            for call in calls
            if (session := call.session) is not None
        ]
        seconds = inf
        for call in calls:
            if call.verb == TRANSACT_CROSS_SHARD:
                seconds = min(seconds, self._seconds_to_decide(call), DECIDE_SECONDS_MAX)
        decide_in_ms = 0 if seconds == inf else ceil(seconds * 1000)
        caller, cluster, stamp = self._router.caller, self._router.cluster, self._leader.seen.highest
        return GROUP_COMMANDS.encode(Write(tuple(operations), caller, cluster, decide_in_ms, stamp))

    def _seconds_to_decide(self, call: Call) -> float:
        """Return how soon a transaction must be decided for the result to arrive before its deadline."""
        return max(call.budget.latest_answer(self.request_time.seconds) - self._clock.seconds(), 1e-3)

    def _encode_ids(self, calls: list[Call]) -> bytes:
        ids = [(call.shard, session.number, call.sequence) for call in calls if (session := call.session) is not None]
        seconds = [self._seconds_to_decide(call) for call in calls]
        return DECISION_READS.encode(
            ReadDecisions(tuple(ids), self._router.caller, self._router.cluster, tuple(seconds))
        )

    def _send_admitted(self, call: Call) -> None:
        self._queue.append(call)
        if not self._in_answer:
            self._flush_in(0)

    def _can_send(self, call: Call) -> bool:
        if call.verb == TRANSACT_CROSS_SHARD and self._backlog.refusal and not self._backlog.may_send(call):
            return False
        if call.sequence:
            return True
        session = self._router.session_of(call.shard)
        if session.assign_sequence(call):
            return True
        (session.waiting.appendleft if call.verb == CHANGE_LEASE else session.waiting.append)(call)
        if not session.number and not session.opening:
            session.opening = True
            self._sessions_to_open.append(session)
        return False

    def _on_results(self, calls: Sequence[Call], outcomes: Sequence[Outcome]) -> None:
        executed = 0
        locked: list[Call] = []
        throttled: list[Call] = []
        undecided: list[Call] = []
        for call, outcome in zip(calls, outcomes, strict=False):
            if call.settled:
                continue
            call.in_flight = False
            if isinstance(outcome, Done):
                executed += 1
                if call.verb == TRANSACT_CROSS_SHARD and self._backlog.refusal:
                    self._backlog.on_ended(call)
                call.succeed(outcome.value)
            elif isinstance(outcome, Undecided):
                call.maybe_executed = True
                undecided.append(call)
            elif isinstance(outcome, WrongGroup) and outcome.is_locked:
                (throttled if outcome.is_throttled else locked).append(call)
            elif isinstance(outcome, WrongGroup):
                self._router.on_wrong_group(call, self._leader, outcome)
            elif isinstance(outcome, Expired):
                self._on_expired(call)
            else:
                self._on_error(call, outcome)
        count_answers(calls, executed + len(undecided))
        if locked:
            self._long_poll(locked, KEY_LOCKED, "write", self._encode)
        if throttled:
            self._wait_for_rate_limit(throttled)
        if undecided:
            self._long_poll(undecided, "the transaction waits for other groups", "decisions", self._encode_ids)

    def _on_error(self, call: Call, outcome: ErrorOutcome) -> None:
        """Retry a call that was aborted or met an overloaded shard. Otherwise fail it."""
        if outcome == TOO_MANY_THROTTLED and not self._stopped:
            self._leader.note_throttled()
            if not self._pause.is_running:
                self._pause.start(RATE_LIMITED_SECONDS, self._resume)
            self._defer(call)
            return
        abort = parse_abort(outcome)
        is_full = abort is not None and abort.kind is AbortKind.COORDINATOR_FULL
        if call.verb == TRANSACT_CROSS_SHARD and self._backlog.refusal and not is_full:
            self._backlog.on_ended(call)
        if outcome.error == "Overloaded":
            # Servers do not store this error as a result, so the same IDs can be used again.
            call.last_failure, call.retry_after = outcome.text, SESSION_FULL_RETRY_SECONDS
        elif abort is None:
            call.refuse(outcome)
            return
        else:
            # The abort is stored in the session, so no attempt with these IDs can have an effect any more.
            call.retry_after = SESSION_FULL_RETRY_SECONDS if abort.kind is AbortKind.QUEUE_FULL else None
            call.maybe_executed = False
            call.clear_ids()
        if abort is None:
            self._router.retry_later(call)
            return
        if is_full:
            abort = abort._replace(text=f"{abort.text} (the shard of {quote(call.key)})")
            if not (call.maybe_executed or call.is_withdrawn or self._stopped):
                call.mark_waited()
                self._backlog.on_refused(call, abort.text)
                return
        self._router.on_aborted(call, abort, self.request_time.seconds)

    def _on_expired(self, call: Call) -> None:
        """Handle a lost session: the call continues in a new one, unless an earlier attempt may have been executed."""
        assert call.session is not None
        self._router.on_session_lost(call.session)
        if call.maybe_executed:
            call.fail(outcome_unknown("the servers have forgotten the session"))
        else:
            call.clear_ids()
            self._router.route(call)

    def _open_request(self) -> Request:
        """Return a request that opens all queued sessions that share the first one's nonce, and some in advance."""
        nonce = self._sessions_to_open[0].nonce
        sessions = [session for session in self._sessions_to_open if session.nonce == nonce]
        self._sessions_to_open = [session for session in self._sessions_to_open if session.nonce != nonce]
        in_advance = [
            session
            for session in self._router.unopened_sessions(self._gid, self._opened_count)
            if session.nonce == nonce
        ]
        for session in in_advance:
            session.opening = True
        sessions += in_advance

        def on_results(outcomes: Sequence[Outcome]) -> None:
            self._on_opened(sessions, outcomes)

        def on_rejected(answer: ErrorAnswer) -> None:
            for call in unsettled(self._take_waiting(sessions)):
                call.fail(by_name(answer.error, answer.text))

        def on_retry(answer: Any) -> None:
            for call in unsettled(self._take_waiting(sessions)):
                call.last_failure = failure_text(answer)
                call.retry_after = busy_retry_after(answer)
                self._router.route(call)

        shards = tuple(session.shard for session in sessions)
        body = GROUP_COMMANDS.encode(Open(shards, nonce, self._router.caller, self._router.cluster))
        seconds_max = max(call.deadline for session in sessions for call in session.waiting) - self._clock.seconds()
        return Request(KV_OPEN, body, seconds_max, on_results, on_rejected, on_retry)

    def _on_opened(self, sessions: Sequence[Session], outcomes: Sequence[Outcome]) -> None:
        for session, outcome in zip(sessions, outcomes, strict=False):
            if isinstance(outcome, Done):
                self._opened_count += 1
                session.set_number(outcome.value)
        for session, outcome in zip(sessions, outcomes, strict=False):
            if isinstance(outcome, Done):
                continue
            for call in unsettled(self._take_waiting([session])):
                if isinstance(outcome, WrongGroup):
                    self._router.on_wrong_group(call, self._leader, outcome)
                elif isinstance(outcome, ErrorOutcome):
                    call.fail(by_name(outcome.error, outcome.text))

    def _take_waiting(self, sessions: Sequence[Session]) -> list[Call]:
        """Return the calls that waited for these sessions, which could not be opened."""
        calls = []
        for session in sessions:
            session.opening = False
            calls += session.take_waiting()
        return calls
