"""Trimming, the removal of ranges and FLUSHDB work at any size, and are finished if the client leaves."""

from collections import Counter
from typing import Any

import pytest
from twisted.logger import Logger

from tests.listeners.redis.simulated_redis import SMALL_TREES, Connection, SimulatedRedis
from twisted_kv.listeners.redis.execution import sweeper
from twisted_kv.listeners.redis.settings import RedisSettings
from twisted_kv.operations.admin.import_export import dump, load
from twisted_kv.replica.handlers import deletion_log
from twisted_kv.state_machine.redis_values.paged_values import PagedValue
from twisted_kv.state_machine.redis_values.stored_keys import PAGE_MARK

pytestmark = [pytest.mark.redis_settings(tree=SMALL_TREES), pytest.mark.pure]
MEMBERS = [b"%03d" % number for number in range(400)]
SCORED = [word for member in MEMBERS for word in (int(member), member[::-1])]
"""The order of the members is not that of their scores."""


def dead_pages(server: SimulatedRedis, key: str = "{redis:1}k") -> set[str]:
    """Return the stored pages that a collection does not need. It must have all that it needs."""
    clerk = server.cluster.clerk()
    stored = server.cluster.run(clerk.get_many([each for each in server.stored_keys() if PAGE_MARK in each]))
    value = PagedValue(key, server.cluster.run(clerk.get(key)))
    value.take([*value.missing], stored)
    assert not value.missing
    return stored.keys() - value.pages.keys()


SMALL_TRANSACTIONS = pytest.mark.redis_settings(
    deleted_pages=5, inner_pages=2, steps_max=70, removed_max=200, copied_max=10, swept_pages=20
)


def fill(server: SimulatedRedis, *commands: Any) -> None:
    """Execute commands in database 1, through a listener with the usual limits."""
    other = SimulatedRedis(server.cluster, "filler", settings=RedisSettings(tree=SMALL_TREES))
    other.now = server.now
    other.connect(1).ask_all(*commands)
    other.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("filling", "removal", "count"),
    [
        ([["RPUSH", "k", *MEMBERS]], "LTRIM k -150 -1", "LLEN k"),
        ([["RPUSH", "k", *MEMBERS]], "LTRIM k 100 249", "LLEN k"),
        ([["XADD", "k", "*", "f", member] for member in MEMBERS], "XTRIM k MAXLEN 150", "XLEN k"),
    ],
)
@SMALL_TRANSACTIONS
def test_a_trim_leaves_most_pages_to_the_sweeper(
    listeners: list[SimulatedRedis], filling: list[Any], removal: str, count: str
) -> None:
    """Also to that of another listener."""
    client = listeners[0].connect(1)
    fill(listeners[0], *filling)
    listeners[0].shared.sweeper.sweep_soon = lambda keys: None
    assert client.ask_all("MULTI", removal, count, "EXEC")[-1][1] == 150 and len(dead_pages(listeners[1])) > 50
    listeners[0].close()
    listeners[0].cluster.pass_time(2 * sweeper.PAUSE_SECONDS)
    assert not dead_pages(listeners[1])


@SMALL_TRANSACTIONS
def test_a_dump_leaves_out_the_pages_that_a_trim_has_left(server: SimulatedRedis, client: Connection) -> None:
    fill(server, ["RPUSH", "k", *MEMBERS])
    server.shared.sweeper.sweep_soon = lambda keys: None
    client.ask("LTRIM k -20 -1")
    cluster, clerk, lines = server.cluster, server.cluster.clerk(), []
    cluster.run(
        dump(
            clerk,
            cluster.run(clerk.configuration()),
            lambda text: lines.extend(text.split("\n")[:-1]),
            10,
            print,
            pytest.fail,
        )
    )
    client.ask("FLUSHDB")
    cluster.run(load(clerk, lines, 10, lambda _: None, pytest.fail))
    assert not dead_pages(server) and client.ask("LRANGE k 0 -1") == MEMBERS[-20:]


@pytest.mark.slow
@SMALL_TRANSACTIONS
def test_the_sweeper_leaves_the_pages_of_a_list_that_changes_meanwhile(
    server: SimulatedRedis, client: Connection
) -> None:
    fill(server, ["RPUSH", "k", *MEMBERS])
    client.ask("LTRIM k 200 -1")
    for member in MEMBERS[200:260]:
        assert client.ask("LMOVE k k LEFT RIGHT") == member
    server.cluster.pass_time(1)
    assert not dead_pages(server) and client.ask("LRANGE k 0 -1") == MEMBERS[260:] + MEMBERS[200:260]


@pytest.mark.slow
@pytest.mark.parametrize("removal", ["ZREMRANGEBYSCORE k 20 (320", "ZREMRANGEBYRANK k 20 -81"])
@SMALL_TRANSACTIONS
def test_a_large_range_of_a_sorted_set_is_removed_in_parts(
    server: SimulatedRedis, client: Connection, removal: str
) -> None:
    fill(server, ["ZADD", "k", *SCORED])
    assert "send it by itself" in client.ask_all("MULTI", removal, "EXEC")[-1]
    kept = [member[::-1] for member in MEMBERS[:20] + MEMBERS[320:]]
    assert client.ask_all("ZCARD k", removal, "ZRANGE k 0 -1") == [400, 300, kept]
    assert sorted(client.ask("ZRANDMEMBER k 150")) == sorted(kept)
    server.cluster.pass_time(1)
    assert not dead_pages(server)


@pytest.mark.slow
@SMALL_TRANSACTIONS
def test_to_remove_nearly_all_of_a_sorted_set_takes_one_transaction(server: SimulatedRedis, client: Connection) -> None:
    fill(server, ["ZADD", "k", *SCORED], "EXPIRE k 100")
    commands = ("ZREMRANGEBYRANK k 1 -3", "ZRANGE k 0 -1", "TTL k", "ZREMRANGEBYLEX k - +", "EXISTS k")
    assert client.ask_all("MULTI", *commands, "EXEC")[-1] == [397, [b"000", b"893", b"993"], 100, 3, 0]


@pytest.mark.slow
@SMALL_TRANSACTIONS
def test_a_removal_in_parts_is_finished_after_its_client_has_left(server: SimulatedRedis, client: Connection) -> None:
    other = server.connect(1)
    fill(server, ["ZADD", "k", *SCORED])
    client.send("ZREMRANGEBYRANK k 0 299")
    while (count := other.ask("ZCARD k")) == 400:
        pass
    client.protocol._serving.cancel()
    server.cluster.pass_time(10)
    assert count > 100 and other.ask("ZCARD k") == 100


@pytest.mark.slow
@pytest.mark.parametrize("database", [0, 1])
def test_a_flush_reads_no_keys_and_is_finished_after_its_client_has_left(server: SimulatedRedis, database: int) -> None:
    client = server.connect(database)
    client.ask_all(["MSET", *range(200)], ["RPUSH", "k", *MEMBERS], "SELECT 2", "SET kept 1", f"SELECT {database}")
    server.stores[""]._reader.scan = None
    client.send("FLUSHDB")
    client.protocol._serving.cancel()
    server.cluster.pass_time(1)
    assert [key for key in server.stored_keys() if not key.startswith(sweeper.REGISTER)] == ["{redis:2}kept"]


def test_a_flush_is_logged_for_each_database(server: SimulatedRedis, monkeypatch: pytest.MonkeyPatch) -> None:
    counts: Counter[str] = Counter()
    observe: Any = lambda event: counts.update({event["prefix"]: event["count"]})  # noqa: E731
    monkeypatch.setattr(deletion_log, "_log", Logger(observer=observe))
    server.connect().ask_all(["MSET", *range(20)], "SELECT 3", "SET a 1", "FLUSHALL")
    server.cluster.pass_time(2)
    assert counts == {"redis:": 10, "{redis:3}": 1}


def test_a_flush_needs_the_right_to_write_the_whole_database(server: SimulatedRedis) -> None:
    server.connect().ask("MSET own 1 other 1")
    user = server.log_in("bob", ("redis:",), ("redis:own",))
    assert user.ask_all("SELECT 0", "FLUSHDB")[1].startswith("-NOPERM") and user.ask("DBSIZE") == 2
    assert server.log_in("ann", ("redis:",), ("redis:",)).ask_all("SELECT 0", "FLUSHDB", "DBSIZE") == ["OK", "OK", 0]
