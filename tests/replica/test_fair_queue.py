"""The fair queue in front of a server that executes one request after the other."""

from collections import Counter

import pytest
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.task import Clock, deferLater

from twisted_kv.common.constants import KIB, MIB
from twisted_kv.common.scheduling.fair_order import Share
from twisted_kv.errors import Overloaded
from twisted_kv.replica.log.fair_queue import ALL_SMALL_BYTES, WAIT_SECONDS, FairQueue


class Server:
    """Executes so many bytes a second, and answers after a further delay."""

    def __init__(self, rate=10 * MIB, delay=0.001, window=64 * KIB):
        self.clock, self.rate, self.delay = Clock(), rate, delay
        self.queue = FairQueue(self.clock, window)
        self.free_at = 0.0
        self.executed, self.longest, self.refused = Counter(), Counter(), Counter()

    def execute(self, size):
        now = self.clock.seconds()
        self.free_at = max(self.free_at, now) + size / self.rate
        return deferLater(self.clock, self.free_at - now + self.delay)

    def add_caller(self, name, size, at_once=1, user=None):
        """Let a caller always have so many requests. It repeats a refused one."""
        share = Share(user)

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


@pytest.mark.slow
@pytest.mark.parametrize("size", [KIB, 20 * KIB])
def test_a_user_gets_no_more_by_opening_more_connections(size):
    server, users = Server(rate=2 * MIB), {"many": Share(), "one": Share()}
    for _ in range(30):
        server.add_caller("many", size, at_once=6, user=users["many"])
    server.add_caller("one", size, at_once=180, user=users["one"])
    server.run(1 if size == KIB else 10)
    assert server.executed["one"] > server.executed.total() / 3  # by connections, it would get 1/31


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


@pytest.mark.parametrize("first_delay", [0.001, 0.1])
def test_a_round_trip_carries_one_window_whatever_the_delay_was_before(first_delay):
    server = Server(delay=first_delay, window=512 * KIB)
    for number in range(48):
        server.add_caller(number, 16 * KIB)
    server.run(1)
    server.delay = 0.1
    server.run(1)
    server.executed.clear()
    server.run(2)
    assert server.executed.total() == pytest.approx(20 * 512 * KIB, rel=0.05)


class Requests:
    """Requests that end when the test says so. ``running`` has their names in the order of their start."""

    def __init__(self):
        self.clock, self.running, self.blocked = Clock(), {}, set()
        self.queue = FairQueue(self.clock, 100 * KIB)

    def of(self, name):
        return lambda: self.running.setdefault(name, Deferred()), lambda: name in self.blocked

    def end(self, *names):
        for name in names:
            self.running.pop(name).callback(None)


def test_duties_go_before_pieces_and_pieces_before_callers():
    requests = Requests()
    queue, requests.blocked = requests.queue, {"duty", "piece", "caller"}
    queue.run(Share(), 100 * KIB, *requests.of("first"))
    queue.run(Share(), 100 * KIB, *requests.of("caller"))
    queue.run_piece(0, *requests.of("piece"))
    queue.run_system_command(*requests.of("duty"))
    requests.blocked = set()
    requests.end("first")
    assert [*requests.running] == ["duty", "piece", "caller"]


def test_pieces_and_callers_cannot_stop_each_other():
    requests = Requests()
    for number in range(3):
        requests.queue.run_piece(50 * KIB, *requests.of(f"piece {number}"))
        requests.queue.run(Share(), 100 * KIB, *requests.of(f"caller {number}"))
    requests.queue.run_system_command(*requests.of("duty"))
    assert [*requests.running] == ["piece 0", "caller 0", "duty"]
    requests.end("caller 0", "piece 0", "piece 1")
    assert [*requests.running] == ["duty", "caller 1", "piece 2"]


def test_a_blocked_command_takes_no_room_and_then_goes_first_even_if_the_window_is_full():
    requests = Requests()
    requests.blocked = {"blocked"}
    for name in ("blocked", "free", "later"):
        requests.queue.run(Share(), 100 * KIB, *requests.of(name)).addErrback(lambda _: None)
    assert [*requests.running] == ["free"]
    requests.clock.advance(10)
    requests.blocked = set()
    requests.queue.advance()
    assert [*requests.running] == ["free", "blocked"]


def test_a_caller_that_was_refused_is_not_refused_for_ever():
    """Each of them waits longer than a request may. They still take turns."""
    server = Server(rate=MIB)
    for number in range(8):
        server.add_caller(number, MIB)
    server.run(40)
    assert server.refused.total() > 100 and len(server.longest) == 8
    assert max(server.executed.values()) - min(server.executed.values()) <= MIB


def test_the_small_requests_of_many_callers_are_limited_too():
    queue, started = FairQueue(Clock(), 64 * KIB), []
    for _ in range(1000):
        queue.run(Share(), 4 * KIB, lambda: started.append(4 * KIB) or Deferred())
    assert ALL_SMALL_BYTES < sum(started) < 2 * ALL_SMALL_BYTES


def test_a_refused_or_cancelled_request_never_starts():
    clock, first, errors = Clock(), Deferred(), []
    queue = FairQueue(clock, 64 * KIB)
    queue.run(Share(), MIB, lambda: first)
    queue.run(Share(), 10 * KIB, pytest.fail).addErrback(errors.append).cancel()
    queue.run(Share(), 10 * KIB, pytest.fail).addErrback(errors.append)
    own = queue.run_piece(10 * KIB, lambda: succeed("own"))
    clock.advance(2 * WAIT_SECONDS)
    first.callback(None)
    assert [error.type for error in errors] == [CancelledError, Overloaded] and own.result == "own"
    assert not clock.getDelayedCalls()


def test_many_requests_may_end_at_once():
    """That happens when the leadership is lost."""
    queue, first, share = FairQueue(Clock(), 64 * KIB), Deferred(), Share()
    queue.run(share, MIB, lambda: first)
    waiting = [queue.run(share, 10 * KIB, lambda: succeed(True)) for _ in range(2000)]
    first.callback(None)
    assert all(each.result is True for each in waiting)


def test_pieces_have_half_of_their_window_while_callers_send_commands():
    queue, running = FairQueue(Clock(), 4 * KIB), []
    for _ in range(20):
        queue.run_piece(KIB, lambda: running.append(Deferred()) or running[-1])
    counts = [len(running)]
    queue.run(Share(), 1, lambda: succeed(None))
    for _ in range(8):
        running.pop(0).callback(None)
        counts.append(len(running))
    assert counts == [4, 3, 2, 2, 2, 2, 2, 2, 4]
