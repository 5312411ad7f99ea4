"""Floods a real server with thousands of connections that send nothing, too little or too much, while a normal client
calls.

Every normal call must succeed within CALL_SECONDS_MAX. The server's memory and log must stay bounded, and it must
accept connections again after it ran out of file descriptors. Latencies are printed, but not checked.
"""

import os
import random
import resource
import selectors
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.fuzz.fuzz_port_inputs import GREETING, NO_KEYWORDS, _encoded
from tests.fuzz.fuzz_servers import Finding
from twisted_kv.common.codec import Codec
from twisted_kv.operations.admin.local_cluster import free_ports, twistd
from twisted_kv.state_machine.commands import Read
from twisted_kv.transport.protocol import KV_READ

CALL_SECONDS_MAX = 60.0
GROWN_BYTES_MAX = 256 << 20
LOG_LINES_PER_SECOND_MAX = 5.0
LOG_LINES_MAX = 300
VALUE_BYTES = 200_000
ANY: Codec[Any] = Codec(object)

CLIENT_PROGRAM = """
import sys, time
from twisted.internet import reactor
from twisted.internet.defer import ensureDeferred
from twisted_kv import Clerk

async def serve():
    clerk = Clerk([sys.argv[1]], reactor)
    await clerk.put("large", "v" * int(sys.argv[2]), timeout=60)
    count = 0
    while True:
        began = time.monotonic()
        await clerk.append("normal", f"{count};", timeout=60)
        value = await clerk.get("normal", timeout=60)
        assert value.endswith(f"{count};")
        print(time.monotonic() - began, flush=True)
        count += 1
        if count % 200 == 0:
            await clerk.put("normal", "", timeout=60)

def ended(failure):
    print(f"failed: {failure.getErrorMessage()}", flush=True)
    reactor.stop()

ensureDeferred(serve()).addErrback(ended)
reactor.run()
"""


@dataclass
class FloodResult:
    """The result of one kind of flood.

    Attributes:
        connections: number of connections made.
        call_seconds: duration of each pair of normal calls during the flood.
        grown: largest growth of the server's memory in bytes.
        descriptors: highest number of the server's open descriptors.
    """

    name: str
    connections: int = 0
    call_seconds: list[float] = field(default_factory=list)
    grown: int = 0
    descriptors: int = 0

    def __str__(self) -> str:
        worst = max(self.call_seconds, default=0.0)
        return (
            f"{self.name:<22} {self.connections:>6} connections  {len(self.call_seconds):>5} pairs of calls"
            f"  worst {worst:5.2f} s  memory +{self.grown >> 20} MiB  descriptors {self.descriptors}"
        )


class Server:
    """A kv-node and a normal client, each in its own process."""

    def __init__(self, path: Path, descriptors_max: int | None = None) -> None:
        [self.port] = free_ports(1)
        self._log = path / "node.log"
        arguments = ["--nodaemon", "--pidfile=", "kv-node", "--data", str(path / "node")]
        arguments += ["--listen", f"tcp:{self.port}:interface=127.0.0.1"]

        def limited() -> None:
            if descriptors_max is not None:
                resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))

        with self._log.open("wb") as log:
            self.process = subprocess.Popen([*twistd(), *arguments], stdout=log, stderr=log, preexec_fn=limited)
        client = [sys.executable, "-c", CLIENT_PROGRAM, f"tcp:127.0.0.1:{self.port}", str(VALUE_BYTES)]
        self.client = subprocess.Popen(client, stdout=subprocess.PIPE, text=True)
        self.pairs: list[float] = []
        self.failure = ""
        self._condition = threading.Condition()
        self._reading = threading.Thread(target=self._read, daemon=True)
        self._reading.start()
        self.wait_for_pairs(3)

    def close(self) -> None:
        """End both processes."""
        for process in (self.client, self.process):
            process.kill()
            process.wait()
        self._reading.join()
        assert self.client.stdout is not None
        self.client.stdout.close()

    def _read(self) -> None:
        assert self.client.stdout is not None
        for line in self.client.stdout:
            with self._condition:
                if line.startswith("failed"):
                    self.failure = line.strip()
                else:
                    self.pairs.append(float(line))
                self._condition.notify_all()
        with self._condition:
            self.failure = self.failure or "the normal client has ended"
            self._condition.notify_all()

    def wait_for_pairs(self, count: int) -> None:
        """Wait until the normal client has made this many more pairs of calls.

        Raises:
            Finding: it is not served.
        """
        with self._condition:
            enough = len(self.pairs) + count
            # If the server ends, the client fails.
            self._condition.wait_for(lambda: self.failure or len(self.pairs) >= enough, 2 * CALL_SECONDS_MAX)
            if len(self.pairs) < enough:
                raise Finding(f"the normal client is not served: {self.failure or 'no answer'}; {self.log_tail()}")

    def log_tail(self) -> str:
        """Return the end of the server's log."""
        return self._log.read_text(errors="replace")[-600:]

    def log_lines(self) -> int:
        return self._log.read_bytes().count(b"\n")

    def logged(self, text: str) -> bool:
        """Return whether the server's log contains a text."""
        return text in self._log.read_text(errors="replace")

    def resident_bytes(self) -> int:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        [line] = [line for line in status.splitlines() if line.startswith("VmRSS:")]
        return int(line.split()[1]) * 1024

    def descriptors(self) -> int:
        return len(os.listdir(f"/proc/{self.process.pid}/fd"))

    def connect(self) -> socket.socket | None:
        """Return a new connection, or None if it is refused."""
        connection = socket.socket()
        connection.settimeout(2.0)
        try:
            connection.connect(("127.0.0.1", self.port))
        except OSError:
            connection.close()
            return None
        connection.setblocking(False)
        return connection


# ── kinds of floods; each yields the number of new connections after every step ────────────────────


def idle(server: Server, count: int) -> Iterator[int]:
    """Connections that send nothing."""
    with _held() as connections:
        for _ in range(count):
            connections.append(server.connect())
            yield 1


def greeted(server: Server, count: int) -> Iterator[int]:
    """Connections that send a greeting and nothing more."""
    with _held() as connections:
        for _ in range(count):
            connections.append(server.connect())
            _send(connections[-1], GREETING)
            yield 1


def half_sent(server: Server, count: int) -> Iterator[int]:
    """Connections that send the beginning of a large call."""
    half = GREETING + _encoded([b"message", 1, b"root", b"put", 1, [b"tuple", bytes(600_000)], NO_KEYWORDS])[:60_000]
    with _held() as connections:
        for _ in range(count):
            connections.append(server.connect())
            _send(connections[-1], half)
            yield 1


def churn(server: Server, count: int) -> Iterator[int]:
    """Connections that are closed at once, some with a reset."""
    for number in range(count):
        with _held() as connections:
            connections.append(server.connect())
            _send(connections[-1], GREETING if number % 2 else b"\x00")
            if connections[-1] is not None and number % 3 == 0:
                connections[-1].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\0\0\0\0\0\0\0")
        yield 1


def garbage(server: Server, count: int) -> Iterator[int]:
    """Connections that send random bytes until they are closed."""
    noise = random.Random(7)
    with _held() as connections:
        for number in range(count):
            connections.append(server.connect())
            _send(connections[-1], GREETING if number % 2 else b"")
            for each in connections[-20:]:
                _send(each, noise.randbytes(20_000))
            yield 1


def bad_calls(server: Server, count: int) -> Iterator[int]:
    """Thousands of failing calls; the server must not log each of them."""
    calls = b"".join(
        _encoded([b"message", number, b"root", name, 0, [b"tuple", b"x"], NO_KEYWORDS])
        for number in range(200)
        for name in (b"nonsense\n", b"peer_step", b"kv_write", b"put")
    )
    for _ in range(count):
        with _held() as connections:
            connections.append(server.connect())
            _send(connections[-1], GREETING + calls)
            yield 1


def slow_readers(server: Server, count: int) -> Iterator[int]:
    """Connections that request large answers and never read them."""
    body = ANY.encode(Read(("large",)))
    ask = b"".join(
        _encoded([b"message", n, b"root", KV_READ.encode(), 1, [b"tuple", body], NO_KEYWORDS]) for n in range(60)
    )
    with _held() as connections:
        for _ in range(count):
            connections.append(server.connect())
            _send(connections[-1], GREETING + ask)
            yield 1


def stopped_client(server: Server, count: int) -> Iterator[int]:
    """Another Clerk that is paused during its calls, and later resumed."""
    client = [sys.executable, "-c", CLIENT_PROGRAM, f"tcp:127.0.0.1:{server.port}", str(VALUE_BYTES)]
    with subprocess.Popen(client, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            for number in range(min(count, 40)):
                if number == 5:
                    process.send_signal(signal.SIGSTOP)
                yield int(number == 0)
        finally:
            process.send_signal(signal.SIGCONT)
            process.kill()


FLOODS: dict[str, Callable[[Server, int], Iterator[int]]] = {
    each.__name__: each for each in (idle, greeted, half_sent, churn, garbage, bad_calls, slow_readers, stopped_client)
}


# ── the test ───────────────────────────────────────────────────────────────────────────────────────


def flood(
    path: Path, count: int, log: Callable[[str], None], names: tuple[str, ...] = tuple(FLOODS)
) -> list[FloodResult]:
    """Run all kinds of floods on one server, then one on a server with few descriptors.

    Args:
        path: an empty directory.
        count: connections of each kind.
        log: called with a line per result.

    Raises:
        Finding: a rule is violated.
    """
    done = []
    server = Server(path)
    try:
        for name in names:
            done.append(_run_flood(server, name, FLOODS[name](server, count)))
            log(str(done[-1]))
        if server.logged("Traceback"):
            raise Finding(f"the server logs a traceback: {server.log_tail()}")
    finally:
        server.close()
    done.append(out_of_descriptors(path, min(count, 300)))
    log(str(done[-1]))
    return done


def _run_flood(server: Server, name: str, steps: Iterator[int]) -> FloodResult:
    result = FloodResult(name)
    first, resident, lines, began = len(server.pairs), server.resident_bytes(), server.log_lines(), time.monotonic()
    for number, new_connections in enumerate(steps):
        result.connections += new_connections
        if number % 20 == 0:
            result.grown = max(result.grown, server.resident_bytes() - resident)
            result.descriptors = max(result.descriptors, server.descriptors())
        if number % 50 == 49:
            server.wait_for_pairs(1)
    server.wait_for_pairs(3)
    result.call_seconds = server.pairs[first:]
    result.grown = max(result.grown, server.resident_bytes() - resident)
    if result.grown > GROWN_BYTES_MAX:
        raise Finding(f"{name}: the server has grown by {result.grown >> 20} MiB")
    if max(result.call_seconds) > CALL_SECONDS_MAX:
        raise Finding(f"{name}: a pair of normal calls took {max(result.call_seconds):.1f} s")
    logged, allowed = server.log_lines() - lines, LOG_LINES_MAX + LOG_LINES_PER_SECOND_MAX * (time.monotonic() - began)
    if logged > allowed:
        raise Finding(f"{name}: {logged} lines were logged: {server.log_tail()}")
    return result


def out_of_descriptors(path: Path, count: int, descriptors_max: int = 120) -> FloodResult:
    """Flood a server that may open few files. It must survive, and accept connections again when descriptors are free.

    The normal client is already connected; new connections may be refused meanwhile.
    """
    path = path / "few"
    path.mkdir()
    server, result = Server(path, descriptors_max), FloodResult("out of descriptors")
    try:
        first = len(server.pairs)
        with _held() as connections:
            for _ in range(count):
                connections.append(server.connect())
                _send(connections[-1], GREETING)
            result.connections = sum(each is not None for each in connections)
            result.descriptors = server.descriptors()
            server.wait_for_pairs(2)
        server.wait_for_pairs(2)
        result.call_seconds = server.pairs[first:]
        deadline = time.monotonic() + CALL_SECONDS_MAX
        while not _negotiates(server):
            if time.monotonic() > deadline:
                raise Finding(
                    f"new connections are not served although descriptors are free again: {server.log_tail()}"
                )
            server.wait_for_pairs(1)
    finally:
        server.close()
    return result


def _negotiates(server: Server) -> bool:
    connection = server.connect()
    if connection is None:
        return False
    with connection, selectors.DefaultSelector() as selector:
        selector.register(connection, selectors.EVENT_READ)
        _send(connection, GREETING)
        if not selector.select(2.0):
            return False
        with suppress(OSError):
            return bool(connection.recv(100))
    return False


@contextmanager
def _held() -> Iterator[list[socket.socket | None]]:
    connections: list[socket.socket | None] = []
    try:
        yield connections
    finally:
        for connection in connections:
            if connection is not None:
                connection.close()


def _send(connection: socket.socket | None, data: bytes) -> None:
    """Send as much as possible at once."""
    if connection is not None:
        with suppress(OSError):
            connection.send(data)
