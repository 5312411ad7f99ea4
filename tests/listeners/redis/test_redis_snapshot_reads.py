"""Redis reads across groups return the state of one moment, and need a log entry only if the keys keep changing."""

import pytest

from tests.listeners.redis.simulated_redis import SimulatedRedis
from tests.scenarios.bank_cluster import opened_bank
from tests.scenarios.test_snapshot_reads import SlowReader, count_entries
from twisted_kv.client.calls.snapshot_reads import CHECKS_MAX
from twisted_kv.transport.protocol import SHARD_FINISH

PREFIX = "redis:"
both_forms = pytest.mark.parametrize("is_multi", [False, True], ids=["pipeline", "multi"])


@pytest.fixture
def bank():
    with opened_bank() as opened:
        opened.redis = SimulatedRedis(opened.cluster)
        opened.keys = [opened.key_in(gid, PREFIX) for gid in (100, 101)]
        opened.cluster.pass_time(1)
        opened.cluster.run(reading(opened, False)(None, opened.keys))  # the listener finds the leaders
        yield opened
        opened.redis.close()


def reading(bank, is_multi):
    """A pipeline of GETs reads strings directly, and a MULTI runs on a view."""

    async def read(_, keys):
        connection, gets = bank.redis.connect(), [["GET", key.removeprefix(PREFIX)] for key in keys]
        connection.send(*(["MULTI", *gets, "EXEC"] if is_multi else gets))
        replies = await connection.wait()
        return replies[-1] if is_multi else replies

    return read


def create_and_delete(bank, key):
    withheld, bank.withheld = bank.withheld, set()
    bank.cluster.run(bank.clerk.put(key, "x"))
    bank.cluster.run(bank.clerk.delete(key))
    bank.withheld = withheld


@both_forms
def test_a_read_with_a_missing_key_writes_nothing(bank, is_multi):
    bank.cluster.run(bank.clerk.put(bank.keys[0], "1"))
    before = count_entries(bank)
    assert bank.cluster.run(reading(bank, is_multi)(None, bank.keys)) == [b"1", None]
    assert count_entries(bank) == before


@both_forms
def test_a_key_that_existed_only_between_the_rounds_is_noticed(bank, is_multi):
    reader = SlowReader(bank, reading(bank, is_multi), bank.keys)
    reader.deliver(1)
    bank.cluster.run(bank.clerk.put_many(dict.fromkeys(bank.keys, "x"), atomic=True))
    reader.deliver(0)
    reader.deliver(0)
    bank.cluster.run(bank.clerk.delete_many(bank.keys, atomic=True))
    bank.cluster.pass_time(0.05)
    assert reader.finish() == [None, None]


@both_forms
def test_a_half_finished_transfer_is_noticed(bank, is_multi):
    bank.cluster.run(bank.clerk.put_many(dict.fromkeys(bank.keys, "10")))
    reader = SlowReader(bank, reading(bank, is_multi), bank.keys)
    reader.deliver(1)
    bank.withheld.add(SHARD_FINISH)
    bank.cluster.run(bank.transfer(*bank.keys))
    reader.deliver(0)
    reader.deliver(-1)
    reader.deliver(-1)
    assert reader.finish() == [b"9", b"11"]


@pytest.mark.parametrize(("changes", "commits"), [(1, 0), (1 + CHECKS_MAX, 1)])
def test_a_multi_needs_two_phase_commit_only_if_a_missing_key_keeps_changing(bank, changes, commits):
    reader = SlowReader(bank, reading(bank, True), bank.keys)
    for _ in range(changes):
        reader.deliver(0)
        reader.deliver(0)
        create_and_delete(bank, bank.keys[1])
    assert reader.finish() == [None, None]
    assert bank.count_commits() == commits
