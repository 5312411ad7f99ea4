"""Calls by gRPC, frame by frame."""

import sys
from collections.abc import Iterator
from struct import pack
from typing import Any

import pytest
from h2 import events
from h2.connection import H2Connection
from twisted.internet.defer import succeed
from twisted.logger import capturedLogs, formatEvent

from tests.listeners.etcd.etcd_server import Connection, EtcdTestServer
from tests.listeners.etcd.grpc_client import GrpcClient, framed
from twisted_kv.listeners.etcd.grpc_server import MESSAGE_BYTES_MAX
from twisted_kv.listeners.etcd.http_server import IDLE_SECONDS, UNAUTHENTICATED_BODY_BYTES_MAX
from twisted_kv.listeners.etcd.server import EtcdServer
from twisted_kv.state_machine.users import User
from twisted_kv.transport import scram

ANN = User("ann", reads=("{etcd:default}job/",), writes=("{etcd:default}job/",))
TOO_MANY = (8, "etcdserver: too many requests")
LARGE = b"v" * 300_000


@pytest.fixture
def closed() -> Iterator[EtcdTestServer]:
    verifier = scram.make_verifier("right", bytes(16), 2)
    made = EtcdTestServer(User(ANN.name, False, ANN.reads, ANN.writes, verifier), is_closed=True)
    yield made
    made.close()


def test_json_and_grpc_share_port_and_keys(server: EtcdTestServer, client: GrpcClient) -> None:
    server.put("a", "1")
    stored = {"key": b"a", "create_revision": 2, "mod_revision": 2, "version": 1, "value": b"1"}
    assert client.ask("Put", key=b"a", value=b"\xff", prev_kv=True) == {"revision": 3, "prev_kv": stored}
    assert server.ask("/v3/kv/range", key="YQ==")["kvs"][0]["value"] == "/w=="
    assert client.ask("Put", key=b"a", lease=7) == (5, "etcdserver: requested lease not found")
    assert server.http.call_counts == {("json", 0): 2, ("grpc", 0): 1, ("grpc", 5): 1}
    assert server.http.held_bytes == 0


def test_bytes_arrive_one_by_one(server: EtcdTestServer) -> None:
    connection, frames = Connection(server), H2Connection()
    frames.initiate_connection()
    head = {":method": "POST", ":scheme": "http", ":path": "/etcdserverpb.KV/Put", ":authority": "h"}
    frames.send_headers(1, [*head.items(), ("content-type", "application/grpc+proto")])
    for byte in framed(b"\x0a\x01a"):
        frames.send_data(1, bytes([byte]))
    for byte in frames.data_to_send():
        connection.protocol.dataReceived(bytes([byte]))
    server.run()
    [status] = [each for each in frames.receive_data(connection.take()) if isinstance(each, events.TrailersReceived)]
    assert status.headers == [(b"grpc-status", b"0")]


def test_only_a_connection_that_has_not_begun_has_a_timeout(server: EtcdTestServer, client: GrpcClient) -> None:
    """Clients of gRPC keep their connections."""
    silent = Connection(server)
    silent.protocol.dataReceived(b"PRI * ")
    server.clock.advance(IDLE_SECONDS + 1)
    assert not silent.transport.connected
    assert client.ask("Range", key=b"a") == {"revision": 1}


def test_a_connection_is_replaced_only_while_no_call_is_executed(server: EtcdTestServer) -> None:
    server.http._factory.connections_max = 2
    watching, slow = GrpcClient(server), GrpcClient(server)
    watching.begin("Watch").send({"create_request": {"key": b"a"}})
    slow.begin("Put").send_bytes(b"\0")
    with capturedLogs() as logged:
        GrpcClient(server)
    assert watching.connection.transport.connected and not slow.connection.transport.connected
    assert ["--etcd has reached its limit of 2" in formatEvent(event) for event in logged] == [True]


@pytest.mark.parametrize(
    ("data", "code", "text"),
    [
        (b"", 13, "the request is missing"),
        (b"\0\0\0\0\5ab", 13, "the request is incomplete"),
        (framed(b"\x0a"), 13, "not a valid message"),
        (b"\1\0\0\0\0", 12, "compression is not supported"),
        (pack(">BI", 0, MESSAGE_BYTES_MAX + 1), 8, "request is too large"),
    ],
)
def test_invalid_requests_end_only_their_call(client: GrpcClient, data: bytes, code: int, text: str) -> None:
    status = client.begin("Put").send_bytes(data, ends=True).status
    assert status is not None and status[0] == code and text in status[1]
    assert client.ask("Range", key=b"a") == {"revision": 1}


def test_other_methods_are_refused_before_their_request(client: GrpcClient) -> None:
    call = client.begin("/etcdserverpb.Maintenance/Snapshot%é").send_bytes(b"")
    text = "etcdserver: /etcdserverpb.Maintenance/Snapshot%Ã© is not supported by twisted-kv"
    assert call.status == (12, text) and call.is_reset
    assert client.begin("Put", {"content-type": "application/json"}).send_bytes(b"").headers[b":status"] == b"415"


def test_an_invalid_frame_ends_the_connection_and_its_calls(server: EtcdTestServer, client: GrpcClient) -> None:
    client.begin("Watch").send({"create_request": {"key": b"a"}})
    client.connection.protocol.dataReceived(bytes(9))  # data without a stream
    client.exchange()
    assert isinstance(client.others[-1], events.ConnectionTerminated) and not client.connection.transport.connected
    assert server.http.held_bytes == 0 and not server.clerk_of("").watch_requests.is_waiting


@pytest.mark.parametrize("ends_connection", [False, True])
def test_a_call_that_is_ended_with_its_first_frames(client: GrpcClient, ends_connection: bool) -> None:
    """h2 raises an error if it is answered."""
    call = client.begin("/unknown")
    if ends_connection:
        client.frames.close_connection(error_code=2)
    else:
        client.frames.reset_stream(call.stream)
    client.connection.protocol.dataReceived(client.frames.data_to_send())
    assert client.connection.transport.connected is not ends_connection
    assert client.server.http.held_bytes == 0


def test_a_client_that_gives_up_leaves_the_queue_of_a_lock(client: GrpcClient) -> None:
    client.ask("Lock", name=b"l")
    waiting = client.begin("Lock").send({"name": b"l"}, ends=True)
    queue = {"key": b"l/", "range_end": b"l0", "count_only": True}
    assert waiting.status is None and client.ask("Range", **queue)["count"] == 2
    client.frames.reset_stream(waiting.stream)
    client.exchange()
    assert client.ask("Range", **queue)["count"] == 1


def test_messages_that_are_larger_than_the_windows(client: GrpcClient) -> None:
    value = bytes(range(256)) * 6000
    client.ask("Put", key=b"a", value=value)
    assert client.ask("Range", key=b"a")["kvs"][0]["value"] == value


def test_a_watch_waits_for_a_client_that_does_not_read(server: EtcdTestServer, client: GrpcClient) -> None:
    watch, writer = client.begin("Watch").send({"create_request": {"key": b"a"}}), GrpcClient(server)
    watch.take()
    client.reads = False
    for _ in range(4):
        writer.ask("Put", key=b"a", value=LARGE)
    assert watch.take() == [] and server.http.held_bytes < len(LARGE), "one message"
    client.reads = True
    client.frames.acknowledge_received_data(len(watch.received), watch.stream)
    assert [event["kv"]["version"] for answer in watch.take() for event in answer["events"]] == [1, 2, 3, 4]


def test_nothing_is_read_or_sent_while_the_socket_is_full(server: EtcdTestServer, client: GrpcClient) -> None:
    """Else answers to pings could fill the memory."""
    watch, transport = client.begin("Watch").send({"create_request": {"key": b"a"}}), client.connection.transport
    watch.take()
    transport.producer.pauseProducing()
    server.put("a")
    assert watch.take() == [] and transport.producerState == "paused"
    transport.producer.resumeProducing()
    assert len(watch.take()) == 1 and transport.producerState == "producing"


@pytest.mark.parametrize("server", [{"held_bytes_max": 500_000}], indirect=True)
def test_the_size_of_all_calls_is_limited(server: EtcdTestServer) -> None:
    first, second = GrpcClient(server), GrpcClient(server)
    assert first.begin("Put").send_bytes(framed(LARGE)[:-1]).status is None
    assert second.ask("Put", key=b"a", value=LARGE) == TOO_MANY
    assert second.ask("Put", key=b"a") == {"revision": 2}
    first.connection.close()
    assert second.ask("Put", key=b"a", value=LARGE) == {"revision": 3}


def test_a_connection_without_a_user_holds_little(closed: EtcdTestServer) -> None:
    """In one call, or in many."""
    client = GrpcClient(closed)
    assert client.ask("Authenticate", name="ann", password="x" * UNAUTHENTICATED_BODY_BYTES_MAX) == TOO_MANY
    calls = [client.begin("Status") for _ in range(100)]
    client.exchange()
    assert calls[0].status is None and calls[-1].status == TOO_MANY
    assert 0 < closed.http.held_bytes <= UNAUTHENTICATED_BODY_BYTES_MAX


@pytest.mark.parametrize("header", ["token", "authorization"])
def test_a_user_acts_with_a_token(closed: EtcdTestServer, header: str) -> None:
    anonymous = GrpcClient(closed)
    assert anonymous.ask("Put", key=b"job/1") == (3, "etcdserver: user name is empty")
    assert anonymous.begin("Watch").send().status == (3, "etcdserver: user name is empty")
    assert GrpcClient(closed, **{header: "x"}).ask("Put", key=b"job/1") == (16, "etcdserver: invalid auth token")
    ann = GrpcClient(closed, **{header: anonymous.ask("Authenticate", name="ann", password="right")["token"]})
    assert ann.ask("Put", key=b"job/1", value=LARGE) == {"revision": 2}
    for method, fields in (("Put", {"key": b"other"}), ("Compact", {"revision": 2}), ("Hash", {}), ("UserList", {})):
        assert ann.ask(method, **fields) == (7, "etcdserver: permission denied"), method


def test_leases_are_renewed_together_and_answered_in_order(server: EtcdTestServer, client: GrpcClient) -> None:
    for lease in (1, 2, 3):
        client.ask("LeaseGrant", ID=lease, TTL=10 * lease)
    renewals, before = client.begin("LeaseKeepAlive").send(), server.group.applied
    assert renewals.headers == {}, "the server is silent until it is asked"
    answers = renewals.send(*[{"ID": lease} for lease in (3, 9, 1, 2)]).take()
    assert [(each["ID"], each.get("TTL")) for each in answers] == [(3, 30), (9, None), (1, 10), (2, 20)]
    assert server.group.applied == before + 1
    assert renewals.send(ends=True).status == (0, "")


def test_streams_end_so_that_clients_try_another_server(server: EtcdTestServer, client: GrpcClient) -> None:
    """With any other code than 14, the client of Go gives up its watches."""
    watch, renewals = client.begin("Watch").send({"create_request": {"key": b"a"}}), client.begin("LeaseKeepAlive")
    client.exchange()
    server.http.disconnect()
    server.clerk_of("").close()
    renewals.send({"ID": 1}, {"ID": 2})
    assert watch.status == renewals.status == (14, "etcdserver: server stopped")
    assert client.begin("Watch").send({"create_request": {"key": b"a"}}).status == watch.status, "so it tries again"


@pytest.mark.parametrize(
    ("authority", "url"), [("kv:1", "http://kv:1"), ("[::1]:2", "http://[::1]:2"), ("#initially=[kv:1]", None)]
)
def test_the_address_in_the_list_of_members(client: GrpcClient, authority: str, url: str | None) -> None:
    own = client.connection.transport.getHost()
    [answer] = client.begin("MemberList", {":authority": authority}).send({}, ends=True).take()
    assert answer["members"][0]["clientURLs"] == [url or f"http://{own.host}:{own.port}"]


def test_health(server: EtcdTestServer, client: GrpcClient) -> None:
    assert client.ask("Check") == {"status": 1}
    server.group.is_down = True
    call = client.begin("Check").send({}, ends=True)
    server.run(11)
    assert call.take() == [{"status": 2}]


def test_a_bug_is_only_in_the_log(
    server: EtcdTestServer, client: GrpcClient, monkeypatch: pytest.MonkeyPatch, logged_errors: list[dict[str, Any]]
) -> None:
    monkeypatch.setattr("twisted_kv.listeners.etcd.operations.text_or_data", lambda value: 1 / 0)
    assert client.ask("Put", key=b"a") == (2, "internal error; the log of the server has the details")
    assert logged_errors.pop()["log_failure"].check(ZeroDivisionError)


@pytest.mark.parametrize("missing", ["h2", "google.protobuf"])
def test_without_the_libraries_json_is_served(monkeypatch: pytest.MonkeyPatch, missing: str) -> None:
    for name in [name for name in sys.modules if name.startswith("twisted_kv.listeners.etcd.grpc_")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, missing, None)
    server = EtcdTestServer()
    server.put("a")
    assert server.http._factory.acceptableProtocols() == [b"http/1.1"]
    server.close()
    server.listen = lambda factory: succeed(server)  # type: ignore[attr-defined]
    monkeypatch.setattr("twisted_kv.transport.endpoints.server_endpoint", lambda *_: server)
    with capturedLogs() as logged:
        EtcdServer("tcp:1", server.clock, None, "default", server.http.access).listen()
    assert formatEvent(logged[-1]).endswith("pip install 'twisted-kv[grpc]'")


NO_LEADER = (14, "etcdserver: no leader")


def test_clients_that_ask_for_a_leader_are_told_at_once_that_there_is_none(
    server: EtcdTestServer, client: GrpcClient
) -> None:
    asking = GrpcClient(server, hasleader="true")
    watch = asking.begin("Watch").send({"create_request": {"key": b"a"}})
    health = client.begin("/grpc.health.v1.Health/Watch").send({}, ends=True)
    server.group.is_down = True
    begun = asking.begin("Range").send({"key": b"a"}, ends=True)
    server.run(6)
    watch.take()
    assert watch.status == begun.status == asking.ask("Range", key=b"a") == asking.ask("Put", key=b"a") == NO_LEADER
    status = client.ask("Status")
    assert "leader" not in status and status["errors"] == [NO_LEADER[1]]
    assert len(client.ask("MemberList")["members"]) == 1
    server.group.is_down = False
    server.run(2)
    assert asking.ask("Range", key=b"a") == {"revision": 1}
    assert health.take() == [{"status": 1}, {"status": 2}, {"status": 1}]


def test_the_status_has_the_size_of_the_space(client: GrpcClient) -> None:
    """etcdctl divides by it."""
    assert client.ask("Status")["dbSize"] > 0
    client.ask("Put", key=b"a", value=bytes(5000))
    status = client.ask("Status")
    assert 5000 < status["dbSize"] == status["dbSizeInUse"] < 5100


def test_deadlines(server: EtcdTestServer, client: GrpcClient) -> None:
    exceeded = (4, "context deadline exceeded")
    assert GrpcClient(server, **{"grpc-timeout": "0n"}).ask("Put", key=b"late") == exceeded
    assert GrpcClient(server, **{"grpc-timeout": "1M"}).ask("Range", key=b"late") == {"revision": 1}
    assert GrpcClient(server, **{"grpc-timeout": "soon"}).ask("Range", key=b"a")[0] == 13
    watch = client.begin("Watch", {"grpc-timeout": "2S"}).send({"create_request": {"key": b"a"}})
    assert watch.status is None
    client.exchange(2)
    assert watch.status == exceeded and server.http.held_bytes == 0


def test_calls_go_on_after_the_client_has_announced_its_last_one(server: EtcdTestServer, client: GrpcClient) -> None:
    watch = client.begin("Watch").send({"create_request": {"key": b"a"}})
    client.connection.protocol.dataReceived(b"\0\0\x08\x07" + bytes(13))  # GOAWAY without an error
    server.put("a")
    assert len(watch.take()[1]["events"]) == 1


def test_long_metadata(server: EtcdTestServer) -> None:
    assert GrpcClient(server, baggage="x" * 20_000).ask("Range", key=b"a") == {"revision": 1}


def test_a_key_that_is_too_long_is_named_as_the_cause(client: GrpcClient) -> None:
    code, text = client.ask("Put", key=b"\xf0" * 2100)
    assert code == 3 and "key is too long" in text and "above 127 counts twice" in text
