"""The fair queue in front of a server that executes one request after the other."""

from collections import Counter

import pytest
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.task import Clock, deferLater

from twisted_kv.constants import KIB, MIB
from twisted_kv.errors import Overloaded
from twisted_kv.replica.log.fair_queue import ALL_SMALL_BYTES, WAIT_SECONDS, FairQueue
from twisted_kv.scheduling.callers import Share


class Server:
    """Executes so many bytes a second, and answers after a further delay."""

    def __init__(self, rate=10 * MIB, delay=0.001):
        self.clock, self.rate, self.delay = Clock(), rate, delay
        self.queue = FairQueue(self.clock)
        self.free_at = 0.0
        self.executed, self.longest, self.refused = Counter(), Counter(), Counter()

    def execute(self, size):
        now = self.clock.seconds()
        self.free_at = max(self.free_at, now) + size / self.rate
        return deferLater(self.clock, self.free_at - now + self.delay)

    def add_caller(self, name, size, at_once=1):
        """Let a caller always have so many requests. It repeats a refused one."""
        share = Share()

        def send(began):
            self.queue.run(share, size, lambda: self.execute(size)).addCallbacks(done, refused, (began,), {}, (began,))

        def done(_, began):
            self.executed[name] += size
            self.longest[name] = max(self.longest[name], self.clock.seconds() - began)
            send(self.clock.seconds())

        def refused(failure, began):
            self.refused[name] += 1
            self.clock.callLater(failure.value.retry_after, send, began)

        for _ in range(at_once):
            send(self.clock.seconds())

    def run(self, seconds):
        end = self.clock.seconds() + seconds
        while self.clock.seconds() < end:
            self.clock.advance(self.clock.getDelayedCalls()[0].getTime() - self.clock.seconds())


def test_a_caller_gets_no_more_by_sending_more_or_larger_requests():
    server = Server()
    server.add_caller("many", 20 * KIB, at_once=50)
    server.add_caller("large", 100 * KIB, at_once=4)
    server.add_caller("modest", 20 * KIB, at_once=8)
    server.run(2)
    assert max(server.executed.values()) < 1.1 * min(server.executed.values())
    assert server.executed.total() > 0.95 * 2 * server.rate


@pytest.mark.parametrize("size", [100, 20 * KIB])
def test_a_light_caller_waits_for_a_window_and_not_for_all_requests(size):
    server = Server()
    server.add_caller("heavy", 40 * KIB, at_once=100)  # 0.4 s of work
    server.run(0.5)
    server.add_caller("light", size)
    server.run(1)
    assert 0 < server.longest["light"] < 0.04 and not server.refused["light"]


def test_the_window_grows_until_a_long_round_trip_is_used():
    server = Server(delay=0.1)
    server.add_caller("heavy", 100 * KIB, at_once=30)
    server.run(2)
    server.executed.clear()
    server.run(2)
    assert server.executed["heavy"] > 0.9 * 2 * server.rate


def test_the_window_shrinks_when_the_server_becomes_slow():
    server = Server(rate=100 * MIB)
    server.add_caller("heavy", 40 * KIB, at_once=100)
    server.run(0.3)
    server.rate = MIB
    server.run(3)
    server.add_caller("light", 100)
    server.run(1)
    assert 0 < server.longest["light"] < 0.2


def test_the_window_does_not_grow_with_each_burst_if_its_requests_end_together():
    """As those of one log entry do."""
    clock, batch, sizes, share = Clock(), [], [], Share()
    queue = FairQueue(clock)
    for _ in range(10):
        for _ in range(50):
            queue.run(share, 40 * KIB, lambda: batch.append(Deferred()) or batch[-1], may_refuse=False)
        while batch:
            ended = [*batch]
            batch.clear()
            sizes.append(len(ended))
            clock.advance(0.01 * len(ended))
            for each in ended:
                each.callback(None)
    assert max(sizes) <= 7


def test_the_window_does_not_grow_because_one_lone_request_was_delayed():
    server, share, running = Server(), Share(), []
    for seconds in (0.005, 0.5):
        server.queue.run(share, 40 * KIB, lambda seconds=seconds: deferLater(server.clock, seconds))
        server.clock.advance(seconds)
    for _ in range(100):
        server.queue.run(share, 40 * KIB, lambda: running.append(Deferred()) or running[-1], may_refuse=False)
    for _ in range(5):
        server.clock.advance(0.1)
        running.pop(0).callback(None)
        assert len(running) <= 2


def test_the_window_grows_on_a_slow_disk_although_each_request_waits_for_an_earlier_save():
    server = Server(delay=0.2)
    server.queue.run(Share(), 40 * KIB, lambda: server.execute(0))
    server.clock.advance(0.2)
    server.delay = 0.4
    server.add_caller("heavy", 40 * KIB, at_once=2)
    server.add_caller("other", 40 * KIB, at_once=20)
    server.run(10)
    assert server.executed.total() > 10 * MIB


def test_a_caller_that_was_refused_is_not_refused_for_ever():
    """Each of them waits longer than a request may. They still take turns."""
    server = Server(rate=MIB)
    for number in range(8):
        server.add_caller(number, MIB)
    server.run(40)
    assert server.refused.total() > 100 and len(server.longest) == 8
    assert max(server.executed.values()) - min(server.executed.values()) <= MIB


def test_the_small_requests_of_many_callers_are_limited_too():
    queue, started = FairQueue(Clock()), []
    for _ in range(1000):
        queue.run(Share(), 4 * KIB, lambda: started.append(4 * KIB) or Deferred(), may_refuse=False)
    assert ALL_SMALL_BYTES < sum(started) < 2 * ALL_SMALL_BYTES


def test_a_refused_or_cancelled_request_never_starts():
    clock, first, errors = Clock(), Deferred(), []
    queue = FairQueue(clock)
    queue.run(Share(), MIB, lambda: first)
    queue.run(Share(), 10 * KIB, pytest.fail).addErrback(errors.append).cancel()
    queue.run(Share(), 10 * KIB, pytest.fail).addErrback(errors.append)
    own = queue.run(Share(), 10 * KIB, lambda: succeed("own"), may_refuse=False)
    clock.advance(2 * WAIT_SECONDS)
    first.callback(None)
    assert [error.type for error in errors] == [CancelledError, Overloaded] and own.result == "own"
    assert not clock.getDelayedCalls()


def test_many_requests_may_end_at_once():
    """That happens when the leadership is lost."""
    queue, first, share = FairQueue(Clock()), Deferred(), Share()
    queue.run(share, MIB, lambda: first)
    waiting = [queue.run(share, 10 * KIB, lambda: succeed(True), may_refuse=False) for _ in range(2000)]
    first.callback(None)
    assert all(each.result is True for each in waiting)
