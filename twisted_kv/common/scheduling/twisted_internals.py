"""Collects every use of Twisted's private names, so that only this module needs review for a new Twisted release.

If a name is missing, the code falls back to Twisted's own behavior, and
tests/common/scheduling/test_twisted_internals.py fails in that case.
"""

import sys
from collections.abc import Callable
from typing import Any, Final

from twisted.internet import defer
from twisted.internet.defer import Deferred
from twisted.internet.tcp import Connection
from twisted.logger import globalLogBeginner
from twisted.python.failure import Failure

_KINDS: Final[list[type]] = getattr(defer, "_DEFERRED_SUBCLASSES", [])
_APPLICATION_DATA: Final = b"\x17\x03\x03"
"""The start of an application data record in TLS 1.2 and 1.3. The record's length follows in two bytes."""
_IS_FAST: Final = bool(_KINDS) and all(
    hasattr(Deferred(), name) for name in ("_callbacks", "_canceller", "_runCallbacks", "_runningCallbacks")
)
TIMER_SLACK_SECONDS: Final = 1e-4
"""Less than the resolution of an event loop's timers."""


def has_callbacks(deferred: Deferred[Any]) -> bool:
    """Return whether anything waits for a Deferred."""
    return bool(getattr(deferred, "_callbacks", True))


class FastDeferred(Deferred[Any]):
    """A Deferred for the hot path, which can run its callbacks in compiled code (setup.py).

    It runs callbacks itself as long as their results are plain values. Twisted handles all other cases.
    """

    def callback(self, result: Any) -> None:
        if self.called or self.paused or self.debug or not _IS_FAST or isinstance(result, Failure):
            Deferred.callback(self, result)
            return
        self.called = self._runningCallbacks = True
        self._canceller = None
        self.result = result
        callbacks: list[Any] = self._callbacks
        while callbacks:
            function, arguments, keywords = callbacks[0][0]
            if not callable(function):  # another Deferred waits for this one
                break
            del callbacks[0]
            try:
                # Python would copy the keywords even if there are none.
                result = function(result, *arguments, **keywords) if keywords else function(result, *arguments)
            except BaseException:
                result = Failure()  # type: ignore[no-untyped-call]
            if result is not None and (type(result) in _KINDS or isinstance(result, Failure)):
                callbacks.insert(0, ((_second, (result,), {}), None))
                break
            self.result = result
        self._runningCallbacks = False
        if callbacks:
            # If a callback paused this Deferred, Twisted would continue its loop but not start one, so unpause it until
            # then.
            callbacks.insert(0, ((self._pause_again, (self.paused,), {}), None))
            self.paused = 0
            self._runCallbacks()

    def _pause_again(self, result: Any, paused: int) -> Any:
        self.paused = paused
        return result


def _second(_: Any, result: Any) -> Any:
    return result


def early_writer(transport: Any) -> Callable[[bytes], None]:
    """Return a function that writes to a transport without delay, or its ``write`` if its state cannot be checked.

    The function writes to the socket immediately if nothing is queued, whereas ``write`` waits for the next reactor
    iteration. The followers therefore receive an entry before the leader syncs its own log (Raft thesis §10.2.1), and
    each message needs fewer system calls.
    """
    write: Callable[[bytes], None] = transport.write
    if hasattr(transport, "_aggregator"):
        return _tls_writer(transport)
    if not isinstance(transport, Connection) or not hasattr(transport, "_tempDataBuffer"):
        return write

    def send(data: bytes) -> None:
        # Do not bypass queued data, which must be sent first, or the encryption after ``startTLS``.
        if transport.connected and not (
            transport._tempDataBuffer or transport.dataBuffer or transport.disconnecting or transport.TLS
        ):
            try:
                taken = transport.socket.send(data)
            except OSError:
                taken = 0
            if taken == len(data):
                return
            data = data[taken:]
        # This also handles a lost connection, which the reactor reports later.
        write(data)

    return send


def _tls_writer(transport: Any) -> Callable[[bytes], None]:
    """Return an early writer for TLS. Twisted's TLS buffers data for one iteration, and its socket for another."""
    flush, encrypt = transport._aggregator.flush, type(transport).write
    transport.transport.write = early_writer(transport.transport)

    def send(data: bytes) -> None:
        flush()
        encrypt(transport, data)

    return send


def shorten_tls_reads(transport: Any) -> None:
    """Make an established TLS transport decrypt a single record with one read. Other transports are unchanged.

    Twisted reads until OpenSSL raises an error for lack of data, and then asks it for data to send. Most messages
    arrive as exactly one record, for which both calls are unnecessary.
    """
    if not hasattr(transport, "_flushReceiveBIO") or not hasattr(transport, "_tlsShutdownFinished"):
        return
    from OpenSSL.SSL import Error, WantReadError, ZeroReturnError

    receive_any = transport.dataReceived

    def receive(data: bytes) -> None:
        # The rest of a split record is random, so it matches these five bytes only once in 2**40 cases.
        if len(data) <= 5 or data[:3] != _APPLICATION_DATA or data[3] * 256 + data[4] != len(data) - 5:
            receive_any(data)
            return
        connection = transport.getHandle()
        connection.bio_write(data)
        try:
            decrypted = connection.recv(len(data))
        except WantReadError, ZeroReturnError:  # a TLS-level record, such as a session ticket or close_notify
            transport._flushReceiveBIO()
        except Error:
            transport._tlsShutdownFinished(Failure())  # type: ignore[no-untyped-call]
        else:
            transport.wrappedProtocol.dataReceived(decrypted)

    transport.dataReceived = receive


def can_poll(reactor: Any) -> bool:
    """Return whether ``poll`` can replace the ``doIteration`` of this reactor."""
    names = ("_poller", "_selectables", "_doReadOrWrite")
    return type(reactor).__name__ == "EPollReactor" and all(hasattr(reactor, name) for name in names)


def poll(reactor: Any, timeout: float | None, now: Callable[[], float]) -> tuple[int, float]:
    """Serve the ready connections, without creating a legacy log context for each as Twisted does.

    Returns:
        the number of ready connections, and the time at which the wait for them ended.
    """
    events = reactor._poller.poll(-1 if timeout is None else timeout, len(reactor._selectables))
    woke_at = now()
    for descriptor, event in events:
        if (selectable := reactor._selectables.get(descriptor)) is not None:  # or an earlier event closed it
            reactor._doReadOrWrite(selectable, descriptor, event)
    return len(events), woke_at


def has_log_begun() -> bool:
    """Return whether the program has started Twisted's logging."""
    return getattr(globalLogBeginner, "_temporaryObserver", None) is None


def has_loop_timer(reactor: Any) -> bool:
    """Return whether an asyncio reactor has a timer in its event loop that ``advance_loop_timer`` can restart."""
    return getattr(reactor, "_scheduledAt", None) is not None and hasattr(reactor, "_reschedule")


def advance_loop_timer(reactor: Any, loop: Any) -> None:
    """Restart an asyncio reactor's loop timer if a delayed call is due earlier.

    Twisted compares the two times exactly, although they come from separate clock readings. It therefore restarts the
    timer for nearly every new call.
    """
    if reactor.timeout() + loop.time() < reactor._scheduledAt - TIMER_SLACK_SECONDS:
        reactor._reschedule()


def cancel_loop_timer(reactor: Any) -> None:
    """Remove an asyncio reactor's timer from its event loop."""
    timer: Any = getattr(reactor, "_timerHandle", None)
    if timer is not None:
        timer.cancel()


def with_tls_clock(factory: Any, clock: Any) -> Any:
    """Make any TLS layer inside a connection factory use this clock, and return the factory.

    Twisted's endpoints give TLS the global reactor's clock. That reactor may never run, and small writes would wait for
    it.
    """
    tls: Any = sys.modules.get("twisted.protocols.tls")
    inner: Any = factory if tls is not None else None
    while inner is not None:
        if isinstance(inner, tls.TLSMemoryBIOFactory):
            inner._clock = clock
        inner = getattr(inner, "_wrappedFactory", None) or getattr(inner, "wrappedFactory", None)
    return factory
