import pytest

from tests.listeners.redis.simulated_redis import FEW_KEYS_MAX, Connection, SimulatedRedis

ABORTED = "-EXECABORT Transaction discarded because of previous errors."


def test_an_error_of_a_command_does_not_stop_the_others(client: Connection) -> None:
    replies = client.ask_all("MULTI", "SET a x", "INCR a", "PING", "UNWATCH", "MULTI", "GET a", "EXEC")
    assert replies[:-1] == ["OK", *["QUEUED"] * 4, "-ERR MULTI calls can not be nested", "QUEUED"]
    assert replies[-1] == ["OK", "-ERR value is not an integer or out of range", "PONG", "OK", b"x"]


@pytest.mark.redis_settings(multi_bytes_max=2000)
@pytest.mark.parametrize(
    "refused", ["UNKNOWN a b", "GET", "SUBSCRIBE a", "WATCH", ["SET", "a", bytes(2000)]], ids=range(5)
)
def test_a_refused_command_discards_all(client: Connection, refused: str) -> None:
    assert client.ask_all("MULTI", "SET a 1", refused, "SET b 1", "EXEC", "DBSIZE")[-2:] == [ABORTED, 0]


def test_discard(client: Connection) -> None:
    assert client.ask_all("MULTI", "SET a 1", "DISCARD", "EXEC", "GET a")[-2:] == ["-ERR EXEC without MULTI", None]


@pytest.mark.parametrize(
    ("change", "is_noticed"),
    [
        ("SET a 1", True),
        ("DEL a", True),
        ("EXPIRE a 99", True),
        ("SET b 1", True),
        ("SET c 1", False),
        ("DEL b", False),
    ],
)
def test_watch(server: SimulatedRedis, client: Connection, change: str, is_noticed: bool) -> None:
    client.ask_all("SET a 1", "WATCH a b")
    server.connect(1).ask(change)
    expected = ["no array", 0] if is_noticed else [["OK"], 1]
    assert client.ask_all("WATCH a", "MULTI", "SET done 1", "EXEC", "EXISTS done")[-2:] == expected
    assert client.ask_all("MULTI", "EXEC")[-1] == [], "EXEC ends the watch"


@pytest.mark.parametrize("is_pipelined", [False, True])
@pytest.mark.parametrize("changes", [("SET a 1", "DEL a"), ("RPUSH a 1", "LPOP a"), ("INCR a", "RENAME a b")])
def test_a_watched_key_is_created_and_deleted(server, client, changes, is_pipelined):
    other = server.connect(1)
    client.ask("WATCH a")
    other.ask_all(*changes) if is_pipelined else [*map(other.ask, changes)]
    assert client.ask_all("MULTI", "SET done 1", "EXEC")[-1] == "no array"


@pytest.mark.slow
def test_deletions_of_other_keys_do_not_end_a_watch(server, client):
    other = server.connect(1)
    client.ask("WATCH a")
    for first in range(0, 4000, 200):
        keys = range(first, first + 200)
        other.ask(["MSET", *[word for key in keys for word in (key, 1)]])
        other.ask(["DEL", *keys])
    assert client.ask_all("MULTI", "SET done 1", "EXEC")[-1] == ["OK"]


def test_a_change_in_the_same_transaction_of_the_store_is_noticed(server: SimulatedRedis, client: Connection) -> None:
    other, busy = server.connect(1), server.connect(1)
    client.ask_all("WATCH a", "MULTI", "SET done 1")
    busy.send("SET c 1")
    other.send("SET a 1")
    assert client.ask("EXEC") == "no array"


def test_a_watched_key_expires(server: SimulatedRedis, client: Connection) -> None:
    client.ask_all("SET a 1 PX 5", "WATCH a")
    server.now += 6
    assert client.ask_all("MULTI", "EXEC")[-1] == "no array"


@pytest.mark.slow
def test_a_transaction_has_thousands_of_keys_in_several_shards(server: SimulatedRedis) -> None:
    """So RQ moves the jobs that are due together."""
    client, keys = server.connect(), range(2000)
    assert client.ask_all(["WATCH", *keys], "MULTI", *[f"INCR {key}" for key in keys], "EXEC")[-1] == [1] * len(keys)
    assert client.ask(["DEL", *keys]) == len(keys)


def test_a_transaction_sees_its_own_keys_and_can_change_the_database(client: Connection) -> None:
    client.ask("MSET a 1 b 1")
    commands = ["DEL a", "SET c 1", "KEYS *", "DBSIZE", "FLUSHDB", "RANDOMKEY", "SELECT 2", "SET d 1", "SELECT 99"]
    replies = [1, "OK", [b"b", b"c"], 2, "OK", None, "OK", "OK", "-ERR DB index is out of range"]
    assert client.ask_all("MULTI", *commands, "EXEC")[-1] == replies
    assert client.ask_all("KEYS *", "SELECT 1", "KEYS *") == [[b"d"], "OK", []]


@pytest.mark.redis_settings(keys_max=FEW_KEYS_MAX)
@pytest.mark.slow
def test_large_transactions(client: Connection) -> None:
    """The first one is how Django stores many keys."""
    keys = range(2 * FEW_KEYS_MAX)
    mset = ["MSET", *[word for key in keys for word in (key, 1)]]
    assert client.ask_all("MULTI", mset, *[f"EXPIRE {key} 9" for key in keys], "EXEC")[-1] == ["OK", *[1] * len(keys)]
    increments = [f"INCR {key}" for key in keys]
    assert client.ask_all("MULTI", *increments[:FEW_KEYS_MAX], "EXEC")[-1] == [2] * FEW_KEYS_MAX
    refusal = "-ERR a command, a MULTI or a script can read at most 1100 keys"
    assert client.ask_all("MULTI", *increments, "EXEC")[-1] == refusal
    assert client.ask(["WATCH", *keys]) == "-ERR a connection can watch 1100 keys"


@pytest.mark.redis_settings(keys_max=FEW_KEYS_MAX)
@pytest.mark.slow
def test_a_transaction_that_only_deletes_is_divided(client: Connection) -> None:
    """So django-redis deletes the keys of a pattern."""
    keys = range(2 * FEW_KEYS_MAX)
    assert client.ask(["MSET", *[word for key in keys[1:] for word in (key, 1)]]) == "OK"
    assert client.ask_all("MULTI", *[f"DEL {key}" for key in keys], "EXEC")[-1] == [0, *[1] * len(keys[1:])]
    assert client.ask("DBSIZE") == 0


def test_a_trim_that_removes_nothing_ends_a_watch(client: Connection) -> None:
    client.check(("RPUSH k 1", 1), ("WATCH k", "OK"), ("LTRIM k 0 -1", "OK"), ("MULTI", "OK"), ("EXEC", "no array"))


def test_a_subcommand_with_too_few_arguments_aborts_a_transaction(client: Connection) -> None:
    _, refused, ended = client.ask_all("MULTI", "XGROUP DESTROY s", "EXEC")
    assert "'xgroup|destroy'" in refused and ended.startswith("-EXECABORT")
