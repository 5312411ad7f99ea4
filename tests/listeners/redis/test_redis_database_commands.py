import pytest

from tests.listeners.redis.simulated_redis import Connection, SimulatedRedis
from twisted_kv.listeners.redis import cursors
from twisted_kv.state_machine.redis_values.stored_keys import FIRST_LINE_LENGTH_MAX, Item

KEYS = [b"key:%04d" % number for number in range(1000)]


def fill(client: Connection) -> None:
    assert client.ask(["MSET", *[word for key in KEYS for word in (key, 1)]]) == "OK"


@pytest.mark.slow
@pytest.mark.parametrize("database", [0, 1])
def test_a_scan_returns_each_key_once_while_others_are_deleted(server: SimulatedRedis, database: int) -> None:
    client, cursor, found = server.connect(database), b"0", []
    fill(client)
    assert client.ask("KEYS *") == KEYS
    while cursor != b"0" or not found:
        cursor, keys = client.ask([b"SCAN", cursor, b"MATCH", b"k*5"])
        found += keys
        client.ask(["DEL", "none", *keys])
    assert found == KEYS[5::10]
    assert client.ask("DBSIZE") == 900


@pytest.mark.slow
def test_a_paused_scan_survives_finished_scans_and_other_users(server: SimulatedRedis, client: Connection) -> None:
    server.factory.listener.cursors = cursors.Cursors(4)
    fill(client)
    paused, cursor = client.ask("SCAN 0")[0], b"0"
    while (cursor := client.ask(["SCAN", cursor])[0]) != b"0":
        pass
    server.log_in("bob", ("",), ()).ask_all(*["SCAN 0"] * 10)
    for _ in ("first attempt", "retry"):
        assert client.ask(["SCAN", paused])[1] == KEYS[100:200]


def test_cursors_are_limited(server: SimulatedRedis, client: Connection) -> None:
    server.factory.listener.cursors = cursors.Cursors(1)
    fill(client)
    (old, _), (new, _) = client.ask_all("SCAN 0", "SCAN 0")
    assert client.ask(["SCAN", old]).startswith("-ERR invalid cursor")
    assert client.ask_all("SELECT 2", ["SCAN", new], "SELECT 1")[1].startswith("-ERR invalid cursor")
    assert client.ask(["SCAN", new])[1] == KEYS[100:200]
    client.check(("SCAN 0 TYPE hash COUNT 2000", [b"0", []]), ("SCAN 0 COUNT 0", "-ERR syntax error"))


@pytest.mark.slow
def test_a_flush_deletes_only_keys_of_redis(server: SimulatedRedis) -> None:
    cluster, first, second = server.cluster, server.connect(), server.connect(1)
    clerk = cluster.clerk()
    cluster.run(clerk.put("native", "1"))
    fill(first)
    fill(second)
    assert first.ask_all("FLUSHDB", "DBSIZE", "RANDOMKEY") == ["OK", 0, None]
    assert second.ask("DBSIZE") == len(KEYS) and second.ask("RANDOMKEY") in KEYS
    assert first.ask("FLUSHALL ASYNC") == "OK"
    assert cluster.run(clerk.count()) == 1


def test_a_flush_deletes_keys_that_have_just_expired(server: SimulatedRedis) -> None:
    client = server.connect(1)
    client.ask("SET key value EX 100")
    server.now += 101_000
    assert client.ask_all("FLUSHDB", "DBSIZE") == ["OK", 0]


@pytest.mark.pure
def test_keys_are_listed_without_their_values(server: SimulatedRedis, monkeypatch: pytest.MonkeyPatch) -> None:
    client, lengths = server.connect(1), []
    client.ask(["SET", "large", "x" * 10_000, "EX", 100])
    monkeypatch.setattr(
        "twisted_kv.listeners.redis.execution.key_reader.from_stored",
        lambda _, value, is_cut: lengths.append(len(value)) or Item(b""),
    )
    assert client.ask("SCAN 00") == [b"0", [b"large"]] and lengths == [FIRST_LINE_LENGTH_MAX]
    assert client.ask("INFO keyspace").startswith(b"# Keyspace\r\ndb1:keys=1,expires=1,")
