"""Chooses the host name that other servers give to the clients of an etcd or Redis listener."""

import socket
from typing import Any

from twisted.internet.threads import deferToThreadPool


async def advertised_host(reactor: Any, name: str, interface: str) -> str:
    """Return the server's name if the listener's interface has that address, and otherwise the interface.

    The name is preferred because the certificate contains it. The result is "" if the server has no name and listens on
    all interfaces.
    """
    if interface in ("0.0.0.0", "::"):
        return name
    addresses = await deferToThreadPool(reactor, reactor.getThreadPool(), lambda: _addresses_of(name))
    return name if interface in addresses else interface


def _addresses_of(name: str) -> list[object]:
    try:
        return [address[0] for *_, address in socket.getaddrinfo(name, None)]
    except OSError:
        return []
