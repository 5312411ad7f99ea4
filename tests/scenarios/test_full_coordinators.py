"""Transactions wait in their Clerks while a coordinator has no room for them (docs/internals/overload.md)."""

import pytest
from twisted.internet.defer import DeferredList, gatherResults

from tests.scenarios.bank_cluster import opened_bank
from twisted_kv.common.scheduling.callers import CALLER, Caller
from twisted_kv.errors import KVError
from twisted_kv.replica.tasks.batch_coordinator import BatchCoordinator
from twisted_kv.state_machine.batch_commands import GROUP_REQUESTS
from twisted_kv.state_machine.commands import GROUP_COMMANDS
from twisted_kv.transport.protocol import KV_WAIT, KV_WRITE, SHARD_LOCK

pytestmark = pytest.mark.slow
LATENCY = 0.01
little_room = pytest.mark.knobs(waiting_max=10)


@pytest.fixture
def bank(knobs):
    """Group 100 coordinates the transfers from ``ann``, and has found the leader of group 101."""
    with opened_bank(knobs=knobs) as bank:
        bank.cluster.pass_time(1)  # until the groups have raised their feature level
        bank.clerk = open_clerk(bank)
        bank.cluster.network(delay=(LATENCY, LATENCY))
        yield bank


def open_clerk(bank):
    clerk = bank.cluster.clerk()
    clerk.router.coordinator_keys.hottest = lambda _: None
    clerk.router.least_busy = lambda key, _: key
    bank.cluster.run(bank.transfer(bank.ann, bank.bob, clerk))
    return clerk


def start_burst(bank, count, clerk=None, timeout=10.0):
    return [bank.transfer(bank.ann, bank.bob, clerk, timeout) for _ in range(count)]


def seconds_of(bank, work):
    began = bank.cluster.now
    bank.cluster.run(work)
    return bank.cluster.now - began


def delay_requests(bank, verb, seconds_for):
    """Delay each request with this verb by the result of a function of its body."""
    hub, send = bank.cluster.hub, bank.cluster.hub.send_request
    hub.send_request = lambda each: bank.cluster.clock.callLater(
        seconds_for(each.body) if each.verb == verb else 0, send, each
    )


def record_writes(bank):
    """Return a list that gets every operation that is sent from now on."""
    operations = []
    delay_requests(bank, KV_WRITE, lambda body: operations.extend(GROUP_COMMANDS.decode(body).operations) or 0)
    return operations


@little_room
def test_a_refused_clerk_sends_transactions_as_fast_as_others_end(bank):
    sent = record_writes(bank)
    assert seconds_of(bank, gatherResults(start_burst(bank, 300))) < 30 * 6 * LATENCY
    assert len(sent) < 2.2 * 300


@little_room
def test_a_backlog_is_sent_in_the_order_of_its_calls(bank):
    results = bank.cluster.run(gatherResults(start_burst(bank, 40)))
    assert [each.results[1] for each in results] == [*range(12, 52)]


@little_room
def test_a_backlog_does_not_slow_a_single_caller_afterward(bank):
    bank.cluster.run(gatherResults(start_burst(bank, 15)))
    for _ in range(20):
        assert seconds_of(bank, bank.transfer(bank.ann, bank.bob)) < 5 * LATENCY


@little_room
def test_a_backlog_is_sent_when_other_clerks_make_room(bank):
    other = open_clerk(bank)
    first = gatherResults(start_burst(bank, 10, other))
    bank.cluster.pass_time(LATENCY / 2)
    assert seconds_of(bank, gatherResults([first, *start_burst(bank, 5)])) < 30 * LATENCY


@pytest.mark.knobs(waiting_max=0)
def test_a_clerk_asks_a_full_coordinator_less_and_less_often(knobs):
    with opened_bank(knobs=knobs) as bank:
        bank.cluster.pass_time(1)
        sent = record_writes(bank)
        ended = bank.cluster.run(DeferredList(start_burst(bank, 20), consumeErrors=True))
        assert {type(failure.value).__name__ for _, failure in ended} == {"Overloaded"}
        assert len(sent) <= 20 + 10 and bank.balances() == [10, 10, 10]


@little_room
def test_a_transaction_that_is_withdrawn_in_flight_does_not_join_the_backlog(bank):
    calls = start_burst(bank, 11)
    bank.cluster.pass_time(LATENCY / 2)
    max(bank.clerk.router.calls.pending.waiting, key=lambda call: call.number).withdraw()
    ended = bank.cluster.run(DeferredList(calls, consumeErrors=True))
    assert [succeeded for succeeded, _ in ended] == [True] * 10 + [False] and bank.balances()[1] == 21


@little_room
def test_closing_a_clerk_ends_its_backlog(bank):
    ended = DeferredList(start_burst(bank, 100), consumeErrors=True)
    bank.cluster.pass_time(5 * LATENCY)
    bank.cluster.run(bank.clerk.close())
    assert not bank.clerk.router.clock.getDelayedCalls()
    *_, (_, last) = bank.cluster.run(ended)
    assert isinstance(last.value, KVError) and last.value.definite


def test_a_clerk_avoids_a_coordinator_for_which_many_of_its_writes_wait(bank):
    clerk = bank.cluster.clerk()
    bank.cluster.run(bank.transfer(bank.ann, bank.bob, clerk))
    sent, calls = record_writes(bank), [clerk.put(bank.key_in(100, "other"), "") for _ in range(100)]
    bank.cluster.run(gatherResults([*calls, bank.transfer(bank.ann, bank.bob, clerk)]))
    assert {each.key for each in sent} == {bank.key_in(100, "other"), bank.bob}


@pytest.mark.knobs(batch_transactions=4, slow_batch_transactions=4)
@pytest.mark.parametrize("connections", [1, 20])
def test_a_user_with_many_transactions_does_not_delay_another(bank, monkeypatch, connections):
    """With one connection, users are not distinguished."""
    add, user, callers = BatchCoordinator.add, Caller(), {}

    def add_as_user(coordinator, operation, transaction, *arguments):
        if connections > 1 and transaction.then[1].key == bank.bob:
            caller = callers.setdefault(CALLER.get(), Caller(user))
            return caller.call(lambda _: add(coordinator, operation, transaction, *arguments), b"")
        return add(coordinator, operation, transaction, *arguments)

    monkeypatch.setattr(BatchCoordinator, "add", add_as_user)
    clerks = [open_clerk(bank) for _ in range(connections)]
    calls = [call for clerk in clerks for call in start_burst(bank, 200 // connections, clerk)]
    bank.cluster.pass_time(5 * LATENCY)
    assert seconds_of(bank, bank.transfer(bank.ann, bank.key_in(101, "other"), timeout=1.0)) < 7 * LATENCY
    bank.cluster.run(gatherResults(calls))


def test_slow_batches_shrink_and_grow_again(bank):
    sizes, seconds_each = [], 0.02

    def seconds_for(body):
        sizes.append(len(GROUP_REQUESTS.decode(body).parts))
        return seconds_each * sizes[-1]

    delay_requests(bank, SHARD_LOCK, seconds_for)
    for count in (8, 16, 32, 64, 128):  # the coordinator gets used to the slow group
        bank.cluster.run(gatherResults(start_burst(bank, count)))
    sizes.clear()
    bank.cluster.run(gatherResults(start_burst(bank, 400, timeout=60.0)))
    assert 50 < max(sizes) <= 100
    seconds_each = 0
    bank.cluster.run(gatherResults(start_burst(bank, 400)))
    assert max(sizes) > 128


def test_a_poll_that_was_long_on_its_way_does_not_postpone_the_deadline(bank):
    bank.cluster.kill(*bank.cluster.groups[101])
    delays = iter([0])
    delay_requests(bank, KV_WAIT, lambda _: next(delays, 0.4))
    call = DeferredList([bank.transfer(bank.ann, bank.bob, timeout=8.0)], consumeErrors=True)
    machine = bank.cluster.leading_member(100).machine
    bank.wait_until(lambda: machine.operations.aborts == 1, 7.6)
    bank.cluster.run(call)
