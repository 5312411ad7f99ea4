"""An open loop keeps its rate, and latencies count from the time at which a call was due."""

from typing import Any

import pytest
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock

from benchmarks.loads import open_loop
from benchmarks.loads.open_loop import CallLog, OpenLoop
from twisted_kv.errors import Overloaded


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(open_loop, "perf_counter", clock.seconds)
    return clock


def test_the_rate_does_not_depend_on_the_answers(clock: Clock) -> None:
    due: list[float] = []
    open_loop = OpenLoop(clock, 100.0, lambda number, at: due.append(at))
    running = Deferred.fromCoroutine(open_loop.run())
    clock.pump([0.01] * 50)
    clock.advance(0.5)
    assert len(due) == open_loop.issued == 101
    assert due == pytest.approx([number / 100 for number in range(101)])
    assert open_loop.late == pytest.approx(0.49, abs=0.02)
    open_loop.stop()
    clock.advance(0.1)
    assert running.called and open_loop.issued == 101


def test_a_latency_counts_from_when_the_call_was_due(clock: Clock) -> None:
    call_log, call = CallLog(), Deferred[Any]()
    clock.advance(1.0)
    recorded = call_log.record(0.75, call)
    clock.advance(0.5)
    call.callback(None)
    assert recorded.result is True
    assert list(call_log.latencies_us) == [750_000] and list(call_log.at) == [1.5]


def test_failures_are_counted_by_class(clock: Clock) -> None:
    call_log = CallLog()
    assert call_log.record(0.0, fail(Overloaded("full", 0.3))).result is False
    call_log.record(0.0, fail(Overloaded("full again", 0.4)))
    assert call_log.errors == {"Overloaded": 2} and call_log.first_errors == {"Overloaded": "full"}
    assert call_log.retry_after == [0.3, 0.4] and len(call_log.error_latencies_us) == 2


def test_gaps_and_latencies_in_an_interval(clock: Clock) -> None:
    call_log = CallLog()
    for moment in (1.0, 2.0, 2.5, 4.0, 9.0):
        clock.advance(moment - clock.seconds())
        call_log.record(moment - 0.01 * moment, succeed(None))
    assert call_log.between(2.0, 9.0) == pytest.approx([20_000, 25_000, 40_000], abs=2)
    assert call_log.longest_gap(0.5, 4.5) == pytest.approx(1.5)
    assert call_log.longest_gap(2.0, 8.0) == pytest.approx(4.0), "including a gap without an end"
