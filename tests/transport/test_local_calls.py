"""Calls of a server's own handlers behave like remote ones."""

from types import SimpleNamespace

import pytest
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.task import Clock

from twisted_kv.interfaces import LostAnswer
from twisted_kv.transport.local_calls import LocalCalls


@pytest.fixture
def clock():
    clock = Clock()
    yield clock
    assert not clock.getDelayedCalls()


def call(clock, handler, endpoint="here", verb="verb"):
    network, results = SimpleNamespace(call=lambda *_: succeed(b"remote")), []
    answer = LocalCalls(network, clock, lambda: ["here"], {"verb": handler}).call(endpoint, verb, b"local", 1.0)
    return answer.addErrback(lambda failure: failure.type).addCallback(results.append), results


def test_only_own_handlers_are_called_directly(clock):
    """The answer comes later: the caller must not run within the loop of the replica."""
    results = [call(clock, succeed, *target)[1] for target in (("here", "verb"), ("there", "verb"), ("here", "other"))]
    assert results == [[], [b"remote"], [b"remote"]]
    clock.advance(0)
    assert results[0] == [b"local"]


@pytest.mark.parametrize("error", [LostAnswer, CancelledError])
def test_a_handler_goes_on_when_the_caller_gives_up(clock, error):
    working = Deferred()
    answer, results = call(clock, lambda _: working)
    if error is CancelledError:
        answer.cancel()
    clock.advance(1)
    assert not working.called
    working.callback(b"late")
    assert results == [error]


def test_a_bug_in_a_handler_is_logged(clock, logged_errors):
    _, results = call(clock, lambda _: 1 / 0)
    clock.advance(0)
    assert results == [ZeroDivisionError] and logged_errors.pop()["event"] == "call_broke"
