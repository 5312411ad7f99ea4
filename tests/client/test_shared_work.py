from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.task import Clock

from twisted_kv.client.shared_work import SharedWork


def start(callers: int, *results: Deferred[None]) -> tuple[list[Deferred[None]], list[Any]]:
    """Let some callers need work that ends with these results; return their Deferreds, and what was done."""
    shared, left, done = SharedWork(Clock()), list(results), list[Any]()

    async def work() -> None:
        await left.pop(0)
        done.append("work")

    return [ensureDeferred(shared.run(lambda: bool(done), work, 10.0)) for _ in range(callers)], done


@pytest.mark.slow
def test_one_caller_works_for_thousands() -> None:
    working: Deferred[None] = Deferred()
    callers, done = start(2000, working)
    assert not any(caller.called for caller in callers)
    working.callback(None)
    assert all(caller.called and caller.result is None for caller in callers) and done == ["work"]


def test_after_an_error_the_next_caller_works() -> None:
    first, second = Deferred[None](), Deferred[None]()
    callers, done = start(3, first, second)
    first.errback(ValueError("no"))
    failed: list[Any] = []
    callers[0].addErrback(failed.append)
    assert failed[0].check(ValueError) and not callers[1].called
    second.callback(None)
    assert callers[1].called and callers[2].called and done == ["work"]


def test_a_caller_that_waits_can_be_cancelled() -> None:
    working: Deferred[None] = Deferred()
    callers, _ = start(3, working)
    canceled: list[Any] = []
    callers[1].addErrback(canceled.append)
    callers[1].cancel()
    assert canceled[0].check(CancelledError)
    working.callback(None)
    assert callers[0].called and callers[2].called


def test_a_caller_that_cancels_another_one_does_no_harm() -> None:
    working: Deferred[None] = Deferred()
    callers, _ = start(3, working)
    callers[2].addErrback(lambda failure: failure.trap(CancelledError))
    callers[1].addCallback(lambda _: callers[2].cancel())
    working.callback(None)
    assert all(caller.called for caller in callers)


@pytest.mark.slow
def test_an_error_resumes_only_the_next_caller() -> None:
    """Else thousands of callers would be resumed after each of thousands of errors."""
    results = [Deferred[None]() for _ in range(3)]
    shared, begun = SharedWork(Clock()), list[int]()
    asked = 0

    def is_done() -> bool:
        nonlocal asked
        asked += 1
        return False

    async def work() -> None:
        begun.append(asked)
        await results[len(begun) - 1]

    callers = [ensureDeferred(shared.run(is_done, work, 10.0)) for _ in range(1000)]
    for result in results[:2]:
        result.errback(ValueError("no"))
    assert begun == [1, 1001, 1002]
    for caller in callers:
        caller.addErrback(lambda _: None)
        caller.cancel()
