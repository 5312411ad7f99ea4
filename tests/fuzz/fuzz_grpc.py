"""Target "grpc": the listener of --etcd in memory, with frames of HTTP/2 in any order, and any bytes in them.

No failure is logged or raised; a normal client is served; when the connections have ended, nothing is held.
"""

from contextlib import suppress
from random import Random
from struct import pack
from typing import Any

from h2.connection import H2Connection
from h2.exceptions import H2Error
from h2.settings import SettingCodes
from twisted.logger import globalLogPublisher

from tests.fuzz.fuzz_servers import Finding
from tests.fuzz.fuzz_targets import Target, Verdict
from tests.listeners.etcd.etcd_server import Connection, EtcdTestServer
from tests.listeners.etcd.grpc_client import GrpcClient, framed
from twisted_kv.listeners.etcd.grpc_messages import METHODS

PATHS = [*METHODS, *[b"/etcdserverpb.Watch/Watch", b"/etcdserverpb.KV/Txn"] * 8]
NUMBERS = (0, 1, 1, 2, 3, 5, 60, -1, 2**63 - 1, -(2**63))
TEXTS = (b"", b"a", b"a", b"b", b"\0", b"\xff", b"a/", b"root", b"x" * 5000, b"y" * 70_000)
FRAMES = (
    *[(0, data) for data in (b"", bytes(5))],
    *[(1, headers) for headers in (b"", b"\x83\x86\x84\x01\x01h", b"\0\1a\1b")],
    (2, bytes(5)),
    (3, bytes(4)),
    *[(4, b"\0\4" + window) for window in (bytes(4), b"\x7f\xff\xff\xff")],
    (6, bytes(8)),
    *[(8, more) for more in (bytes(4), b"\x7f\xff\xff\xff")],
    (9, b""),
)
"""Type and payload: data, headers, priority, reset, settings, ping, window, continuation."""


def draw_message(random: Random, described: Any, depth: int = 4) -> dict[str, Any]:
    """Return some fields of a message."""
    fields = {}
    for field in described.fields:
        if random.random() < (0.9 if field.name == "key" else 0.35) and (depth or field.message_type is None):
            is_list = field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED
            values = [_draw_value(random, field, depth) for _ in range(random.randrange(1, 4) if is_list else 1)]
            fields[field.name] = values if is_list else values[0]
    return fields


def _draw_value(random: Random, field: Any, depth: int) -> Any:
    if field.message_type is not None:
        return draw_message(random, field.message_type, depth - 1)
    if field.type in (field.TYPE_BYTES, field.TYPE_STRING):
        text = random.choice(TEXTS if random.random() < 0.1 else TEXTS[:-2])
        # Hashing a password takes long.
        return "" if field.name == "password" else text if field.type == field.TYPE_BYTES else text.decode("latin-1")
    if field.type == field.TYPE_BOOL:
        return True
    return random.randrange(6) if field.type == field.TYPE_ENUM else random.choice(NUMBERS)


def _draw_frame(random: Random, stream: int) -> bytes:
    """Return a frame that the client's own h2 might refuse to send."""
    kind, payload = random.choice(FRAMES)
    flags, stream = random.choice((0, 1, 4, 5, 5)), random.choice((0, stream, stream, stream, stream + 2))
    return len(payload).to_bytes(3, "big") + pack(">BBI", kind, flags, stream) + payload


def _damaged(random: Random, data: bytes) -> bytes:
    at = random.randrange(len(data) + 1)
    return data[:at] + random.randbytes(random.randrange(3)) + data[at + random.choice((0, 1, 1, 1000)) :]


class Grpc(Target):
    """An input is all that a client does on one connection."""

    name = "grpc"
    share = 0.05
    inputs_per_run = 300
    seconds_max = 5.0

    def __init__(self, seed: int, run_number: int = 0) -> None:
        self._server = EtcdTestServer(is_closed=run_number % 4 == 3)
        self._failures: list[Any] = []
        globalLogPublisher.addObserver(self._observe)

    def draw(self, random: Random) -> list[Any]:
        steps: list[Any] = []
        paths: list[bytes] = []
        for _ in range(random.randrange(1, 12)):
            if not paths or random.random() < 0.3:
                paths.append(random.choice(PATHS))
                steps.append(["begin", paths[-1] if random.random() < 0.95 else _damaged(random, paths[-1])])
            call = random.randrange(len(paths)) if random.random() < 0.3 else len(paths) - 1
            kind = METHODS[paths[call]].request
            data = kind(**draw_message(random, kind.DESCRIPTOR)).SerializeToString()
            data = framed(data if random.random() < 0.9 else _damaged(random, data))
            steps.append(["send", 2 * call + 1, data if random.random() < 0.95 else _damaged(random, data)])
            other = random.choice(("end", "reset", "window", "settings", "pause", "resume", "damage", "goaway"))
            for verb in (other, "flush"):
                if random.random() < (0.1 if verb in ("damage", "goaway") else 0.6):
                    steps.append([verb, 2 * call + 1, random.choice((0, 1, 7, 100_000))])
            if random.random() < 0.1:
                steps.append(["frame", _draw_frame(random, 2 * call + 1)])
        return steps

    def feed(self, given: list[Any]) -> Verdict:
        connection, frames, before = Connection(self._server), H2Connection(), self._server.http.call_counts.copy()
        frames.initiate_connection()
        for verb, *arguments in [["flush"], *given, ["flush"]]:
            if verb in ("flush", "damage"):
                data = frames.data_to_send()
                self._deliver(connection, frames, _damaged(Random(data), data) if verb == "damage" else data)
            elif verb == "frame":
                self._deliver(connection, frames, frames.data_to_send() + arguments[0])
            elif verb in ("pause", "resume"):
                if connection.transport.connected:
                    getattr(connection.transport.producer, f"{verb}Producing")()
            else:
                with suppress(H2Error, KeyError):  # the client's own h2 refuses it
                    _act(frames, verb, *arguments)
        connection.close()
        self._server.run(0.02)
        if self._failures:
            raise Finding(f"a failure was logged: {self._failures.pop().getTraceback()}")
        if self._server.http.held_bytes:
            raise Finding(f"{self._server.http.held_bytes} bytes are never released")
        codes = sorted(code for _, code in self._server.http.call_counts - before)
        return Verdict(bool(codes), f"code {codes[0]}" if codes else "no call")

    def finish(self) -> None:
        if GrpcClient(self._server).ask("Check") != {"status": 1}:
            raise Finding("a normal client is not served")
        if self._server.clerk_of("").watch_requests.is_waiting:
            raise Finding("a watch has outlived its connection")

    def close(self) -> None:
        self._server.close()
        globalLogPublisher.removeObserver(self._observe)

    def _deliver(self, connection: Connection, frames: H2Connection, data: bytes) -> None:
        if connection.transport.connected:
            connection.protocol.dataReceived(data)
        self._server.run(0.02)
        with suppress(H2Error):
            frames.receive_data(connection.take())

    def _observe(self, event: dict[str, Any]) -> None:
        if "log_failure" in event:
            self._failures.append(event["log_failure"])


def _act(frames: H2Connection, verb: str, first: Any, second: Any = None) -> None:
    if verb == "begin":
        headers = [(":method", "POST"), (":scheme", "http"), (":path", first), (":authority", "h")]
        frames.send_headers(frames.get_next_available_stream_id(), [*headers, ("content-type", "application/grpc")])
    elif verb == "send":
        for start in range(0, len(second), frames.max_outbound_frame_size):
            frames.send_data(first, second[start : start + frames.max_outbound_frame_size])
    elif verb == "end":
        frames.end_stream(first)
    elif verb == "reset":
        frames.reset_stream(first)
    elif verb == "window":
        frames.increment_flow_control_window(second + 1, first)
    elif verb == "settings":
        frames.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: second})
    else:
        frames.close_connection()
