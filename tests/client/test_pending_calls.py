"""Deadlines of calls, and the errors at the deadline."""

import pytest
from twisted.internet.defer import CancelledError
from twisted.internet.task import Clock

from twisted_kv.client.batching.load_shedding import QueueEstimator
from twisted_kv.client.batching.pending_calls import READ, Call, PendingCalls, Session
from twisted_kv.errors import Closed, NotAuthorized, OutcomeUnknown, Overloaded, Unavailable
from twisted_kv.state_machine.outcomes import ErrorOutcome


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def calls(clock: Clock):
    return PendingCalls(clock)


def begin(calls: PendingCalls, timeout=10.0, verb="p"):
    call = calls.begin(verb, "k", None if verb == READ else "v", "", timeout)
    results = []
    call.deferred.addBoth(results.append)
    return call, results


def numbered(call: Call):
    """Give the call a sequence number, as if it had been sent once."""
    session = Session(0, b"n" * 16, lambda _: None)
    session.set_number(1)
    assert session.assign_sequence(call)
    return call


def test_each_call_ends_at_its_own_deadline(clock: Clock, calls: PendingCalls):
    _, late = begin(calls, 3.0)
    _, early = begin(calls, 1.0)
    _, middle = begin(calls, 2.0)
    for at, expected in [(0.9, (0, 0, 0)), (1.0, (1, 0, 0)), (2.0, (1, 1, 0)), (3.0, (1, 1, 1))]:
        clock.advance(at - clock.seconds())
        assert (len(early), len(middle), len(late)) == expected
    assert clock.getDelayedCalls() == []


def test_a_call_that_times_out_in_a_long_queue_is_overloaded(clock: Clock, calls: PendingCalls):
    """Unlike Unavailable, Overloaded has a retry_after."""
    call, results = begin(calls, 1.0)
    call.estimator = QueueEstimator(clock)
    call.estimator.waiting = 10_000
    assert call.estimator.retry_after(call.deadline) is None
    for _ in range(1000):
        clock.advance(0.0009)
        call.estimator.count_answers(1)
    clock.advance(0.1)
    assert results[0].check(Overloaded)
    assert results[0].value.retry_after == pytest.approx(call.estimator.wait_seconds, rel=0.01)
    assert call.estimator.waiting == 9_999


def test_all_calls_share_one_timer(clock: Clock, calls: PendingCalls):
    for _ in range(100):
        begin(calls)[0].succeed(None)
        assert len(clock.getDelayedCalls()) == 1
    clock.advance(10.0)
    assert clock.getDelayedCalls() == []
    assert calls.pending.waiting == {}


def test_a_call_can_begin_while_another_one_times_out(clock: Clock, calls: PendingCalls):
    again = []
    first, _ = begin(calls, 1.0)
    first.deferred.addBoth(lambda _: again.append(begin(calls, 0.5)[1]))
    begin(calls, 5.0)
    clock.advance(1.0)
    clock.advance(0.5)
    assert len(again[0]) == 1
    assert len(calls.pending.waiting) == 1


@pytest.mark.parametrize(
    ("flying", "unsettled", "busy", "error"),
    [
        (False, False, None, Unavailable),
        (False, False, 0.5, Overloaded),
        (True, False, None, OutcomeUnknown),
        (False, True, None, OutcomeUnknown),
        (False, True, 0.5, OutcomeUnknown),
    ],
)
def test_the_error_shows_whether_a_call_may_have_been_executed(
    clock: Clock, calls: PendingCalls, flying, unsettled, busy, error
):
    """Scenario 20."""
    call, results = begin(calls)
    numbered(call)
    call.in_flight, call.maybe_executed, call.retry_after, call.last_failure = (
        flying,
        unsettled,
        busy,
        "node 2 is not the leader",
    )
    clock.advance(10.0)
    assert type(results[0].value) is error
    assert "the call timed out after 10 s; node 2 is not the leader" in str(results[0].value)
    if error is OutcomeUnknown:
        assert "repeat it only if that is safe" in str(results[0].value), "the text says what to do"


def test_a_missing_right_is_reported_with_the_key(calls: PendingCalls):
    call, results = begin(calls)
    call.refuse(ErrorOutcome("NotAuthorized", "user bob may not write this key"))
    assert type(results[0].value) is NotAuthorized
    assert results[0].value.text == "user bob may not write this key (the key is 'k')"


def test_a_read_never_fails_with_outcome_unknown(clock: Clock, calls: PendingCalls):
    call, results = begin(calls, verb=READ)
    call.in_flight = call.maybe_executed = True
    clock.advance(10.0)
    assert type(results[0].value) is Unavailable


def test_a_cancelled_call_is_removed(calls: PendingCalls):
    call, results = begin(calls)
    session = numbered(call).session
    call.deferred.cancel()
    assert results[0].check(CancelledError)
    assert call.settled
    assert calls.pending.waiting == {}
    assert session.floor == 2


def test_removing_the_ids_of_a_call(calls: PendingCalls):
    call, _ = begin(calls)
    session = numbered(call).session
    call.clear_ids()
    assert (call.session, call.sequence, session.floor) == (None, 0, 2)
    call.maybe_executed = True
    with pytest.raises(AssertionError):
        call.clear_ids()


def test_close_ends_every_call(clock: Clock, calls: PendingCalls):
    outcomes = [begin(calls)[1] for _ in range(3)]
    calls.close()
    assert [type(results[0].value) for results in outcomes] == [Closed] * 3
    assert clock.getDelayedCalls() == []


def test_a_new_call_never_gets_the_sequence_number_of_another(calls: PendingCalls):
    """Also if the calls end out of order. The servers would take the new call for a retry."""
    oldest = numbered(begin(calls)[0])
    session = oldest.session
    ended, pending, new = (begin(calls)[0] for _ in range(3))
    assert session.assign_sequence(ended) and session.assign_sequence(pending)
    ended.succeed(None)
    assert session.assign_sequence(new) and new.sequence > pending.sequence > oldest.sequence
