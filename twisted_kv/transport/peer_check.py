"""Closes a TCP connection whose peer has vanished while sent data is still unacknowledged. This works only on Linux.

TCP keepalive does not detect this case. TCP_USER_TIMEOUT does, but it also disconnects a live peer whose receive buffer
stays full.
"""

import socket
import struct
import sys
from typing import Any, Final

from twisted.python.failure import Failure

TCP_INFO: Final = struct.Struct("=2xBB40xI4xII")
"""Reads retransmits, probes, last_data_sent, last_data_recv and last_ack_recv from ``tcp_info`` (linux/tcp.h)."""
UNANSWERED_MIN: Final = 2
"""A single probe or retransmission may be lost, or still in flight."""


def read_silence(handle: socket.socket) -> tuple[float, int]:
    """Return the seconds since the peer last responded, and the number of unanswered probes or retransmissions.

    Both are 0 where the kernel does not report them.
    """
    if sys.platform != "linux":
        return 0, 0
    try:
        info = TCP_INFO.unpack(handle.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size))
    except OSError, struct.error:
        return 0, 0
    retransmits, probes, sent_ms, received_ms, acknowledged_ms = info
    silent_ms = min(received_ms, acknowledged_ms)
    # Any acknowledgment resets the probe count, but only an acknowledgment of new data resets the retransmission count.
    return silent_ms / 1000, max(probes, retransmits if sent_ms < silent_ms else 0)


class PeerCheck:
    """Aborts a TCP transport whose peer has been silent for ``seconds`` and has ignored probes or retransmissions.

    Silence alone proves nothing, because the kernel may probe a peer with a full receive buffer only every two minutes.
    The check runs at the earliest time at which the silence could have lasted ``seconds``. If the silence has lasted
    longer, the check repeats every ``retry_seconds``. Checking stops when the connection ends.
    """

    __slots__ = ("_connection_lost", "_retry_seconds", "_seconds", "_timer", "_transport")

    def __init__(self, transport: Any, seconds: float, retry_seconds: float) -> None:
        self._transport = transport
        self._seconds = seconds
        self._retry_seconds = retry_seconds
        self._timer = transport.reactor.callLater(seconds, self._check)
        # A transport reports its end only to its protocol, which may be any wrapper.
        self._connection_lost = transport.connectionLost
        transport.connectionLost = self._stop

    def _check(self) -> None:
        silent_seconds, unanswered = read_silence(self._transport.getHandle())
        remaining = self._seconds - silent_seconds
        if remaining <= 0 and unanswered >= UNANSWERED_MIN:
            self._transport.abortConnection()
        else:
            delay = remaining if remaining > 0 else self._retry_seconds
            self._timer = self._transport.reactor.callLater(delay, self._check)

    def _stop(self, reason: Failure) -> None:
        if self._timer.active():
            self._timer.cancel()
        vars(self._transport).pop("connectionLost", None)  # breaks the reference cycle
        self._connection_lost(reason)
