"""Atomic reads across groups write no log entry, and return the state of one moment."""

import pytest
from twisted.internet.defer import gatherResults

from tests.scenarios.bank_cluster import opened_bank
from twisted_kv import Get, Is
from twisted_kv.errors import Unavailable
from twisted_kv.transport.protocol import KV_READ, KV_SCAN, SHARD_FINISH


@pytest.fixture
def bank():
    with opened_bank() as opened:
        opened.cluster.pass_time(1)  # until the groups have raised their feature level
        yield opened


async def by_get_many(clerk, keys):
    return await clerk.get_many(keys, atomic=True)


async def by_steps(clerk, keys):
    return {each.key: each.value for each in (await clerk.transact((), [*map(Get, keys)])).results if each}


async def by_function(clerk, keys):
    async def read(tx):
        return {key: value for key in keys if (value := await tx.get(key, None)) is not None}

    return await clerk.transaction(read)


def count_entries(bank):
    cluster = bank.cluster
    return sum(cluster.leading_member(gid).replica.applied for gid in cluster.groups)


class SlowReader:
    """A read of two keys in two groups, whose requests the test delivers one at a time."""

    def __init__(self, bank, read, keys):
        self._bank, clerk = bank, bank.cluster.clerk()
        bank.cluster.run(clerk.get_many(keys))
        bank.withheld |= {KV_READ, KV_SCAN}
        self._result = bank.cluster.start(read(clerk, keys))
        bank.cluster.pass_time(0.02)

    def deliver(self, index):
        """Deliver one of the waiting requests, which are in the order of their keys."""
        self._bank._send(self._bank.requests.pop(index))
        self._bank.cluster.pass_time(0.02)

    def finish(self):
        self._bank.deliver()
        return self._bank.cluster.run(self._result)


@pytest.mark.slow
@pytest.mark.parametrize("read", [by_get_many, by_steps, by_function])
def test_a_read_with_a_missing_key_writes_nothing(bank, read):
    before = count_entries(bank)
    keys = [bank.eve, bank.key_in(101, "missing"), bank.ann]
    assert [*bank.cluster.run(read(bank.clerk, keys)).items()] == [(bank.eve, "10"), (bank.ann, "10")]
    assert count_entries(bank) == before


@pytest.mark.slow
@pytest.mark.parametrize(("value", "expected"), [("10", "eve"), ("11", "ann")])
def test_the_conditions_of_one_group_choose_the_branch_of_the_others(bank, value, expected):
    before, when = count_entries(bank), [Is(bank.ann, exists=True), Is(bank.bob, value=value)]
    done = bank.cluster.run(bank.clerk.transact(when, [Get(bank.eve), Get(bank.bob)], [Get(bank.ann), Get(bank.bob)]))
    assert (done.succeeded, [each.key for each in done.results]) == (value == "10", [getattr(bank, expected), bank.bob])
    assert count_entries(bank) == before


def test_scans_in_several_groups_write_nothing(bank):
    prefixes = ["{" + key + "}/" for key in bank.accounts]
    bank.cluster.run(bank.clerk.put_many({prefix + "item": "" for prefix in prefixes[1:]}))
    before = count_entries(bank)

    async def count(tx):
        return [await tx.count(prefix) for prefix in prefixes]

    assert bank.cluster.run(bank.clerk.transaction(count)) == [0, 1, 1] and count_entries(bank) == before


@pytest.mark.parametrize("read", [by_get_many, by_steps])
def test_a_key_that_existed_only_between_the_rounds_is_noticed(bank, read):
    keys = [bank.key_in(100, "first"), bank.key_in(101, "second")]
    reader = SlowReader(bank, read, keys)
    reader.deliver(1)
    bank.cluster.run(bank.clerk.put_many(dict.fromkeys(keys, "x"), atomic=True))
    reader.deliver(0)
    reader.deliver(0)
    bank.cluster.run(bank.clerk.delete_many(keys, atomic=True))
    bank.cluster.pass_time(0.05)
    assert reader.finish() == {}


@pytest.mark.parametrize("read", [by_get_many, by_steps])
def test_a_half_finished_transfer_is_noticed(bank, read):
    reader = SlowReader(bank, read, [bank.ann, bank.bob])
    reader.deliver(1)
    bank.withheld.add(SHARD_FINISH)
    bank.cluster.run(bank.transfer(bank.ann, bank.bob))
    reader.deliver(0)
    reader.deliver(-1)
    reader.deliver(-1)
    assert reader.finish() == {bank.ann: "9", bank.bob: "11"}


def test_confirmations_from_different_rounds_do_not_add_up(bank):
    reader = SlowReader(bank, by_steps, [bank.ann, bank.bob])
    for _ in range(3):
        reader.deliver(0)
    bank.cluster.run(bank.transfer(bank.ann, bank.bob))
    bank.cluster.pass_time(0.02)
    assert reader.finish() == {bank.ann: "9", bank.bob: "11"}


@pytest.mark.slow
def test_steady_expiry_of_other_keys_causes_no_two_phase_commit(bank):
    cluster, missing, writer = bank.cluster, bank.key_in(101, "missing"), bank.cluster.clerk()

    async def expire():
        for number in range(100):
            await writer.put("{" + missing + "}" + str(number), "", ttl=0.01)
            await writer.delete("{" + missing + "}" + str(number - 1))

    async def read():
        for _ in range(50):
            assert await by_get_many(bank.clerk, [bank.ann, missing]) == {bank.ann: "10"}

    cluster.run(gatherResults([cluster.start(expire()), cluster.start(read())]))
    assert bank.count_commits() == 0


@pytest.mark.slow
@pytest.mark.parametrize("read", [by_get_many, by_steps])
def test_keys_that_keep_changing_are_read_by_two_phase_commit(bank, read):
    cluster, writer = bank.cluster, bank.cluster.clerk()
    cluster.network(delay=(0.005, 0.005))
    cluster.run(writer.increment(bank.bob, 0))

    async def write():
        for _ in range(60):
            cluster.start(writer.increment(bank.bob, 0))
            await cluster.sleep(0.004)

    writing = cluster.start(write())
    cluster.pass_time(0.05)
    assert cluster.run(read(bank.clerk, [bank.ann, bank.bob])) == {bank.ann: "10", bank.bob: "10"}
    assert not writing.called and bank.count_commits() > 0
    cluster.run(writing)


@pytest.mark.parametrize("read", [by_get_many, by_steps])
def test_a_read_fails_definitely_while_a_group_is_down(bank, read):
    bank.cluster.kill(*bank.cluster.groups[101])
    with pytest.raises(Unavailable):
        bank.cluster.run(read(bank.clerk, [bank.ann, bank.bob]), 20)


@pytest.mark.slow
@pytest.mark.parametrize("read", [by_get_many, by_steps])
def test_reads_of_a_changing_key_leave_time_for_two_phase_commit(bank, read):
    cluster, writer = bank.cluster, bank.cluster.clerk()
    cluster.network(delay=(0.05, 0.05))
    cluster.run(gatherResults([bank.transfer(bank.ann, bank.bob), writer.increment(bank.bob, 0)]))
    cluster.run(bank.clerk.increment(bank.bob, 0))

    async def write():
        for _ in range(60):
            writer.increment(bank.bob, 0)
            await cluster.sleep(0.04)

    writing, bank.clerk.router.default_timeout = cluster.start(write()), lambda: 0.65
    for _ in range(3):
        assert cluster.run(read(bank.clerk, [bank.ann, bank.bob])) == {bank.ann: "9", bank.bob: "11"}
    cluster.run(writing)
    cluster.pass_time(1)


@pytest.mark.slow
@pytest.mark.parametrize("read", [by_get_many, by_steps])
def test_a_timeout_that_is_too_short_for_two_phase_commit_is_used_for_the_rounds(bank, read):
    bank.cluster.network(delay=(0.05, 0.05))
    bank.cluster.run(bank.clerk.put_many(dict.fromkeys(bank.accounts, "1")))
    before, bank.clerk.router.default_timeout = count_entries(bank), lambda: 0.3
    assert bank.cluster.run(read(bank.clerk, bank.accounts)) == dict.fromkeys(bank.accounts, "1")
    assert count_entries(bank) == before
