"""A client of Redis' protocol that shares no code with the listener, and changes no reply."""

import socket
import time
from typing import Any, BinaryIO

SECONDS_MAX = 120.0


def pack(*words: bytes | str | int) -> bytes:
    """Return a request."""
    parts = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(parts) + b"".join([b"$%d\r\n%b\r\n" % (len(part), part) for part in parts])


def read_reply(file: BinaryIO) -> Any:
    """Return the next reply. A status is text, an error text that begins with "-", a missing array "no array".

    A push of RESP3 is a tuple; its doubles, booleans and big numbers are text that begins with their mark.
    """
    line = file.readline()
    if not line.endswith(b"\r\n"):
        raise EOFError
    kind, rest = line[:1], line[1:-2]
    if kind in b"+-":
        return line[:-2].removeprefix(b"+").decode("latin-1")
    if kind == b"_":
        return None
    if kind in b",#(":
        return line[:-2].decode()
    number = int(rest)
    if kind == b":":
        return number
    if number < 0:
        return None if kind == b"$" else "no array"
    if kind in b"$=":
        return file.read(number + 2)[:-2]
    if kind == b"%":
        return {read_reply(file): read_reply(file) for _ in range(number)}
    assert kind in b"*~>", line
    items = [read_reply(file) for _ in range(number)]
    return items if kind == b"*" else {*items} if kind == b"~" else tuple(items)


class SocketClient:
    """A connection to a port of this machine; it waits until the server listens."""

    def __init__(self, port: int) -> None:
        deadline = time.monotonic() + SECONDS_MAX
        while True:
            try:
                self.socket = socket.create_connection(("127.0.0.1", port), SECONDS_MAX)
                break
            except ConnectionRefusedError:
                assert time.monotonic() < deadline
                time.sleep(0.05)
        self._file = self.socket.makefile("rb")

    def ask_all(self, requests: list[list[Any]]) -> list[Any]:
        """Send a pipeline."""
        self.socket.sendall(b"".join([pack(*request) for request in requests]))
        return [read_reply(self._file) for _ in requests]

    def ask(self, *words: Any) -> Any:
        return self.ask_all([[*words]])[0]

    def close(self) -> None:
        self._file.close()
        self.socket.close()
