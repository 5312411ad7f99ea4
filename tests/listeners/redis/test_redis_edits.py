"""A small change of a collection is small in the log, in groups that know edits."""

from random import Random

import pytest

from tests.listeners.redis.simulated_redis import Connection, SimulatedRedis
from twisted_kv.state_machine.operations import EDIT

MEMBERS = [Random(number).randbytes(20) for number in range(3000)]


def record_writes(server: SimulatedRedis) -> list[tuple[str, int]]:
    """Return a list that gets the verb and the size of each later write, at the final feature level."""
    server.cluster.pass_time(1)
    clerk, writes = server.store_of("")._clerk, []
    begin = clerk.router.begin
    clerk.router.begin = lambda verb, key, value, *rest: (
        writes.append((verb, len(value or ""))) or begin(verb, key, value, *rest)
    )
    return writes


@pytest.mark.slow
@pytest.mark.parametrize("count", [30, 3000])
def test_pushes_and_pops_seldom_write_a_page(server: SimulatedRedis, client: Connection, count: int) -> None:
    client.ask(["RPUSH", "k", *MEMBERS[:count]])
    writes = record_writes(server)
    for _ in range(3):  # until the key is guessed
        client.ask(["LSET", "k", 0, MEMBERS[0]])
    writes.clear()
    for member in MEMBERS[:30]:
        client.check((["RPUSH", "k", member], count + 1), ("LPOP k", member))
    assert [verb for verb, _ in writes].count(EDIT) >= 58 and sum(size for _, size in writes) < 60 * 200


@pytest.mark.slow
def test_the_fields_of_a_large_hash_are_set_with_little_more_than_their_bytes(
    server: SimulatedRedis, client: Connection
) -> None:
    client.ask(["HSET", "k", *MEMBERS])
    writes = record_writes(server)
    assert [client.ask(["HSET", "k", member, "new"]) for member in MEMBERS[:200:2]] == [0] * 100
    assert sum(size for _, size in writes) < 100 * 200


def test_an_edit_keeps_the_time_to_live_in_the_store(server: SimulatedRedis, client: Connection) -> None:
    server.cluster.pass_time(1)
    for request in ("SADD k 1", "EXPIRE k 2", "SADD k 2", "SADD k 3", "SADD kept 1", "EXPIRE kept 2", "PERSIST kept"):
        client.ask(request)
    server.cluster.pass_time(5)
    assert server.stored_keys() == ["{redis:1}kept"]
