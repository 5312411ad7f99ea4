"""Timers, regular checks, running tasks and occurrences."""

import pytest
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock

from twisted_kv.common.scheduling.tasks import Occurrence, Periodic, RunningTasks, Timer


def test_a_timer_makes_only_its_last_call_and_can_always_be_stopped() -> None:
    clock, seen = Clock(), list[str]()
    timer = Timer(clock)
    timer.stop()
    timer.start(1, seen.append, "replaced")
    timer.start(2, seen.append, "last")
    assert (timer.is_running, timer.due) == (True, 2)
    clock.advance(2)
    assert (seen, timer.is_running, timer.due) == (["last"], False, None)
    timer.stop()
    timer.start(1, seen.append, "stopped")
    timer.stop()
    assert not clock.getDelayedCalls()


def test_a_periodic_call_counts_from_the_call_before_and_can_stop_itself() -> None:
    clock, times = Clock(), list[float]()

    def check() -> None:
        times.append(clock.seconds())
        if len(times) == 3:
            periodic.stop()

    periodic = Periodic(clock, 2, check)
    periodic.start(now=True)
    clock.pump([5, 1, 1, 2])
    assert (times, periodic.is_running) == ([0, 5, 7], False)


def test_a_periodic_call_goes_on_after_an_exception() -> None:
    clock = Clock()
    Periodic(clock, 1, lambda: 1 / 0).start()
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            clock.advance(1)


def test_a_cancellation_fails_an_added_deferred_and_ends_a_started_coroutine() -> None:
    async def work(awaited: Deferred[None]) -> None:
        await awaited

    tasks, failing, seen = RunningTasks(), Deferred[None](), list[object]()
    for running in (tasks.start(work(failing)), tasks.add(Deferred()), tasks.start(work(Deferred()))):
        running.addErrback(lambda failure: failure.type).addCallback(seen.append)
    failing.errback(KeyError())
    tasks.cancel()
    assert seen == [KeyError, CancelledError, None]


def test_a_task_that_has_ended_is_not_cancelled() -> None:
    tasks, later = RunningTasks(), Deferred[None]()
    tasks.add(Deferred[None]()).addCallback(lambda _: later).callback(None)
    tasks.cancel()
    assert not later.called


def test_all_that_wait_are_resumed_once_each_time() -> None:
    occurrence, seen = Occurrence(), list[str]()
    occurrence.happen()
    for name in "ab":
        occurrence.wait().addCallback(lambda _, name=name: seen.append(name))
    assert seen == []
    occurrence.happen()
    occurrence.happen()
    assert seen == ["a", "b"]


def test_one_that_is_cancelled_because_of_another_is_not_resumed() -> None:
    occurrence, seen = Occurrence(), list[object]()
    waiting: list[Deferred[None]] = [occurrence.wait() for _ in range(2)]
    waiting[0].addCallback(lambda _: waiting[1].cancel())
    waiting[1].addBoth(lambda result: seen.append(result.check(CancelledError)))
    occurrence.happen()
    assert seen == [CancelledError]
