"""Commands whose arguments are many, long or repeated."""

import gc
import time
from typing import Any

import pytest

from tests.listeners.redis.simulated_redis import Connection, SimulatedRedis
from twisted_kv.listeners.redis.arguments import double
from twisted_kv.listeners.redis.commands import containers, streams
from twisted_kv.listeners.redis.replies import RedisError
from twisted_kv.state_machine.redis_values.tree import Tree


def cost_of(client: Connection, *requests: list[Any]) -> float:
    """Return seconds of the processor. Tests only compare two costs, which does not depend on the machine."""
    gc.disable()  # a full collection would count for only one of the two
    try:
        began = time.process_time()
        assert not [reply for reply in client.ask_all(*requests) if isinstance(reply, str)]
        return time.process_time() - began
    finally:
        gc.enable()


def costs_less(client: Connection, request: list[Any], factor: int, *others: list[Any]) -> bool:
    """Return whether a request costs less than so many times some others. A shared machine can spoil a measurement."""
    return any(cost_of(client, request) < factor * cost_of(client, *others) for _ in range(3))


@pytest.mark.redis_settings(handled_bytes_max=10_000)
def test_bitfield_reads_and_writes_its_value_once(client: Connection) -> None:
    client.ask("SETBIT k 8000 1")
    assert client.ask(["BITFIELD", "k", *["INCRBY", "u8", 4, 1] * 20]) == [*range(1, 21)]
    assert client.ask(["BITFIELD_RO", "k", *["GET", "u8", 4] * 20]) == [20] * 20


def test_bitop_copies_a_long_value_only_once(client: Connection) -> None:
    client.ask(["SET", "long", b"\xff" * 1_000_000])
    last, first = ["BITOP", "OR", "k", *["none"] * 9000, "long"], ["BITOP", "OR", "k", "long", *["none"] * 9000]
    assert costs_less(client, first, 4, last)


@pytest.mark.redis_settings(handled_bytes_max=1_000_000)
def test_a_hyperloglog_that_is_named_again_is_read_once(client: Connection) -> None:
    client.ask_all(*[["PFADD", number, number] for number in range(20)])
    assert client.ask(["PFCOUNT", *[*range(20)] * 5]) == 20


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "option", "end"),
    [
        ("GEOADD k", "CH", "1 1 a"),
        ("GEOSEARCH k FROMLONLAT 1 1 BYRADIUS 1 km", "ASC", ""),
        ("ZUNION 1 k", "WITHSCORES", ""),
        ("SORT k", "GET #", ""),
    ],
)
def test_options_are_parsed_in_linear_time(client: Connection, start: str, option: str, end: str) -> None:
    few, many = [[*start.split(), *option.split() * count, *end.split()] for count in (500, 30_000)]
    assert costs_less(client, many, 4, *[few] * 60)


def test_sort_copies_no_long_pattern_for_each_member(client: Connection) -> None:
    client.ask_all(["RPUSH", "one", 1], ["RPUSH", "many", *range(1000)])
    pattern = "x" * 4_000_000 + "*"
    assert costs_less(client, ["SORT", "many", "BY", pattern], 10, ["SORT", "one", "BY", pattern])


@pytest.mark.redis_settings(handled_bytes_max=10_000)
def test_sort_counts_the_bytes_that_it_stores(client: Connection) -> None:
    client.ask(["RPUSH", "k", "x" * 1000])
    assert "more than 10000 bytes" in str(client.ask(["SORT", "k", "ALPHA", *["GET", "#"] * 11, "STORE", "new"]))
    assert client.ask("EXISTS new") == 0


@pytest.mark.parametrize(
    ("module", "limit", "value"), [(containers, "MEMBERS_MAX", 2), (streams, "REPLY_BYTES_MAX", 15)]
)
def test_the_limits_of_xread_apply_to_all_its_streams_together(
    client: Connection, monkeypatch: pytest.MonkeyPatch, module: Any, limit: str, value: int
) -> None:
    client.ask("XADD k 1 a 1")
    monkeypatch.setattr(module, limit, value)
    assert client.ask("XREAD STREAMS k k 0 0") == [[b"k", [[b"1-0", [b"a", b"1"]]]]] * 2
    assert str(client.ask("XREAD STREAMS k k k 0 0 0")).startswith("-ERR")


@pytest.mark.parametrize(
    ("request_", "size"),
    [
        ("SINTER" + " k" * 20, 50),
        ("SDIFF k" + " other" * 20, 50),
        ("SDIFF k " + " ".join(map(str, range(20))), 30),
        ("ZDIFF 21 k " + " ".join(map(str, range(20))), 30),
    ],
)
def test_sets_are_combined_with_no_more_lookups_than_they_have_members(
    client: Connection, monkeypatch: pytest.MonkeyPatch, request_: str, size: int
) -> None:
    client.ask_all(["SADD", "k", *range(50)], ["SADD", "other", *range(50, 100)], *[["SADD", n, n] for n in range(20)])
    lookups, get = [], Tree.get
    monkeypatch.setattr(Tree, "get", lambda tree, key: lookups.append(key) or get(tree, key))
    assert len(client.ask(request_)) == size and len(lookups) <= 120


@pytest.mark.slow
def test_zinter_counts_the_members_of_a_repeated_key(client: Connection) -> None:
    count = containers.MEMBERS_MAX // 100
    client.ask(["ZADD", "k", *[word for number in range(count) for word in (1, number)]])
    assert client.ask(["ZINTER", 101, *["k"] * 101, "WITHSCORES"])[1::2] == [b"101"] * count
    assert str(client.ask(["ZINTER", 102, *["k"] * 102])).startswith("-ERR a command can handle 100000 members")


def test_a_long_word_that_is_no_number_is_refused_in_linear_time() -> None:
    """With backtracking, this would take hours."""
    with pytest.raises(RedisError, match="not a valid float"):
        double(b"1" * 1_000_000 + b"x")


def test_patterns_of_subscriptions_are_compiled_in_a_thread(server: SimulatedRedis, client: Connection) -> None:
    assert client.ask("PSUBSCRIBE news.*") == [b"psubscribe", b"news.*", 1]
    assert server.thread_count == 1


def test_a_reply_with_few_but_long_entries_is_encoded_in_a_thread(server: SimulatedRedis, client: Connection) -> None:
    client.ask_all(*[["XADD", "k", "*", *range(500)]] * 10)
    before = server.thread_count
    assert len(client.ask("XRANGE k - + COUNT 1")) == 1 and server.thread_count == before
    assert len(client.ask("XRANGE k - +")) == 10 and server.thread_count > before
