"""Cross-group transactions share one hot key at full speed, and degrade gracefully where they must be serial."""

from itertools import count

import pytest
from twisted.internet.defer import DeferredList, gatherResults

from tests.scenarios.bank_cluster import opened_bank
from twisted_kv import Enqueue, Increment, Is, Put
from twisted_kv.client.calls.turns import Wanted
from twisted_kv.common.scheduling.budget import ANSWER_SHARE_MAX
from twisted_kv.errors import BadRequest, KVError, Overloaded
from twisted_kv.replica.contention_settings import BatchSettings, ContentionSettings
from twisted_kv.state_machine.commit_commands import OVERLOAD_MIN
from twisted_kv.transport.protocol import SHARD_ASK, SHARD_FINISH

pytestmark = pytest.mark.slow
ONE_AT_A_TIME = ContentionSettings(batches=BatchSettings(batch_transactions=1))
"""With batches of one transaction, a few callers are enough to overload a coordinator."""
one_at_a_time = pytest.mark.parametrize("settings", [ONE_AT_A_TIME], ids=["small batches"])


@pytest.fixture
def settings():
    return ContentionSettings()


@pytest.fixture
def bank(settings, knobs):
    with opened_bank(knobs=knobs.changed(contention=settings)) as opened:
        opened.cluster.pass_time(1)  # until the groups have raised their feature level
        yield opened


def run_callers(bank, call, callers, seconds):
    """Run callers in a closed loop. Return the results of the second half of the time, and all errors."""
    cluster, results, errors = bank.cluster, [], []
    end, numbers = cluster.now + seconds, count()

    async def repeat():
        while cluster.now < end:
            try:
                result = await call(next(numbers))
            except KVError as error:
                errors.append(error)
                await cluster.sleep(getattr(error, "retry_after", 0))
            else:
                results.extend([result] * (end - seconds / 2 < cluster.now < end))

    cluster.run(gatherResults([cluster.start(repeat()) for _ in range(callers)]))
    return results, errors


def purchase(bank, counter, number, place=1):
    steps = [Put(bank.key_in(101, f"order{number}-"), ""), Enqueue("receipts", "")]
    steps.insert(place, Increment(counter))
    return bank.clerk.transact((), steps).addCallback(lambda done: done.results[place])


@pytest.mark.parametrize(("gid", "place"), [(100, 0), (100, 2), (102, 1)])
def test_a_shared_counter_does_not_slow_purchases(bank, gid, place):
    apart, _ = run_callers(bank, lambda n: purchase(bank, bank.key_in(gid, f"sold{n}-"), n, place), 16, 0.4)
    shared, errors = run_callers(bank, lambda n: purchase(bank, bank.key_in(gid), n, place), 16, 0.4)
    assert len(shared) > 0.7 * len(apart) > 30 and not errors


@pytest.mark.parametrize("place", [0, 1], ids=["at the coordinator", "in another group"])
def test_the_returned_sums_are_exact(bank, place):
    bank.clerk.router.coordinator_keys.hottest = lambda _: None
    sums = bank.cluster.run(gatherResults([purchase(bank, bank.ann, number, place) for number in range(30)]))
    assert sorted(sums) == [*range(11, 41)] and bank.balances() == [40, 10, 10]


def test_only_the_purchases_that_overflow_the_counter_fail(bank):
    bank.cluster.run(bank.clerk.put(bank.ann, str(2**63 - 11)))
    ended = bank.cluster.run(DeferredList([purchase(bank, bank.ann, n) for n in range(20)], consumeErrors=True))
    assert [result.type for succeeded, result in ended if not succeeded] == [BadRequest] * 10
    assert bank.cluster.run(bank.clerk.count("order")) == 10


def test_only_one_of_the_transactions_of_a_batch_meets_its_condition(bank):
    steps = [[Put(bank.ann, "taken"), Put(bank.key_in(101, f"order{n}-"), "")] for n in range(10)]
    done = bank.cluster.run(gatherResults([bank.clerk.transact([Is(bank.ann, value="10")], each) for each in steps]))
    assert sum(map(bool, done)) == bank.cluster.run(bank.clerk.count("order")) == 1


def test_readers_of_a_hot_key_do_not_starve(bank):
    reader, seconds = bank.cluster.clerk(), []

    async def read():
        for call in [lambda: reader.get(bank.ann), lambda: reader.get_many([bank.eve, bank.ann], atomic=True)] * 3:
            began = bank.cluster.now
            await call()
            seconds.append(bank.cluster.now - began)

    bank.cluster.start(read())
    run_callers(bank, lambda number: purchase(bank, bank.ann, number, 0), 16, 0.6)
    assert len(seconds) == 6 and max(seconds) < 0.2


def test_opposite_transfers_do_not_deadlock(bank):
    pair = [bank.ann, bank.bob]
    done, errors = run_callers(bank, lambda number: bank.transfer(*pair[:: 1 if number % 2 else -1]), 4, 1.0)
    assert len(done) > 15 and not errors and not bank.count_aborts()


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        pytest.param("transfer", ONE_AT_A_TIME, id="two counters"),
        pytest.param(
            "transfer", ContentionSettings(batches=BatchSettings(batch_transactions=1, waiting_max=20)), id="full queue"
        ),
        pytest.param("read and write", ContentionSettings(), id="read and write"),
    ],
)
def test_excess_callers_get_a_definite_error_with_the_cause_and_cost_no_throughput(bank, kind):
    def call(number):
        async def add(tx):
            tx.put(bank.bob, str(int(await tx.get(bank.bob)) + 1))
            tx.put(bank.key_in(100, f"order{number}-"), "")

        if kind == "read and write":
            return bank.clerk.transaction(add, timeout=1.0)
        return bank.transfer(bank.ann, bank.bob, timeout=1.0)

    few, errors = run_callers(bank, call, 6, 4.0)
    assert few and not errors
    many, errors = run_callers(bank, call, 150, 4.0)
    assert len(many) > 0.85 * len(few)
    assert errors and all(error.definite for error in errors)
    named = [each for each in errors if not (kind == "transfer" and isinstance(each, Overloaded))]
    assert all(repr(bank.bob) in str(each) for each in named)


def test_a_conflict_on_another_key_does_not_stop_the_purchases_on_the_counter(bank):
    bank.cluster.run(gatherResults([purchase(bank, bank.ann, number) for number in range(8)]))
    seconds = []

    async def buy(tx):
        tx.put(bank.eve, await tx.get(bank.eve))
        tx.increment(bank.ann)
        began = bank.cluster.now
        await (purchase(bank, bank.ann, 9) if seconds else bank.clerk.increment(bank.eve))
        seconds.append(bank.cluster.now - began)

    bank.cluster.run(bank.clerk.transaction(buy))
    assert len(seconds) == 2 and seconds[1] < 0.1


def test_opposite_transfers_share_the_keys_fairly(bank):
    done, end = {bank.ann: 0, bank.bob: 0}, bank.cluster.now + 3

    async def repeat(source, target):
        while bank.cluster.now < end:
            await bank.transfer(source, target, timeout=2.0)
            done[source] += 1

    pairs = [(bank.ann, bank.bob), (bank.bob, bank.ann)] * 20
    bank.cluster.run(gatherResults([bank.cluster.start(repeat(*pair)) for pair in pairs]))
    assert min(done.values()) > 0.6 * max(done.values())


@pytest.mark.parametrize("purchasers", [0, 12])
def test_a_home_with_more_callers_gets_a_larger_share_of_a_key(bank, purchasers):
    other, numbers, end = bank.cluster.clerk(), count(), bank.cluster.now + 3

    async def repeat(call):
        while bank.cluster.now < end:
            assert await call()

    calls = [lambda: bank.transfer(bank.bob, bank.ann, other, 2.0)] * 60
    calls += [lambda: bank.transfer(bank.ann, bank.bob, timeout=2.0)] * 4
    calls += [lambda: bank.transfer(bank.ann, bank.key_in(102, f"order{next(numbers)}-"), timeout=2.0)] * purchasers
    bank.cluster.run(gatherResults([bank.cluster.start(repeat(call)) for call in calls], consumeErrors=True))
    assert not bank.count_aborts()


def test_older_transactions_do_not_block_the_turn_for_which_they_wait(bank):
    other, attempts = bank.cluster.clerk(), []

    async def add(tx):
        attempts.append(await tx.get(bank.ann))
        tx.put(bank.ann, str(int(attempts[-1]) + 1))

    bank.cluster.network(delay=(0.005, 0.006))
    added = bank.cluster.sleep(1).addCallback(lambda _: other.transaction(add, timeout=1.5))
    run_callers(bank, lambda _: bank.transfer(bank.ann, bank.bob), 30, 2.5)
    bank.cluster.run(added)
    assert len(attempts) <= 2


@one_at_a_time
def test_a_retry_shortly_before_the_deadline_gets_its_outcome(bank):
    pair = [bank.ann, bank.bob]
    _, errors = run_callers(bank, lambda n: bank.transfer(*pair[:: 1 if n % 50 else -1], timeout=0.5), 50, 3.0)
    assert errors and all(error.definite for error in errors)


@one_at_a_time
def test_a_short_timeout_aborts_no_other_transaction_of_its_batch(bank):
    calls = [bank.transfer(bank.ann, bank.bob, timeout=timeout) for timeout in [10.0] * 30 + [0.2]]
    ended = bank.cluster.run(DeferredList(calls, consumeErrors=True))
    assert [succeeded for succeeded, _ in ended] == [True] * 30 + [False] and bank.count_aborts() == 1


@pytest.mark.parametrize("settings", [ContentionSettings(batches=BatchSettings(waiting_max=10))])
def test_a_burst_that_exceeds_the_room_in_its_home_is_retried_soon(bank):
    calls = [bank.transfer(bank.ann, bank.key_in(101, f"order{n}-"), timeout=0.6) for n in range(25)]
    assert all(bank.cluster.run(gatherResults(calls)))


@pytest.mark.parametrize("settings", [ContentionSettings(batches=BatchSettings(waiting_max=10))])
def test_a_burst_that_exceeds_the_room_in_its_coordinator_is_retried_on_a_slow_link(bank):
    bank.cluster.network(delay=(0.2, 0.22))
    for _ in range(3):
        bank.cluster.run(bank.clerk.increment(bank.ann))
    calls = [bank.transfer(bank.ann, bank.key_in(101, f"order{n}-"), timeout=4.0) for n in range(15)]
    assert all(bank.cluster.run(gatherResults(calls)))


@one_at_a_time
def test_a_burst_gets_definite_errors_when_the_link_has_just_become_slow(bank):
    bank.cluster.network(delay=(0.025, 0.0275))
    calls = [bank.transfer(bank.ann, bank.bob, timeout=1.0) for _ in range(60)]
    errors = [each.value for done, each in bank.cluster.run(DeferredList(calls, consumeErrors=True)) if not done]
    assert errors and all(error.definite for error in errors)


def test_a_burst_of_updates_reserves_no_time_for_a_cross_group_commit(bank):
    bank.cluster.network(delay=(0.02, 0.022))
    bank.cluster.run(bank.clerk.increment(bank.bob))
    calls = [bank.clerk.update(bank.bob, lambda old: str(int(old) + 1), timeout=2.0) for _ in range(50)]
    assert sum(done for done, _ in bank.cluster.run(DeferredList(calls, consumeErrors=True))) >= 21


@pytest.mark.parametrize("target", ["ann", "bob"])
def test_a_transaction_with_a_short_timeout_ends_a_long_turn(bank, target):
    cluster, key, slow = bank.cluster, getattr(bank, target), bank.cluster.clerk()
    cluster.run(slow.router.new_turn(4.0, True, cluster.now).take(Wanted([key], [key]), cluster.now + 1))
    assert cluster.run(bank.transfer(bank.ann, bank.bob, timeout=0.5))


@pytest.mark.parametrize("share", [0.65, 0.7, 0.75])
def test_a_late_retry_on_replicated_groups_has_a_known_outcome(share):
    with opened_bank(members=3) as bank:
        cluster, other, attempts = bank.cluster, bank.cluster.clerk(), count()
        cluster.pass_time(1)
        cluster.run(other.increment(bank.bob))
        cluster.network(delay=(0.025, 0.0275))
        cluster.run(bank.clerk.increment(bank.bob))
        ends_at = cluster.now + share

        async def late(tx):
            await tx.get_many([bank.ann, bank.bob])
            await (cluster.sleep(max(0, ends_at - cluster.now)) if next(attempts) else other.increment(bank.bob))
            tx.put(bank.ann, "2")
            tx.put(bank.bob, "2")

        ended = bank.clerk.transaction(late, timeout=1.0)
        assert cluster.run(ended.addCallbacks(lambda _: True, lambda failure: failure.value.definite))


def test_one_slow_write_does_not_make_a_contended_function_give_up(bank):
    cluster, other, attempts = bank.cluster, bank.cluster.clerk(), count()

    async def slow(tx):
        began = cluster.now
        await tx.get(bank.bob)
        if next(attempts) == 0:
            await other.increment(bank.bob)
        else:
            cluster.network(delay=(0.5, 0.5))
            await bank.clerk.put(bank.key_in(101, "other"), "")
            cluster.network()
        await cluster.sleep(began + 3 - cluster.now)
        tx.put(bank.ann, "1")

    cluster.run(bank.clerk.transaction(slow, timeout=10))
    assert next(attempts) == 2


def test_a_function_allows_for_its_commit_when_it_has_only_read_the_contended_group(bank):
    cluster, clerk, attempts = bank.cluster, bank.cluster.clerk(), count()
    cluster.run(clerk.get_many([bank.ann, bank.bob]))
    cluster.network(delay=(0.05, 0.055))
    cluster.run(clerk.put(bank.ann, "1"))

    async def slow(tx):
        await tx.get(bank.ann)
        await tx.get(bank.bob)
        if next(attempts) == 0:
            await bank.clerk.increment(bank.bob)
        await cluster.sleep(1)
        tx.put(bank.ann, "2")

    with pytest.raises(KVError) as raised:
        cluster.run(clerk.transaction(slow, timeout=3.0))
    assert raised.value.definite


@one_at_a_time
def test_a_burst_that_is_too_large_loses_only_its_excess_and_the_margin_for_answers(bank):
    began = bank.cluster.now
    bank.cluster.run(gatherResults([bank.transfer(bank.ann, bank.bob) for _ in range(100)]))
    timeout = (bank.cluster.now - began) / (1 - ANSWER_SHARE_MAX)
    calls = [bank.transfer(bank.ann, bank.bob, timeout=timeout) for _ in range(160)]
    errors = [each.value for done, each in bank.cluster.run(DeferredList(calls, consumeErrors=True)) if not done]
    assert 20 < len(errors) < 70 and all(isinstance(error, Overloaded) for error in errors)


def test_a_transaction_that_waits_for_a_dead_group_delays_locks_for_two_seconds_at_most(bank):
    bank.cluster.kill(*bank.cluster.groups[102])
    doomed = DeferredList([bank.transfer(bank.ann, bank.eve, timeout=5.0) for _ in range(2)], consumeErrors=True)
    while not doomed.called:
        assert bank.cluster.run(bank.transfer(bank.bob, bank.ann), 2.0)
        bank.cluster.pass_time(0.2)


@pytest.mark.parametrize(
    ("held", "timeout"), [(1.8, 2.0), (3.8, 4.0), (9.6, 10.0), (9.75, 10.0), (9.8, 10.0), (12.0, 10.0)]
)
def test_a_transaction_without_rivals_waits_for_a_lock_until_its_timeout(bank, held, timeout):
    bank.withheld.update([SHARD_FINISH, SHARD_ASK])
    bank.cluster.run(bank.transfer(bank.ann, bank.bob))
    bank.cluster.sleep(held).addCallback(lambda _: bank.deliver())
    call = bank.transfer(bank.ann, bank.bob, timeout=timeout)
    [(succeeded, result)] = bank.cluster.run(DeferredList([call], consumeErrors=True))
    assert succeeded == (held < timeout)
    assert succeeded or result.value.definite


def test_a_function_without_rivals_waits_for_its_turn_until_its_timeout(bank):
    attempts = []

    async def add(tx):
        attempts.append(await tx.get(bank.ann))
        tx.put(bank.ann, str(int(attempts[-1]) + 1))
        if len(attempts) == 1:
            await bank.clerk.increment(bank.ann)

    bank.cluster.run(bank.clerk.transaction(add))  # after this conflict, the function begins with a turn
    began = bank.cluster.now
    for _ in range(7):
        bank.cluster.start(bank.clerk.router.new_turn(0.4, True, 0.0).take(Wanted(written=[bank.ann]), began + 10))
    bank.cluster.pass_time(0.05)
    bank.cluster.run(bank.clerk.transaction(add, timeout=3.0))
    assert attempts == ["10", "11", "12"] and bank.cluster.now - began > 2.8


@one_at_a_time
def test_a_few_rivals_on_a_slow_link_get_definite_errors(bank):
    bank.cluster.network(delay=(0.05, 0.055))
    done, errors = run_callers(bank, lambda _: bank.transfer(bank.ann, bank.bob, timeout=1.0), 8, 6.0)
    assert done and errors and all(error.definite for error in errors)


@pytest.mark.parametrize(("turns_ahead", "contenders"), [(1, 0), (4, OVERLOAD_MIN), (19, OVERLOAD_MIN)])
def test_a_function_that_has_its_turn_can_use_its_whole_timeout(bank, turns_ahead, contenders):
    pauses = [lambda: bank.clerk.increment(bank.ann), lambda: bank.cluster.sleep(0)]
    pauses.append(lambda: bank.cluster.sleep(began + 9.8 - bank.cluster.now))

    async def copy(tx):
        tx.put(bank.ann, await tx.get(bank.ann))
        await pauses.pop(0)()

    def take_turns(count, since):
        for _ in range(count):
            turn = bank.clerk.router.new_turn(0.4, True, since)
            bank.cluster.start(turn.take(Wanted(written=[bank.ann]), began + 10, lambda: began + 9))

    bank.cluster.run(bank.clerk.transaction(copy))
    began = bank.cluster.now
    take_turns(turns_ahead, 0.0)
    bank.cluster.sleep(0.1).addCallback(lambda _: take_turns(contenders, bank.cluster.now))
    bank.cluster.pass_time(0.01)
    bank.cluster.run(bank.clerk.transaction(copy, timeout=10.0))
    assert not pauses
