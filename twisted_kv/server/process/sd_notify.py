"""Sends state notifications to a supervisor such as systemd (sd_notify(3)): READY, STATUS, WATCHDOG and STOPPING.

Ready means that the server listens and its directory is open, not that it serves requests: a group forms once all its
members run, so a start that waits until the first member serves would never start the second. STATUS says whether it
serves. The watchdog messages come from a timer of the reactor: if it is blocked, the supervisor restarts the server.
Without NOTIFY_SOCKET, nothing is sent.
"""

import os
import socket
from collections.abc import Callable, Mapping
from typing import Any, Final

from twisted.logger import Logger

from twisted_kv.common.scheduling.tasks import Periodic

STATUS_SECONDS: Final = 1.0
WATCHDOG_MESSAGES: Final = 4
"""The number of watchdog messages sent per watchdog timeout."""

Describe = Callable[[], str]
"""Returns the state of the server in a few words, without keys and values."""

_log: Final = Logger(__name__)


class SupervisorNotifier:
    """Sends the state of a server to its supervisor.

    Args:
        send: sends one message. It is None if there is no supervisor.
        clock: IReactorTime of the reactor to watch.
        watchdog_seconds: the supervisor kills the process after this long without a message, or never if None.
    """

    def __init__(self, send: Callable[[str], None] | None, clock: Any, watchdog_seconds: float | None = None) -> None:
        self._send = send
        self._has_watchdog = bool(watchdog_seconds)
        seconds = min(STATUS_SECONDS, watchdog_seconds / WATCHDOG_MESSAGES) if watchdog_seconds else STATUS_SECONDS
        self._last_status = ""
        self._updates = Periodic(clock, seconds, self._update)

    def report_ready(self, describe: Describe) -> None:
        """Report that the server listens; from now on report changes of its state, and feed the watchdog."""
        if self._send is None:
            return
        self._describe = describe
        self._notify("READY=1", *self._changed_status())
        self._updates.start()

    def report_stopping(self, line: str = "") -> None:
        """Report that the server stops, and the error if there was one. May be called repeatedly."""
        self._updates.stop()
        self._notify("STOPPING=1", *([f"STATUS={line}"] if line else []))

    def _update(self) -> None:
        if self._has_watchdog:
            self._notify("WATCHDOG=1")
        if news := self._changed_status():
            self._notify(*news)

    def _changed_status(self) -> list[str]:
        previous, self._last_status = self._last_status, one_line(self._describe())
        return [f"STATUS={self._last_status}"] if self._last_status != previous else []

    def _notify(self, *words: str) -> None:
        if self._send is not None:
            self._send("\n".join(words))


def notifier_from(environment: Mapping[str, str], clock: Any) -> SupervisorNotifier:
    """Return the notifier for NOTIFY_SOCKET, WATCHDOG_USEC and WATCHDOG_PID (sd_watchdog_enabled(3))."""
    address = environment.get("NOTIFY_SOCKET", "")
    if not address:
        return SupervisorNotifier(None, clock)
    return SupervisorNotifier(NotifySocket(address), clock, _watchdog_seconds(environment))


class NotifySocket:
    """Sends each message as a datagram to a Unix socket; @ at the start means the abstract namespace."""

    def __init__(self, address: str) -> None:
        self._address = "\0" + address[1:] if address.startswith("@") else address
        self._error_logged = False

    def __call__(self, message: str) -> None:
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sender:
                # A supervisor that does not read must not block the reactor.
                sender.setblocking(False)
                sender.sendto(message.encode(), self._address)
        except OSError as error:
            if not self._error_logged:
                self._error_logged = True
                _log.warn("Cannot notify the supervisor: {error}", event="supervisor_unheard", error=str(error))


def one_line(text: str) -> str:
    """Join a text into one line, since a line break would start another sd_notify variable.

    >>> one_line("a leader\\nREADY=1")
    'a leader READY=1'
    """
    return " ".join(text.split())


def _watchdog_seconds(environment: Mapping[str, str]) -> float | None:
    if environment.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return None
    try:
        return max(0, int(environment["WATCHDOG_USEC"])) / 1e6 or None
    except KeyError, ValueError:
        return None
