"""Polls the status of each server of a group like a plain Perspective Broker script.

``python -m benchmarks.loads.status_poller ENDPOINT…`` prints a JSON line every POLL_SECONDS: the time, and for each
endpoint the last status, or null without a connection.
"""

import json
import sys
import time
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.endpoints import clientFromString
from twisted.internet.task import deferLater
from twisted.spread import pb

POLL_SECONDS: Final = 0.1
TIMEOUT_SECONDS: Final = 5.0


class Server:
    """One server; lost connections are made again.

    Attributes:
        status: the last one, or None without a connection.
    """

    def __init__(self, reactor: Any, endpoint: str) -> None:
        self._reactor = reactor
        self._endpoint = endpoint
        self._root: Any = None
        self.status: dict[str, Any] | None = None

    async def poll(self) -> None:
        """Poll forever. A paused server is waited for; a request to a killed one may never return, so it has a
        timeout."""
        while True:
            pause: Deferred[None] = deferLater(self._reactor, POLL_SECONDS)
            request: Deferred[Any] = ensureDeferred(self._request_status())
            request.addTimeout(TIMEOUT_SECONDS, self._reactor)
            try:
                self.status = plain(await request)
            except Exception:
                self._root = self.status = None
            await pause

    async def _request_status(self) -> Any:
        if self._root is None:
            factory = pb.PBClientFactory()
            await clientFromString(self._reactor, self._endpoint).connect(factory)
            self._root = await factory.getRootObject()
        return await self._root.callRemote("status")


def plain(status: dict[Any, Any]) -> dict[str, Any]:
    """Return the numbers and texts of a status.

    >>> plain({b"role": "leader", "keys": 1, "arriving": []})
    {'role': 'leader', 'keys': 1}
    """
    named = ((name.decode() if isinstance(name, bytes) else name, value) for name, value in status.items())
    return {name: value for name, value in named if isinstance(value, str | int | float)}


def poll_forever(reactor: Any, endpoints: list[str]) -> None:
    """Poll all servers, and print their status."""
    servers = [Server(reactor, endpoint) for endpoint in endpoints]
    for server in servers:
        ensureDeferred(server.poll())

    def print_snapshot() -> None:
        reactor.callLater(POLL_SECONDS, print_snapshot)
        print(json.dumps({"at": time.time(), "members": [server.status for server in servers]}), flush=True)

    print_snapshot()


if __name__ == "__main__":
    from twisted.internet import reactor as installed

    running: Any = installed
    running.callWhenRunning(poll_forever, running, sys.argv[1:])
    running.run()
