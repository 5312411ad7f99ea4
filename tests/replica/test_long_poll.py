"""Long polls wait for a condition, for a limited time; their number is limited."""

from twisted.internet.task import Clock

from twisted_kv.common.constants import LONG_POLLS_MAX
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.simulation.world.world import World


def test_conditions_are_checked_when_the_state_has_changed():
    clock, true = Clock(), []
    polls = LongPolls(clock)
    waiting = [polls.wait_until(lambda name=name: name in true, 5.0) for name in ("a", "b")]
    polls.check()
    assert len(polls) == 2
    true.append("b")
    polls.check()
    assert [poll.called for poll in waiting] == [False, True] and waiting[1].result is True
    clock.advance(5.0)
    assert waiting[0].result is True
    assert len(polls) == 0 and not clock.getDelayedCalls()


def test_a_condition_that_holds_does_not_wait():
    assert LongPolls(Clock()).wait_until(lambda: True, 5.0).result is True


def test_close_ends_all_polls():
    clock = Clock()
    polls = LongPolls(clock)
    waiting = polls.wait_until(lambda: False, 5.0)
    polls.close()
    assert waiting.result is False and polls.wait_until(lambda: True, 5.0).result is False
    assert not clock.getDelayedCalls()


def test_a_poll_can_be_cancelled_during_a_check():
    clock = Clock()
    polls = LongPolls(clock)
    second = []
    first = polls.wait_until(lambda: bool(second), 5.0)
    first.addCallback(lambda _: second[0].cancel())
    second.append(polls.wait_until(lambda: bool(second), 5.0))
    second[0].addErrback(lambda _: None)
    polls.check()
    assert first.called and len(polls) == 0 and not clock.getDelayedCalls()


def test_the_number_of_polls_is_limited():
    polls = LongPolls(World(1).host("member").clock)
    *allowed, last = [polls.wait_until(lambda: False, 5.0) for _ in range(LONG_POLLS_MAX + 1)]
    assert not any(each.called for each in allowed) and last.result is True
    polls.close()
