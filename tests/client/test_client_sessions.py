"""Sequence numbers, floor and limit of a session in the client."""

from collections.abc import Callable

import pytest
from twisted.internet.task import Clock

from twisted_kv.client.batching.pending_calls import SEQUENCES_IN_FLIGHT_MAX, Call, PendingCalls, Session
from twisted_kv.common.constants import SESSION_RESULTS_MAX

MakeCalls = Callable[[int], list[Call]]


@pytest.fixture
def calls():
    calls = PendingCalls(Clock())
    return lambda count: [calls.begin("p", "k", "v", None, 10.0) for _ in range(count)]


@pytest.fixture
def settled():
    return []


@pytest.fixture
def session(settled: list[Call]):
    return Session(3, b"n" * 16, settled.append)


def test_calls_have_no_sequence_before_the_session_is_open(session: Session, calls: MakeCalls, settled: list[Call]):
    """Scenario 11: ids are assigned before the first attempt."""
    [call] = calls(1)
    assert not session.assign_sequence(call)
    session.waiting.append(call)
    session.set_number(5)
    assert settled == [call]
    assert (call.session, call.sequence, session.number) == (session, 1, 5)


def test_the_floor_is_the_lowest_number_whose_result_is_needed(session: Session, calls: MakeCalls):
    session.set_number(1)
    first, second, third = calls(3)
    assert all(session.assign_sequence(call) for call in (first, second, third))
    assert [call.sequence for call in (first, second, third)] == [1, 2, 3]
    second.succeed(None)
    assert session.floor == 1
    first.deferred.addErrback(lambda _: None)
    first.deferred.cancel()
    assert session.floor == 3
    third.succeed(None)
    assert session.floor == 4


def test_the_limit_of_writes_in_flight_counts_from_the_floor(session: Session, calls: MakeCalls, settled: list[Call]):
    """Results above a slow call stay stored at the servers, so these calls count although they are settled."""
    session.set_number(1)
    first, *others = calls(SEQUENCES_IN_FLIGHT_MAX)
    extra = calls(2)
    assert all(session.assign_sequence(call) for call in (first, *others))
    assert not session.assign_sequence(extra[0])
    session.waiting.extend(extra)
    for call in others:
        call.succeed(None)
    assert settled == []
    extra[0].succeed(None)
    first.succeed(None)
    assert settled == [extra[1]], "a call that was settled meanwhile is skipped"
    assert extra[1].sequence == SEQUENCES_IN_FLIGHT_MAX + 1
    assert SEQUENCES_IN_FLIGHT_MAX <= SESSION_RESULTS_MAX // 2


def test_take_waiting_returns_unsettled_calls(session: Session, calls: MakeCalls):
    first, second = calls(2)
    session.waiting.extend([first, second])
    first.succeed(None)
    assert session.take_waiting() == [second]
    assert not session.waiting
