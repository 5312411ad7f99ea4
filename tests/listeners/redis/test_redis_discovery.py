"""Clients find a live listener, and one that stops loses no reply."""

from typing import Any

import pytest

from tests.listeners.redis.simulated_redis import RunningRedis, SimulatedRedis
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.listeners.redis.execution.listeners import LEASE_SECONDS, PREFIX, ListenerAddress

MASTER = "SENTINEL GET-MASTER-ADDR-BY-NAME any"


def enter(listener: SimulatedRedis, host: str = "") -> None:
    listener.factory.listener.listeners.enter(ListenerAddress(host or listener.name, 6379))
    listener.cluster.pass_time(1)


@pytest.fixture
def listeners(listeners: list[SimulatedRedis]) -> list[SimulatedRedis]:
    for listener in listeners:
        enter(listener)
    return listeners


def fields(words: list[Any], *names: bytes) -> list[Any]:
    return [words[words.index(name) + 1] for name in names]


def test_all_listeners_name_the_same_master_and_the_others(listeners: list[SimulatedRedis]) -> None:
    for listener, other in zip(listeners, (b"second", b"first"), strict=True):
        client = listener.connect()
        client.check((MASTER, [b"first", b"6379"]), ("READONLY", "OK"))
        (master,), (replica,), (sentinel,) = client.ask_all(
            *[f"SENTINEL {each}" for each in ("MASTERS", "REPLICAS m", "SENTINELS m")]
        )
        assert fields(master, b"name", b"ip", b"flags", b"num-other-sentinels") == [
            b"mymaster",
            b"first",
            b"master",
            b"1",
        ]
        assert fields(replica, b"ip", b"flags") + fields(sentinel, b"ip") == [b"second", b"slave", other]
        ((first, last, *nodes),) = client.ask("CLUSTER SLOTS")
        assert (first, last, [node[:2] for node in nodes]) == (0, 16383, [[b"first", 6379], [b"second", 6379]])
        shard = [fields(node, b"id", b"role") for node in client.ask("CLUSTER SHARDS")[0][3]]
        assert shard == [[nodes[0][2], b"master"], [nodes[1][2], b"replica"]]
        (myself,) = [line for line in client.ask("CLUSTER NODES").splitlines() if b"myself" in line]
        assert myself.startswith(client.ask("CLUSTER MYID")) and b"known_nodes:2" in client.ask("CLUSTER INFO")


def test_a_listener_has_the_role_by_which_it_is_named(listeners: list[SimulatedRedis]) -> None:
    first, second = [listener.connect() for listener in listeners]
    assert (first.ask("ROLE")[0], second.ask("ROLE")[:3]) == (b"master", [b"slave", b"first", 6379])
    assert b"role:master" in first.ask("INFO") and b"role:slave" in second.ask("INFO")
    listeners[0].cluster.run(listeners[0].factory.drain())
    assert second.ask("ROLE")[0] == b"master"


def test_every_listener_is_a_master_for_a_plain_client(listeners: list[SimulatedRedis]) -> None:
    """GLIDE and StackExchange.Redis write to no other one."""
    client = listeners[1].connect()
    assert b"role:master" in client.ask("INFO REPLICATION") and b"role:master" in client.ask("INFO all")
    for library, role in (("redis-py", b"role:master"), ("ioredis", b"role:slave")):
        client.ask(f"CLIENT SETINFO LIB-NAME {library}")
        assert role in client.ask("INFO")


def test_a_listener_that_is_not_yet_in_the_register_names_the_preferred_one(listeners: list[SimulatedRedis]) -> None:
    starting = RunningRedis(listeners[0].cluster, "starting")
    assert starting.connect().ask(MASTER) == [b"first", b"6379"]
    starting.close()


def test_subscribers_learn_of_a_new_master(cluster: InspectedCluster, listeners: list[SimulatedRedis]) -> None:
    asking, by_pattern = listeners[1].log_in("site", ("redis:",), ()), listeners[1].connect()
    asking.ask_all(MASTER, "SUBSCRIBE +switch-master")
    by_pattern.ask("PSUBSCRIBE *")
    cluster.pass_time(2)
    assert asking.replies() == []
    cluster.partition(["first"], [*cluster.servers, "second"])
    cluster.pass_time(LEASE_SECONDS + 3)
    assert asking.replies() == [[b"message", b"+switch-master", b"any first 6379 second 6379"]]
    assert by_pattern.replies() == [[b"pmessage", b"*", b"+switch-master", b"mymaster first 6379 second 6379"]]
    asking.ask("UNSUBSCRIBE")
    by_pattern.ask("PUNSUBSCRIBE")
    cluster.pass_time(1)
    assert not listeners[1].factory.listener.listeners.is_followed


@pytest.mark.slow
def test_a_listener_that_is_cut_off_is_replaced_and_does_not_return_as_master(
    cluster: InspectedCluster, listeners: list[SimulatedRedis]
) -> None:
    first, second = [listener.connect() for listener in listeners]
    cluster.partition(["first"], [*cluster.servers, "second"])
    cluster.pass_time(LEASE_SECONDS + 1)
    second.check((MASTER, [b"second", b"6379"]), ("SENTINEL REPLICAS m", []))
    first.check((MASTER, "no array"), ("SENTINEL MASTERS", []))
    cluster.pass_time(10)
    assert first.ask("CLUSTER SLOTS").startswith("-TRYAGAIN")
    cluster.heal()
    cluster.pass_time(10)
    assert not first.transport.connected and second.transport.connected, "the clients of both would conflict"
    assert listeners[0].connect().ask(MASTER) == [b"second", b"6379"] and len(second.ask("SENTINEL REPLICAS m")) == 1


@pytest.mark.slow
def test_while_the_group_of_the_register_is_down_listeners_name_themselves(
    cluster: InspectedCluster, listeners: list[SimulatedRedis]
) -> None:
    first, second = [listener.connect() for listener in listeners]
    cluster.kill(*cluster.groups[listeners[0].shared.background.clerk().router.gid_of(PREFIX)])
    assert first.ask(MASTER) == second.ask(MASTER) == "no array"
    cluster.pass_time(3)
    assert (first.ask(MASTER), second.ask(MASTER)) == ([b"first", b"6379"], [b"second", b"6379"])
    cluster.restart(*cluster.dead)
    cluster.pass_time(10)
    (master, _), connections = listeners[0].connect().ask(MASTER), {b"first": first, b"second": second}
    assert [name for name, each in connections.items() if each.transport.connected] == [master]
    assert listeners[1].connect().ask(MASTER)[0] == master


def test_loopback_is_not_named_to_clients_of_other_addresses(cluster: InspectedCluster, server: SimulatedRedis) -> None:
    other = RunningRedis(cluster, "other")
    enter(other, "127.0.0.1")
    enter(server, "10.0.0.1")
    assert server.connect().ask(MASTER) == [b"10.0.0.1", b"6379"]
    other.close()


def test_a_listener_that_stops_delivers_what_it_has_popped(
    cluster: InspectedCluster, listeners: list[SimulatedRedis]
) -> None:
    stopping, other = listeners[0], listeners[1].connect()
    busy, waiting, idle = [stopping.connect() for _ in range(3)]
    idle.ask("RPUSH jobs 1 2")
    waiting.send("BRPOP empty 0")
    cluster.pass_time(1)
    busy.send("BLPOP jobs 0", "BLPOP jobs 0")
    began = cluster.now
    cluster.run(stopping.factory.drain())
    assert cluster.now - began < 1 and not any(each.transport.connected for each in (busy, waiting, idle))
    assert (busy.replies(), waiting.replies()) == ([[b"jobs", b"1"]], [])
    other.check(("LRANGE jobs 0 -1", [b"2"]), (MASTER, [b"second", b"6379"]))
