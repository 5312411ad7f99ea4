"""The socket options of all TCP connections: no Nagle delay, and keepalive probes that detect a vanished peer."""

import socket
import sys
from contextlib import suppress
from typing import Any, Final

from twisted.internet import tcp
from twisted.internet.interfaces import ITCPTransport
from twisted.protocols.policies import ProtocolWrapper

from twisted_kv.transport.peer_check import PeerCheck

VANISHED_SECONDS: Final = 300
"""By default, the kernel sends its first probe after two hours. NATs and load balancers drop idle flows far sooner."""
PROBES: Final = 3
PROBE_SECONDS: Final = 30


def set_tcp_options(
    transport: Any, vanished_seconds: int = VANISHED_SECONDS, probes: int = PROBES, probe_seconds: int = PROBE_SECONDS
) -> None:
    """Send small messages immediately, and close a connection whose peer has not responded for ``vanished_seconds``.

    Keepalive covers only idle connections. On Linux, ``PeerCheck`` covers those with outstanding data.

    The transport may be wrapped, for example by TLS. A transport that is not TCP is left unchanged.
    """
    while isinstance(transport, ProtocolWrapper):
        transport = transport.transport
    idle = vanished_seconds - probes * probe_seconds
    # TCP_KEEPALIVE is the name of TCP_KEEPIDLE on macOS.
    options = {"TCP_KEEPIDLE": idle, "TCP_KEEPALIVE": idle, "TCP_KEEPINTVL": probe_seconds, "TCP_KEEPCNT": probes}
    is_socket = ITCPTransport.providedBy(transport)
    with suppress(OSError):  # a Unix socket, or a connection that the peer has already reset
        for switch in ("setTcpNoDelay", "setTcpKeepAlive"):
            getattr(transport, switch, lambda on: None)(True)
        for name, value in options.items():
            if is_socket and hasattr(socket, name):
                transport.getHandle().setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        if isinstance(transport, tcp.Connection) and sys.platform == "linux":
            PeerCheck(transport, vanished_seconds, probe_seconds)
