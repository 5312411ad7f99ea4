"""Writes data to the socket at once if nothing is queued; Twisted's ``write`` waits for the next turn of the reactor.

So the followers receive an entry before the leader syncs its own log (Raft thesis §10.2.1), and each message needs
fewer system calls.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.tcp import Connection


def writer(transport: Any) -> Callable[[bytes], None]:
    """Return the function to write to a transport: ``write``, unless it is a socket whose state can be checked.

    The attributes that are used here are private to Twisted. Without them data are sent later, not lost.
    """
    write: Callable[[bytes], None] = transport.write
    if hasattr(transport, "_aggregator"):
        return _tls_writer(transport)
    if not isinstance(transport, Connection) or not hasattr(transport, "_tempDataBuffer"):
        return write

    def send(data: bytes) -> None:
        # Not if data are queued, which must be sent first, nor after ``startTLS``.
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
        # Also after a lost connection, which the reactor reports later.
        write(data)

    return send


def _tls_writer(transport: Any) -> Callable[[bytes], None]:
    """Twisted's TLS collects data for one turn, and the socket below it waits for a further one."""
    flush, encrypt = transport._aggregator.flush, type(transport).write
    transport.transport.write = writer(transport.transport)

    def send(data: bytes) -> None:
        flush()
        encrypt(transport, data)

    return send
