"""Calls that could not be answered in time are refused at once; others are accepted."""

import pytest
from twisted.internet.task import Clock

from twisted_kv.client.batching.load_shedding import (
    QUEUE_CALLS_MIN,
    RETRY_SECONDS_MAX,
    SAMPLE_SECONDS_MIN,
    QueueEstimator,
)
from twisted_kv.common.scheduling.budget import QUEUE_SHARE


class Queue:
    """A group and the calls that wait for it."""

    def __init__(self):
        self.clock = Clock()
        self.estimator = QueueEstimator(self.clock)

    def add(self, count):
        for _ in range(count):
            self.retry_after(1e6)
            self.estimator.waiting += 1

    def answer(self, rate, seconds, coming=True):
        """Answer so many calls per second; as many new ones arrive."""
        for _ in range(round(rate * seconds)):
            self.clock.advance(1 / rate)
            self.estimator.waiting -= 1
            self.estimator.count_answers(1)
            if coming:
                self.add(1)

    def retry_after(self, timeout):
        return self.estimator.retry_after(self.clock.seconds() + timeout)


@pytest.fixture
def queue():
    return Queue()


def test_a_call_is_refused_if_it_would_wait_too_long(queue: Queue):
    queue.add(3000)
    queue.answer(1000, 1.0)
    assert queue.estimator.wait_seconds == pytest.approx(3.0, rel=0.05)
    assert queue.retry_after(3.2 / QUEUE_SHARE) is None
    assert queue.retry_after(2.8 / QUEUE_SHARE) is not None


def test_a_refused_call_may_retry_when_half_of_the_queue_is_done(queue: Queue):
    queue.add(3000)
    queue.answer(1000, 1.0)
    assert queue.retry_after(2.0 / QUEUE_SHARE) == pytest.approx(3.0 - 1.0, rel=0.1)


def test_retry_after_has_a_maximum(queue: Queue):
    """A process that was paused measures a rate near zero, and would tell callers to wait for twenty minutes."""
    queue.add(100_000)
    queue.answer(100, 1.0, coming=False)
    assert queue.estimator.wait_seconds > 900
    assert queue.retry_after(10.0) == RETRY_SECONDS_MAX


def test_a_short_queue_accepts_every_call(queue: Queue):
    queue.add(QUEUE_CALLS_MIN - 1)
    queue.answer(10, 60.0)
    assert queue.estimator.wait_seconds is None and queue.retry_after(0.001) is None


def test_calls_are_accepted_while_the_rate_is_unknown(queue: Queue):
    """A program may begin with a hundred thousand calls at once."""
    queue.add(100_000)
    assert queue.retry_after(0.001) is None


def test_samples_of_an_earlier_queue_are_discarded(queue: Queue):
    """The group may have been slow then."""
    queue.add(1000)
    queue.answer(40, 60.0)
    assert queue.retry_after(1.0) is not None
    queue.answer(1000, 1.0, coming=False)
    queue.add(1000)
    assert queue.retry_after(1.0) is None


def test_a_pause_does_not_count_as_a_low_rate(queue: Queue):
    """During an election nothing is answered, and soon after everything is."""
    queue.add(50)
    for _ in range(100):
        queue.clock.advance(0.01)
        queue.add(15)
    refused = []
    while queue.estimator.waiting > QUEUE_CALLS_MIN:
        queue.answer(5000, SAMPLE_SECONDS_MIN / 50, coming=False)
        queue.add(5)
        refused.append(queue.retry_after(1.0))
    assert len(refused) > 50 and not any(refused)


def test_few_calls_do_not_count_as_a_low_rate(queue: Queue):
    for _ in range(100):
        queue.add(1)
        queue.answer(100, 0.01, coming=False)
    queue.clock.advance(1.0)
    queue.add(3000)
    queue.answer(10_000, 1.0)
    assert queue.estimator.wait_seconds == pytest.approx(0.3, rel=0.01)


def test_the_estimate_follows_the_rate_of_the_group(queue: Queue):
    queue.add(3000)
    queue.answer(1000, 1.0)
    queue.answer(3000, 2.0)
    assert queue.estimator.wait_seconds == pytest.approx(1.0, rel=0.05)
    queue.answer(1000, 2.0)
    assert queue.estimator.wait_seconds == pytest.approx(3.0, rel=0.05)
