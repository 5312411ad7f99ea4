"""A client of gRPC for the server in memory. Requests and answers are dicts with the fields that are set."""

from struct import pack
from typing import Any
from urllib.parse import unquote

from h2 import events
from h2.connection import H2Connection

from tests.listeners.etcd.etcd_server import Connection, EtcdTestServer
from twisted_kv.listeners.etcd.grpc_messages import METHODS

PATHS = {path.decode().rpartition("/")[2]: path for path in METHODS if b"health" not in path or b"Check" in path}
"""Name of a method → its path."""


def framed(data: bytes) -> bytes:
    return pack(">BI", 0, len(data)) + data


def as_dict(value: Any) -> Any:
    if hasattr(value, "ListFields"):
        return {field.name: as_dict(each) for field, each in value.ListFields()}
    return value if isinstance(value, bytes | str | int) else [*map(as_dict, value)]


class Call:
    """A call.

    Attributes:
        headers: all that were received.
        is_reset: whether the server has told the client to send no more.
    """

    def __init__(self, client: GrpcClient, name: str, headers: dict[str, str]) -> None:
        self.client, self.path = client, PATHS.get(name, name.encode())
        self.stream = client.frames.get_next_available_stream_id()
        self.received = b""
        self.headers: dict[bytes, bytes] = {}
        self.is_reset = False
        usual = {":method": "POST", ":scheme": "http", ":path": self.path, ":authority": "here:2379"}
        client.frames.send_headers(self.stream, [*{**usual, "content-type": "application/grpc", **headers}.items()])

    @property
    def status(self) -> tuple[int, str] | None:
        """Code and text; None: the call has not ended."""
        code = self.headers.get(b"grpc-status")
        return None if code is None else (int(code), unquote(self.headers.get(b"grpc-message", b"")))

    def send(self, *requests: dict[str, Any], ends: bool = False) -> Call:
        kind = METHODS[self.path].request
        return self.send_bytes(b"".join(framed(kind(**each).SerializeToString()) for each in requests), ends)

    def send_bytes(self, data: bytes, ends: bool = False) -> Call:
        frames = self.client.frames
        while data and not self.is_reset:
            size = min(frames.local_flow_control_window(self.stream), frames.max_outbound_frame_size)
            frames.send_data(self.stream, data[:size])
            data = data[size:]
            if data:
                self.client.exchange(0.01)
        if ends and not self.is_reset:
            frames.end_stream(self.stream)
        self.client.exchange()
        return self

    def take(self) -> list[dict[str, Any]]:
        """Return the new answers, with the revision in place of the header."""
        self.client.exchange()
        answers = []
        while self.received and len(self.received) >= (end := 5 + int.from_bytes(self.received[1:5], "big")):
            answer = as_dict(METHODS[self.path].answer.FromString(self.received[5:end]))
            answers.append(answer | answer.pop("header", {}))
            self.received = self.received[end:]
        return [{name: each for name, each in one.items() if name not in OF_SERVERS} for one in answers]


OF_SERVERS = ("header", "cluster_id", "member_id")


class GrpcClient:
    """A connection.

    Attributes:
        reads: whether the client lets the server send more.
        others: the events that concern no call.
    """

    def __init__(self, server: EtcdTestServer, **headers: str) -> None:
        self.server, self.headers = server, headers
        self.connection = Connection(server)
        self.frames = H2Connection()
        self.frames.initiate_connection()
        self.calls: dict[int, Call] = {}
        self.reads = True
        self.others: list[events.Event] = []
        self.exchange(0.01)

    def begin(self, name: str, headers: dict[str, str] | None = None) -> Call:
        call = Call(self, name, self.headers | (headers or {}))
        self.calls[call.stream] = call
        return call

    def ask(self, method: str, /, **fields: Any) -> Any:
        """Return the answer of a call, or code and text of its error."""
        call = self.begin(method).send(fields, ends=True)
        answers = call.take()
        assert call.status is not None and len(answers) == (call.status[0] == 0), (call.status, answers)
        return answers[0] if answers else call.status

    def exchange(self, seconds: float = 0.1) -> None:
        """Let bytes pass in both directions until there are no more."""
        while True:
            if self.connection.transport.connected and (data := self.frames.data_to_send()):
                self.connection.protocol.dataReceived(data)
            self.server.run(seconds)
            if not (received := self.connection.take()):
                return
            for event in self.frames.receive_data(received):
                self._on_event(event)

    def _on_event(self, event: events.Event) -> None:
        if isinstance(event, events.ResponseReceived | events.TrailersReceived):
            self.calls[event.stream_id].headers.update(event.headers)
        elif isinstance(event, events.DataReceived):
            self.calls[event.stream_id].received += event.data
            if self.reads:
                self.frames.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, events.StreamReset):
            self.calls[event.stream_id].is_reset = True
        else:
            self.others.append(event)
