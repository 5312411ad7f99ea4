"""Virtual time: a Twisted reactor clock that jumps from one delayed call to the next, and a view of it for each host.

Calls run in the order of their due time, and calls of equal due time in the order in which they were requested. So
``callLater(0)`` runs after everything that is due now, as on a real reactor. ``twisted.internet.task.Clock`` does the
same, but sorts all calls at each ``callLater``, which is slow for thousands of calls. Exceptions of a call are raised
by ``step``.
"""

import heapq
import math
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.error import AlreadyCalled, AlreadyCancelled
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from zope.interface import implementer

CALLS_PER_INSTANT_MAX: Final = 200_000


class Runaway(AssertionError):
    """More than ``CALLS_PER_INSTANT_MAX`` calls ran at one instant: something keeps rescheduling itself."""


@implementer(IReactorTime)
class VirtualClock:
    """The clock of a whole run, in seconds from 0.

    Attributes:
        running: name of the host whose call is running.
        calls: number of calls that were due so far.
        jumped_seconds: the total time by which the hosts' clocks have jumped ahead.
    """

    def __init__(self) -> None:
        self._now = 0.0
        self.calls = 0
        self.jumped_seconds = 0.0
        self._last_order = 0
        self._calls_this_instant = 0
        self._queue: list[tuple[float, int, VirtualCall]] = []
        self._world_calls = _CallOwner("world")
        self._running_owner = self._world_calls
        self.running = ""

    def seconds(self) -> float:
        return self._now

    def callLater(self, delay: float, callable: Callable[..., Any], *args: object, **kwargs: object) -> IDelayedCall:
        return self._schedule(self._world_calls, delay, callable, args, kwargs)

    def getDelayedCalls(self) -> list[IDelayedCall]:
        return list(self._world_calls.timers)

    def spend(self, work: int) -> None:
        """Keep the currently running host busy for as long as its processor needs for this amount of work."""
        owner = self._running_owner
        owner.busy_until = max(self._now, owner.busy_until) + work / owner.work_per_second

    def next_due(self) -> float | None:
        """Return the time of the next call; None if there is none."""
        while self._queue:
            due, order, timer = self._queue[0]
            if timer.order == order:
                return due
            heapq.heappop(self._queue)
        return None

    def step(self) -> None:
        """Advance to the next call and run it. There must be one.

        Raises:
            Runaway: more than ``CALLS_PER_INSTANT_MAX`` calls ran at this time.
        """
        due = self.next_due()
        assert due is not None, "nothing is due"
        if due > self._now:
            self._now, self._calls_this_instant = due, 0
        self._run_first()

    def run_due(self) -> None:
        """Run all calls that are due at the current time, including calls that are scheduled meanwhile.

        Raises:
            Runaway: see ``step``.
        """
        queue = self._queue
        while queue:
            due, order, timer = queue[0]
            if timer.order != order:
                heapq.heappop(queue)
            elif due > self._now:
                return
            else:
                self._run_first()

    def _run_first(self) -> None:
        """Run the first call of the queue, which is due and was not cancelled."""
        timer = heapq.heappop(self._queue)[2]
        self.calls += 1
        self._calls_this_instant += 1
        if self._calls_this_instant > CALLS_PER_INSTANT_MAX:
            raise Runaway(f"more than {CALLS_PER_INSTANT_MAX} calls at {self._now:.6f} s")
        owner = timer.owner
        if owner.busy_until > self._now:
            self._enqueue(timer, owner.busy_until)
        elif owner.paused_calls is None:
            self._running_owner, self.running = owner, owner.name
            timer.fire()
        else:
            owner.paused_calls.append((timer.order, timer))

    def advance_to(self, moment: float) -> None:
        """Advance to a time before which no call is due."""
        due = self.next_due()
        assert due is None or due >= moment, "a call was due earlier"
        if moment > self._now:
            self._now, self._calls_this_instant = moment, 0

    def _schedule(
        self, owner: _CallOwner, delay: float, work: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> VirtualCall:
        assert delay >= 0, f"a call {-delay} s ago"
        timer = VirtualCall(self, owner, work, args, kwargs)
        owner.timers[timer] = None
        # As in a real reactor, input that arrives while an iteration is busy is handled before the calls that the
        # iteration schedules.
        due = (math.nextafter(owner.busy_until, math.inf) if owner.busy_until > self._now else self._now) + delay
        # Rounding must not swallow a delay: a caller that waits for the rest of a deadline would never see it pass.
        self._enqueue(timer, math.nextafter(due, math.inf) if delay and due == self._now else due)
        return timer

    def _enqueue(self, timer: VirtualCall, due: float) -> None:
        self._last_order = order = self._last_order + 1
        timer.due, timer.order = due, order
        heapq.heappush(self._queue, (due, order, timer))


@implementer(IReactorTime)
class HostClock:
    """The clock of one host: its delayed calls can be paused, resumed and cancelled, and its time can drift.

    Everything that a host does runs as a call on this clock, received messages too. So a paused host behaves like a
    process that was stopped by SIGSTOP, whose sockets still accept connections; a stopped host never runs again.

    The time never goes back, because the programs use a monotonic clock. It can run fast or slow, stand still while the
    host is paused, and jump ahead.
    """

    def __init__(self, clock: VirtualClock, name: str = "", rate: float = 1.0) -> None:
        self._clock = clock
        self._owner = _CallOwner(name)
        self._rate = rate
        self._local_time = self._updated_at = clock.seconds()
        self._frozen: list[tuple[float, int, VirtualCall]] | None = None
        self.stopped = False

    def seconds(self) -> float:
        if self._frozen is not None:
            return self._local_time
        return self._local_time + (max(self._clock.seconds(), self._owner.busy_until) - self._updated_at) * self._rate

    def callLater(self, delay: float, callable: Callable[..., Any], *args: object, **kwargs: object) -> IDelayedCall:
        """Schedule a call as a reactor does. On a stopped host the call never runs."""
        timer = self._clock._schedule(self._owner, delay / self._rate, callable, args, kwargs)
        timer.host = self
        if self.stopped:
            timer.cancel()
        return timer

    def getDelayedCalls(self) -> list[IDelayedCall]:
        return list(self._owner.timers)

    def set_speed(self, rate: float) -> None:
        """Set the speed: host seconds per world second. Calls that are already scheduled keep their due time."""
        assert rate > 0 and self._frozen is None
        self._local_time, self._updated_at, self._rate = self.seconds(), self._clock.seconds(), rate

    def set_processor(self, work_per_second: float) -> None:
        """Make counted work (state_machine/slices) take time. Calls that become due meanwhile wait until it ends."""
        self._owner.work_per_second = work_per_second

    def jump(self, seconds: float) -> None:
        """Jump ahead by this many seconds. Calls that were due in between run now, in their order."""
        assert seconds >= 0 and self._frozen is None
        self._local_time += seconds
        self._clock.jumped_seconds += seconds
        now = self._clock.seconds()
        for due, _, timer in sorted((timer.due, timer.order, timer) for timer in self._owner.timers):
            if due > now:
                self._clock._enqueue(timer, max(now, due - seconds / self._rate))

    @property
    def is_paused(self) -> bool:
        """Whether the host is paused: calls that are due wait for ``resume``."""
        return self._owner.paused_calls is not None

    def pause(self, frozen: bool = False) -> None:
        """Pause the host: calls that become due wait, in order, until ``resume``.

        Args:
            frozen: whether the host's time stops too, as on a suspended machine, so that no timer gets closer.
        """
        assert not self.stopped and not self.is_paused
        self._owner.paused_calls = []
        if frozen:
            self._local_time, self._updated_at = self.seconds(), self._clock.seconds()
            self._frozen = sorted((timer.due, timer.order, timer) for timer in self._owner.timers)

    def resume(self) -> None:
        """Resume the host, and run the calls that became due meanwhile, in order."""
        paused_calls, self._owner.paused_calls = self._owner.paused_calls, None
        assert paused_calls is not None, "the host is not paused"
        if self._frozen is not None:
            frozen, self._frozen = self._frozen, None
            lost, self._updated_at = self._clock.seconds() - self._updated_at, self._clock.seconds()
            for due, order, timer in frozen:
                if timer.order == order:
                    self._clock._enqueue(timer, due + lost)
        for order, timer in paused_calls:
            if timer.order == order:
                self._clock._enqueue(timer, self._clock.seconds())

    def stop(self) -> None:
        """Cancel all delayed calls, and every one that is requested later."""
        self.stopped = True
        self._owner.paused_calls = None
        for timer in list(self._owner.timers):
            timer.cancel()

    def _to_local_time(self, due: float) -> float:
        """Convert a time on the world's clock to this host's clock."""
        return self.seconds() + (due - self._clock.seconds()) * self._rate


@implementer(IDelayedCall)
class VirtualCall:
    """One delayed call. ``order`` breaks ties in due time, and is ``INACTIVE`` once it has run or been canceled."""

    __slots__ = ("_args", "_called", "_clock", "_kwargs", "_work", "due", "host", "order", "owner")

    def __init__(
        self,
        clock: VirtualClock,
        owner: _CallOwner,
        work: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> None:
        self._clock = clock
        self._work: Callable[..., Any] | None = work
        self._args = args
        self._kwargs = kwargs
        self._called = False
        self.owner = owner
        self.host: HostClock | None = None
        self.due = 0.0
        self.order = INACTIVE

    def getTime(self) -> float:
        return self.due if self.host is None else self.host._to_local_time(self.due)

    def cancel(self) -> None:
        if not self._is_host_dead:
            self._deactivate()

    def delay(self, secondsLater: float) -> None:
        if not self._is_host_dead:
            self._check_active()
            self._clock._enqueue(self, max(self._clock.seconds(), self.due + secondsLater / self._rate))

    def reset(self, secondsFromNow: float) -> None:
        if not self._is_host_dead:
            self._check_active()
            self._clock._enqueue(self, self._clock.seconds() + secondsFromNow / self._rate)

    def active(self) -> bool:
        return self.order != INACTIVE

    def fire(self) -> None:
        """Run the call."""
        work, args, kwargs = self._work, self._args, self._kwargs
        self._deactivate()
        self._called = True
        assert work is not None
        work(*args, **kwargs)

    def _deactivate(self) -> None:
        self._check_active()
        self._work, self._args, self._kwargs, self.order = None, (), {}, INACTIVE
        del self.owner.timers[self]

    @property
    def _is_host_dead(self) -> bool:
        """True if the call was cancelled because its host died. Code that still runs in that iteration may use it."""
        return self.order == INACTIVE and self.host is not None and self.host.stopped

    @property
    def _rate(self) -> float:
        return 1.0 if self.host is None else self.host._rate

    def _check_active(self) -> None:
        if self.order == INACTIVE:
            raise AlreadyCalled() if self._called else AlreadyCancelled()


INACTIVE: Final = 0


class _CallOwner:
    """One host's delayed calls, in scheduling order. While it is paused, due calls wait in ``paused_calls``."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.work_per_second = math.inf
        self.busy_until = 0.0
        self.timers: dict[VirtualCall, None] = {}
        self.paused_calls: list[tuple[int, VirtualCall]] | None = None
