"""Runs blocking disk operations, either in the reactor's thread or in a separate thread.

On a fast disk, a commit takes less time than switching to another thread. On a slow disk, it would block the reactor.
The speed of fsync is therefore measured at startup.

Even a fast disk is sometimes slow, so a separate thread takes over while a checkpoint or snapshot is written, and after
any slow operation. Time spent waiting for a CPU does not make an operation count as slow, because another thread would
have to wait too.
"""

import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, execute, succeed
from twisted.internet.interfaces import IReactorFromThreads
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger
from twisted.python.threadpool import ThreadPool

BUSY_SECONDS: Final = 0.01
"""The disk counts as busy after an operation that took longer than this."""
SAMPLE_SECONDS: Final = 0.1
"""The minimum interval at which the reactor thread reads its CPU wait time, because that opens a file.

Waits in this interval before an operation are therefore also subtracted from the operation's duration.
"""
THREAD_SECONDS: Final = 1.0
"""How long a thread does the work after the disk was found to be busy."""
BESIDE_SECONDS: Final = 0.1
"""How long a thread does the work after each step of long work on the same disk."""
PROBE_FILE: Final = "probe.new"
PROBES: Final = 20
PROBE_BYTES: Final = 4096
SLOW_FSYNC_SECONDS: Final = 0.0015
_PROBING_SECONDS_MAX: Final = 0.5

sync_data: Final = getattr(os, "fdatasync", os.fsync)
"""An fsync that skips the metadata that is not needed to read the data. macOS has only fsync."""

_events = Logger(__name__)


def processor_wait_seconds() -> float:
    """Return how long the calling thread has waited for a CPU, or 0 on systems other than Linux."""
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

    def run[T](self, work: Callable[[], T]) -> Deferred[T]:
        """Run the work and return a Deferred that has fired."""
        return execute(work)

    def close(self) -> Deferred[None]:
        """Return a Deferred that has already fired, because no work can be pending."""
        return succeed(None)


class ThreadDisk:
    """An IDisk that runs the work in a thread, in order.

    The thread starts with the first operation, so that a server that fails to start has no thread to stop.

    Args:
        reactor: the reactor whose thread receives the results.
        beside: the other IDisk objects that use the same device. They are told to expect delays whenever this one runs
            work.
    """

    def __init__(self, reactor: IReactorFromThreads, beside: Sequence[AdaptiveDisk] = ()) -> None:
        self._reactor = reactor
        self._beside = beside
        self._pool: ThreadPool | None = None
        self._open = True

    def run[T](self, work: Callable[[], T]) -> Deferred[T]:
        """Run the work in the thread, and fire in the reactor's thread. Canceling does not stop the work."""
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

    def run[T](self, work: Callable[[], T]) -> Deferred[T]:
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
        """Record that long work is starting, on this disk or elsewhere on the same device."""
        self._busy_until = max(self._busy_until, self._seconds() + BESIDE_SECONDS)

    def _measure[T](self, work: Callable[[], T], waited: float) -> T:
        begun = self._seconds()
        try:
            return work()
        finally:
            seconds = self._seconds() - begun
            if seconds > BUSY_SECONDS and seconds - (self._waited() - waited) > BUSY_SECONDS:
                self._busy_until = begun + seconds + THREAD_SECONDS

    def _on_done[T](self, result: T) -> T:
        self._queued -= 1
        return result


def choose_disks(path: str, reactor: Any, count: int) -> tuple[AdaptiveDisk | ThreadDisk, ...]:
    """Return ``count`` IDisk executors for a directory.

    If fsync is slow in that directory, or cannot be measured, the executors always use threads.

    Args:
        path: an existing directory.
        reactor: an IReactorTime and IReactorFromThreads.
    """
    try:
        slow = fsync_seconds(path, reactor.seconds) > SLOW_FSYNC_SECONDS
    except OSError as error:
        # This happens on a full disk, for example. The server must still start, to compact its log.
        _events.warn(
            "{path}: the speed of the disk could not be measured, so it is treated as slow: {error}",
            event="disk_unmeasured",
            path=path,
            error=str(error),
        )
        slow = True
    return tuple(ThreadDisk(reactor) if slow else AdaptiveDisk(reactor) for _ in range(count))


def disk_for_long_work(reactor: Any, *beside: AdaptiveDisk | ThreadDisk) -> DirectDisk | ThreadDisk:
    """Return an IDisk that uses a thread, for operations that can be slow on any file system.

    Args:
        reactor: the reactor. If it does not support threads, like a test's clock, the work runs directly.
        beside: as for ThreadDisk.
    """
    if not IReactorFromThreads.providedBy(reactor):
        return DirectDisk()
    return ThreadDisk(reactor, [disk for disk in beside if isinstance(disk, AdaptiveDisk)])


def fsync_seconds(path: str, seconds: Callable[[], float]) -> float:
    """Return the time to overwrite and sync a page, in seconds, as the 10th percentile of several attempts.

    The median would be misleading, because servers that start together delay each other. The probe overwrites instead
    of appending, because SQLite reuses its write-ahead log.

    Args:
        path: an existing directory. The probe file is deleted afterwards.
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
