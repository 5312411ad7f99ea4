"""The replies are those of Redis 7.0; compare_with_redis.py tries many more."""

from tests.listeners.redis.simulated_redis import NOW, Connection

NOT_INTEGER = "-ERR value is not an integer or out of range"


def test_set(client: Connection) -> None:
    client.check(
        ("SET k 1 XX", None),
        ("SET k 1 nx px 5000", "OK"),
        ("SET k 2 NX", None),
        ("SET k 2 NX GET", b"1"),
        ("SET k 3 XX GET KEEPTTL", b"1"),
        ("PTTL k", 5000),
        ("GETSET k 4", b"3"),
        ("PTTL k", -1),
        ("SETEX k 7 5", "OK"),
        ("PTTL k", 7000),
        ("SETNX k 6", 0),
        ("GET k", b"5"),
        ("SET k 1 PXAT 1", "OK"),
        ("GET k", None),
        ("SET k 1 NX XX", "-ERR syntax error"),
        ("SET k 1 EX 1 KEEPTTL", "-ERR syntax error"),
        ("SET k 1 EX", "-ERR syntax error"),
        ("SET k 1 EX x", NOT_INTEGER),
        ("PSETEX k 0 1", "-ERR invalid expire time in 'psetex' command"),
        (f"SET k 1 EX {2**62}", "-ERR invalid expire time in 'set' command"),
    )


def test_gets_that_change(client: Connection) -> None:
    client.check(
        (["SET", "", ""], "OK"),
        (["GET", ""], b""),
        ("GETEX k EX 1", None),
        ("SET k 1", "OK"),
        (f"GETEX k PXAT {NOW + 9}", b"1"),
        ("GETEX k", b"1"),
        ("PTTL k", 9),
        ("GETEX k PERSIST", b"1"),
        ("PTTL k", -1),
        ("GETDEL k", b"1"),
        ("GETDEL k", None),
    )


def test_several_keys(client: Connection) -> None:
    client.check(
        ("MSET a 1 b 2 a 3", "OK"),
        ("MSETNX c 1 b 1", 0),
        ("MSETNX d 1 e 1", 1),
        ("MGET a b c d", [b"3", b"2", None, b"1"]),
        ("MSET a 1 b", "-ERR wrong number of arguments for 'mset' command"),
    )


def test_numbers_keep_the_time_to_live(client: Connection) -> None:
    client.check(
        ("INCR n", 1),
        ("EXPIRE n 9", 1),
        ("DECRBY n 5", -4),
        (f"INCRBY n {-(2**63)}", "-ERR increment or decrement would overflow"),
        (f"DECRBY n {-(2**63)}", "-ERR decrement would overflow"),
        ("INCRBYFLOAT n 0.5", b"-3.5"),
        ("DECR n", NOT_INTEGER),
        ("TTL n", 9),
    )


def test_parts_of_values(client: Connection) -> None:
    client.check(
        (["SETRANGE", "k", 5, ""], 0),
        ("EXISTS k", 0),
        ("SETRANGE k 2 ab", 4),
        ("APPEND k cd", 6),
        ("SETRANGE k 3 B", 6),
        ("GETRANGE k 1 -2", b"\0aBc"),
        ("GETRANGE k -9 -10", b""),
        ("SETBIT k 26 1", 0),
        ("GETBIT k 26", 1),
        ("GETBIT k 999", 0),
        ("SET bits foobar", "OK"),
        ("BITCOUNT bits", 26),
        ("BITCOUNT bits 1 -5", 6),
        ("BITCOUNT bits 5 30 bit", 17),
        ("BITCOUNT bits 7 9", 0),
        ("BITCOUNT bits 1", "-ERR syntax error"),
        ("BITCOUNT absent", 0),
        ("GET k", b"\0\0abcd"),
        ("STRLEN k", 6),
        ("SETRANGE k 500000000 a", "-ERR string exceeds maximum allowed size (proto-max-bulk-len)"),
    )
