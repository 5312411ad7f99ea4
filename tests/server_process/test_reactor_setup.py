"""A server's reactor runs calls without a delay when and in the order in which Twisted does."""

import time

import pytest
from twisted.internet.base import ReactorBase

from twisted_kv.server_process.reactor_setup import prepare_reactor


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
