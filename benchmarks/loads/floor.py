"""The cheapest durable server for Redis' clients in Twisted: ``python -m benchmarks.loads.floor PORT FILE``.

It parses nothing, so it serves only a client that sends one small command at a time. A read gets a constant answer. A
write is first committed to SQLite, as an entry of the log is.
"""

import sqlite3
import sys
from typing import Any, Final

from twisted.internet.protocol import Factory, Protocol

VALUE_REPLY: Final = b"$256\r\n" + b"v" * 256 + b"\r\n"
CHECKPOINT_ENTRIES: Final = 128


class Floor(Protocol):
    """One connection."""

    transport: Any

    def __init__(self, log: sqlite3.Connection) -> None:
        self._log = log

    def connectionMade(self) -> None:
        self.transport.setTcpNoDelay(True)
        self._send = self.transport.getHandle().send  # transport.write would wait for another reactor iteration

    def dataReceived(self, data: bytes) -> None:
        if b"CONFIG" in data[:20]:  # redis-benchmark begins with two of these
            self._send(b"-ERR unknown command\r\n" * data.count(b"CONFIG"))
        elif b"GET" in data[:14]:
            self._send(VALUE_REPLY)
        else:
            index = self._log.execute("INSERT INTO entries (term, entry) VALUES (1, ?)", (data,)).lastrowid
            if index and index % CHECKPOINT_ENTRIES == 0:
                self._log.execute("PRAGMA wal_checkpoint(PASSIVE)")
            self._send(b"+OK\r\n")


def serve(reactor: Any, port: str, file: str) -> None:
    """Serve until a signal arrives."""
    log = sqlite3.connect(file, isolation_level=None)
    for pragma in ("journal_mode = WAL", "synchronous = FULL", "wal_autocheckpoint = 0", "secure_delete = OFF"):
        log.execute(f"PRAGMA {pragma}")
    log.execute("CREATE TABLE entries (idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, entry BLOB NOT NULL) STRICT")
    reactor.listenTCP(int(port), Factory.forProtocol(lambda: Floor(log)), interface="127.0.0.1")
    reactor.run()


if __name__ == "__main__":
    from twisted.internet import reactor

    serve(reactor, *sys.argv[1:])
