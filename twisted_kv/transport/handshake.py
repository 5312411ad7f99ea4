"""One attempt to establish an outgoing connection: TCP, TLS, the Perspective Broker negotiation and the login.

Each step has its own time limit, so a slow handshake continues for as long as it makes progress.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from twisted.internet.defer import CancelledError, Deferred, maybeDeferred
from twisted.internet.error import ConnectingCancelledError, ConnectionRefusedError
from twisted.internet.interfaces import IAddress, IStreamClientEndpoint
from twisted.python.failure import Failure
from twisted.spread import pb

from twisted_kv.common.constants import CONNECTION_REFUSED, PING_AFTER_SECONDS, PING_SECONDS
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.transport.broker import LIMITS, LimitedBroker
from twisted_kv.transport.jelly import PlainOnly
from twisted_kv.transport.rate_limited_log import RateLimitedLogger


class Timeouts(NamedTuple):
    """A connection's timeouts, in seconds.

    Attributes:
        connect: the time allowed to establish the TCP connection.
        handshake: the time without progress after which a handshake counts as stalled, and a second handshake starts.
        handshake_max: the time without progress after which a handshake fails.
        stable: if a lost connection had lasted at least this long, it is reopened without backoff.
        idle: the time after which an unused connection is closed.
        ping_after: the time without data after which a connection in use sends a ping.
        ping: how long to wait for any data after a ping before closing the connection.
        close: the time allowed for the other side to close its end.
    """

    connect: float = 3.0
    handshake: float = 3.0
    handshake_max: float = 20.0
    stable: float = 1.0
    idle: float = 60.0
    ping_after: float = PING_AFTER_SECONDS
    ping: float = PING_SECONDS
    close: float = 1.0


TICKS: Final = 6
"""Time limits are counted in this many ticks. Each step takes several reactor iterations, and a process without CPU
time could otherwise give up before it has even tried."""
NO_HANDSHAKE: Final = "the server sent no handshake"
NO_LOGIN: Final = "the server did not answer the login"

type Login = Callable[[Callable[..., Deferred[Any]], Any], Deferred[Any]]
"""Logs in, given a function that calls the server, and the transport. The Deferred fails if the login is rejected."""


class ConnectionTarget(NamedTuple):
    """A server, and how to connect to it.

    Attributes:
        name: the endpoint as text, for messages.
        login: logs in before the connection is used, or is None if no login is needed.
        problem_with: returns why the server at the other end of a transport must not be trusted, or "" if it may be.
    """

    name: str
    endpoint: IStreamClientEndpoint
    timeouts: Timeouts
    login: Login | None
    problem_with: Callable[[Any], str] | None


class Handshake(pb.PBClientFactory):
    """One connection attempt, which is also its protocol's factory.

    Args:
        on_stalled: called at each tick while ``is_stalled``.
        on_resumed: called with this object when it completes a step after a stall.
        on_login_failed: called with the failure, before the connection is closed.
        on_established: called with this object and the server's root object.
        on_ended: called with this object and the reason when the attempt has failed, or its connection is lost.

    Attributes:
        broker: the protocol, or None until the TCP connection exists.
        steps: the number of completed steps.
        next_step_due: the time by which the next step is expected, allowing for a slow link or a busy machine.
        is_stalled: whether the next step is overdue.
    """

    noisy = False

    def __init__(
        self,
        clock: Any,
        target: ConnectionTarget,
        logger: RateLimitedLogger,
        on_stalled: Callable[[], None],
        on_resumed: Callable[[Handshake], None],
        on_login_failed: Callable[[Failure], None],
        on_established: Callable[[Handshake, pb.RemoteReference], None],
        on_ended: Callable[[Handshake, str], None],
    ) -> None:
        pb.PBClientFactory.__init__(self, security=PlainOnly())
        self._clock = clock
        self._target = target
        self._logger = logger
        self._on_stalled = on_stalled
        self._on_resumed = on_resumed
        self._on_login_failed = on_login_failed
        self._on_established = on_established
        self._on_ended = on_ended
        self._timer = Timer(clock)
        self._connecting: Deferred[Any] | None = None
        self._is_over = False
        self.broker: LimitedBroker | None = None
        self.steps = 0
        self.began_at = self.next_step_due = float(clock.seconds())
        self.is_stalled = False

    def start(self) -> None:
        """Connect."""
        self._wait_for_connect(TICKS)
        self._connecting = maybeDeferred(self._target.endpoint.connect, self)
        self._connecting.addErrback(self._on_connect_failed)

    def abort(self, reason: str = "") -> None:
        """End the attempt immediately."""
        self._stop()
        if self.broker is not None:
            self.broker.end_reason = reason
            self.broker.abort()
        elif self._connecting is not None:
            self._connecting.cancel()

    def close(self) -> None:
        """End the attempt or its connection, and give the other side time to close its end."""
        if self.broker is None:
            self.abort()
        else:
            self._stop()
            self._timer.start(self._target.timeouts.close, self.broker.abort)
            self.broker.close()

    def describe_wait(self) -> str:
        """Return what the attempt is still waiting for, for an error message."""
        within = f" within {round(self._clock.seconds() - self.began_at, 2):g} s"
        if self.broker is None:
            return f"no connection{within}"
        return f"no answer to the login{within}" if self.broker.is_negotiated else self._no_handshake_text(within)

    def buildProtocol(self, addr: IAddress | None) -> LimitedBroker:
        broker = self.broker = LimitedBroker(True, self._clock, self._logger, LIMITS)
        broker.factory = self
        broker.notifyOnDisconnect(lambda: self._end(broker.end_reason or "it closed the connection"))
        broker.on_handshake_step = self._on_step
        self._on_step()
        return broker

    def clientConnectionMade(self, broker: LimitedBroker) -> None:
        """After the Perspective Broker negotiation, check the server, and then log in if required."""
        root, target = broker.remoteForName("root"), self._target

        def call(*arguments: Any) -> Any:
            return root.callRemote(*arguments).addCallback(self._on_step)

        if target.problem_with is not None and (problem := target.problem_with(broker.transport)):
            self.abort(problem)
        elif target.login is None:
            self._establish(root)
        else:
            target.login(call, broker.transport).addCallbacks(lambda _: self._establish(root), self._fail_login)

    def _wait_for_connect(self, ticks: int) -> None:
        if ticks:
            self._timer.start(self._target.timeouts.connect / TICKS, self._wait_for_connect, ticks - 1)
        else:
            self.abort()

    def _on_step(self, result: Any = None) -> Any:
        """Record a completed handshake step, and set the time limit for the next one.

        The next step may take as long as all earlier steps together, because the link may be slow or the machine busy.
        """
        if not self._is_over:
            now, timeouts = self._clock.seconds(), self._target.timeouts
            self.steps += 1
            if self.is_stalled:
                self._on_resumed(self)
            self.next_step_due = now + min(now - self.began_at, timeouts.connect)
            self._wait_for_step(0, TICKS + int(TICKS * (now - self.began_at) / timeouts.handshake))
        return result

    def _wait_for_step(self, ticks: int, ticks_until_stalled: int) -> None:
        timeouts = self._target.timeouts
        if ticks * timeouts.handshake >= TICKS * timeouts.handshake_max:
            assert self.broker is not None
            self.abort(NO_LOGIN if self.broker.is_negotiated else self._no_handshake_text())
            return
        self._timer.start(timeouts.handshake / TICKS, self._wait_for_step, ticks + 1, ticks_until_stalled)
        self.is_stalled = ticks >= ticks_until_stalled
        if self.is_stalled:
            self._on_stalled()

    def _no_handshake_text(self, within: str = "") -> str:
        """Return the reason and advice for a server that has accepted the connection, and then sent nothing."""
        if self._target.name.startswith(("tls:", "ssl:")):
            return f"{NO_HANDSHAKE}{within}; check that it does not hang, and that it uses TLS"
        return f"{NO_HANDSHAKE}{within}; if it uses TLS, connect with tls:HOST:PORT, otherwise it may hang"

    def _establish(self, root: pb.RemoteReference) -> None:
        if not self._is_over:
            self._stop()
            self._on_established(self, root)

    def _fail_login(self, failure: Failure) -> None:
        if not self._is_over:
            self._on_login_failed(failure)
            self.abort(failure.getErrorMessage())

    def _on_connect_failed(self, failure: Failure) -> None:
        if failure.check(CancelledError, ConnectingCancelledError):
            self._end(f"no connection within {self._target.timeouts.connect:g} s")
        elif failure.check(ConnectionRefusedError):
            self._end(CONNECTION_REFUSED)
        else:
            self._end(failure.getErrorMessage().rstrip("."))

    def _stop(self) -> None:
        self._is_over, self.is_stalled = True, False
        self._timer.stop()

    def _end(self, reason: str) -> None:
        self._stop()
        self._on_ended(self, reason)
