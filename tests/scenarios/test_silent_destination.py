"""A shard that moves to a group that is down is served by its source, to every kind of call."""

import pytest

from tests.scenarios.bank_cluster import SHARDS, opened_bank
from tests.support.settings import knobs_with
from twisted_kv import Increment, Put, Unavailable
from twisted_kv.state_machine import slices
from twisted_kv.state_machine.key_shards import shard_of


@pytest.fixture(params=["kill", "pause"])
def bank(request):
    """The shard of ``ann`` has been moving for 15 seconds to the group of ``eve``, which does not answer."""
    with opened_bank(members=3) as bank:
        cluster = bank.cluster
        bank.tagged = f"{{{bank.ann}}}"
        getattr(cluster, request.param)(*cluster.groups[102])
        cluster.run(cluster.controller_clerk().move(shard_of(bank.ann, SHARDS), 102))
        cluster.pass_time(15)
        yield bank


@pytest.mark.slow
def test_a_new_clerk_writes_and_reads(bank):
    cluster, clerk = bank.cluster, bank.cluster.clerk()
    assert cluster.run(clerk.increment(bank.ann)) == 11
    began = cluster.now
    for expected in range(12, 40):
        others = cluster.start(clerk.get(bank.eve, timeout=0.3)).addErrback(lambda failure: failure.trap(Unavailable))
        assert cluster.run(clerk.increment(bank.ann)) == expected
        cluster.run(others)
    assert cluster.now - began < 28 * 0.4, "the failures of other calls do not send these to the destination again"


@pytest.mark.slow
def test_a_new_clerk_scans_and_watches(bank):
    cluster, key = bank.cluster, bank.tagged + "k"
    cluster.run(cluster.clerk().put(key, "old"))
    assert cluster.run(cluster.clerk().count(prefix=bank.tagged)) == 1
    watch = cluster.clerk().watch(key)
    cluster.run(watch.started)
    cluster.run(cluster.clerk().put(key, "new"))
    assert cluster.run(watch.next()).value == "new"


@pytest.mark.slow
def test_a_third_group_coordinates_a_transaction_on_the_shard(bank):
    cluster, clerk = bank.cluster, bank.cluster.clerk()
    for _ in range(3):
        cluster.run(clerk.transact((), [Increment(bank.bob, -1), Increment(bank.ann, 1)], timeout=20))
    assert [cluster.run(clerk.get(key)) for key in (bank.ann, bank.bob)] == ["13", "7"]


@pytest.mark.slow
def test_clerks_follow_the_shard_when_the_destination_returns(bank):
    cluster, writer, scanner = bank.cluster, bank.cluster.clerk(), bank.cluster.clerk()
    cluster.run(writer.put(bank.tagged + "a", "v"))
    assert cluster.run(scanner.count(prefix=bank.tagged)) == 1
    cluster.heal()
    cluster.settle()
    cluster.run(writer.put(bank.tagged + "b", "v", timeout=1))
    assert cluster.run(scanner.count(prefix=bank.tagged, timeout=2)) == 2


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_source_that_has_been_shut_down_gets_no_call_and_delays_none(fault):
    with opened_bank(members=3) as bank:
        cluster = bank.cluster
        cluster.run(cluster.controller_clerk().move(shard_of(bank.ann, SHARDS), 102))
        cluster.settle()
        assert cluster.run(bank.clerk.increment(bank.ann)) == 11
        getattr(cluster, fault)(*cluster.groups[100])
        cluster.kill(*cluster.groups[102])
        with pytest.raises(Unavailable, match="g102"):
            cluster.run(bank.clerk.get(bank.ann, timeout=3))
        cluster.restart(*cluster.groups[102])
        assert cluster.run(bank.clerk.increment(bank.ann, timeout=3)) == 12


def test_a_shard_that_is_held_for_long_work_is_found_at_its_source():
    knobs = knobs_with(long_keys=8, many_steps=2, slice_work=10 * slices.KEY_WORK, pause_seconds=0.02)
    with opened_bank(knobs=knobs) as bank:
        cluster, is_running = bank.cluster, True
        cluster.pass_time(10)  # the groups reach their feature level
        cluster.kill(*cluster.groups[102])
        cluster.run(cluster.controller_clerk().move(shard_of(bank.ann, SHARDS), 102))

        async def write(clerk, number):
            while is_running:
                await clerk.transact((), [Put(f"{{{bank.ann}}}{number}/{each}", "x") for each in range(12)])

        writers = [cluster.start(write(cluster.clerk(), number)) for number in range(4)]
        cluster.pass_time(2)
        assert cluster.run(cluster.clerk().get(bank.ann, timeout=3)) == "10"
        is_running = False
        for writer in writers:
            cluster.run(writer)
