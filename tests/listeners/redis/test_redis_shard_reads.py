"""A listener reads from the member in its process without a request, if that member is the only voter."""

from collections.abc import Iterator
from unittest import mock

import pytest

from tests.listeners.redis.simulated_redis import SHARDS, SimulatedRedis
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.transport.protocol import KV_READ

SHARD = shard_of("{redis:1}", SHARDS)


def listener_beside_leader(cluster: InspectedCluster) -> SimulatedRedis:
    server = SimulatedRedis(cluster)
    server.connect(1).check(("SET a 1", "OK"), ("HSET h f v", 1), ("SET secret 2", "OK"))
    server.read_from(cluster.leader(owner(cluster)))
    return server


def owner(cluster: InspectedCluster) -> int:
    return cluster.run(cluster.controller_clerk().query(-1)).shards[SHARD]


@pytest.fixture
def server(cluster: InspectedCluster) -> Iterator[SimulatedRedis]:
    made = listener_beside_leader(cluster)
    yield made
    made.close()


def requests_for(server: SimulatedRedis, command: str, reply: object) -> int:
    """Return how many requests to read the listener sends for a command."""
    network = server.store_of("")._clerk.router.network
    with mock.patch.object(network, "call", wraps=network.call) as call:
        server.connect(1).check((command, reply))
    return [each.args[1] for each in call.call_args_list].count(KV_READ)


@pytest.mark.parametrize(("command", "reply"), [("GET a", b"1"), ("HGET h f", b"v"), ("MGET a b", [b"1", None])])
def test_a_read_needs_no_request(server: SimulatedRedis, command: str, reply: object) -> None:
    assert requests_for(server, command, reply) == 0


def test_a_leader_with_other_voters_confirms_each_read() -> None:
    with InspectedCluster(controllers=1, shards=SHARDS) as cluster:
        server = listener_beside_leader(cluster)
        assert requests_for(server, "GET a", b"1") > 0
        server.close()


def test_a_shard_that_has_left_is_read_from_its_new_group(cluster: InspectedCluster, server: SimulatedRedis) -> None:
    cluster.run(cluster.controller_clerk().move(SHARD, 201 - owner(cluster)))
    cluster.pass_time(3)
    cluster.run(cluster.clerk().put("{redis:1}a", "new"))
    assert requests_for(server, "GET a", b"new") > 0


def test_rights_and_the_length_of_keys_are_checked(server: SimulatedRedis) -> None:
    client = server.log_in("ann", reads=("{redis:1}a",), writes=())
    assert client.ask("GET a") == b"1"
    assert "NOPERM" in str(client.ask("GET secret"))
    assert "bytes" in str(client.ask(["GET", "a" * 100_000]))
