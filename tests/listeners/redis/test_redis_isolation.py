"""A command waits only for the keys and the groups that it needs."""

from collections.abc import Iterator

import pytest

from tests.listeners.redis.simulated_redis import SHARDS, Connection, SimulatedRedis
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.client.calls.turns import Wanted
from twisted_kv.listeners.redis.execution.sweeper import REGISTER
from twisted_kv.state_machine.key_shards import shard_of


@pytest.fixture
def cluster() -> Iterator[InspectedCluster]:
    with InspectedCluster(groups=3, members=1, controllers=1, shards=SHARDS) as made:
        yield made


class Keys:
    """``a`` and ``b`` are in healthy groups, ``dead`` is in the group of the key ``victim``, which ``kill`` ends."""

    def __init__(self, server: SimulatedRedis, victim: str | None = None) -> None:
        self._cluster = cluster = server.cluster
        owners = cluster.run(cluster.controller_clerk().query(-1)).shards
        by_group = {owners[shard_of(f"redis:{number}", SHARDS)]: str(number) for number in range(20)}
        of_scripts = owners[shard_of("redis:", SHARDS)]
        self._gid = owners[shard_of(victim, SHARDS)] if victim else min(by_group.keys() - {of_scripts})
        self.dead = by_group.pop(self._gid)
        self.a, self.b = sorted(by_group.values(), key=lambda key: key != by_group.get(of_scripts))
        server.connect().ask(f"DEL {self.a} {self.b} {self.dead}")

    def kill(self) -> None:
        self._cluster.kill(*self._cluster.groups[self._gid])

    def restart(self) -> None:
        self._cluster.restart(*self._cluster.dead)


@pytest.mark.slow
def test_commands_on_several_groups_do_not_wait_for_each_other(server: SimulatedRedis) -> None:
    keys, stuck, client = Keys(server), server.connect(), server.connect()
    keys.kill()
    stuck.send(f"MSET {keys.a} 1 {keys.dead} 1")
    client.send(f"MSET {{redis:{keys.a}}} 1 {keys.b} 1")
    assert client.received() == ["OK"] and stuck.received() == []


@pytest.mark.parametrize("is_multi", [False, True])
def test_a_small_write_does_not_wait_for_the_large_values_of_other_clients(
    server: SimulatedRedis, is_multi: bool
) -> None:
    """They share the queue of commands, the Clerk and its connection to the leader."""
    large, client = [server.connect(1) for _ in range(8)], server.connect(1)
    client.ask("SET small 0")
    for number, each in enumerate(large):
        command = ["SET", number, bytes(700_000)]
        each.send(*(["MULTI", command, "EXEC"] if is_multi else [command]))
    assert client.ask("SET small 1") == "OK"
    assert sum(len(each.received(0)) == 1 + 2 * is_multi for each in large) < len(large) / 2


def test_reads_of_one_turn_do_not_wait_for_each_other(server: SimulatedRedis) -> None:
    keys, stuck, client = Keys(server), server.connect(), server.connect()
    server.cluster.pause(*server.cluster.groups[keys._gid])
    stuck.send(f"GET {keys.dead}")
    client.send(f"GET {keys.a}")
    assert client.received(0.1) == [None]


@pytest.mark.slow
def test_a_waiter_whose_destination_is_down_delays_nobody(listeners: list[SimulatedRedis]) -> None:
    server = listeners[0]
    keys, (mover, popper, pusher, other) = Keys(server), [server.connect() for _ in range(4)]
    mover.send(f"BLMOVE {keys.a} {keys.dead} LEFT LEFT 0")
    assert mover.received() == []
    popper.send(f"BLPOP {keys.a} 0")
    keys.kill()
    pusher.send(f"RPUSH {keys.a} first")
    other.send(f"INCR {{redis:{keys.a}}}")
    assert pusher.received() == [1] and other.received(0) == [1]
    assert popper.received(2) == [[keys.a.encode(), b"first"]]
    keys.restart()
    assert pusher.ask(f"RPUSH {keys.a} second") == 1 and mover.received(5) == [b"second"]
    assert pusher.ask(f"LRANGE {keys.dead} 0 -1") == [b"second"]


@pytest.mark.redis_settings(processes_max=1)
@pytest.mark.process
@pytest.mark.parametrize("command", ["incr", "set"])
def test_scripts_that_need_a_dead_group_delay_no_other_commands_or_scripts(
    server: SimulatedRedis, command: str
) -> None:
    keys, (stuck, plain, scripted) = Keys(server), [server.connect() for _ in range(3)]
    script = ["EVAL", "return redis.call(unpack(ARGV))", 0]
    assert stuck.ask([*script, "ping"]) == "PONG"
    keys.kill()
    stuck.send([*script, command, keys.dead, *["1"] * (command == "set")])
    plain.send(f"INCR {keys.a}")
    scripted.send([*script, "incr", keys.b])
    assert plain.received() == [1] and scripted.replies() == [1] and stuck.received(0) == []
    keys.restart()
    assert stuck.replies() in ([1], ["OK"]) and plain.ask(f"GET {keys.dead}") == b"1"


@pytest.mark.slow
def test_a_collection_gets_pages_while_the_group_of_the_register_is_down(server: SimulatedRedis) -> None:
    keys, client = Keys(server, REGISTER), server.connect()
    keys.kill()
    client.send(["RPUSH", keys.a, *range(100)])
    assert client.received(1) == [100]
    client.send(["RPUSH", keys.b, *range(100)])
    assert client.received(0.2) == [100]
    keys.restart()
    server.cluster.pass_time(15)
    assert {f"{REGISTER}redis:{key}" for key in (keys.a, keys.b)} <= {*server.stored_keys()}


def test_a_key_that_another_has_reserved_delays_no_other_key(server: SimulatedRedis, client: Connection) -> None:
    cluster, writer = server.cluster, server.connect(1)
    client.ask("SET free 0")
    turn = cluster.clerk().router.new_turn(5, True, cluster.now)
    cluster.run(turn.take(Wanted(written=["{redis:1}reserved"]), cluster.now + 5))
    writer.send("INCR reserved", "INCR reserved")
    client.send("INCR free")
    assert client.received() == [1] and writer.received(0) == []
    turn.end()
    assert writer.replies() == [1, 2] and client.ask("GET free") == b"1"


@pytest.mark.slow
def test_clients_of_one_key_share_a_transaction_again_after_a_pause(server: SimulatedRedis) -> None:
    cluster, clients = server.cluster, [server.connect(1) for _ in range(30)]
    clients[0].ask("SET n 0")
    members = [member for group in cluster.groups.values() for member in group]
    cluster.pause(*members)
    for client in clients:
        client.send("INCR n")
    cluster.pass_time(0.5)
    cluster.resume(*members)
    assert sorted(client.replies()[0] for client in clients) == [*range(1, 31)]
    assert cluster.run(cluster.clerk().entry("{redis:1}n")).version < 10
    assert not server.stores[""]._queues and not server.stores[""]._aside


@pytest.mark.slow
def test_commands_that_need_a_failing_group_leave_the_shared_queue(server: SimulatedRedis) -> None:
    keys, client = Keys(server), server.connect()
    keys.kill()
    for name, seconds in (("stalls", 3.0), ("passes", 0.03)):
        server.connect().send(f"MSET {{redis:{keys.a}}}{name} 1 {keys.dead} 1")
        client.send(f"MSET {{redis:{keys.a}}} 1 {keys.b} 1")
        assert client.received(seconds) == ["OK"]


def write_together(keys: Keys, first: Connection, second: Connection) -> None:
    """Send two writes that have only the group of ``keys.a`` in common."""
    first.send(f"MSET {keys.dead} 1 {keys.a} 1")
    second.send(f"MSET {keys.b} 1 {{redis:{keys.a}}} 1")


def cause_conflict(server: SimulatedRedis, keys: Keys, first: Connection, second: Connection) -> None:
    """Make a batch with the keys of ``write_together`` fail, by changing a key that it has read."""
    cluster, other = server.cluster, server.cluster.clerk()
    write_together(keys, first, second)
    assert first.received() == second.received() == ["OK"]
    cluster.run(other.increment(f"redis:{keys.a}"))
    first.send(f"INCR {keys.dead}", f"INCR {keys.a}")
    second.send(f"INCR {keys.b}", f"INCR {{redis:{keys.a}}}")
    for _ in range(5):
        cluster.run(other.increment(f"redis:{keys.a}"))
    assert len(first.received()) == len(second.received(0)) == 2
    assert f"redis:{keys.b}" in server.stores[""]._contended


@pytest.mark.slow
@pytest.mark.parametrize("after_conflict", [False, True])
def test_a_shared_write_is_coordinated_by_a_group_that_all_its_clients_need(
    server: SimulatedRedis, after_conflict: bool
) -> None:
    keys, first, second = Keys(server), server.connect(), server.connect()
    if after_conflict:
        cause_conflict(server, keys, first, second)

    def count_begun() -> list[int]:
        machines = [server.cluster.leading_member(gid).machine for gid in server.cluster.groups]
        return [machine.operations.two_phase_commits for machine in machines]

    before = count_begun()
    write_together(keys, first, second)
    assert first.received() == second.received() == ["OK"]
    begun = {gid for gid, now, then in zip(server.cluster.groups, count_begun(), before, strict=True) if now > then}
    owners = server.cluster.run(server.cluster.clerk().configuration()).shards
    assert begun == {owners[shard_of(f"redis:{keys.a}", SHARDS)]}
    assert sum(count_begun()) == sum(before) + 1


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "pause"])
@pytest.mark.parametrize("after_conflict", [False, True])
def test_a_group_that_has_just_failed_delays_no_client_that_shared_its_writes(
    server: SimulatedRedis, fault: str, after_conflict: bool
) -> None:
    cluster, keys, stuck, client = server.cluster, Keys(server), server.connect(), server.connect()
    if after_conflict:
        cause_conflict(server, keys, stuck, client)
    for _ in range(2):
        write_together(keys, stuck, client)
        assert stuck.received() == client.received() == ["OK"]
    getattr(cluster, fault)(*cluster.groups[keys._gid])
    write_together(keys, stuck, client)
    assert client.received(0.3) == ["OK"] and stuck.received(0) == []
