import pytest

from tests.listeners.redis.simulated_redis import FEW_KEYS_MAX, SimulatedRedis


@pytest.mark.slow
@pytest.mark.pure
@pytest.mark.redis_settings(keys_max=FEW_KEYS_MAX)
@pytest.mark.parametrize(("database", "count"), [(0, 20), (1, 1800)])
def test_commands_on_many_keys_are_divided(server: SimulatedRedis, database: int, count: int) -> None:
    client, keys = server.connect(database), range(count)
    mset = ["MSET", *[word for key in keys for word in (key, -key)]]
    assert client.ask(mset[:-1]) == "-ERR wrong number of arguments for 'mset' command"
    assert client.ask_all([*mset, 0, 0], ["MGET", "none", *keys, 3], ["EXISTS", 3, *keys], ["DEL", 3, *keys]) == [
        "OK",
        [None, *[b"%d" % -key for key in keys], b"-3"],
        count + 1,
        count,
    ]
    assert client.ask("DBSIZE") == 0


@pytest.mark.redis_settings(keys_max=FEW_KEYS_MAX)
def test_atomic_commands_are_not_divided(server: SimulatedRedis) -> None:
    client = server.connect()
    assert client.ask_all(["MSETNX", *range(40)], ["MSETNX", *range(38, 80)], "DBSIZE") == [1, 0, 20]
    assert client.ask(["MSETNX", *range(2 * FEW_KEYS_MAX + 2)]).startswith(
        "-ERR a command, a MULTI or a script can read"
    )


def test_the_error_of_a_part_is_that_of_the_command(server: SimulatedRedis) -> None:
    assert server.connect().ask(["MGET", *range(20), "k" * 5000]).startswith("-ERR the key has 5006 bytes")


@pytest.mark.parametrize("database", [0, 1])
def test_a_refused_set_of_a_pipeline_leaves_the_others(server: SimulatedRedis, database: int) -> None:
    client = server.connect(database)
    assert client.ask_all(["SET", "a", 1], ["SET", "b", 2], ["SET", "a", 3]) == ["OK"] * 3
    first, refused, last = client.ask_all(["SET", "b", 4], ["SET", "k" * 5000, 5], ["SET", "c", 6])
    assert (first, refused[:16], last) == ("OK", "-ERR the key has", "OK")
    assert client.ask(["MGET", "a", "b", "c"]) == [b"3", b"4", b"6"]


def test_commands_that_arrive_in_the_next_turn_share_the_transaction(server: SimulatedRedis) -> None:
    """These are of clients that have just got their replies."""
    cluster, early, late = server.cluster, server.connect(1), server.connect(1)
    early.ask("SET a 0")
    early.send("SET a 1")
    cluster.clock.callLater(0, late.send, "SET b 1")
    assert early.replies() == late.replies() == ["OK"]
    clerk = cluster.clerk()
    assert len({cluster.run(clerk.entry("{redis:1}" + key)).revision for key in "ab"}) == 1


def test_close_ends_the_commands_that_wait_for_their_turn(server: SimulatedRedis) -> None:
    client = server.connect(1)
    client.ask("SET a 0")
    client.send("SET a 1")
    server.stores[""].close()
    assert client.transport.value() == b"-ERR this Clerk is closed\r\n"
