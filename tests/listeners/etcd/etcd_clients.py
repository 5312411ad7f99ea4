"""Blocking clients for compare_with_etcd.py. Both take and return messages in their JSON form."""

import json
from http.client import HTTPConnection, HTTPResponse
from queue import SimpleQueue
from typing import Any

ANSWER_SECONDS = 60.0
"""Only a bug reaches this limit."""

Message = dict[str, Any]


class JsonCall:
    """A call that was sent."""

    def __init__(self, connection: HTTPConnection, path: str, request: Message) -> None:
        self._connection = connection
        self._stream: HTTPResponse | None = None
        connection.request("POST", path, json.dumps(request))

    def answer(self) -> tuple[int, Any]:
        """Return status and message."""
        answer = self._connection.getresponse()
        text = answer.read()
        is_json = (answer.headers["content-type"] or "").startswith("application/json")
        return answer.status, json.loads(text) if is_json else text.strip().decode()

    def next(self) -> Message:
        """Return the next message of a stream."""
        self._stream = self._stream or self._connection.getresponse()
        message: Message = json.loads(self._stream.readline())["result"]
        return message

    def close(self) -> None:
        self._connection.close()


class JsonClient:
    def __init__(self, port: int) -> None:
        self._port = port
        self._connection = self._connect()

    def ask(self, path: str, request: Message) -> tuple[int, Any]:
        return JsonCall(self._connection, path, request).answer()

    def begin(self, path: str, request: Message) -> JsonCall:
        return JsonCall(self._connect(), path, request)

    def _connect(self) -> HTTPConnection:
        return HTTPConnection("127.0.0.1", self._port, timeout=ANSWER_SECONDS)


class GrpcCall:
    """A call that was sent. To HTTP/2 all calls are streams in both directions."""

    def __init__(self, channel: Any, path: str, request: Message) -> None:
        from twisted_kv.listeners.etcd.grpc_messages import METHODS

        name, self._method = next((name, method) for name, method in METHODS.items() if method.path == path)
        self._requests: SimpleQueue[bytes | None] = SimpleQueue()
        self._answers = channel.stream_stream(name.decode())(iter(self._requests.get, None), timeout=ANSWER_SECONDS)
        self.send(request)
        if path != "/v3/watch":
            self._requests.put(None)

    def send(self, request: Message) -> None:
        from google.protobuf.json_format import ParseDict

        self._requests.put(ParseDict(request, self._method.request(), ignore_unknown_fields=True).SerializeToString())

    def answer(self) -> tuple[int, Any]:
        """Return code and message."""
        import grpc

        try:
            [answer] = map(self._decode, self._answers)
        except grpc.RpcError as error:
            return error.code().value[0], error.details()
        return 0, answer

    def next(self) -> Message:
        """Return the next message of a stream."""
        return self._decode(next(self._answers))

    def close(self) -> None:
        self._requests.put(None)
        self._answers.cancel()

    def _decode(self, data: bytes) -> Message:
        from google.protobuf.json_format import MessageToDict

        answer = self._method.answer.FromString(data)
        size = answer.ByteSize()
        answer.DiscardUnknownFields()
        assert answer.ByteSize() == size, f"the table of messages lacks a field of {data!r}"
        return MessageToDict(answer, preserving_proto_field_name=True)


class GrpcClient:
    """It uses the package grpcio, which shares no code with the server."""

    def __init__(self, port: int) -> None:
        import grpc

        self._channel = grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)])

    def ask(self, path: str, request: Message) -> tuple[int, Any]:
        return self.begin(path, request).answer()

    def begin(self, path: str, request: Message) -> GrpcCall:
        return GrpcCall(self._channel, path, request)
