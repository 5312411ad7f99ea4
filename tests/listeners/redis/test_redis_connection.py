from typing import Any

import pytest
from twisted.logger import capturedLogs

from tests.listeners.redis.simulated_redis import Connection, SimulatedRedis
from twisted_kv.listeners.redis import connection
from twisted_kv.listeners.redis.store import RedisStore


def test_a_protocol_error_ends_the_connection(client: Connection) -> None:
    client.protocol.dataReceived(b"SET a 1\r\n*1\r\n+PING\r\n")
    assert client.replies() == ["OK", "-ERR Protocol error: expected '$', got '+'"]
    assert not client.transport.connected


def test_requests_wait_while_the_client_does_not_read(server: SimulatedRedis, client: Connection) -> None:
    """They are still received: the client may not read before it has sent all."""
    client.protocol.pauseProducing()
    client.send("PING")
    client.send(*[["SET", "a", bytes(connection.AHEAD_BYTES)]] * 2)
    server.cluster.pass_time(1)
    assert server.connect(1).ask("EXISTS a") == 0 and client.transport.producerState == "producing"
    client.protocol.resumeProducing()
    assert client.replies() == ["PONG", "OK", "OK"]
    assert server.factory.waiting_bytes == 0


def test_nothing_is_read_while_much_waits_for_the_store(client: Connection) -> None:
    client.send("SET a 1")
    client.send(["SET", "a", bytes(connection.AHEAD_BYTES)])
    assert client.transport.producerState == "paused"
    assert client.replies() == ["OK", "OK"] and client.transport.producerState == "producing"


def test_commands_that_have_arrived_are_executed(server: SimulatedRedis, client: Connection) -> None:
    client.send("SET a 1", "SELECT 1", "INCR a")
    client.transport.loseConnection()
    client.replies()
    assert server.factory.listener.clients == {}
    assert server.connect(1).ask("GET a") == b"2"


@pytest.mark.redis_settings(waiting_bytes_max=10_000)
def test_the_connection_with_most_waiting_bytes_is_cut(server: SimulatedRedis) -> None:
    large, small = server.connect(), server.connect()
    large.ask_all("MULTI", ["SET", "a", bytes(7000)])
    small.protocol.dataReceived(b"*1\r\n$9000\r\n" + bytes(4000))
    assert (large.transport.connected, small.transport.connected) == (False, True)
    small.transport.loseConnection()
    assert server.factory.waiting_bytes == 0


@pytest.mark.redis_settings(waiting_bytes_max=10_000)
def test_one_of_many_equal_requests_arrives_while_the_others_are_cut(server: SimulatedRedis) -> None:
    request = b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$9000\r\n" + bytes(9000) + b"\r\n"
    first = server.connect()
    first.protocol.dataReceived(request[:-100])
    for other in [server.connect() for _ in range(3)]:
        other.protocol.dataReceived(request[:4000])
        assert not other.transport.connected
    first.protocol.dataReceived(request[-100:])
    server.connect().protocol.dataReceived(request[:4000])  # while the first is executed
    assert len(first.received(1)) == 1


def test_with_little_memory_clients_wait_until_others_have_read(server: SimulatedRedis, free_memory) -> None:
    server.connect().ask(["SET", "a", bytes(2_000_000)])
    free_memory(0)
    stuck, reading, *others = clients = [server.connect() for _ in range(7)]
    for client in clients:
        client.protocol.pauseProducing()
        client.send("GET a")
    assert [len(client.received(0.05)) for client in clients] == [1] * 5 + [0] * 2
    reading.protocol.resumeProducing()
    assert len(others[-2].received(0.1)) == 1 and stuck.transport.connected
    assert len(others[-1].received(2)) == 1
    assert [client.transport.connected for client in clients] == [False] + [True] * 6


def test_connections_are_limited(server: SimulatedRedis) -> None:
    server.factory.listener.connections_max = 2
    with capturedLogs() as logged:
        first, second, third = [server.connect() for _ in range(3)]
    assert [(event["event"], event["option"]) for event in logged] == [("connections_exceeded", "--redis")]
    assert third.replies() == ["-ERR max number of clients reached"] and not third.transport.connected
    second.protocol.client.login = None
    assert server.connect().ask("PING") == "PONG"
    assert (first.transport.connected, second.transport.connected) == (True, False)


@pytest.mark.pure
def test_a_bug_ends_only_its_connection(
    server: SimulatedRedis, client: Connection, monkeypatch: pytest.MonkeyPatch, logged_errors: list[Any]
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(RedisStore, "scan", None)
        assert client.ask_all("PING", "SCAN 0", "PING") == ["PONG"]
    assert logged_errors.pop()["event"] == "redis_broke" and not client.transport.connected
    assert server.connect().ask("DBSIZE") == 0


def test_a_server_that_stops_sends_no_errors_for_waiting_commands(server: SimulatedRedis, client: Connection) -> None:
    """Clients repeat a command after a lost connection, but not after an error."""
    sent_at_once = []
    client.protocol._write = sent_at_once.append
    client.transport.abortConnection = lambda: None  # a reactor closes it in its next turn
    client.send("INCR key")
    server.close()
    server.cluster.pass_time(1)
    assert not client.protocol.is_serving and not sent_at_once


def test_a_client_that_closes_its_sending_half_gets_its_replies(client: Connection) -> None:
    client.send("SET a 1", "GET a")
    client.protocol.readConnectionLost()
    assert client.replies() == ["OK", b"1"] and not client.transport.connected


def test_an_xread_that_cannot_wait_does_not_end_the_commands_of_such_a_client(client: Connection) -> None:
    client.send("XREAD STREAMS events 0", "INCR a", "XREAD COUNT 1 STREAMS events 0", "INCR a")
    client.protocol.readConnectionLost()
    assert client.replies() == ["no array", 1, "no array", 2]


@pytest.mark.slow
@pytest.mark.parametrize("patience", [0.0, 0.3, 5.0])
@pytest.mark.parametrize(
    ("database", "command"), [(1, "INCR a"), (1, "SET a 1"), (1, "MULTI,SET a 1,EXEC"), (0, "MSET a 1 b 1 c 1 d 1")]
)
def test_a_write_is_not_executed_after_its_client_has_given_up(
    server: SimulatedRedis, database: int, command: str, patience: float
) -> None:
    """It would be executed twice if the client sent it again."""
    cluster, gone, other = server.cluster, server.connect(database), server.connect(database)
    gone.ask("MSET a 0 b 0 c 0 d 0")
    cluster.kill(*cluster.groups[100], *cluster.groups[101])
    gone.send(*command.split(","))
    cluster.pass_time(patience)
    gone.transport.loseConnection()
    cluster.pass_time(0.0 if patience else 1.5)
    cluster.restart(*cluster.dead)
    cluster.pass_time(3)
    assert other.ask("MGET a b c d") == [b"0"] * 4
    assert [*server.factory.listener.clients.values()] == [other.protocol.client]


@pytest.mark.parametrize("command", ["INCR a", "SET a 1"])
def test_the_rest_of_a_batch_is_executed_without_a_client_that_has_given_up(
    server: SimulatedRedis, command: str
) -> None:
    cluster, gone, other = server.cluster, server.connect(1), server.connect(1)
    administrator = cluster.controller_clerk()
    gone.ask("SET a 0")
    groups = cluster.run(administrator.query(-1)).groups
    cluster.run(administrator.leave([*groups]))
    cluster.pass_time(1)
    gone.send(command)
    other.send("SET b 1")
    cluster.pass_time(1)
    gone.transport.loseConnection()
    cluster.run(administrator.join(groups))
    assert other.replies() == ["OK"] and other.ask("MGET a b") == [b"0", b"1"]


def test_other_clients_get_their_replies_if_a_write_cannot_be_taken_back(server: SimulatedRedis) -> None:
    cluster, gone, other = server.cluster, server.connect(1), server.connect(1)
    members = [*cluster.groups[100], *cluster.groups[101]]
    gone.ask("SET a 0")
    cluster.pause(*members)
    gone.send("SET a 1")
    other.send("SET b 1")
    cluster.pass_time(0.5)
    gone.transport.loseConnection()
    cluster.resume(*members)
    assert other.replies() == ["OK"]
    assert cluster.run(cluster.clerk().entry("{redis:1}b")).version == 1
