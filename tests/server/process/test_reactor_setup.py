"""A server's reactor runs calls without a delay when and in the order in which Twisted does."""

import itertools
import socket
import time
from types import SimpleNamespace

import pytest
from twisted.internet.base import ReactorBase
from twisted.internet.error import AlreadyCalled, AlreadyCancelled
from twisted.internet.protocol import Protocol
from twisted.internet.tcp import Connection

from twisted_kv.server.process import reactor_setup
from twisted_kv.server.process.reactor_setup import prepare_reactor


class Reactor(ReactorBase):
    seconds = staticmethod(time.monotonic)

    def installWaker(self):
        pass

    def removeAll(self):
        return []


@pytest.mark.parametrize("is_prepared", [False, True])
def test_calls_without_a_delay(is_prepared, logged_errors):
    reactor, ran = Reactor(), []
    if is_prepared:
        prepare_reactor(reactor)
    reactor.callLater(60, ran.append, "late")
    reactor.callLater(0, lambda: reactor.callLater(0, ran.append, "next turn"))
    reactor.callLater(0, lambda: cancelled.cancel())
    reactor.callLater(0, lambda: 1 / 0)
    cancelled = reactor.callLater(0, ran.append, "cancelled")
    last = reactor.callLater(0, lambda *, name: ran.append(name), name="first turn")
    assert last.active() and reactor.timeout() == 0
    reactor.runUntilCurrent()
    assert ran == ["first turn"] and not last.active() and not cancelled.active() and reactor.timeout() == 0
    reactor.runUntilCurrent()
    assert ran == ["first turn", "next turn"] and reactor.timeout() > 0
    assert len(logged_errors) == 1
    logged_errors.clear()


@pytest.mark.parametrize("is_prepared", [False, True])
def test_such_calls_can_be_postponed(is_prepared):
    reactor, ran, now = Reactor(), [], [100.0]
    if is_prepared:
        prepare_reactor(reactor)
    reactor.seconds = lambda: now[0]
    delayed, reset, cancelled = [reactor.callLater(0, ran.append, name) for name in ("delayed", "reset", "cancelled")]
    delayed.delay(2)
    reset.reset(1)
    cancelled.reset(1)
    cancelled.cancel()
    reactor.runUntilCurrent()
    assert not ran and delayed.active() and delayed.getTime() == 102 and not cancelled.active()
    now[0] += 2
    reactor.runUntilCurrent()
    assert ran == ["reset", "delayed"] and not delayed.active()
    with pytest.raises(AlreadyCalled):
        delayed.reset(1)


@pytest.mark.parametrize("is_prepared", [False, True])
def test_such_calls_keep_the_promises_of_the_interface(is_prepared):
    reactor, seen = Reactor(), []
    reactor.seconds = time.time
    earlier = reactor.callLater(0, seen.append, "earlier")
    if is_prepared:
        prepare_reactor(reactor)
    looking = reactor.callLater(delay=0, callable=lambda: seen.append(reactor.getDelayedCalls()))
    cancelled, last = reactor.callLater(0, seen.append, "cancelled"), reactor.callLater(0, dict, function=1)
    cancelled.cancel()
    assert {*reactor.getDelayedCalls()} == {earlier, looking, last}
    assert last.getTime() == pytest.approx(time.time(), abs=600)
    while reactor.getDelayedCalls():
        reactor.runUntilCurrent()
    assert "earlier" in seen and any(last in each for each in seen if each != "earlier")
    for call, error in ((cancelled, AlreadyCancelled), (last, AlreadyCalled)):
        for use in (call.cancel, lambda call=call: call.reset(1), lambda call=call: call.delay(1)):
            with pytest.raises(error):
                use()


def test_a_reactor_that_such_a_call_stops_does_not_wait():
    reactor, ended = Reactor(), []
    prepare_reactor(reactor)
    reactor.addSystemEventTrigger("before", "shutdown", ended.append, True)
    reactor.startRunning()
    reactor.callLater(0, reactor.stop)
    reactor.runUntilCurrent()
    assert reactor.timeout() == 0
    reactor.runUntilCurrent()
    assert ended


def test_a_second_signal_during_the_shutdown_logs_no_failure():
    reactor, ended = Reactor(), []
    prepare_reactor(reactor)
    reactor.addSystemEventTrigger("before", "shutdown", ended.append, True)
    reactor.startRunning()
    reactor.stop()
    reactor.stop()
    reactor.runUntilCurrent()
    assert ended == [True]


@pytest.fixture
def polled():
    """Return a prepared reactor, and a function that lets one poll find so many connections ready."""
    epoll = pytest.importorskip("twisted.internet.epollreactor")
    reactor, pairs, received = epoll.EPollReactor(), [socket.socketpair() for _ in range(2)], []
    prepare_reactor(reactor)
    for ours, _ in pairs:
        protocol = Protocol()
        protocol.dataReceived = received.append
        reactor.addReader(Connection(ours, protocol, reactor))

    def poll(count):
        received.clear()
        for _, other in pairs[:count]:
            other.send(b"request")
        reactor.doIteration(1)
        assert received == [b"request"] * count

    yield reactor, poll
    reactor.waker.connectionLost(None)
    reactor._poller.close()
    for end in itertools.chain(*pairs):
        end.close()


def calls_in_one_iteration(reactor, count):
    """Return how many of some calls run in one turn, if each of them adds the next."""
    ran = []

    def call():
        ran.append(True)
        if len(ran) < count:
            reactor.callLater(0, call)

    reactor.callLater(0, call)
    reactor.runUntilCurrent()
    in_first_iteration = len(ran)
    while len(ran) < count:
        reactor.runUntilCurrent()
    return in_first_iteration


def test_a_request_waits_for_others_only_if_some_have_come_together(polled, monkeypatch):
    reactor, poll = polled
    monkeypatch.setattr(reactor_setup, "time", SimpleNamespace(monotonic=lambda: 1.0))
    for _ in range(reactor_setup.QUIET_POLLS):
        assert calls_in_one_iteration(reactor, 5) == 1
        poll(1)
    assert calls_in_one_iteration(reactor, 5) == 5
    poll(2)
    assert calls_in_one_iteration(reactor, 5) == 1


def test_connections_are_served_between_slices_of_long_work(polled, monkeypatch):
    reactor, poll = polled
    for _ in range(reactor_setup.QUIET_POLLS):
        poll(1)
    seconds = itertools.count(1.0, 0.6 * reactor_setup.CHAINED_SECONDS_MAX)
    monkeypatch.setattr(reactor_setup, "time", SimpleNamespace(monotonic=lambda: next(seconds)))
    assert calls_in_one_iteration(reactor, 5) == 2
