from __future__ import annotations

from typing import Any

import pytest
from simulated_redis import Connection, SimulatedRedis

from twisted_kv.redis import connection
from twisted_kv.redis.store import Store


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


def test_the_connection_with_most_waiting_bytes_is_cut(server: SimulatedRedis, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "WAITING_BYTES_MAX", 10_000)
    large, small = server.connect(), server.connect()
    large.ask_all("MULTI", ["SET", "a", bytes(7000)])
    small.protocol.dataReceived(b"*1\r\n$9000\r\n" + bytes(4000))
    assert (large.transport.connected, small.transport.connected) == (False, True)
    small.transport.loseConnection()
    assert server.factory.waiting_bytes == 0


def test_connections_are_limited(server: SimulatedRedis, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "CONNECTIONS_MAX", 2)
    first, second, third = [server.connect() for _ in range(3)]
    assert third.replies() == ["-ERR max number of clients reached"] and not third.transport.connected
    second.protocol.client.login = None
    assert server.connect().ask("PING") == "PONG"
    assert (first.transport.connected, second.transport.connected) == (True, False)


@pytest.mark.pure
def test_a_bug_ends_only_its_connection(
    server: SimulatedRedis, client: Connection, monkeypatch: pytest.MonkeyPatch, logged_errors: list[Any]
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(Store, "count", None)
        assert client.ask_all("PING", "DBSIZE", "PING") == ["PONG"]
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
    assert not client.protocol._is_serving and not sent_at_once
