"""A transaction locks its groups in parallel, and in order only after a conflict."""

from random import Random

import pytest
from twisted.internet.defer import gatherResults

from tests.scenarios.bank_cluster import opened_bank
from tests.scenarios.test_hot_keys import run_callers
from twisted_kv import Increment, KVError
from twisted_kv.replica.tasks.contention import Contention
from twisted_kv.transport.protocol import SHARD_FINISH, SHARD_LOCK

pytestmark = pytest.mark.slow
LATENCY = 0.01


@pytest.fixture
def bank():
    """Six groups. ``keys`` has a key in each, and every Clerk in ``clerks`` has its sessions open."""
    with opened_bank(groups=6) as bank:
        cluster = bank.cluster
        cluster.pass_time(1)  # until the groups have raised their feature level
        bank.keys = [bank.key_in(gid, "key") for gid in cluster.groups]
        bank.clerks = [cluster.clerk() for _ in range(4)]
        for clerk in bank.clerks:
            cluster.run(clerk.put_many(dict.fromkeys(bank.keys, "0")))
        for first in range(6):  # each coordinator finds the other leaders
            cluster.run(add(bank.clerk, bank.keys[first:] + bank.keys[:first], 0))
        cluster.network(delay=(LATENCY, LATENCY))
        cluster.pass_time(2)
        yield bank


def add(clerk, keys, amount=1):
    return clerk.transact((), [Increment(key, amount) for key in keys])


def seconds_of(bank, work):
    began = bank.cluster.now
    bank.cluster.run(work)
    return bank.cluster.now - began


def count_begun(bank):
    return sum(bank.state_of(gid).begun for gid in bank.cluster.groups)


def values(bank):
    return [int(each) for each in bank.cluster.run(bank.clerk.get_many(bank.keys)).values()]


def test_a_commit_takes_as_long_with_six_groups_as_with_two(bank):
    two = seconds_of(bank, add(bank.clerks[0], bank.keys[:2]))
    bank.cluster.pass_time(0.1)
    assert seconds_of(bank, add(bank.clerks[0], bank.keys)) < two + LATENCY


def test_a_transaction_out_of_order_waits_briefly_for_one_that_is_finishing(bank):
    bank.withheld.add(SHARD_FINISH)
    bank.cluster.run(add(bank.clerks[0], bank.keys[:2]))
    before, waiting = count_begun(bank), add(bank.clerks[1], [bank.keys[0], *bank.keys[1:4]])
    bank.cluster.pass_time(5 * LATENCY)
    bank.deliver()
    bank.cluster.run(waiting)
    assert count_begun(bank) == before + 1 and values(bank) == [2, 2, 1, 1, 0, 0]


def test_a_deadlock_is_ended_by_an_immediate_retry_in_order(bank):
    """Each coordinator reserves its own key before the other one's request arrives."""
    before, (first, second, third, *_) = count_begun(bank), bank.keys
    both = gatherResults([add(bank.clerks[0], [first, second, third]), add(bank.clerks[1], [third, second, first])])
    assert seconds_of(bank, both) < 30 * LATENCY
    assert values(bank) == [2, 2, 2, 0, 0, 0] and count_begun(bank) > before + 2
    assert sum(bank.state_of(gid).aborted for gid in bank.cluster.groups) == 0


def test_constant_conflicts_cost_little_throughput(bank, monkeypatch):
    def count_commits():
        random = Random(1)
        done, errors = run_callers(bank, lambda n: add(bank.clerks[n % 4], random.sample(bank.keys, 4)), 8, 6.0)
        assert not errors
        return len(done)

    in_parallel = count_commits()
    monkeypatch.setattr(Contention, "was_contended", lambda *_: True)
    assert in_parallel > 0.85 * count_commits()


def test_a_group_that_is_down_blocks_the_other_keys_for_one_vote_timeout(bank):
    bank.cluster.pause(*bank.cluster.groups[102])
    add(bank.clerks[0], bank.keys[:3]).addErrback(lambda failure: failure.trap(KVError))
    bank.wait_until(lambda: bank.is_locked(101))
    assert seconds_of(bank, bank.clerks[1].put(bank.keys[1], "1")) < 1.2


@pytest.mark.parametrize("fault", ["pause", "kill"])
def test_locks_out_of_order_are_released_early_if_an_earlier_group_is_down(bank, fault):
    getattr(bank.cluster, fault)(*bank.cluster.groups[100])
    adding = add(bank.clerks[0], bank.keys[2::-1])
    bank.wait_until(lambda: bank.is_locked(101))
    assert seconds_of(bank, bank.clerks[1].put(bank.keys[1], "1")) < 0.4
    for _ in range(40):
        bank.cluster.pass_time(0.1)
        assert not bank.is_locked(101)
    adding.addErrback(lambda failure: failure.trap(KVError))


def test_a_group_that_is_too_slow_for_parallel_votes_gets_more_time_in_order(bank):
    """The group with the lowest gid is then asked first, while the transaction blocks no other keys."""
    hub, slow = bank.cluster.hub, bank.cluster.leader(100)
    send = hub.send_request

    def send_late(request):
        is_late = request.verb == SHARD_LOCK and request.target == slow
        bank.cluster.clock.callLater(1.4 * is_late, send, request)

    hub.send_request = send_late
    bank.cluster.run(add(bank.clerks[0], bank.keys[2::-1]))
    assert 1.4 < seconds_of(bank, add(bank.clerks[0], bank.keys[2::-1])) < 1.7
    assert values(bank) == [2, 2, 2, 0, 0, 0]
