"""A simulated disk: real files, with virtual latency and injected errors.

Pieces of work run one at a time, in call order. An injected error comes before or after the work was done, because a
commit that fails may have succeeded. When the host dies, work that has not run is lost together with the delayed calls
of its clock.
"""

import sqlite3
from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred

from twisted_kv.interfaces import SaveRefused
from twisted_kv.simulation.world.world import Host, between, chance

NORMAL_SECONDS: Final = (0.001, 0.005)
NO_LATENCY: Final = (0.0, 0.0)


class InjectedError(sqlite3.OperationalError):
    """An I/O error that the simulation injected."""


class InjectedDiskFull(SaveRefused):
    """A full disk that the simulation injected."""


class SimulatedDisk:
    """The IDisk of one process. All attributes can be changed at any time.

    Attributes:
        seconds: the (minimum, maximum) duration of a piece of work. With NO_LATENCY, it is done before ``run`` returns.
        bytes_per_second: the transfer speed, which adds to that duration unless ``seconds`` is NO_LATENCY.
        size_of: returns the bytes that a piece of work has written or read, given its result.
        stalled: whether the disk hangs, so that nothing runs until ``resume``.
        full: whether the disk is full, so that work which needs space fails with SaveRefused.
        needs_space: returns whether a piece of work needs space; by default all work does.
        fails_before, fails_after: probability of an I/O error before the work is done, or after it.
        trap_before, trap_after: called once, right before the next piece of work, or after it and before its result is
            reported; used to crash there.
        on_disk_full: called with each piece of work that fails because the disk is full.
        on_false_failure: called with each piece of work that was done and is reported as failed.
    """

    def __init__(self, host: Host, random: Random, seconds: tuple[float, float] = NORMAL_SECONDS) -> None:
        self._clock = host.clock
        self._random = random
        self._queue: deque[_Work] = deque()
        self._busy = False
        self._report_result: Callable[[], None] = lambda: None
        self.seconds = seconds
        self.bytes_per_second = inf
        self.size_of: Callable[[Callable[[], Any], Any], int] = lambda work, result: 0
        self.stalled = False
        self.full = False
        self.fails_before = 0.0
        self.fails_after = 0.0
        self.trap_before: Callable[[], None] | None = None
        self.trap_after: Callable[[], None] | None = None
        self.needs_space: Callable[[Callable[[], Any]], bool] = _always_needs_space
        self.on_disk_full: Callable[[Callable[[], Any]], None] = _ignore
        self.on_false_failure: Callable[[Callable[[], Any]], None] = _ignore

    def run[T](self, work: Callable[[], T]) -> Deferred[T]:
        return self._enqueue(_Work(work))

    def close(self) -> Deferred[None]:
        """Wait until all work has run. This uses no disk, so no disk error makes it fail."""
        return self._enqueue(_Work(_do_nothing, touches_disk=False))

    def resume(self) -> None:
        """End a stall."""
        self.stalled = False
        self._start_next()

    def _enqueue(self, piece: _Work) -> Deferred[Any]:
        self._queue.append(piece)
        self._start_next()
        return piece.result

    def _start_next(self) -> None:
        if self._busy or self.stalled or not self._queue:
            return
        self._busy = True
        if self.seconds == NO_LATENCY:
            self._execute(0.0)
        else:
            seconds = between(self._random, *self.seconds)
            durable_after = seconds * self._random.random()
            self._clock.callLater(durable_after, self._execute, seconds - durable_after)

    def _execute(self, seconds_left: float) -> None:
        if self.stalled:
            self._busy = False
            return
        trap, self.trap_before = self.trap_before, None
        if self._is_dead_after(trap):
            return
        self._report_result = self._run_work(self._queue[0])
        trap, self.trap_after = self.trap_after, None
        if self._is_dead_after(trap):
            return
        if seconds_left > 0:
            self._clock.callLater(seconds_left + self._queue[0].size / self.bytes_per_second, self._finish)
        else:
            self._finish()

    def _is_dead_after(self, trap: Callable[[], None] | None) -> bool:
        if trap is not None:
            trap()
        return self._clock.stopped

    def _run_work(self, piece: _Work) -> Callable[[], None]:
        """Run one piece of work. Returns the function that reports its result."""
        fails_before = chance(self._random, self.fails_before)
        fails_after = chance(self._random, self.fails_after)
        try:
            if self.full and piece.touches_disk and self.needs_space(piece.work):
                self.on_disk_full(piece.work)
                raise InjectedDiskFull("the simulated disk is full")
            if fails_before and piece.touches_disk:
                raise InjectedError("simulated disk I/O error")
            result = piece.work()
            piece.size = self.size_of(piece.work, result)
            if fails_after and piece.touches_disk:
                self.on_false_failure(piece.work)
                raise InjectedError("simulated disk I/O error")
        except Exception as error:
            return partial(piece.result.errback, error)
        return partial(piece.result.callback, result)

    def _finish(self) -> None:
        del self._queue[0]
        self._busy = False
        self._report_result()
        self._start_next()


def method_name(work: Callable[[], Any]) -> str:
    """Return the name of the method that a piece of work calls, even through a ``partial``, or "" if it has none."""
    return str(getattr(getattr(work, "func", work), "__name__", ""))


class _Work:
    """One piece of work, and the Deferred of its result."""

    def __init__(self, work: Callable[[], Any], touches_disk: bool = True) -> None:
        self.work = work
        self.touches_disk = touches_disk
        self.size = 0
        self.result: Deferred[Any] = Deferred()


def _do_nothing() -> None:
    """The work of ``SimulatedDisk.close``."""


def _always_needs_space(work: Callable[[], Any]) -> bool:
    """Return True: all work needs space."""
    return True


def _ignore(work: Callable[[], Any]) -> None:
    """Do nothing."""
