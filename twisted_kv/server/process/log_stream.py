"""Writes log lines to a pipe, socket or terminal without blocking the reactor when its reader stops.

The descriptor is shared with other processes, so it cannot be made non-blocking. Instead, it is polled before each
write of at most PIPE_BUF bytes, which then fits (pipe(7)). While the reader keeps up, lines are written immediately,
so a crash loses none.
"""

import atexit
import os
import select
import threading
import time
from typing import Any, Final, TextIO

from twisted.logger import Logger

from twisted_kv.common.constants import MIB

BUFFER_BYTES_MAX: Final = 1 * MIB
"""Lines are dropped and counted while this much is waiting."""
RETRY_SECONDS: Final = 0.05
DRAIN_SECONDS: Final = 1.0
"""An exiting process waits this long for the reader."""

_waiting: Final[set[LogStream]] = set()
"""The streams that have buffered lines."""


class LogStream:
    """A text file for log observers. Each write must consist of whole lines, and may come from any thread."""

    log = Logger(__name__)

    def __init__(self, file: TextIO, reactor: Any) -> None:
        self._file = file
        self._descriptor = file.fileno()
        self._reactor = reactor
        self._poll = select.poll()
        self._poll.register(self._descriptor, select.POLLOUT)
        self._lock = threading.RLock()  # a signal handler or a finalizer may log during a write
        self._buffer = bytearray()
        self._dropped_count = 0
        self._is_sending = False

    def write(self, text: str) -> None:
        """Write, buffer or drop lines."""
        with self._lock:
            if self._dropped_count or len(self._buffer) >= BUFFER_BYTES_MAX:
                self._dropped_count += text.count("\n") or 1
                return
            self._buffer += text.encode(self._file.encoding, "backslashreplace")
            if self not in _waiting and not self._send():
                _waiting.add(self)
                self._reactor.callFromThread(self._retry)

    def flush(self) -> None:
        """Do nothing: ``write`` has already sent all that the reader accepts."""

    def drain(self) -> None:
        """Block for at most DRAIN_SECONDS to write the buffered lines."""
        deadline = time.monotonic() + DRAIN_SECONDS
        with self._lock:
            while not self._send() and (seconds := deadline - time.monotonic()) > 0:
                self._poll.poll(1000 * seconds)

    def _retry(self) -> None:
        with self._lock:
            if not self._send():
                self._reactor.callLater(RETRY_SECONDS, self._retry)
                return
            count, self._dropped_count = self._dropped_count, 0
            _waiting.discard(self)
        if count:
            self.log.warn("{count} log lines were dropped because nobody read them", event="log_dropped", count=count)

    def _send(self) -> bool:
        """Write as much as possible without blocking. Return whether nothing is left to retry."""
        if self._is_sending:  # the outer call continues with the new lines
            return True
        self._is_sending = True
        try:
            while self._buffer and self._poll.poll(0):
                # Write whole lines, so that other writers' output cannot split one.
                size = self._buffer.rfind(b"\n", 0, select.PIPE_BUF) + 1 or select.PIPE_BUF
                del self._buffer[: os.write(self._descriptor, self._buffer[:size])]
        except BlockingIOError:
            pass
        except OSError:  # the reader is gone, or the disk is full
            self._buffer.clear()
        finally:
            self._is_sending = False
        return not self._buffer


@atexit.register
def drain_all() -> None:
    """Give the readers of all streams a last chance to take the buffered lines."""
    while _waiting:
        _waiting.pop().drain()


def without_blocking(file: TextIO, reactor: Any) -> Any:
    """Return a LogStream for a file, or the file itself if it has no descriptor."""
    try:
        return LogStream(file, reactor)
    except OSError, ValueError:
        return file
