"""A listener guesses the keys that only it changes. No reply depends on a wrong guess."""

from typing import Any

import pytest

from tests.listeners.redis.simulated_redis import Connection, SimulatedRedis
from twisted_kv.listeners.redis.execution import caches


def make_guessed(client: Connection, *requests: str) -> None:
    """Repeat requests until their keys are guessed."""
    for _ in range(caches.STREAK_MIN + 1):
        for request in requests:
            client.ask(request)


def record_verbs(server: SimulatedRedis) -> list[str]:
    """Return a list that gets the verb of each later call to a server."""
    network, verbs = server.store_of("")._clerk.router.network, []
    call = network.call
    network.call = lambda endpoint, verb, *rest: verbs.append(verb) or call(endpoint, verb, *rest)
    return verbs


def test_the_commands_of_a_task_need_no_read(server: SimulatedRedis, client: Connection) -> None:
    requests = ("LPUSH jobs 1", "BRPOP jobs other 0", "HSET taken 1 x", "HDEL taken 1")
    make_guessed(client, *requests)
    verbs = record_verbs(server)
    assert [*map(client.ask, requests)] == [1, [b"jobs", b"1"], 1, 1]
    assert verbs.count("kv_write") == 4 and "kv_read" not in verbs


def test_transactions_share_one_read_also_after_a_guess(server: SimulatedRedis, client: Connection) -> None:
    make_guessed(client, "INCR n")
    clients, verbs = [server.connect(1) for _ in range(5)], record_verbs(server)
    client.send("INCR n")
    for number, each in enumerate(clients):
        each.send("MULTI", f"HSET job{number} state new", "INCR n", "EXEC")
    assert [each.replies()[-1][0] for each in clients] == [1] * 5 and verbs.count("kv_read") == 1


def test_new_keys_are_guessed_until_another_listener_changes_a_key(listeners: list[SimulatedRedis]) -> None:
    client, other = [listener.connect(1) for listener in listeners]
    for _ in range(caches.ALONE_STREAK_MIN + 1):
        client.ask("INCR n")
    client.ask_all(*[f"HSET job{number} state new" for number in range(30)])
    verbs = record_verbs(listeners[0])
    assert client.ask("HSET job1 state taken") == 0 and "kv_read" not in verbs
    other.ask("DEL job2 job3")
    assert client.ask("HSET job2 state taken") == 1
    verbs.clear()
    assert client.ask("HSET job3 state taken") == 1 and verbs.count("kv_write") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "request_", "reply"),
    [
        ("RPUSH jobs 2", "RPUSH jobs 3", 5),
        ("LPOP jobs 3", "LPOP jobs", None),
        ("RPUSH jobs 2", "LLEN jobs", 4),
        ("SET jobs 1", "INCR jobs", 2),
        ("RPUSH none 2", "LPOP none", b"2"),
        ("RPUSH none 2", "BLPOP none 0.0001", [b"none", b"2"]),
    ],
)
def test_a_wrong_guess_is_noticed(listeners: list[SimulatedRedis], change: str, request_: str, reply: Any) -> None:
    client, other = [listener.connect(1) for listener in listeners]
    make_guessed(client, "RPUSH jobs 1", "COPY none jobs", "RENAMENX jobs none", "RENAMENX none jobs")
    assert all(listeners[0].store_of("")._reader.guesses.get(f"{{redis:1}}{key}") for key in ("jobs", "none"))
    other.ask(change)
    assert client.ask(request_) == reply


def test_a_waiter_gets_nothing_from_a_transaction_that_has_failed(listeners: list[SimulatedRedis]) -> None:
    client, waiter, other = [listeners[number].connect(1) for number in (0, 0, 1)]
    waiter.send("BLPOP jobs 0")
    assert waiter.received() == []
    make_guessed(client, "RPUSH new 1")
    other.ask("LSET new 0 changed")
    assert client.ask("LMOVE new jobs LEFT LEFT") == b"changed"
    assert waiter.received() == [[b"jobs", b"changed"]]


def test_a_wrong_guess_causes_no_refusal(server: SimulatedRedis, client: Connection) -> None:
    make_guessed(client, f"APPEND text {'a' * 1000}")
    client.ask("SET text a")
    size = 2**21 - 100
    assert client.ask(["APPEND", "text", bytes(size)]) == size + 1


def test_watch_notices_a_change_that_keeps_the_guessed_value(listeners: list[SimulatedRedis]) -> None:
    client, other = [listener.connect(1) for listener in listeners]
    for change, reply in (("GET n", [4]), ("INCRBY n 0", "no array")):
        client.ask("DEL n")
        make_guessed(client, "INCR n")
        client.ask("WATCH n")
        other.ask(change)
        assert client.ask_all("MULTI", "INCR n", "EXEC")[-1] == reply


def test_a_guessed_key_expires(server: SimulatedRedis, client: Connection) -> None:
    client.ask("SET n 0 EX 100")
    make_guessed(client, "INCR n")
    server.now += 100_001
    assert client.ask("INCR n") == 1


def test_keys_that_another_listener_changes_are_read(listeners: list[SimulatedRedis]) -> None:
    clients = [listener.connect(1) for listener in listeners]
    clients[0].ask("INCR n")
    clients[1].ask("INCR n")
    verbs = record_verbs(listeners[0])
    assert [client.ask("INCR n") for client in clients * 5] == [*range(3, 13)]
    assert verbs.count("kv_write") == 5


def test_the_cache_drops_what_was_used_least_recently() -> None:
    cache = caches.SizedCache[int](10)
    cache.add("a", 1, 9)
    cache.add("a", 2, 4)
    cache.add("b", 3, 4)
    cache.get("a")
    cache.add("c", 4, 4)
    assert [*map(cache.get, "abc")] == [2, None, 4]
