"""Runs blocking disk operations, directly or in a thread.

On a fast disk a commit takes less time than the switch to a thread; on a slow one it would block the reactor. So the
speed of fsync is measured at the start. A fast disk is slow at times, and then a thread takes over: while a checkpoint
or a snapshot is written, and after any work that took long. Time in which the work waited for a processor does not
count: another thread would wait as well.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from twisted.internet.defer import Deferred, execute, succeed
from twisted.internet.interfaces import IReactorFromThreads
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger
from twisted.python.threadpool import ThreadPool

T = TypeVar("T")

BUSY_SECONDS: Final = 0.01
"""After work that took longer, the disk counts as busy."""
SAMPLE_SECONDS: Final = 0.1
"""The reactor's thread reads its time without a processor no more often, since that opens a file. So what it has waited
in this time before some work is also taken off the duration of the work."""
THREAD_SECONDS: Final = 1.0
"""For so long, a thread then does the work."""
BESIDE_SECONDS: Final = 0.1
"""And for so long after each step of long work on the same disk."""
PROBE_FILE: Final = "probe.new"
PROBES: Final = 20
PROBE_BYTES: Final = 4096
SLOW_FSYNC_SECONDS: Final = 0.0015
_PROBING_SECONDS_MAX: Final = 0.5

sync_data: Final = getattr(os, "fdatasync", os.fsync)
"""fsync without metadata that are not needed to read the data; macOS has only fsync."""

_events = Logger()


def processor_wait_seconds() -> float:
    """Return how long the calling thread was ready to run, but had no processor; always 0 if the system does not count
    it, as only Linux does."""
    try:
        descriptor = os.open("/proc/thread-self/schedstat", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return 0.0
    try:
        return int(os.read(descriptor, 100).split()[1]) / 1e9
    finally:
        os.close(descriptor)


class DirectDisk:
    """An IDisk that runs the work in the reactor's thread."""

    def run(self, work: Callable[[], T]) -> Deferred[T]:
        """Run the work and return a Deferred that has fired."""
        return execute(work)

    def close(self) -> Deferred[None]:
        """Return a Deferred that has fired: nothing runs later."""
        return succeed(None)


class ThreadDisk:
    """An IDisk that runs the work in a thread, in order.

    The thread starts with the first work, so that a server whose start is refused has none to stop.

    Args:
        reactor: its thread receives the results.
        beside: disks on the same device, whose syncs this work delays.
    """

    def __init__(self, reactor: IReactorFromThreads, beside: Sequence[AdaptiveDisk] = ()) -> None:
        self._reactor = reactor
        self._beside = beside
        self._pool: ThreadPool | None = None
        self._open = True

    def run(self, work: Callable[[], T]) -> Deferred[T]:
        """Run the work in the thread; the Deferred fires in the reactor's. Cancelling it does not stop the work."""
        assert self._open
        for disk in self._beside:
            disk.expect_delays()
        if self._pool is None:
            self._pool = ThreadPool(1, 1, "twisted-kv disk")
            self._pool.start()
        return deferToThreadPool(self._reactor, self._pool, work)

    def close(self) -> Deferred[None]:
        """Return a Deferred that fires when all work is done and the thread has ended."""
        self._open = False
        pool = self._pool
        if pool is None:
            return succeed(None)
        return deferToThreadPool(self._reactor, pool, lambda: None).addCallback(lambda _: pool.stop())


class AdaptiveDisk:
    """An IDisk that runs the work in the reactor's thread, and in another one while the disk is busy.

    Args:
        reactor: an IReactorTime and IReactorFromThreads.
        waited: returns how long the calling thread has waited for a processor so far, in seconds.
    """

    def __init__(self, reactor: Any, waited: Callable[[], float] = processor_wait_seconds) -> None:
        self._seconds: Callable[[], float] = reactor.seconds
        self._waited = waited
        self._sampled_at, self._sample = -SAMPLE_SECONDS, 0.0
        self._direct = DirectDisk()
        self._thread = ThreadDisk(reactor)
        self._queued = 0
        self._busy_until = 0.0

    def run(self, work: Callable[[], T]) -> Deferred[T]:
        """Run the work after all earlier work."""
        now = self._seconds()
        if not self._queued and now >= self._busy_until:
            if not 0 <= now - self._sampled_at < SAMPLE_SECONDS:
                self._sampled_at, self._sample = now, self._waited()
            return self._direct.run(partial(self._measure, work, self._sample))
        self._queued += 1
        return self._thread.run(lambda: self._measure(work, self._waited())).addBoth(self._on_done)

    def close(self) -> Deferred[None]:
        """Return a Deferred that fires when all work is done and the thread has ended."""
        return self._thread.close()

    def expect_delays(self) -> None:
        """Long work begins, here or elsewhere on the same device."""
        self._busy_until = max(self._busy_until, self._seconds() + BESIDE_SECONDS)

    def _measure(self, work: Callable[[], T], waited: float) -> T:
        begun = self._seconds()
        try:
            return work()
        finally:
            seconds = self._seconds() - begun
            if seconds > BUSY_SECONDS and seconds - (self._waited() - waited) > BUSY_SECONDS:
                self._busy_until = begun + seconds + THREAD_SECONDS

    def _on_done(self, result: T) -> T:
        self._queued -= 1
        return result


def choose_disks(path: str, reactor: Any, count: int) -> tuple[AdaptiveDisk | ThreadDisk, ...]:
    """Return ``count`` disks for a directory: always threads if its fsync is slow, or cannot be measured.

    Args:
        path: an existing directory.
        reactor: an IReactorTime and IReactorFromThreads.
    """
    try:
        slow = fsync_seconds(path, reactor.seconds) > SLOW_FSYNC_SECONDS
    except OSError as error:
        # For example on a full disk: the server must start there too, to compact its log.
        _events.warn(
            "{path}: the speed of the disk could not be measured, so it is treated as slow: {error}",
            event="disk_unmeasured",
            path=path,
            error=str(error),
        )
        slow = True
    return tuple(ThreadDisk(reactor) if slow else AdaptiveDisk(reactor) for _ in range(count))


def disk_for_long_work(reactor: Any, *beside: AdaptiveDisk | ThreadDisk) -> DirectDisk | ThreadDisk:
    """Return a disk for operations that may take long on any file system: a thread.

    Args:
        reactor: if it supports no threads, like the clock of a test, the work runs directly.
        beside: as for ThreadDisk.
    """
    if not IReactorFromThreads.providedBy(reactor):
        return DirectDisk()
    return ThreadDisk(reactor, [disk for disk in beside if isinstance(disk, AdaptiveDisk)])


def fsync_seconds(path: str, seconds: Callable[[], float]) -> float:
    """Return how long it takes to overwrite and sync a page: the lowest tenth of several attempts, in seconds.

    Not the median, because servers that start together delay each other. An overwrite, not an append, because SQLite
    reuses its write-ahead log.

    Args:
        path: an existing directory; the file written there is deleted afterwards.
        seconds: a clock.
    Raises:
        OSError: the disk is full, for example.
    """
    name = os.path.join(path, PROBE_FILE)
    descriptor = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    times: list[float] = []
    try:
        os.write(descriptor, bytes(PROBE_BYTES))
        os.fsync(descriptor)
        while len(times) < PROBES and sum(times) < _PROBING_SECONDS_MAX:
            begun = seconds()
            os.pwrite(descriptor, bytes(PROBE_BYTES), 0)
            sync_data(descriptor)
            times.append(seconds() - begun)
    finally:
        os.close(descriptor)
        os.unlink(name)
    return sorted(times)[len(times) // 10]
