"""A leader accepts what it can answer within ``QUEUE_SECONDS``, and tells other callers when to retry."""

import pytest
from twisted.internet.task import Clock

from twisted_kv.replica.handlers.load_shedding import BYTES_MIN, QUEUE_SECONDS, SAMPLE_SECONDS, SAMPLES_MAX, LoadLimiter


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def limiter(clock):
    return LoadLimiter(clock)


def run_load(clock, limiter, rate, seconds):
    """Answer and accept so many bytes per second: the queue keeps its length."""
    for _ in range(round(seconds / SAMPLE_SECONDS)):
        clock.advance(SAMPLE_SECONDS)
        size = round(rate * SAMPLE_SECONDS)
        limiter.start(size)
        limiter.finish(size)


def test_an_idle_leader_accepts_a_request_of_any_size(limiter):
    assert limiter.retry_after(1 << 30) is None


def test_a_minimum_is_accepted_before_any_measurement(limiter):
    limiter.start(BYTES_MIN // 2)
    assert limiter.retry_after(BYTES_MIN // 2) is None
    assert limiter.retry_after(BYTES_MIN // 2 + 1) == QUEUE_SECONDS


def test_the_queue_is_limited_by_the_measured_rate(clock, limiter):
    rate = 10 * BYTES_MIN / QUEUE_SECONDS
    limiter.start(BYTES_MIN)
    run_load(clock, limiter, rate, 1.0)
    assert limiter.retry_after(8 * BYTES_MIN) is None
    assert limiter.retry_after(9 * BYTES_MIN + 1) is not None


def test_retry_after_is_the_time_to_answer_the_queue(clock, limiter):
    rate = 10 * BYTES_MIN / QUEUE_SECONDS
    limiter.start(8 * BYTES_MIN)
    run_load(clock, limiter, rate, 1.0)
    assert limiter.retry_after(3 * BYTES_MIN) == pytest.approx(0.8 * QUEUE_SECONDS)


def test_the_limit_recovers_after_a_pause(clock, limiter):
    """Otherwise a lower limit would cause a lower measured rate, and so on."""
    rate = 10 * BYTES_MIN / QUEUE_SECONDS
    limiter.start(BYTES_MIN)
    run_load(clock, limiter, rate, SAMPLES_MAX * SAMPLE_SECONDS)
    clock.advance(1.0)
    run_load(clock, limiter, rate, SAMPLE_SECONDS)
    assert limiter.retry_after(5 * BYTES_MIN) is None


def test_idle_time_does_not_count(clock, limiter):
    limiter.start(BYTES_MIN)
    run_load(clock, limiter, 10 * BYTES_MIN / QUEUE_SECONDS, 1.0)
    limiter.finish(BYTES_MIN)
    clock.advance(1000.0)
    limiter.start(BYTES_MIN)
    assert limiter.retry_after(8 * BYTES_MIN) is None
    assert limiter.waiting == BYTES_MIN


def test_large_requests_are_measured_although_each_is_answered_soon(clock, limiter):
    """Otherwise only one is accepted in each QUEUE_SECONDS, and the leader is idle for the rest."""
    size = 8 * BYTES_MIN
    limiter.start(size)
    assert limiter.retry_after(size) == QUEUE_SECONDS
    clock.advance(QUEUE_SECONDS / 10)
    limiter.finish(size)
    limiter.start(size)
    assert limiter.retry_after(9 * size) is None
    assert limiter.retry_after(9 * size + 1) is not None


def test_a_few_small_requests_are_no_measure(clock, limiter):
    """They show the time of a sync, and not how much the leader could answer."""
    for _ in range(SAMPLES_MAX):
        limiter.start(100)
        clock.advance(SAMPLE_SECONDS / 2)
        limiter.finish(100)
    limiter.start(BYTES_MIN)
    assert limiter.retry_after(1) == QUEUE_SECONDS
