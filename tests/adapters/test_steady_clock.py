"""The Clerk for Deferreds does not follow the wall clock, and leaves the reactor of its program as it is."""

import gc
import subprocess
import sys
import weakref
from queue import SimpleQueue

import pytest
from twisted.internet.task import Clock

from twisted_kv.adapters import steady_clock
from twisted_kv.testing import RealStore

PROGRAM = """
import sys, time

wall_clock, step = time.time, 0
time.time = lambda: wall_clock() + step

from twisted.internet import reactor
from twisted.internet.task import react
from twisted.internet.threads import deferToThread
from twisted_kv import Clerk

async def main(_):
    global step
    before = dict(vars(reactor))
    clerk = Clerk(sys.argv[1])
    assert vars(reactor).keys() == before.keys() and all(vars(reactor)[name] is before[name] for name in before)
    lease = await clerk.lease(2)
    await clerk.put("alive", "yes", lease=lease)
    renewals, renew = [], clerk.router.change_lease
    clerk.router.change_lease = lambda key, change, *more: renewals.append(change) or renew(key, change, *more)
    step = float(sys.argv[2])
    while len(renewals) < 5 and not lease.is_lost:  # they take longer than the lease lasts
        await deferToThread(time.sleep, 0.05)
    print(lease.is_lost, await clerk.get("alive"), round((reactor.seconds() - wall_clock()) / 3600))
    await clerk.close()
    assert not reactor.getDelayedCalls() and not {"seconds", "callLater"} & vars(reactor).keys()

react(main)
"""


@pytest.mark.long
@pytest.mark.parametrize("hours", [-1, 1])
def test_a_lease_is_renewed_after_a_step_of_the_wall_clock(hours: int) -> None:
    with RealStore() as store:
        command = [sys.executable, "-c", PROGRAM, store.endpoint, str(3600 * hours)]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (ended.stdout, ended.stderr) == (f"False yes {hours}\n", "")


def test_timers_can_be_moved_and_cancelled_and_ignore_a_step_forward(monkeypatch: pytest.MonkeyPatch) -> None:
    reactor, steady, called = Clock(), Clock(), []
    monkeypatch.setattr(steady_clock, "seconds_since_boot", steady.seconds)
    monkeypatch.setattr(steady_clock.SteadyTimers, "_watch", lambda *_: None)
    timers = steady_clock.SteadyTimers(reactor)
    calls = {name: timers.callLater(5, called.append, name) for name in ("plain", "sooner", "later", "cancelled")}
    calls["sooner"].reset(2)
    calls["later"].delay(2)
    calls["cancelled"].cancel()
    reactor.advance(3600)
    for expected in ([], ["sooner"], [], [], ["plain"], [], ["later"]):
        steady.advance(1)
        reactor.advance(1)
        assert called == expected
        called.clear()
    assert not reactor.getDelayedCalls() and not any(call.active() for call in calls.values())


def test_a_timer_is_on_time_after_a_step_back(monkeypatch: pytest.MonkeyPatch) -> None:
    reactor, steady, from_thread, called = Clock(), Clock(), SimpleQueue(), []
    reactor.callFromThread = from_thread.put
    monkeypatch.setattr(steady_clock, "seconds_since_boot", steady.seconds)
    steady_clock.SteadyTimers(reactor).callLater(5, called.append, "timer")
    reactor.advance(-3600)
    from_thread.get(timeout=30)()
    for seconds, expected in ((4, []), (1, ["timer"])):
        steady.advance(seconds)
        reactor.advance(seconds)
        assert called == expected


def test_a_timer_that_was_put_off_can_be_brought_forward(monkeypatch: pytest.MonkeyPatch) -> None:
    reactor, called = Clock(), []
    monkeypatch.setattr(steady_clock, "seconds_since_boot", reactor.seconds)
    monkeypatch.setattr(steady_clock.SteadyTimers, "_watch", lambda *_: None)
    call = steady_clock.SteadyTimers(reactor).callLater(1, called.append, "timer")
    call.reset(60)
    reactor.advance(1)
    call.reset(1)
    reactor.advance(1)
    assert called == ["timer"]


def test_the_view_of_a_reactor_is_shared_and_does_not_keep_it() -> None:
    reactor = Clock()
    reactor.seconds = steady_clock.wall_clock
    view, kept = steady_clock.with_steady_timers(reactor), weakref.ref(reactor)
    assert view is not reactor and steady_clock.with_steady_timers(reactor) is view
    del reactor, view
    gc.collect()
    assert kept() is None
