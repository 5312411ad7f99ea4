from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.task import Clock
from twisted.logger import globalLogPublisher

from twisted_kv.server.process import reactor_setup
from twisted_kv.server.process.reactor_lag import PROBE_SECONDS, RECENT_SECONDS, WARN_SECONDS, ReactorLag


@pytest.fixture
def clock() -> Clock:
    return Clock()


def block(clock: Clock, seconds: float) -> None:
    """Block the reactor for this time, then run the delayed calls."""
    clock.rightNow += seconds
    clock.advance(PROBE_SECONDS)


def run_normally(clock: Clock, seconds: float) -> None:
    for _ in range(round(seconds / PROBE_SECONDS)):
        clock.advance(PROBE_SECONDS)


def lags(lag: ReactorLag) -> tuple[float, float]:
    status = lag.status()
    return status.stall_ms, status.stall_longest_ms


def test_no_lag_without_a_block(clock: Clock) -> None:
    lag = ReactorLag(clock)
    run_normally(clock, 2.0)
    assert lags(lag) == (0.0, 0.0)


def test_the_longest_lag_of_the_last_minute_and_since_the_start(clock: Clock) -> None:
    lag = ReactorLag(clock)
    for seconds in (0.1, 0.3, 0.2):
        block(clock, seconds)
        run_normally(clock, RECENT_SECONDS / 4)
    assert lags(lag) == pytest.approx((300.0, 300.0))
    run_normally(clock, RECENT_SECONDS / 2)
    assert lags(lag) == pytest.approx((200.0, 300.0))
    run_normally(clock, RECENT_SECONDS)
    assert lags(lag) == pytest.approx((0.0, 300.0))


def test_memory_does_not_grow(clock: Clock) -> None:
    lag = ReactorLag(clock)
    for number in range(10_000):
        block(clock, 0.001 * (number % 7))
    assert len(lag._recent) < 10


def test_a_long_lag_is_logged(clock: Clock) -> None:
    warned: list[Any] = []
    globalLogPublisher.addObserver(warned.append)
    try:
        lag = ReactorLag(clock)
        block(clock, WARN_SECONDS * 0.9)
        assert not warned
        block(clock, WARN_SECONDS * 2)
    finally:
        globalLogPublisher.removeObserver(warned.append)
    assert [event["seconds"] for event in warned] == pytest.approx([WARN_SECONDS * 2])
    lag.close()


def test_close_cancels_the_timer(clock: Clock) -> None:
    lag = ReactorLag(clock)
    run_normally(clock, 0.1)
    lag.close()
    assert not clock.getDelayedCalls()


def test_it_can_be_closed_twice(clock: Clock) -> None:
    """A server that is stopped while it starts may do so."""
    lag = ReactorLag(clock)
    lag.close()
    lag.close()
    assert not clock.getDelayedCalls()


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_server_measures_short_blocks_with_few_wake_ups(monkeypatch: pytest.MonkeyPatch, is_frozen: bool) -> None:
    """The block is between two timers: either a request takes long, or the process wakes up late."""
    clock, blocks, polls = Clock(), [0.03], []

    def poll(_: Any, timeout: float, now: Any) -> tuple[int, float]:
        polls.append(timeout)
        due = clock.seconds() + timeout
        clock.rightNow = due + (blocks.pop() if blocks else 0)
        return 0, clock.seconds() if is_frozen else due

    clock.runUntilCurrent = clock.timeout = clock.stop = None
    monkeypatch.setattr(reactor_setup, "time", SimpleNamespace(monotonic=clock.seconds))
    monkeypatch.setattr(reactor_setup, "poll", poll)
    loop = reactor_setup.ServerLoop(clock)
    clock.take_longest_iteration = loop.take_longest_iteration
    clock.advance(5)
    lag = ReactorLag(clock)
    loop.poll(0.001)
    while clock.seconds() < 6:
        loop.poll(max(0, clock.getDelayedCalls()[0].getTime() - clock.seconds()))
        clock.advance(0)
    assert lags(lag) == (30.0, 30.0) and len(polls) < 10
