from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred

from tests.listeners.redis.simulated_redis import Connection, SimulatedRedis
from twisted_kv.common.constants import KIB, VALUE_BYTES_DEFAULT
from twisted_kv.listeners.redis.connection import AHEAD_BYTES
from twisted_kv.listeners.redis.execution import waiters
from twisted_kv.listeners.redis.execution.jobs import QueuedCommand, run_one
from twisted_kv.listeners.redis.execution.view import View


def block(server: SimulatedRedis, request: str) -> Connection:
    client = server.connect()
    client.send(request)
    assert client.received() == []
    return client


@pytest.mark.slow
@pytest.mark.parametrize("writer", [0, 1])
@pytest.mark.parametrize(
    ("request_", "write", "reply"),
    [
        ("BRPOP a b c 0", "RPUSH b 1 2", [b"b", b"2"]),
        ("BLMOVE a b LEFT LEFT 9", "RPUSH a 1", b"1"),
        ("BLMPOP 0 2 a b LEFT COUNT 5", "RPUSH b 1 2", [b"b", [b"1", b"2"]]),
        ("BZPOPMIN a 0", "ZADD a 2 x 1 y", [b"a", b"y", b"1"]),
        ("XREAD BLOCK 0 STREAMS a $", "XADD a 1 f v", [[b"a", [[b"1-0", [b"f", b"v"]]]]]),
    ],
)
def test_a_write_at_any_listener_ends_the_wait(
    listeners: list[SimulatedRedis], writer: int, request_: str, write: str, reply: Any
) -> None:
    client = block(listeners[0], request_)
    listeners[writer].connect().ask(write)
    assert client.received(0.2) == [reply]


def test_a_waiting_client_gets_no_member_that_it_could_not_store(listeners: list[SimulatedRedis]) -> None:
    """Celery records each task in a hash, with a few more bytes, and its worker ends if that fails."""
    worker, writer = block(listeners[0], "BRPOP jobs 0"), listeners[0].connect()
    largest = bytes(VALUE_BYTES_DEFAULT - 2 * KIB)
    assert writer.ask(["LPUSH", "jobs", largest + b"!"]).startswith("-ERR the member has 2095105 bytes")
    assert worker.received() == []
    assert writer.ask(["LPUSH", "jobs", largest]) == 1 and worker.received() == [[b"jobs", largest]]
    assert worker.ask(["HSET", "unacked", "a", bytes(3000), "b", largest + bytes(KIB), "c", bytes(3000)]) == 3


@pytest.mark.slow
def test_clients_are_served_in_the_order_of_their_arrival_at_all_listeners(listeners: list[SimulatedRedis]) -> None:
    clients = [block(listeners[number], "BLPOP jobs 0") for number in (1, 0, 0, 1, 1, 0)]
    writer = listeners[0].connect()
    for number, client in enumerate(clients):
        writer.ask(f"RPUSH jobs {number}")
        assert client.received() == [[b"jobs", b"%d" % number]]


@pytest.mark.slow
def test_the_clients_of_a_dead_listener_only_delay_the_others(listeners: list[SimulatedRedis]) -> None:
    _, client = [block(listener, "BLPOP jobs 0") for listener in listeners]
    listeners[0].close()
    listeners[1].connect().ask("RPUSH jobs 1")
    assert client.received(waiters.ANNOUNCEMENT_MS / 1000 + 0.5) == [[b"jobs", b"1"]]


def test_waiters_are_served_with_the_write_but_not_within_a_multi(server: SimulatedRedis) -> None:
    first, second, writer = block(server, "BLMOVE a b LEFT LEFT 0"), block(server, "BLPOP b 0"), server.connect()
    assert writer.ask_all("MULTI", "RPUSH a 0", "DEL a", "BLPOP a 0", "EXEC", "SET a 1", "DEL a")[4] == [
        1,
        1,
        "no array",
    ]
    assert writer.ask_all("RPUSH a 1", "EXISTS a b") == [1, 0]
    assert (first.replies(), second.replies()) == ([b"1"], [[b"b", b"1"]])


def test_a_timeout_and_the_commands_around_it(server: SimulatedRedis, client: Connection) -> None:
    client.send("PING", "BLPOP a 2", "PING")
    assert client.received(1.5) == ["PONG"] and b"blocked_clients:1" in server.connect().ask("INFO clients")
    assert client.received(1) == ["no array", "PONG"]


@pytest.mark.parametrize("end", ["loseConnection", "half"])
def test_nothing_is_popped_for_a_client_that_has_gone(server: SimulatedRedis, end: str) -> None:
    gone, writer = block(server, "BLPOP a 0"), server.connect()
    writer.send("RPUSH a 1")
    gone.protocol.readConnectionLost() if end == "half" else gone.transport.loseConnection()
    assert writer.replies() == [1] and writer.ask("LLEN a") == 1 and not server.shared.waiters.by_key


def test_nothing_is_popped_for_a_client_that_has_gone_without_reading(server: SimulatedRedis) -> None:
    gone, writer = block(server, "BLPOP a 0"), server.connect()
    gone.protocol.pauseProducing()
    gone.protocol.readConnectionLost()
    assert writer.ask("RPUSH a 1") == 1 and writer.ask("LLEN a") == 1


@pytest.mark.parametrize("is_before", [True, False])
def test_the_connection_of_a_waiting_client_is_read(client: Connection, is_before: bool) -> None:
    """Otherwise the server would not notice that the client has gone, and would pop a member for it."""
    large = ["SET", "large", bytes(AHEAD_BYTES)]
    client.send("SET a 1")
    client.send(*([large, "BLPOP jobs 0"] if is_before else ["BLPOP jobs 0", large]))
    assert client.transport.producerState == "paused"
    assert client.received() == ["OK"] * (1 + is_before) and client.transport.producerState == "producing"


@pytest.mark.slow
def test_a_pop_that_waits_for_a_leader_is_taken_back(server: SimulatedRedis, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, gone, writer = server.cluster, block(server, "BLPOP a 0"), server.connect()
    writer.ask("DEL b")
    settle = waiters.Waiters._serve_key

    async def serve_and_lose_the_servers(*arguments: Any) -> None:
        await settle(*arguments)
        if not cluster.dead and gone.transport.connected:
            cluster.kill(*cluster.groups[100], *cluster.groups[101])

    monkeypatch.setattr(waiters.Waiters, "_serve_key", serve_and_lose_the_servers)
    writer.send("RPUSH a 1 2")
    cluster.pass_time(1)
    gone.transport.loseConnection()
    cluster.restart(*cluster.dead)
    assert writer.replies() == [2] and writer.ask("LLEN a") == 2


def test_a_push_is_noticed_while_a_slow_script_holds_an_older_value(listeners: list[SimulatedRedis]) -> None:
    """The read for the waiters shares a view with the script, which has found the list empty."""
    server, key = listeners[0], "redis:jobs"

    async def script(view: View) -> None:
        await run_one(view, View.get, key)
        await server.cluster.sleep(2)

    client = block(server, "BLPOP jobs 0")
    ensureDeferred(server.store_of("").execute([QueuedCommand(script, (), [key])]))
    server.shared.waiters._wake([key])
    server.cluster.pass_time(0.5)
    listeners[1].connect().ask("RPUSH jobs 1")
    assert client.received(3) == [[b"jobs", b"1"]]


@pytest.mark.slow
def test_a_wait_outlasts_a_restart_and_a_move(listeners: list[SimulatedRedis]) -> None:
    cluster, client = listeners[0].cluster, block(listeners[0], "BLPOP a b c d 0")
    cluster.kill(*cluster.groups[100], *cluster.groups[101])
    cluster.pass_time(12)
    cluster.restart(*cluster.dead)
    cluster.run(cluster.controller_clerk().leave([100]))
    cluster.settle()
    listeners[1].connect().ask("RPUSH d 1")
    assert client.received(3) == [[b"d", b"1"]]


@pytest.mark.slow
def test_a_waiter_without_rights_harms_no_write(server: SimulatedRedis) -> None:
    waiter, writer = [server.log_in("bob", ("{redis:1}",), ("{redis:1}own",)) for _ in range(2)]
    waiter.send("BLMOVE own other LEFT LEFT 0")
    assert waiter.received() == [] and writer.ask("RPUSH own 1") == 1
    assert waiter.received()[0].startswith("-NOPERM") and writer.ask("LLEN own") == 1


def test_a_waiter_does_not_get_the_refusal_of_another(server: SimulatedRedis) -> None:
    allowed, refused, writer = [server.log_in("bob", ("{redis:1}",), ("{redis:1}own",)) for _ in range(3)]
    for client, request in ((allowed, "BLPOP own 0"), (refused, "BLMOVE own other LEFT LEFT 0")):
        client.send(request)
        assert client.received() == []
    assert writer.ask("RPUSH own 1 2") == 2
    assert allowed.received() == [[b"own", b"1"]] and refused.received()[0].startswith("-NOPERM")


@pytest.mark.slow
def test_the_keys_are_limited(server: SimulatedRedis, client: Connection) -> None:
    server.shared.waiters.by_key.update(dict.fromkeys(map(str, range(waiters.KEYS_MAX)), {}))  # noqa: RUF024
    error = "-ERR the clients of a server can wait for at most 2000 keys"
    client.send(["BLPOP", *[f"key{number}" for number in range(waiters.RESERVED_KEYS_PER_USER)], 0])
    assert client.received() == [] and server.connect(1).ask("BLPOP a 0") == error
    other = server.log_in("bob", ("",), ("",))
    other.send("BLPOP b 0")
    assert other.received() == [], "another user can draw on the reserve"
    server.shared.waiters.by_key.update({f"more{number}": {} for number in range(waiters.RESERVED_KEYS)})
    assert server.log_in("eve", ("",), ("",)).ask("BLPOP c 0") == error
