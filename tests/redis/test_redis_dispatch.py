from __future__ import annotations

import pytest
from simulated_redis import Connection, SimulatedRedis


@pytest.mark.parametrize("database", [0, 1])
def test_a_pipeline_is_executed_in_order(server: SimulatedRedis, database: int) -> None:
    requests, expected = [], []
    for number in range(300):
        requests += [f"INCR {number % 7}", "GET", f"GET {number % 7}", f"ECHO {number}"]
        count = number // 7 + 1
        expected += [count, "-ERR wrong number of arguments for 'get' command", b"%d" % count, b"%d" % number]
    assert server.connect(database).ask_all(*requests, "DBSIZE") == [*expected, 7]


@pytest.mark.parametrize("name", ["POST / HTTP/1.1", "Host: localhost"])
def test_a_request_of_a_browser_ends_the_connection(server: SimulatedRedis, client: Connection, name: str) -> None:
    client.protocol.dataReceived(f"{name}\r\n\r\nSET a 1\r\n".encode())
    assert client.replies() == [] and not client.transport.connected
    assert server.connect(1).ask("GET a") is None


def test_command_names_the_keys(client: Connection) -> None:
    rows = client.ask("COMMAND INFO mset rename ping none")
    assert [row and [row[1], *row[3:6]] for row in rows] == [[-3, 1, -1, 2], [3, 1, 2, 1], [-1, 0, 0, 0], None]
    assert len(client.ask("COMMAND")) == client.ask("COMMAND COUNT")
