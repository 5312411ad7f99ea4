"""Commands at several listeners are linearizable, also when keys expire, leaders die and the shard moves.

The model is a key with a value and a deadline. A command can find the key alive if it was sent before the deadline, and
expired if it was answered after it. Once a command has found it expired, the key is gone.
"""

from collections.abc import Iterator
from functools import cache
from itertools import chain
from random import Random
from typing import Any, NamedTuple

import pytest
from twisted.internet.defer import ensureDeferred, gatherResults

from tests.listeners.redis.simulated_redis import SHARDS, Connection, RunningRedis, SimulatedRedis, wall_clock
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.state_machine.configuration import shard_of

State = tuple[int, int] | None
"""The value of the key and its deadline (0: none); None: it is absent."""


class Call(NamedTuple):
    """A command or a transaction. ``sent`` and ``answered`` are seconds of the cluster."""

    commands: list[list[Any]]
    replies: list[Any]
    sent: float
    answered: float


def execute(state: State, command: list[Any]) -> tuple[Any, State]:
    """Return the reply of Redis to a command on a key that has not expired, and the new state."""
    value, deadline = state or (0, 0)
    match command:
        case ["GET", _]:
            return state and b"%d" % value, state
        case ["KEYS", key]:
            return [key.encode()] if state else [], state
        case ["PEXPIRETIME", _]:
            return (deadline or -1) if state else -2, state
        case ["DEL", _]:
            return int(state is not None), None
        case ["INCR", _]:
            return value + 1, (value + 1, deadline)
        case ["PERSIST", _]:
            return int(deadline > 0), state and (value, 0)
        case ["PEXPIREAT", _, at]:
            return int(state is not None), state and (value, at)
        case ["SET", _, new, "PXAT", at, *only_if_absent]:
            return (None, state) if state and only_if_absent else ("OK", (new, at))
    raise AssertionError(command)


def states_after(state: State, call: Call) -> Iterator[State]:
    """Yield the states that the call can have left, given its replies."""
    deadline = state[1] if state else 0
    before = [state] if not deadline or wall_clock(call.sent) <= deadline else []
    before += [None] if deadline and wall_clock(call.answered) >= deadline else []
    for current in before:
        replies = []
        for command in call.commands:
            reply, current = execute(current, command)
            replies.append(reply)
        if replies == call.replies:
            yield current


def is_linearizable(clients: list[list[Call]]) -> bool:
    """Search for an order of the calls (Wing and Gong, 1993); each client has made its calls one after the other."""

    @cache
    def can_continue(done: tuple[int, ...], state: State) -> bool:
        following = {client: calls[done[client]] for client, calls in enumerate(clients) if done[client] < len(calls)}
        first_answer = min((call.answered for call in following.values()), default=0.0)
        return not following or any(
            can_continue((*done[:client], done[client] + 1, *done[client + 1 :]), after)
            for client, call in following.items()
            if call.sent <= first_answer
            for after in states_after(state, call)
        )

    return can_continue((0,) * len(clients), None)


def draw_commands(random: Random, key: str, now: int) -> list[list[Any]]:
    """Deadlines are as near as a command takes, so that many keys expire during one."""
    soon = now + random.randrange(5, 60)
    reads = [["GET", key], ["KEYS", key], ["PEXPIRETIME", key]]
    writes = [["DEL", key], ["INCR", key], ["PERSIST", key], ["PEXPIREAT", key, soon + 30]]
    writes += [["SET", key, random.randrange(1000), "PXAT", soon, *option] for option in ([], [], ["NX"])]
    transaction = [["INCR", key], ["INCR", key], ["PEXPIRETIME", key]]
    return random.choice([*[[command] for command in reads + writes], transaction, transaction])


async def call_randomly(cluster: InspectedCluster, client: Connection, key: str, random: Random) -> list[Call]:
    calls = []
    for _ in range(20):
        await cluster.sleep(random.uniform(0.001, 0.03))
        sent, commands = cluster.now, draw_commands(random, key, wall_clock(cluster.now))
        client.send(*(commands if len(commands) == 1 else [["MULTI"], *commands, ["EXEC"]]))
        replies = await client.wait()
        calls.append(Call(commands, replies if len(commands) == 1 else replies[-1], sent, cluster.now))
    return calls


@pytest.mark.long
def test_random_commands_on_keys_that_expire(new_seed: int) -> None:
    random, shard = Random(new_seed), shard_of("{redis:1}", SHARDS)
    with InspectedCluster(new_seed, controllers=1, shards=SHARDS) as cluster:
        servers, administrator = [RunningRedis(cluster, f"redis-{n}") for n in range(3)], cluster.controller_clerk()
        clients = [server.connect(1) for server in servers]
        for number in range(20):
            calls = [ensureDeferred(call_randomly(cluster, client, f"key{number}.", random)) for client in clients]
            cluster.pass_time(random.uniform(0.0, 0.3))
            owner = cluster.run(administrator.query(-1)).shards[shard]
            if number % 4 == 1:
                cluster.kill(cluster.leader(owner))
            elif number % 4 == 3:
                cluster.restart(*cluster.dead)
                cluster.run(administrator.move(shard, 201 - owner))
            history = cluster.run(gatherResults(calls))
            assert is_linearizable(history), "\n".join(map(str, sorted(chain(*history), key=lambda call: call.sent)))
        for server in servers:
            server.close()


def test_the_search_refuses_a_deleted_key_that_returns() -> None:
    put = Call([["SET", "k", 1, "PXAT", wall_clock(2)]], ["OK"], 0, 1)
    renewal = Call([["PEXPIREAT", "k", wall_clock(9)]], [1], 1.5, 4)
    deletion, read = Call([["DEL", "k"]], [0], 2.5, 3), Call([["GET", "k"]], [b"1"], 5, 6)
    assert is_linearizable([[put, renewal, read]])
    assert not is_linearizable([[put, renewal, read], [deletion]])


@pytest.mark.parametrize("command", ["GET a", "DEL a", "EXISTS a", "TTL a", "KEYS *", "SCAN 0", "RANDOMKEY", "WATCH a"])
def test_a_key_is_deleted_before_it_counts_as_absent(server: SimulatedRedis, client: Connection, command: str) -> None:
    client.ask("SET a 1 EX 100")
    server.now += 100_001
    client.ask(command)
    assert not server.cluster.run(server.cluster.clerk().exists("{redis:1}a"))
