"""Virtual time behaves like a reactor, and the clock of a host can be paused or stopped."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.error import AlreadyCalled, AlreadyCancelled
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.task import Clock, deferLater
from zope.interface.verify import verifyObject

from twisted_kv.simulation.world.clock import HostClock, Runaway, VirtualClock


def run_all(clock):
    while clock.next_due() is not None:
        clock.step()


def test_both_clocks_implement_the_interfaces_of_twisted():
    clock = VirtualClock()
    host = HostClock(clock)
    verifyObject(IReactorTime, clock)
    verifyObject(IReactorTime, host)
    verifyObject(IDelayedCall, host.callLater(1, print))


def test_a_delay_below_the_resolution_of_the_time_still_lets_time_pass():
    """A host whose clock runs at another speed can be short of a deadline by such a delay."""
    clock = VirtualClock()
    clock.advance_to(8.0)
    HostClock(clock).callLater(1e-16, print)
    assert clock.next_due() > 8.0


def test_calls_of_equal_time_run_in_the_order_of_request():
    """A call requested with delay 0 runs after all that are due now."""
    clock, ran = VirtualClock(), []
    clock.callLater(1, ran.append, "a")
    clock.callLater(1, lambda: (ran.append("b"), clock.callLater(0, ran.append, "next turn")))
    clock.callLater(1, ran.append, "c")
    run_all(clock)
    assert ran == ["a", "b", "c", "next turn"]
    assert clock.seconds() == 1


def test_only_an_active_call_can_be_cancelled_reset_and_delayed():
    clock, ran = VirtualClock(), []
    cancelled = clock.callLater(1, ran.append, "cancelled")
    earlier = clock.callLater(9, ran.append, "earlier")
    later = clock.callLater(1, ran.append, "later")
    cancelled.cancel()
    earlier.reset(2)
    later.delay(2)
    assert (earlier.getTime(), later.getTime()) == (2, 3)
    assert clock.getDelayedCalls() == [earlier, later]
    run_all(clock)
    assert ran == ["earlier", "later"]
    assert not earlier.active()
    with pytest.raises(AlreadyCalled):
        later.reset(1)
    with pytest.raises(AlreadyCancelled):
        cancelled.cancel()


def test_calls_of_a_paused_host_run_in_order_when_it_resumes():
    clock, ran = VirtualClock(), []
    stopped, other = HostClock(clock), HostClock(clock)
    for name in "ab":
        stopped.callLater(1, ran.append, name)
    dropped = stopped.callLater(1, ran.append, "cancelled while held")
    moved = stopped.callLater(1, ran.append, "moved while held")
    other.callLater(2, ran.append, "other")
    stopped.pause()
    run_all(clock)
    assert ran == ["other"]
    dropped.cancel()
    moved.reset(5)
    stopped.resume()
    run_all(clock)
    assert ran == ["other", "a", "b", "moved while held"]
    assert clock.seconds() == 7


def test_calls_of_a_stopped_host_never_run():
    clock, ran = VirtualClock(), []
    host = HostClock(clock)
    host.callLater(1, ran.append, "before")
    host.pause()
    clock.callLater(0, host.stop)
    run_all(clock)
    late = host.callLater(1, ran.append, "after")
    run_all(clock)
    assert not late.active()
    assert host.getDelayedCalls() == []
    assert ran == []


@pytest.mark.slow
def test_an_endless_chain_of_immediate_calls_is_detected():
    clock = VirtualClock()

    def again():
        clock.callLater(0, again)

    again()
    with pytest.raises(Runaway):
        run_all(clock)


def test_twisted_functions_accept_a_host_clock():
    clock, fired = VirtualClock(), []
    deferLater(HostClock(clock), 3, lambda: "x").addCallback(fired.append)
    run_all(clock)
    assert fired == ["x"]


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 3)), max_size=30))
def test_calls_run_as_with_the_clock_of_twisted(plan):
    """Each call requests another one; ``twisted.internet.task.Clock`` is the model."""

    def run(clock, pass_time):
        ran = []
        for number, (delay, then) in enumerate(plan):
            clock.callLater(
                delay,
                lambda n=number, t=then: (ran.append((n, clock.seconds())), clock.callLater(t, ran.append, -n)),
            )
        pass_time()
        return ran

    virtual, twisted = VirtualClock(), Clock()
    assert run(virtual, lambda: run_all(virtual)) == run(twisted, lambda: twisted.pump([0] * 70 + [1, *[0] * 70] * 8))


def test_a_host_clock_can_run_faster_or_slower():
    clock, ran = VirtualClock(), []
    host = HostClock(clock, rate=2.0)
    clock.callLater(1, ran.append, "world")
    call = host.callLater(3, ran.append, "host")
    assert call.getTime() == 3
    run_all(clock)
    assert ran == ["world", "host"]
    assert (clock.seconds(), host.seconds()) == (1.5, 3)
    host.set_speed(0.5)
    assert host.seconds() == 3
    host.callLater(1, ran.append, "slow").reset(2)
    run_all(clock)
    assert (clock.seconds(), host.seconds()) == (5.5, 5)


def test_a_jump_of_the_clock_runs_timers_early_and_in_order():
    clock, ran = VirtualClock(), []
    host = HostClock(clock)
    for seconds in (9, 1, 2):
        host.callLater(seconds, ran.append, seconds)
    host.jump(3)
    assert host.seconds() == clock.jumped_seconds == 3
    clock.step()
    clock.step()
    assert (ran, clock.seconds()) == ([1, 2], 0)
    run_all(clock)
    assert (clock.seconds(), host.seconds()) == (6, 9)
    with pytest.raises(AssertionError):
        host.jump(-1)


def test_a_suspended_host_does_not_notice_the_time_that_passed():
    """Messages that arrived meanwhile are handled at once; its own timers have the same time left as before."""
    clock, ran = VirtualClock(), []
    host = HostClock(clock)
    host.callLater(2, ran.append, "timer")
    clock.callLater(1, lambda: host.pause(frozen=True))
    clock.callLater(5, host.callLater, 0, ran.append, "message")
    clock.callLater(8, host.resume)
    clock.callLater(8.5, lambda: ran.append(host.seconds()))
    run_all(clock)
    assert ran == ["message", 1.5, "timer"]
    assert (clock.seconds(), host.seconds()) == (9, 2)


def test_cancelled_calls_of_a_dead_host_can_still_be_changed():
    """The rest of the turn in which a host dies still runs, and may cancel calls that died with the host."""
    clock, ran = VirtualClock(), []
    host = HostClock(clock)
    call = host.callLater(1, ran.append, "never")
    host.stop()
    call.cancel()
    call.delay(1)
    call.reset(1)
    run_all(clock)
    assert not ran
