"""Load on Redis: one connection with any number of commands in flight. ``python -m benchmarks.loads.resp TASK``.

It implements the part of RESP 2 that SET and GET need. Replies have the order of the commands.
"""

from collections import deque
from typing import Any

from twisted.internet.defer import Deferred, fail
from twisted.internet.endpoints import clientFromString, connectProtocol
from twisted.internet.error import ConnectionLost
from twisted.internet.protocol import Protocol
from twisted.python.failure import Failure

from benchmarks.loads.closed_loop import Client, main
from benchmarks.shared.load_task_and_outcome import Task


class ReplyError(Exception):
    """An error reply of Redis."""


def command(*words: bytes) -> bytes:
    """Return an encoded command.

    >>> command(b"GET", b"k")
    b'*2\\r\\n$3\\r\\nGET\\r\\n$1\\r\\nk\\r\\n'
    """
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


def replies(data: bytes) -> tuple[list[bytes | ReplyError], bytes]:
    """Return the complete replies in the data, and the rest. A null reply is returned as an empty value.

    >>> replies(b"+OK\\r\\n$2\\r\\nhi\\r\\n$-1\\r\\n$5\\r\\nhal")
    ([b'OK', b'hi', b''], b'$5\\r\\nhal')
    """
    found: list[bytes | ReplyError] = []
    begin = 0
    while (end := data.find(b"\r\n", begin)) >= 0:
        kind, line = data[begin : begin + 1], data[begin + 1 : end]
        after = end + 2
        if kind == b"$":
            size = int(line)
            if size >= 0:
                after += size + 2
                if after > len(data):
                    break
            found.append(data[end + 2 : end + 2 + max(size, 0)])
        else:
            found.append(ReplyError(line.decode(errors="replace")) if kind == b"-" else line)
        begin = after
    return found, data[begin:]


class Redis(Protocol):
    """A connection. All commands of one reactor iteration are sent together."""

    transport: Any

    def __init__(self) -> None:
        self._rest = b""
        self._asked: deque[Deferred[bytes]] = deque()
        self._closed: Deferred[None] = Deferred()

    def connectionMade(self) -> None:
        self.transport.setTcpNoDelay(True)

    def dataReceived(self, data: bytes) -> None:
        found, self._rest = replies(self._rest + data)
        for reply in found:
            waiting = self._asked.popleft()
            if isinstance(reply, ReplyError):
                waiting.errback(reply)
            else:
                waiting.callback(reply)

    def connectionLost(self, reason: Failure | None = None) -> None:
        self._closed.callback(None)
        while self._asked:
            self._asked.popleft().errback(ConnectionLost())

    def put(self, key: str, value: str) -> Deferred[bytes]:
        """Send SET."""
        return self._ask(b"SET", key.encode(), value.encode())

    def get(self, key: str) -> Deferred[bytes]:
        """Send GET; return an empty value for an absent key."""
        return self._ask(b"GET", key.encode())

    def close(self) -> Deferred[None]:
        """Close the connection."""
        self.transport.loseConnection()
        return self._closed

    def _ask(self, *words: bytes) -> Deferred[bytes]:
        if self._closed.called:
            return fail(ConnectionLost())
        waiting: Deferred[bytes] = Deferred()
        self._asked.append(waiting)
        self.transport.write(command(*words))
        return waiting


async def connect(reactor: Any, task: Task) -> Client:
    """Return one connection."""
    client: Client = await connectProtocol(clientFromString(reactor, task.endpoints[0]), Redis())
    return client


if __name__ == "__main__":
    main(connect)
