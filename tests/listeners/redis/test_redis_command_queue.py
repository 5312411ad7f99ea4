"""Several listeners change the same keys, while leaders die and the shard moves."""

from collections.abc import Iterator
from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred, gatherResults, succeed

from tests.listeners.redis.simulated_redis import SHARDS, Connection, SimulatedRedis
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.state_machine.configuration import shard_of

SHARD = shard_of("{redis:1}", SHARDS)


@pytest.fixture
def servers(new_seed: int) -> Iterator[list[SimulatedRedis]]:
    with InspectedCluster(new_seed, controllers=1, shards=SHARDS) as cluster:
        made = [SimulatedRedis(cluster, name) for name in ("first", "second")]
        yield made
        for server in made:
            server.close()


async def repeat(client: Connection, count: int, *requests: str) -> list[Any]:
    replies = []
    for _ in range(count):
        client.send(*requests)
        replies.append((await client.wait())[-1])
    return replies


@pytest.mark.slow
def test_transactions_are_atomic_and_executed_once(servers: list[SimulatedRedis]) -> None:
    cluster = servers[0].cluster
    administrator = cluster.controller_clerk()
    owner = cluster.run(administrator.query(-1)).shards[SHARD]
    clients = [server.connect(1) for server in servers * 3]
    writers = [ensureDeferred(repeat(client, 40, "MULTI", "INCR a", "INCR b", "EXEC")) for client in clients[:4]]
    readers = [ensureDeferred(repeat(client, 40, "MGET a b")) for client in clients[4:]]
    cluster.pass_time(0.1)
    cluster.kill(cluster.leader(owner))
    cluster.run(administrator.move(SHARD, 201 - owner))
    written, read = cluster.run(gatherResults([gatherResults(writers), gatherResults(readers)]))
    assert sorted([pair for replies in written for pair in replies]) == [[count, count] for count in range(1, 161)]
    assert all(a == b for replies in read for a, b in replies)


def test_only_one_client_gets_a_lock(servers: list[SimulatedRedis]) -> None:
    clients = [server.connect(1) for server in servers * 3]
    for lock in range(10):
        for client in clients:
            client.send(f"SET {lock} token NX PX 5000")
        assert [client.replies() for client in clients].count(["OK"]) == 1


@pytest.mark.slow
def test_a_busy_listener_lets_others_change_a_key(servers: list[SimulatedRedis]) -> None:
    busy, other = servers[0].connect(1), servers[1].connect(1)
    other.ask("INCR n")
    busy.ask("INCR n")
    busy.send(*["INCR n"] * 256 * 30)
    servers[0].cluster.pass_time(0.03)
    assert other.ask("INCR n") < 256 * 25 and busy.replies()[-1] == 256 * 30 + 3


@pytest.mark.pure
def test_keys_that_are_read_one_by_one_are_of_one_moment(servers: list[SimulatedRedis]) -> None:
    reader, writer = [server.connect(1) for server in servers]
    writer.ask("MSET a 1 b 1")
    reader.ask("GET a")
    store = servers[0].stores[""]
    store._reader._entries.read = lambda *_: succeed((None, True))
    entry, changes = store._clerk.entry, ["MSET a 2 b 2"]

    async def read_late(key: str) -> Any:
        if key.endswith("b") and changes:
            await servers[0].cluster.sleep(1)
            await repeat(writer, 1, changes.pop())
        return await entry(key)

    store._clerk.entry = lambda key: ensureDeferred(read_late(key))
    assert reader.ask("MGET a b") == [b"2", b"2"]


def test_many_commands_share_a_transaction(server: SimulatedRedis) -> None:
    clients = [server.connect(1) for _ in range(30)]
    for number, client in enumerate(clients):
        client.send(f"SET {number} 1", "INCR n")
    assert sorted(client.replies()[1] for client in clients) == [*range(1, 31)]
    clerk = server.cluster.clerk()
    assert server.cluster.run(clerk.entry("{redis:1}n")).version <= 2


def test_a_refused_command_does_not_harm_others(client: Connection) -> None:
    replies = client.ask_all("INCR n", ["SET", "a", bytes(3_000_000)], "INCR n", ["GET", "k" * 5000], "INCR n")
    assert replies[::2] == [1, 2, 3]
    assert replies[1].startswith("-ERR the value has 3000000 bytes") and replies[3].startswith("-ERR the key has")


@pytest.mark.parametrize("length", [2001, 4086])
@pytest.mark.parametrize("command", ["COPY", "RENAME"])
def test_no_collection_gets_a_key_that_is_too_long(client: Connection, command: str, length: int) -> None:
    client.ask(["RPUSH", "large", *range(200)])
    refused, left = client.ask_all([command, "large", "k" * length], "LLEN large")
    assert refused.startswith("-ERR the key of a list has at most 2000 bytes") and left == 200


def test_without_servers_a_command_fails_and_the_connection_stays(server: SimulatedRedis, client: Connection) -> None:
    cluster = server.cluster
    client.ask("SET a 1")
    cluster.kill(*cluster.groups[100], *cluster.groups[101])
    cluster.pass_time(1)
    assert [reply[:9] for reply in client.ask_all("GET a", "INCR a", "PING")] == ["-TRYAGAIN"] * 2 + ["PONG"]
    cluster.restart(*cluster.dead)
    assert client.ask("INCR a") == 2


@pytest.mark.slow
def test_after_an_unknown_outcome_the_connection_is_closed(server: SimulatedRedis, client: Connection) -> None:
    """No later command of it is executed, since the earlier one could take effect after it."""
    cluster = server.cluster
    client.ask("SET a 1")
    members = [*cluster.groups[100], *cluster.groups[101]]
    cluster.pause(*members)
    assert client.ask_all("PING", "SET a 2", "SELECT 1", "SET b 1") == ["PONG"]
    assert not client.transport.connected
    cluster.resume(*members)
    assert server.connect(1).ask("EXISTS b") == 0
