"""Maintains one outgoing connection, which is opened on demand, reopened after failures, and closed when idle.

After a failure, the next connection attempt is delayed with backoff. A call waits for that attempt, up to its timeout.
A one-way message is dropped unless an attempt is already in progress.

A handshake continues even if the calls waiting for it time out, so that later calls can use the connection. If a
handshake stalls while calls are waiting, a second handshake starts in parallel, and the first to finish is used. Both
are needed because the client cannot distinguish a slow server, which needs more time, from a frozen server behind a
load balancer, which needs a new connection.

If a connection is in use but receives nothing, the client sends a ping, and closes the connection if the ping is not
answered. TCP alone would notice a broken path only after minutes. The ping is sent early if a call times out without
any data having arrived.

A call's timeout restarts whenever the connection makes progress: at each handshake step, and for each transferred part
of a large message. For a large request, the answer to a ping also counts as progress, for up to TRANSFER_IDLE_SECONDS.
The server may just be busy with other requests, and resending the request would only add load.

A call whose request was not sent completely fails with ``NotSent``. A call that is unanswered when the connection is
lost fails with ``LostAnswer``.
"""

from collections.abc import Callable, Iterator
from math import inf
from random import Random
from typing import Any, ClassVar, Final

from twisted.internet.defer import CancelledError, Deferred, fail, succeed
from twisted.internet.interfaces import IStreamClientEndpoint
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.spread import pb

from twisted_kv.common.constants import (
    CALL_TIMEOUT_SECONDS,
    LEADER_CHANGE_POLL_SECONDS,
    OUTBOX_BYTES_MAX,
    WIRE_BODY_BYTES_MAX,
    WIRE_PART_BYTES,
)
from twisted_kv.common.scheduling.backoff import FAILED_SERVER
from twisted_kv.common.scheduling.budget import CallBudget
from twisted_kv.common.scheduling.deadlines import Deadlines
from twisted_kv.common.scheduling.tasks import ROUNDING_SECONDS, CancelledUnsent, Occurrence, Timer
from twisted_kv.errors import KVError, NotAuthorized, Reason
from twisted_kv.interfaces import CallNotAuthorized, LostAnswer, NotSent
from twisted_kv.transport.broker import LimitedBroker
from twisted_kv.transport.chunks import FORGET, PING, TRANSFER_IDLE_SECONDS, WHOLE
from twisted_kv.transport.handshake import ConnectionTarget, Handshake, Login, Timeouts
from twisted_kv.transport.protocol import FIND_LEADER, SHARD_LOCK
from twisted_kv.transport.rate_limited_log import RateLimitedLogger
from twisted_kv.transport.transfers import Window, fetch_parts, upload_parts

TIMEOUTS: Final = Timeouts()
FURTHER_ATTEMPTS_MAX: Final = 3
"""The number of extra handshakes that a stalled one may cause. Each adds load to a server that is merely overloaded."""
assert FURTHER_ATTEMPTS_MAX * TIMEOUTS.handshake < CALL_TIMEOUT_SECONDS, "a call must outlast stuck handshakes"
assert TIMEOUTS.idle > LEADER_CHANGE_POLL_SECONDS, "a held probe does not keep its connection open"

CHECK_SECONDS: Final = 0.5
"""The ping interval during a large request. Other pings may be this early, which saves a wake-up."""
MISSING_SECONDS: Final = 10.0
"""After this long without a connection, the reason is logged. It is logged again at ten times the duration."""


class Connection:
    """The connection to one endpoint.

    Args:
        reactor: provides the time. It must be the endpoint's reactor.
        name: the endpoint as text, for messages.
        retired: called when the connection was closed for being idle, after which it must not be used.
        lost: called when an established connection was lost.
        login, problem_with: as in ``ConnectionTarget``.
        random: the source of jitter, or None for no jitter.
    """

    # Use this through the class. Twisted buffers recent events, and an event from an instance would keep its client
    # alive.
    log: ClassVar[Logger] = Logger(__name__)

    def __init__(
        self,
        reactor: Any,
        name: str,
        endpoint: IStreamClientEndpoint,
        timeouts: Timeouts,
        complaints: RateLimitedLogger,
        retired: Callable[[Connection], None],
        lost: Callable[[], None],
        login: Login | None = None,
        problem_with: Callable[[Any], str] | None = None,
        random: Random | None = None,
        part_bytes: int = WIRE_PART_BYTES,
    ) -> None:
        self._part_bytes = part_bytes
        self._random = random
        self._clock = reactor
        self._name = name
        self._target = ConnectionTarget(name, endpoint, timeouts, login, problem_with)
        self._timeouts = timeouts
        self._logger = complaints
        self._retired = retired
        self._lost = lost
        # The windows for requests and for answers. Each established connection gets new ones.
        self._upload_window = self._fetch_window = Window(lambda: succeed(None), reactor, part_bytes)
        self._uploads = 0
        # The calls in progress, and the subset whose request is larger than a part.
        self._answers_due: Deadlines[CallOutcome] = Deadlines(reactor, self._on_overdue)
        self._large_calls: set[CallOutcome] = set()
        # Leader probes that await their answer. They cause no pings, so that holding one costs nothing.
        self._probes: set[CallOutcome] = set()
        # Calls that are waiting for the connection, and one-way messages to send when it is established.
        self._waiting: list[Deferred[pb.RemoteReference]] = []
        self._outbox: list[tuple[str, bytes]] = []
        self._held_bytes = 0
        # At most one of these exists at a time: up to two attempts, the backoff after them, or an established
        # connection.
        self._attempts: list[Handshake] = []
        self._further_attempts = 0
        self._pause = Timer(self._clock)
        self._root: pb.RemoteReference | None = None
        self._broker: LimitedBroker | None = None
        # Every handshake whose socket is not closed yet, including the established one and discarded ones.
        self._open: list[Handshake] = []
        self._timer = Timer(self._clock)
        self._failures = 0
        self._not_before = 0.0
        self._attempted_at = 0.0
        # Why the last attempt failed, or "" after a success. The two are equal if the server rejected the login.
        self._last_error = ""
        self._last_refusal = ""
        self._connected_at = 0.0
        # When the connection went missing, and the duration at which that is next logged.
        self._missing_since: float | None = None
        self._missing_seconds = MISSING_SECONDS
        self._used_at = self._kept_at = -inf
        self._is_dormant = False
        self._last_handshake_due = -inf
        self._pinged_at: float | None = None
        self._is_closing = False
        self._closed = Occurrence()

    # ── use ────────────────────────────────────────────────────────────────────────────────────────

    @property
    def backlog(self) -> int:
        """The number of bytes accepted but not yet passed to the transport."""
        return self._held_bytes + (self._broker.queued_bytes if self._broker is not None else 0)

    @property
    def is_abandoned(self) -> bool:
        """Whether the connection has no socket and no timer, and has been unused for the idle timeout."""
        unused_since = max(self._used_at, self._kept_at, self._attempted_at)
        return not (self._open or self._pause.is_running) and unused_since + self._timeouts.idle < self._clock.seconds()

    @property
    def handshake_due(self) -> float:
        """The time until which a slow handshake could explain a lack of response. Call timeouts count from then."""
        return self._attempts[0].next_step_due if self._attempts else self._last_handshake_due

    @property
    def ping_due(self) -> float:
        """The time by which a connection in use will have sent a ping, unless it receives data first."""
        return inf if self._broker is None else self._broker.received_at + self._timeouts.ping_after

    @property
    def transferred_at(self) -> float:
        """When a part of a large request or answer last arrived."""
        broker = self._broker
        if broker is not None and broker.has_partial_message:
            return broker.received_at
        return max(self._upload_window.progressed_at, self._fetch_window.progressed_at)

    def send(self, verb: str, body: bytes) -> Deferred[None] | None:
        """Send a one-way message (``INetwork.send``).

        It is dropped if more than OUTBOX_BYTES_MAX are already queued.
        """
        if self._is_closing or self.backlog + len(body) > OUTBOX_BYTES_MAX:
            return None
        self._use()
        if self._root is not None:
            return self._send_now(self._root, verb, body)
        self._connect()
        if self._attempts:
            self._held_bytes += len(body)
            self._outbox.append((verb, body))
        return None

    def call(self, verb: str, body: bytes, timeout: float, seconds_max: float = inf) -> Deferred[bytes]:
        """Send a request (``INetwork.call``). The Deferred fires with the answer, and can be canceled."""
        if self.backlog + len(body) > OUTBOX_BYTES_MAX:
            return fail(
                NotSent(f"{self._name}: {self.backlog} bytes are waiting already", is_connected=self._root is not None)
            )
        if len(body) > WIRE_BODY_BYTES_MAX:
            return fail(NotSent(f"a body of {len(body)} bytes; at most {WIRE_BODY_BYTES_MAX} can cross"))
        now = self._use()
        exchange = CallOutcome(self._name, self._connection_error, now, timeout, seconds_max)
        answer: Deferred[Any]
        if self._root is not None and self._upload_window.takes_whole(len(body)):
            exchange.request_sent = True
            answer = self._root.callRemote(verb, body, late=self._on_late_answer)
        else:
            answer = Deferred.fromCoroutine(self._hand_over(exchange, verb, body))
            if len(body) > self._part_bytes:
                if self._root is not None and not self._large_calls and not self._is_closing:
                    self._timer.start(CHECK_SECONDS, self._check)
                self._large_calls.add(exchange)
        exchange.answer = answer
        if not answer.called:
            self._answers_due.add(exchange, now + (timeout if timeout < seconds_max else seconds_max))
            if verb == FIND_LEADER:
                self._probes.add(exchange)
        return answer.addBoth(self._on_result, exchange)

    def ask(self, name: str, arguments: tuple[Any, ...], timeout: float) -> Deferred[Any]:
        """Call a plain remote name, whose arguments and result are plain values (transport/dispatcher).

        The Deferred fails in the same ways as for ``call``, or with the server's KVError.
        """
        exchange = CallOutcome(self._name, self._connection_error)

        async def asked() -> Any:
            root = await self._connected()
            exchange.request_sent = True
            return await root.callRemote(name, *arguments)

        return Deferred.fromCoroutine(asked()).addTimeout(timeout, self._clock, exchange.on_timeout)

    def keep_open(self) -> None:
        """Connect without a request, or postpone closing an idle connection."""
        self._kept_at = self._clock.seconds()
        if self._root is None and not self._is_closing and not self._last_refusal:
            self._connect()

    def _use(self) -> float:
        self._used_at = now = float(self._clock.seconds())
        if self._is_dormant and self._root is not None and not self._is_closing:
            self._is_dormant = False
            self._timer.start(CHECK_SECONDS, self._check)
        return now

    def close(self) -> Deferred[None]:
        """Close the connection permanently, failing any pending calls. Fires when it is closed."""
        gone = self._closed.wait()
        if not self._is_closing:
            self._is_closing = True
            self._timer.stop()
            for handshake in [*self._open]:
                handshake.close()
        self._finish_close()
        return gone

    async def _hand_over(self, exchange: CallOutcome, verb: str, body: bytes) -> Any:
        """Send a request that is large or must wait for the connection, and return the first answer."""
        self._held_bytes += len(body)
        try:
            root = await self._connected()
            latest = CallBudget(exchange.ends_at, exchange.ends_at - exchange.began_at).admission_deadline()
            upload = 0 if self._upload_window.takes_whole(len(body)) else await self._upload(verb, body, latest)
        finally:
            self._held_bytes -= len(body)
        exchange.request_sent = True
        if upload:
            return await root.callRemote(WHOLE, verb, upload, late=self._on_late_answer)
        return await root.callRemote(verb, body, late=self._on_late_answer)

    async def _upload(self, verb: str, body: bytes, latest: float = inf) -> int:
        """Upload a request body in parts, and return the upload's number.

        If the server has no room for the upload until after the time ``latest``, the body is not sent, and the call is
        left to time out.
        """
        self._uploads = upload = self._uploads + 1
        window, is_late = self._upload_window, lambda: self._clock.seconds() > latest
        if not await upload_parts(window, upload, body, window.part_bytes(), is_late, is_urgent=verb == SHARD_LOCK):
            await self._next_change()
        return upload

    def _on_overdue(self, exchange: CallOutcome) -> None:
        """Cancel an overdue call, or extend its deadline if there was progress within its timeout."""
        progressed_at, broker = self.transferred_at, self._broker
        if broker is not None and exchange in self._large_calls:
            progressed_at = min(broker.received_at, max(progressed_at, exchange.began_at) + TRANSFER_IDLE_SECONDS)
        due = min(max(progressed_at, exchange.progressed_at, self.handshake_due) + exchange.timeout, exchange.ends_at)
        if due > self._clock.seconds():
            self._answers_due.add(exchange, due)
        elif exchange.answer is not None:
            if broker is not None and broker.received_at <= exchange.began_at and not self._is_closing:
                self._ping()
            exchange.timed_out_after = due - exchange.began_at
            exchange.answer.cancel()

    def _on_late_answer(self, answer: Any) -> None:
        """Handle the answer to a canceled call. If the server is keeping a large answer, ask it to discard that."""
        if self._root is not None and _is_announced(answer):
            self._root.callRemote(FORGET, answer[0], pbanswer=False)

    def _on_result(self, answer: Any, exchange: CallOutcome) -> Any:
        """Handle a call's result, which is usually the answer as bytes.

        For a large answer, the result is a (number, size) pair instead, and the answer is then fetched in parts.
        """
        if type(answer) is not bytes and not isinstance(answer, Failure):
            exchange.progressed_at = self._clock.seconds()
            return Deferred.fromCoroutine(self._fetch_answer(answer)).addBoth(self._on_result, exchange)
        self._answers_due.drop(exchange)
        self._large_calls.discard(exchange)
        self._probes.discard(exchange)
        exchange.answer = None
        if not isinstance(answer, Failure):
            return answer
        seconds = exchange.timed_out_after
        return exchange.on_failed(answer) if seconds is None else exchange.on_timeout(answer, seconds)

    async def _fetch_answer(self, answer: Any) -> bytes:
        if self._root is None or not _is_announced(answer):
            raise LostAnswer(f"{self._name}: the link is down, or the answer is none of ours")
        return await fetch_parts(self._fetch_window, *answer)

    def _send_now(self, root: pb.RemoteReference, verb: str, body: bytes) -> Deferred[None] | None:
        if self._upload_window.takes_whole(len(body)):
            root.callRemote(verb, body, pbanswer=False)
        elif len(body) <= WIRE_BODY_BYTES_MAX:
            return Deferred.fromCoroutine(self._send_large(root, verb, body))
        return None

    async def _send_large(self, root: pb.RemoteReference, verb: str, body: bytes) -> None:
        self._held_bytes += len(body)
        try:
            upload = await self._upload(verb, body)
        except NotSent:
            return
        finally:
            self._held_bytes -= len(body)
        root.callRemote(WHOLE, verb, upload, pbanswer=False)

    # ── connecting ─────────────────────────────────────────────────────────────────────────────────

    def _connected(self) -> Deferred[pb.RemoteReference]:
        """Fire with the server's root object, or fail with NotSent if the connection attempt fails."""
        self._use()
        if self._root is not None:
            return succeed(self._root)
        if self._is_closing:
            return fail(NotSent(f"the link to {self._name} is closed"))
        waiting = self._next_change()
        self._connect()
        return waiting

    def _next_change(self) -> Deferred[pb.RemoteReference]:
        """Return a Deferred that fires when the connection is established, and fails with NotSent when it is lost."""

        def cancelled(waiting: Deferred[pb.RemoteReference]) -> None:
            if waiting in self._waiting:
                self._waiting.remove(waiting)

        waiting: Deferred[pb.RemoteReference] = Deferred(cancelled)
        self._waiting.append(waiting)
        return waiting

    def _take_waiting(self) -> Iterator[Deferred[pb.RemoteReference]]:
        """Remove and yield the Deferreds of the calls that are waiting for the connection.

        A Deferred is skipped if the callback of an earlier one has canceled it in the meantime.
        """
        taken, self._waiting = self._waiting, []
        for waiting in taken:
            if not waiting.called:
                yield waiting

    def _connect(self) -> None:
        if self._attempts or self._pause.is_running:
            return
        wait = self._not_before - self._clock.seconds()
        if wait > 0:
            # Cap the delay, in case the clock was set back.
            self._pause.start(min(wait, FAILED_SERVER.longest), self._on_pause_over)
            return
        self._attempted_at, self._further_attempts = self._clock.seconds(), 0
        self._start_attempt()

    def _start_attempt(self) -> None:
        callbacks = self._on_stalled, self._on_resumed, self._on_login_failed, self._on_connected, self._on_ended
        attempt = Handshake(self._clock, self._target, self._logger, *callbacks)
        self._attempts.append(attempt)
        self._open.append(attempt)
        attempt.start()

    def _on_pause_over(self) -> None:
        self._not_before = 0.0
        self._connect()

    def _on_stalled(self) -> None:
        """Start another handshake if all current ones are stalled and calls are waiting.

        Of the stalled handshakes, only the one that has completed the most steps is kept.
        """
        is_stalled = all(each.is_stalled for each in self._attempts)
        if self._waiting and is_stalled and self._further_attempts < FURTHER_ATTEMPTS_MAX:
            self._further_attempts += 1
            self._keep_attempts([max(self._attempts, key=lambda each: each.steps)])
            self._start_attempt()

    def _on_resumed(self, attempt: Handshake) -> None:
        """Handle progress in a stalled handshake, which shows that the server was only slow.

        The parallel handshake is aborted, unless it has completed more steps.
        """
        self._keep_attempts([each for each in self._attempts if each is attempt or each.steps > attempt.steps])

    def _keep_attempts(self, kept: list[Handshake]) -> None:
        """Abort all connection attempts except those in ``kept``."""
        attempts, self._attempts = self._attempts, kept
        for attempt in attempts:
            if attempt not in kept:
                attempt.abort()

    def _end_attempts(self, decisive: Handshake) -> None:
        self._last_handshake_due = decisive.next_step_due
        self._attempts.remove(decisive)
        self._keep_attempts([])

    def _on_ended(self, handshake: Handshake, reason: str) -> None:
        """Handle a failed attempt, or the loss of the established connection."""
        self._open.remove(handshake)
        if handshake in self._attempts[1:] and reason != self._last_refusal:
            self._attempts.remove(handshake)
        elif handshake in self._attempts:
            self._end_attempts(handshake)
            self._on_disconnected(reason)
        elif self._broker is not None and handshake.broker is self._broker:
            self._on_disconnected(reason)
        self._finish_close()

    def _connection_error(self) -> NotSent | None:
        """Return the error for a call that is waiting for a connection, or None if there is a connection."""
        if self._root is not None:
            return None
        reason = self._attempts[0].describe_wait() if self._attempts else "no connection"
        return self._error_because(self._last_error or reason)

    def _error_because(self, reason: str) -> NotSent:
        if reason == self._last_refusal:
            # Further attempts would only use up the logins that the server allows.
            return CallNotAuthorized(f"{self._name}: {reason}")
        return NotSent(f"{self._name} {Reason.UNREACHABLE.value}: {reason}")

    def _on_login_failed(self, failure: Failure) -> None:
        reason = failure.getErrorMessage()
        if isinstance(failure.value, NotAuthorized):
            self._last_refusal = reason
        for deferred in self._take_waiting():
            deferred.errback(self._error_because(reason))

    def _on_connected(self, handshake: Handshake, root: pb.RemoteReference) -> None:
        self._end_attempts(handshake)
        self._last_error = self._last_refusal = ""
        self._missing_since = None
        self._missing_seconds = MISSING_SECONDS
        self._root, self._broker = root, handshake.broker
        self._upload_window = Window(root.callRemote, self._clock, self._part_bytes)
        self._fetch_window = Window(root.callRemote, self._clock, self._part_bytes)
        self._connected_at = self._clock.seconds()
        self._pinged_at, self._is_dormant = None, False
        self._timer.start(CHECK_SECONDS if self._large_calls else self._timeouts.ping_after, self._check)
        Connection.log.info("link to {endpoint} is up", event="link_up", endpoint=self._name)
        outbox, self._outbox = self._outbox, []
        for verb, body in outbox:
            self._held_bytes -= len(body)
            self._send_now(root, verb, body)
        for deferred in self._take_waiting():
            deferred.callback(root)

    def _on_disconnected(self, reason: str) -> None:
        now = self._clock.seconds()
        self._last_error = reason
        stood = self._root is not None
        if stood and self._is_closing:
            Connection.log.info(
                "link to {endpoint} {reason}", event="link_down", endpoint=self._name, reason="was closed"
            )
        elif stood:
            Connection.log.info(
                "link to {endpoint} is down: {reason}", event="link_down", endpoint=self._name, reason=reason
            )
        if stood and now - self._connected_at >= self._timeouts.stable:
            self._failures = 0
        else:
            self._not_before = now + FAILED_SERVER.delay(self._failures, self._random)
            self._failures += 1
            if self._waiting or self._used_at >= self._kept_at:  # nothing depends on a standby connection
                self._report_missing(reason, now)
        self._root = self._broker = None
        self._answers_due.stop()  # the broker fails these calls
        self._timer.stop()
        self._held_bytes -= sum(len(body) for _, body in self._outbox)
        self._outbox.clear()
        for deferred in self._take_waiting():
            deferred.errback(self._error_because(reason))
        if stood and not self._is_closing:
            self._lost()

    def _report_missing(self, reason: str, now: float) -> None:
        """Log why an attempt failed, if there has been no connection for a long time."""
        if self._missing_since is None:
            self._missing_since = self._attempted_at
        lasted = now - self._missing_since
        if lasted >= self._missing_seconds and not self._is_closing:
            self._missing_seconds = 10 * lasted
            Connection.log.warn(
                "{endpoint} has not been reached for {seconds} s: {reason}",
                event="link_missing",
                endpoint=self._name,
                seconds=round(lasted),
                reason=reason,
            )

    def _check(self) -> None:
        """Check the connection's health, and schedule the next check.

        This pings a silent server, aborts the connection if a ping went unanswered, and closes it if it is idle.
        """
        broker, timeouts = self._broker, self._timeouts
        assert broker is not None
        now = self._clock.seconds() + ROUNDING_SECONDS
        if self._pinged_at is not None:
            # On a slow connection the ping may wait behind large requests, whose answers arrive meanwhile.
            due = max(self._pinged_at, broker.received_at) + timeouts.ping
            if due <= now:
                self._logger.warn("{endpoint} gives no sign of life", event="peer_silent", endpoint=self._name)
                broker.end_reason = "it gave no sign of life"
                broker.abort()
                return
        elif len(broker.waitingForAnswers) > len(self._probes) or self.backlog or self._used_at >= broker.received_at:
            due = broker.received_at + timeouts.ping_after
            if self._large_calls or due - CHECK_SECONDS <= now:
                self._ping()
                return
        else:
            self._is_dormant, due = True, max(self._used_at, self._kept_at) + timeouts.idle
            if due <= now:
                self.close()
                self._retired(self)
                return
        self._timer.start(CHECK_SECONDS if self._large_calls else due - self._clock.seconds(), self._check)

    def _ping(self) -> None:
        """Send a ping, unless one is in flight."""
        if self._root is not None and self._pinged_at is None:
            self._pinged_at, self._is_dormant = self._clock.seconds(), False
            self._timer.start(CHECK_SECONDS if self._large_calls else self._timeouts.ping_after, self._check)
            self._root.callRemote(PING).addBoth(self._on_ping_answered)

    def _on_ping_answered(self, result: object) -> None:
        self._pinged_at = None

    def _finish_close(self) -> None:
        if not self._is_closing or self._open:
            return
        self._pause.stop()
        self._answers_due.stop()
        for deferred in self._take_waiting():
            deferred.errback(NotSent(f"the link to {self._name} is closed"))
        self._closed.happen()


def _is_announced(answer: Any) -> bool:
    """Return whether an answer is the (number, size) pair that announces a large answer."""
    return type(answer) is tuple and [type(part) for part in answer] == [int, int]


class CallOutcome:
    """The state of one call.

    Attributes:
        request_sent: whether the request was sent completely.
        answer: the Deferred that a timeout cancels, or None until the call is made.
        timeout: the number of seconds without progress after which the call fails.
        began_at, progressed_at: when the call was made. ``progressed_at`` advances when a large answer is announced.
        ends_at: when the call fails regardless of its progress.
        timed_out_after: the number of seconds after which the call timed out, or None.

    Args:
        name: the endpoint, for messages.
        connection_error: returns the error for a call that is waiting for a connection, or None if there is a
            connection.
    """

    def __init__(
        self,
        name: str,
        connection_error: Callable[[], NotSent | None],
        now: float = 0.0,
        timeout: float = inf,
        seconds_max: float = inf,
    ) -> None:
        self._name = name
        self._connection_error = connection_error
        self.request_sent = False
        self.answer: Deferred[Any] | None = None
        self.timeout = timeout
        self.began_at = self.progressed_at = now
        self.ends_at = now + seconds_max
        self.timed_out_after: float | None = None

    def on_failed(self, failure: Failure) -> Failure:
        """Convert a call's failure into one that tells the caller whether the request may have been executed.

        A ``definite`` error from the server means that the request was not executed, so it becomes NotSent.
        """
        error = failure.value
        if isinstance(error, CancelledError) and not self.request_sent:
            return Failure(CancelledUnsent())
        if not isinstance(error, KVError):
            return failure
        if isinstance(error, NotAuthorized):
            return Failure(CallNotAuthorized(error.text))
        text = f"{self._name}: {error.described()}"
        return Failure(NotSent(text, is_connected=True) if error.definite else LostAnswer(text))

    def on_timeout(self, result: Any, seconds: float) -> Any:
        """Convert a call's timeout into LostAnswer if the request was sent, or NotSent if it was not.

        If there is no connection, the error message explains why, instead of reporting the timeout.
        """
        if not isinstance(result, Failure) or not result.check(CancelledError):
            return result
        within = f"within {max(0.01, round(seconds, 2)):g} s"
        if self.request_sent:
            raise LostAnswer(f"{self._name}: no answer {within}")
        raise self._connection_error() or NotSent(f"{self._name}: not all was sent {within}", is_connected=True)
