"""Database 0 is spread over two groups, and behaves like one Redis."""

from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred, gatherResults

from tests.listeners.redis.simulated_redis import SHARDS, Connection, SimulatedRedis
from twisted_kv.listeners.redis import dispatch
from twisted_kv.listeners.redis.execution.commits import Commit
from twisted_kv.state_machine.key_shards import shard_of


def keys_of_groups(server: SimulatedRedis) -> list[str]:
    """Return a key of group 100, and one of group 101."""
    owners = server.cluster.run(server.cluster.controller_clerk().query(-1)).shards
    by_group = {owners[shard_of(f"redis:{number}", SHARDS)]: str(number) for number in range(20)}
    return [by_group[100], by_group[101]]


async def repeat(client: Connection, rounds: list[list[str]]) -> list[list[Any]]:
    replies = []
    for requests in rounds:
        client.send(*requests)
        replies.append(await client.wait())
    return replies


@pytest.mark.slow
def test_transactions_are_atomic_and_pipelines_keep_their_order(listeners: list[SimulatedRedis]) -> None:
    (a, b), numbers = keys_of_groups(listeners[0]), range(1, 16)
    first, second = listeners
    first.connect().ask(f"MSET {a} 0 {b} 0 {{redis:{a}}}x 0 {{redis:{b}}}y 0")
    x, y = f"{{redis:{a}}}x", f"{{redis:{b}}}y"
    work = [
        repeat(first.connect(), [["MULTI", f"INCR {a}", f"DECR {b}", "EXEC"] for _ in numbers]),
        repeat(second.connect(), [["MULTI", f"DECR {a}", f"INCR {b}", "EXEC"] for _ in numbers]),
        repeat(first.connect(), [[f"SET {x} {number}", f"SET {y} {number}"] for number in numbers]),
        repeat(second.connect(), [[f"MGET {a} {b}", f"GET {y}", f"GET {x}"] for _ in range(30)]),
        repeat(second.connect(), [[f"GET {y}", f"GET {x}", "GET none"] for _ in range(30)]),
        repeat(second.connect(), [[f"MGET {a} {b}"]] * 30),
    ]
    *_, mixed, gets, alone = first.cluster.run(gatherResults([*map(ensureDeferred, work)]))
    assert {int(one) + int(other) for (one, other), *_ in mixed + alone} == {0}
    assert all(
        int(later) <= int(earlier) for later, earlier in [each[1:] for each in mixed] + [each[:2] for each in gets]
    )
    assert first.connect().ask(f"MGET {a} {b}") == [b"0", b"0"]


def test_a_group_that_is_down_does_not_stop_the_keys_of_another(server: SimulatedRedis) -> None:
    (a, b), stuck, client = keys_of_groups(server), server.connect(), server.connect()
    client.ask(f"MSET {a} 0 {b} 0")
    server.cluster.kill(*server.cluster.groups[101])
    stuck.send(f"INCR {b}")
    client.send(f"INCR {a}")
    assert client.received() == [1] and stuck.received() == []


@pytest.mark.slow
def test_a_busy_key_does_not_starve_a_transaction_over_groups(server: SimulatedRedis) -> None:
    a, b = keys_of_groups(server)
    server.connect().ask(f"MSET {a} 0 {b} 0")  # the first transaction over groups also opens connections
    busy = [ensureDeferred(repeat(server.connect(), [[f"INCR {a}"]] * 60)) for _ in range(3)]
    client = server.connect()
    counted, _ = client.ask_all("MULTI", f"INCR {a}", f"INCR {b}", "EXEC")[-1]
    assert counted < 40
    server.cluster.run(gatherResults(busy))


@pytest.mark.slow
def test_a_large_transaction_takes_a_turn_after_its_first_conflict(server: SimulatedRedis) -> None:
    (a, _), client, clerk, turns = keys_of_groups(server), server.connect(), server.store_of("")._clerk, []
    new_turn = clerk.router.new_turn
    clerk.router.new_turn = lambda *arguments: turns.append(arguments) or new_turn(*arguments)
    other = server.cluster.clerk()

    async def keep_changing() -> None:
        for _ in range(100):
            other.increment(f"redis:{a}")
            await server.cluster.sleep(0.002)

    busy = ensureDeferred(keep_changing())
    server.cluster.pass_time(0.05)
    replies = client.ask_all("MULTI", f"INCR {a}", *[f"INCR job{number}" for number in range(310)], "EXEC")
    assert replies[-1][1:] == [1] * 310 and len(turns) == 1
    server.cluster.run(busy)


@pytest.mark.slow
@pytest.mark.pure
def test_clients_of_the_same_keys_share_transactions_and_send_few_in_vain(
    server: SimulatedRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As the workers of a queue do. After a pause, each of them is in a queue of its own."""
    (a, b), cluster, results, send = keys_of_groups(server), server.cluster, [], Commit.send
    server.connect().ask(f"MSET {a} 0 {b} 0")
    monkeypatch.setattr(Commit, "send", lambda *both: send(*both).addCallback(lambda ok: results.append(ok) or ok))
    kinds = [[f"INCR {a}"], [f"INCR {b}"], *[["MULTI", f"INCR {a}", f"INCR {b}", "EXEC"]] * 2]
    cluster.pause(*cluster.groups[101])
    work = [ensureDeferred(repeat(server.connect(), [requests] * 10)) for requests in kinds * 4]
    cluster.pass_time(0.5)
    cluster.resume(*cluster.groups[101])
    cluster.run(gatherResults(work))
    assert server.connect().ask(f"MGET {a} {b}") == [b"120", b"120"]
    assert results.count(True) < 40 and results.count(False) < 3


def test_a_poll_of_empty_keys_needs_no_transaction(server: SimulatedRedis) -> None:
    (a, b), client = keys_of_groups(server), server.connect()
    clerk, verbs = server.store_of("")._clerk, []
    call = clerk.router.network.call
    clerk.router.network.call = lambda endpoint, verb, *rest: verbs.append(verb) or call(endpoint, verb, *rest)
    assert client.ask(f"BRPOP {a} {b} 0.001") == "no array" and "kv_read" in verbs and "kv_write" not in verbs


@pytest.mark.slow
def test_pushes_do_not_starve_a_pop_of_keys_in_several_groups(server: SimulatedRedis) -> None:
    """Celery waits for four keys, and uses only the first."""
    a, b = keys_of_groups(server)
    pusher, popper = server.connect(), server.connect()
    pusher.ask(f"LPUSH {a} 1")
    pusher.send(*[f"LPUSH {a} 1"] * 20 * dispatch.TOGETHER_MAX)
    popping = ensureDeferred(repeat(popper, [[f"BRPOP {a} {b} 0"]] * 20))
    assert 20 * dispatch.TOGETHER_MAX - pusher.replies()[-1] >= 12, "so many pops have succeeded meanwhile"
    server.cluster.run(popping)
