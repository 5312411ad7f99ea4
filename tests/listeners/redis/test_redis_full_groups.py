"""Clients of Redis in a group that is full."""

import pytest

from tests.listeners.redis.simulated_redis import SMALL_TREES
from tests.support.limited_cluster import CAPACITY, limited_cluster

pytestmark = pytest.mark.redis_settings(tree=SMALL_TREES)


@pytest.fixture
def cluster():
    with limited_cluster(groups=1) as made:
        made.limit()
        yield made


@pytest.fixture(params=[0, 1])
def client(request, cluster, server):
    client, members = server.connect(request.param), " ".join(map(str, range(40)))
    replies = client.ask_all(
        "SET text value", *[f"{each} {members}" for each in ("RPUSH list", "HSET hash", "ZADD scores")]
    )
    assert replies == ["OK", 40, 20, 20]
    cluster.fill()
    cluster.limit(capacity=CAPACITY * 9 // 10)
    return client


def is_refused(reply):
    return str(reply).startswith("-OOM command not allowed") and "group 100 is full" in reply


def test_commands_that_add_data_get_oom(client):
    adding = ["SET new v", "APPEND text v", "INCR n", "RPUSH list v", "HSET hash f v", "HSET hash 0 " + "v" * 999]
    assert all(is_refused(client.ask(each)) for each in [*adding, "SADD set v", "XADD stream * f v"])
    client.check(("DBSIZE", 4), ("GET text", b"value"), ("LLEN list", 40), ("HGET hash 0", b"1"))


def test_commands_that_remove_or_move_data_go_on(client):
    client.check(
        ("LPOP list", b"0"),
        ("LMOVE list taken LEFT RIGHT", b"1"),
        ("LREM taken 1 1", 1),
        ("LTRIM list 0 9", "OK"),
        ("HDEL hash 2 4", 2),
        ("ZPOPMIN scores", [b"1", b"0"]),
        ("EXPIRE text 100", 1),
        ("EXPIRE hash 100", 1),
        ("RENAME text longer-name", "OK"),
        ("DEL list scores", 2),
        ("FLUSHDB", "OK"),
    )


@pytest.mark.redis_settings(deleted_pages=0, removed_max=8)
@pytest.mark.slow
def test_large_ranges_are_removed(client):
    client.check(("LTRIM list 30 -1", "OK"), ("ZREMRANGEBYRANK scores 0 8", 9), ("LLEN list", 10), ("FLUSHALL", "OK"))


def test_each_command_of_a_pipeline_is_judged_by_itself(client):
    replies = client.ask_all("LPOP list", "SET new " + "v" * 5000, "GET new", "LPOP list", "RPUSH list v", "LLEN list")
    assert [is_refused(each) or each for each in replies] == [b"0", True, None, b"1", True, 38]


def test_a_transaction_is_refused_as_a_whole(client):
    *_, reply = client.ask_all("MULTI", "LPOP list", "SET new " + "v" * 5000, "EXEC")
    assert is_refused(reply) and client.ask("LLEN list") == 40


def test_writes_resume_when_there_is_room(cluster, client):
    assert is_refused(client.ask("SET new v"))
    cluster.limit(capacity=2 * CAPACITY)
    assert client.ask("SET new v") == "OK"


def test_info_shows_that_the_memory_is_full(client):
    facts = dict(line.split(b":") for line in client.ask("INFO memory").splitlines()[1:])
    assert int(facts[b"used_memory"]) > int(facts[b"maxmemory"]) == CAPACITY * 9 // 10
    client.check(("CONFIG GET maxmemory", [b"maxmemory", facts[b"maxmemory"]]))


def test_consumers_work_off_a_stream(cluster, server):
    client = server.connect()
    client.ask_all(*[f"XADD s {number} f v" for number in range(1, 20)], "XGROUP CREATE s g 0")
    cluster.fill()
    cluster.limit(capacity=CAPACITY * 9 // 10)
    assert is_refused(client.ask("XADD s * f v")) and len(client.ask("XREADGROUP GROUP g a STREAMS s >")[0][1]) == 19
    client.check(("XCLAIM s g b 0 1 JUSTID", [b"1-0"]), ("XACK s g 1 2", 2))
