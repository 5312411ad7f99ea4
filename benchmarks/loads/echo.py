"""Calls over plain Perspective Broker that return the value: ``python -m benchmarks.loads.echo TASK``.

``python -m benchmarks.loads.echo serve PORT`` is the server.
"""

import sys
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.endpoints import clientFromString, serverFromString
from twisted.spread import pb

from benchmarks.loads.closed_loop import Client, main
from benchmarks.shared.load_task_and_outcome import Task


class Echo(pb.Root):
    """Returns the value of each call."""

    def remote_echo(self, value: bytes) -> bytes:
        return value


class Caller:
    """One connection."""

    def __init__(self, root: Any, factory: Any) -> None:
        self._root = root
        self._factory = factory

    def put(self, key: str, value: str) -> Deferred[Any]:
        """Make one call with the value."""
        answer: Deferred[Any] = self._root.callRemote("echo", value.encode())
        return answer

    async def get(self, key: str) -> Any:
        """Fail, since nothing is stored."""
        raise LookupError(key)

    async def close(self) -> None:
        """Close the connection."""
        self._factory.disconnect()


async def connect(reactor: Any, task: Task) -> Client:
    """Return one connection."""
    factory = pb.PBClientFactory()
    await clientFromString(reactor, task.endpoints[0]).connect(factory)
    return Caller(await factory.getRootObject(), factory)


def serve(port: str) -> None:
    """Run the server until the process is ended."""
    from twisted.internet import reactor

    serverFromString(reactor, f"tcp:{port}:interface=127.0.0.1").listen(pb.PBServerFactory(Echo()))
    reactor.run()


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(sys.argv[2])
    else:
        main(connect)
