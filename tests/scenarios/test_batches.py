"""Short transactions across groups are committed in batches (docs/internals/two-phase-commit.md)."""

from random import Random

import pytest
from twisted.internet.defer import DeferredList, gatherResults

from tests.scenarios.bank_cluster import opened_bank
from tests.scenarios.test_hot_keys import run_callers
from twisted_kv import Get, Increment, Is, Put
from twisted_kv.replica.handlers.batch_handlers import BatchHandlers
from twisted_kv.transport.protocol import KV_WAIT, KV_WRITE, SHARD_ASK, SHARD_FINISH, SHARD_LOCK, ErrorAnswer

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


def record_requests(bank):
    """Return a list that gets the verb and the target group of each request about transactions from now on."""
    hub, requests = bank.cluster.hub, []
    send, gids = hub.send_request, {bank.cluster.leader(gid): gid for gid in bank.cluster.groups}

    def record(request):
        if request.verb in (KV_WRITE, KV_WAIT, SHARD_LOCK, SHARD_FINISH, SHARD_ASK):
            requests.append((request.verb, gids[request.target]))
        send(request)

    hub.send_request = record
    return requests


def values(bank):
    return [int(each) for each in bank.cluster.run(bank.clerk.get_many(bank.keys)).values()]


def test_a_commit_takes_as_long_with_six_groups_as_with_two(bank):
    two = seconds_of(bank, add(bank.clerks[0], bank.keys[:2]))
    bank.cluster.pass_time(0.1)
    assert seconds_of(bank, add(bank.clerks[0], bank.keys)) < two + LATENCY


def test_many_transactions_on_the_same_keys_share_one_message_for_each_group(bank):
    requests, clerk = record_requests(bank), bank.clerks[0]
    clerk.router.coordinator_keys.hottest = lambda _: None
    results = bank.cluster.run(gatherResults([add(clerk, bank.keys[:3]) for _ in range(50)]))
    bank.cluster.settle()
    assert [each.results for each in results] == [(number,) * 3 for number in range(1, 51)]
    assert requests == [(KV_WRITE, 100), (SHARD_LOCK, 101), (SHARD_LOCK, 102), (SHARD_FINISH, 101), (SHARD_FINISH, 102)]


def test_a_transaction_that_has_assumed_the_wrong_branch_is_decided_in_the_next_batch(bank):
    clerk, (own, other, *_) = bank.clerks[0], bank.keys
    failing = clerk.transact([Is(own, value="no")], [Increment(own), Increment(other, 100)])
    calls = [failing, add(clerk, [own, other]), clerk.transact((), [Get(own), Get(other)])]
    failed, added, read = bank.cluster.run(gatherResults(calls))
    assert not failed and added.results == (1, 1) and [entry.value for entry in read.results] == ["1", "1"]


def test_transactions_whose_conditions_have_failed_need_no_further_batch(bank):
    requests, clerk, (own, other, *_) = record_requests(bank), bank.clerks[0], bank.keys
    clerk.router.coordinator_keys.hottest = lambda _: None
    calls = [clerk.transact([Is(own, value="0")], [Put(own, "taken"), Increment(other)]) for _ in range(30)]
    assert sum(map(bool, bank.cluster.run(gatherResults(calls)))) == 1
    assert requests.count((SHARD_LOCK, 101)) == 1


def test_coordinators_that_lock_the_keys_of_each_other_need_no_abort(bank):
    first, second, third, *_ = bank.keys
    both = gatherResults([add(bank.clerks[0], [first, second, third]), add(bank.clerks[1], [third, second, first])])
    assert seconds_of(bank, both) < 15 * LATENCY
    assert values(bank) == [2, 2, 2, 0, 0, 0] and bank.count_aborts() == 0


def test_a_transaction_on_many_hot_keys_does_not_starve(bank):
    """Each of its keys in other groups is locked all the time by another coordinator."""

    async def keep_locked(index):
        """A steady stream, so that some transaction always waits for the coordinator's next batch."""
        clerks, keys = [bank.cluster.clerk() for _ in range(3)], [bank.keys[index], bank.keys[3 + index]]
        calls = []
        for clerk in clerks:
            clerk.router.coordinator_keys.hottest = lambda _: None
        for number in range(150):
            calls.append(add(clerks[number % 3], keys))
            await bank.cluster.sleep(LATENCY)
        await gatherResults(calls)

    streams = gatherResults([bank.cluster.start(keep_locked(index)) for index in range(2)])
    bank.cluster.pass_time(0.5)
    assert seconds_of(bank, add(bank.clerks[3], bank.keys[2:5])) < 20 * LATENCY
    bank.cluster.run(streams)


def test_constant_conflicts_between_coordinators_abort_nothing(bank):
    random = Random(1)
    for clerk in bank.clerks:
        clerk.router.coordinator_keys.hottest = lambda _: None
    done, errors = run_callers(bank, lambda n: add(bank.clerks[n % 4], random.sample(bank.keys, 4)), 8, 6.0)
    assert not errors and not bank.count_aborts() and len(done) > 3.0 / (8 * LATENCY)


@pytest.mark.parametrize("fault", ["pause", "kill"])
def test_a_silent_group_delays_only_the_transactions_that_need_it(bank, fault):
    getattr(bank.cluster, fault)(*bank.cluster.groups[100])
    adding = add(bank.clerks[0], bank.keys[2::-1])
    bank.wait_until(lambda: bank.is_locked(101))
    assert seconds_of(bank, bank.clerks[1].put(bank.keys[1], "1")) < 0.4
    for _ in range(30):
        assert seconds_of(bank, add(bank.clerks[1], [bank.keys[2], bank.key_in(103, "other")])) < 5 * LATENCY
        bank.cluster.pass_time(0.1)
        assert not bank.is_locked(101)
    bank.cluster.heal()
    assert bank.cluster.run(adding).results == (31, 2, 1) and not bank.count_aborts()


def test_a_group_that_is_slow_gets_more_time(bank):
    hub, slow = bank.cluster.hub, bank.cluster.leader(100)
    send = hub.send_request

    def send_late(request):
        is_late = request.verb == SHARD_LOCK and request.target == slow
        bank.cluster.clock.callLater(1.4 * is_late, send, request)

    hub.send_request = send_late
    bank.cluster.run(add(bank.clerks[0], bank.keys[2::-1]))
    assert 1.4 < seconds_of(bank, add(bank.clerks[0], bank.keys[2::-1])) < 1.7
    assert values(bank) == [2, 2, 2, 0, 0, 0]


def test_a_group_that_does_not_know_batches_gets_stepwise_commit(bank, monkeypatch):
    """Version 0.5.0 rejects the request as malformed."""
    exchange = BatchHandlers.exchange

    async def reject_in_101(handlers, request):
        if any(step.key == bank.keys[1] for part in request.parts for step in part.transaction.then):
            return ErrorAnswer(1, "BadRequest", "unknown tag")
        return await exchange(handlers, request)

    monkeypatch.setattr(BatchHandlers, "exchange", reject_in_101)
    for _ in range(3):
        assert seconds_of(bank, add(bank.clerks[0], bank.keys[:3])) < 15 * LATENCY
        bank.cluster.pass_time(3)
    assert values(bank) == [3, 3, 3, 0, 0, 0] and bank.state_of(100).begun == 3 and not bank.count_aborts()


def test_transactions_that_wait_for_a_dead_group_do_not_count_as_a_backlog(bank):
    bank.cluster.kill(*bank.cluster.groups[102])
    steps = [Increment(bank.keys[0]), Increment(bank.keys[2])]
    doomed = DeferredList([bank.clerks[0].transact((), steps) for _ in range(300)], consumeErrors=True)
    bank.cluster.pass_time(1)
    steps = [Increment(bank.key_in(100, "other")), Increment(bank.keys[1])]
    for _ in range(20):
        assert seconds_of(bank, bank.clerks[1].transact((), steps, timeout=1.0)) < 5 * LATENCY
    assert not any(succeeded for succeeded, _ in bank.cluster.run(doomed))


def test_transactions_that_cannot_share_a_batch_leave_room_for_others(bank):
    steps = [*map(Get, bank.keys[:2]), *map(Increment, bank.keys[:2])]
    serial = gatherResults([bank.clerks[0].transact((), steps, timeout=20.0) for _ in range(340)])
    bank.cluster.pass_time(0.3)
    assert seconds_of(bank, add(bank.clerks[1], [bank.key_in(gid, "other") for gid in (100, 101)])) < 8 * LATENCY
    assert seconds_of(bank, bank.clerks[0].put(bank.key_in(100, "plain"), "")) < 3 * LATENCY
    bank.cluster.run(serial, 20.0)
    assert values(bank)[:2] == [340, 340]
