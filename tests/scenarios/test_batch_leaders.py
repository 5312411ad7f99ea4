"""The rules of batched commit that leaders keep, and not the state machine (docs/internals/two-phase-commit.md)."""

import pytest

from tests.scenarios.bank_cluster import STEPWISE, opened_bank
from tests.scenarios.test_hot_keys import run_callers
from tests.support.settings import knobs_with
from twisted_kv.errors import KVError
from twisted_kv.transport.protocol import (
    ADM_PAUSE,
    ANSWERS,
    KV_WRITE,
    PAUSE_REQUESTS,
    SHARD_ASK,
    SHARD_LOCK,
    PauseRequest,
)

pytestmark = pytest.mark.slow
LATENCY = 0.01


@pytest.fixture
def bank():
    """Group 100 coordinates the transfers from ``ann``, and has found the leader of group 101."""
    with opened_bank() as bank:
        bank.cluster.pass_time(1)  # until the groups have raised their feature level
        bank.clerk.router.coordinator_keys.hottest = lambda _: None
        bank.cluster.run(bank.transfer(bank.ann, bank.bob))
        assert bank.balances() == [9, 11, 10]
        yield bank


def pause_for_backup(bank, gid, ends=False):
    """Begin or end a backup's pause in one group only."""
    cluster = bank.cluster
    network = cluster.hub.at(cluster._world.host("administrator"))
    request = PAUSE_REQUESTS.encode(PauseRequest(gid, 1, ends))
    return network.call(cluster.endpoints[gid][0], ADM_PAUSE, request, 30.0).addCallback(ANSWERS.decode)


@pytest.mark.parametrize("rival", ["write", "transaction"])
def test_a_call_that_has_waited_for_a_key_goes_before_the_next_batch(bank, rival):
    """One ExchangeBatch releases the key and locks it again, so the key is never free by itself."""
    clerk, seconds = bank.cluster.clerk(), []
    clerk.router.coordinator_keys.hottest = lambda _: None

    def call():
        return clerk.increment(bank.bob) if rival == "write" else bank.transfer(bank.eve, bank.bob, clerk)

    async def call_repeatedly():
        for _ in range(3):
            await bank.cluster.sleep(0.2)
            began = bank.cluster.now
            await call()
            seconds.append(bank.cluster.now - began)

    async def transfer(number):
        await bank.cluster.sleep(number % 7 * LATENCY)  # so that some transaction always waits for the next batch
        await bank.transfer(bank.ann, bank.bob)

    bank.cluster.run(call())
    bank.cluster.network(delay=(LATENCY, LATENCY))
    calling = bank.cluster.start(call_repeatedly())
    run_callers(bank, transfer, 24, 1.5)
    bank.cluster.run(calling)
    assert max(seconds) < 12 * LATENCY


def test_the_coordinator_releases_the_locks_of_a_late_vote(bank):
    bank.withheld |= {SHARD_ASK}
    bank.cluster.pause(*bank.cluster.groups[101])
    transfer = bank.transfer(bank.ann, bank.bob)
    bank.cluster.pass_time(0.5)
    bank.cluster.heal()
    bank.cluster.run(transfer, timeout=0.5)
    assert bank.balances() == [8, 12, 10]


def test_a_late_copy_of_a_transaction_that_was_aborted_at_its_deadline_has_no_effect(bank):
    hub, writes = bank.cluster.hub, []
    send = hub.send_request

    def record(request):
        writes.extend([request] * (request.verb == KV_WRITE))
        send(request)

    hub.send_request = record
    bank.cluster.kill(*bank.cluster.groups[101])
    with pytest.raises(KVError, match="101"):
        bank.cluster.run(bank.transfer(bank.ann, bank.bob, timeout=1.0))
    bank.cluster.heal()
    bank.cluster.pass_time(3.0)
    send(writes[-1])
    bank.cluster.pass_time(1.0)
    assert bank.balances() == [9, 11, 10]


@pytest.mark.parametrize("gid", [100, 101], ids=["coordinator", "participant"])
def test_a_batch_waits_while_one_of_its_groups_is_paused_for_a_backup(bank, gid):
    counts = bank.cluster.run(pause_for_backup(bank, gid))
    transfer = bank.transfer(bank.ann, bank.bob)
    bank.cluster.pass_time(1.0)
    assert bank.cluster.run(pause_for_backup(bank, gid, ends=True)) == counts
    bank.cluster.run(transfer)
    assert bank.balances() == [8, 12, 10]


def test_a_pause_for_a_backup_begins_after_the_running_batch(bank):
    """The coordinating group has no lock while it waits for the votes."""
    bank.withheld |= {SHARD_LOCK}
    transfer = bank.transfer(bank.ann, bank.bob)
    bank.wait_until(lambda: bank.requests)
    pausing = pause_for_backup(bank, 100)
    bank.cluster.pass_time(0.1)
    bank.deliver()
    counts = bank.cluster.run(pausing)
    bank.cluster.run(transfer)
    assert bank.cluster.run(pause_for_backup(bank, 100, ends=True)) == counts


@pytest.mark.parametrize("limits", [{}, STEPWISE], ids=["batches", "stepwise"])
def test_a_pause_that_has_not_lasted_ends_with_other_counts(limits):
    with opened_bank(knobs=knobs_with(**limits)) as bank:
        bank.cluster.pass_time(1)
        counts = bank.cluster.run(pause_for_backup(bank, 101))
        bank.cluster.run(bank.transfer(bank.ann, bank.bob, timeout=20.0))
        assert bank.cluster.run(pause_for_backup(bank, 101, ends=True)) != counts


def test_a_pause_that_a_restart_has_interrupted_ends_with_other_counts(bank):
    """The restarted server cannot tell whether the group has taken locks meanwhile."""
    counts = bank.cluster.run(pause_for_backup(bank, 102))
    bank.cluster.kill(*bank.cluster.groups[102])
    bank.cluster.heal()
    bank.cluster.pass_time(3.0)  # until it leads again
    later = bank.cluster.run(pause_for_backup(bank, 102, ends=True))
    assert type(later) is type(counts) and later != counts
