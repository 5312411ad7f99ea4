"""The replies are those of Redis 7.0; compare_with_redis.py tries many more."""

from tests.listeners.redis.simulated_redis import NOW, Connection, SimulatedRedis


def test_a_key_expires_at_its_millisecond(server: SimulatedRedis, client: Connection) -> None:
    """Although the store still has it."""
    client.ask("SET k 1 PX 1600")
    client.check(("TTL k", 2), ("PEXPIRETIME k", NOW + 1600), ("EXPIRETIME k", NOW // 1000 + 2))
    server.now += 1600
    client.check(("GET k", b"1"), ("PTTL k", 0))
    server.now += 1
    client.check(("GET k", None), ("PTTL k", -2), ("KEYS *", []), ("DEL k", 0), ("DBSIZE", 0), ("INCR k", 1))
    assert client.ask("TTL k") == -1


def test_expire(client: Connection) -> None:
    client.check(
        ("EXPIRE k 5", 0),
        ("SET k 1", "OK"),
        ("EXPIRE k 5 XX", 0),
        ("EXPIRE k 5 GT", 0),
        ("PERSIST k", 0),
        ("EXPIRE k 5 LT", 1),
        ("EXPIRE k 6 NX", 0),
        ("EXPIRE k 6 LT", 0),
        ("PEXPIRE k 6000 XX GT", 1),
        ("TTL k", 6),
        ("PERSIST k", 1),
        ("EXPIRE k 1 NX GT", "-ERR NX and XX, GT or LT options at the same time are not compatible"),
        ("EXPIRE k 1 AB", "-ERR Unsupported option AB"),
        ("EXPIREAT k 0", 1),
        ("TYPE k", "none"),
    )


def test_rename_and_copy_keep_the_time_to_live(client: Connection) -> None:
    client.check(
        ("RENAME a b", "-ERR no such key"),
        ("SET a 1 EX 5", "OK"),
        ("RENAME a a", "OK"),
        ("RENAME a b", "OK"),
        ("COPY b c DB 1", 1),
        ("COPY b c", 0),
        ("COPY b c REPLACE", 1),
        ("COPY b c DB 2", 1),
        ("MOVE c 2", 0),
        ("RENAMENX b c", 0),
        ("RENAMENX c d", 1),
        ("TTL d", 5),
        ("EXISTS a b b c d", 3),
        ("DEL a b b d", 2),
    )
