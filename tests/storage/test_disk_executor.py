import errno
import os
import subprocess
import sys
import threading
import time
from itertools import accumulate

import pytest
import pytest_twisted
from twisted.internet import reactor
from twisted.internet.defer import Deferred, gatherResults
from twisted.logger import LogLevel, formatEvent, globalLogPublisher

from twisted_kv.storage.disk_executor import (
    BESIDE_SECONDS,
    BUSY_SECONDS,
    PROBES,
    SAMPLE_SECONDS,
    THREAD_SECONDS,
    AdaptiveDisk,
    DirectDisk,
    ThreadDisk,
    choose_disks,
    disk_for_long_work,
    fsync_seconds,
    processor_wait_seconds,
)


class FakeClock:
    """A clock that advances at each call."""

    def __init__(self, step):
        self.now, self.step = 0.0, step

    def seconds(self):
        self.now += self.step
        return self.now


def test_direct_disk_runs_work_at_once():
    disk, got = DirectDisk(), []
    disk.run(lambda: 7).addCallback(got.append)
    disk.run(lambda: 1 / 0).addErrback(lambda failure: got.append(failure.type))
    disk.close().addCallback(got.append)
    assert got == [7, ZeroDivisionError, None]


@pytest_twisted.ensureDeferred
async def test_thread_disk_runs_work_in_order_in_one_thread():
    disk, order = ThreadDisk(reactor), []
    gate, answered = threading.Event(), Deferred()

    def work(number):
        gate.wait(5)
        order.append((number, threading.get_ident()))
        return number

    results = gatherResults([disk.run(lambda number=number: work(number)) for number in range(20)])
    results.addCallback(lambda numbers: answered.callback((numbers, threading.get_ident())))
    assert order == []
    gate.set()
    numbers, thread = await answered.addTimeout(60, reactor)
    assert numbers == [number for number, _ in order] == list(range(20))
    assert {ident for _, ident in order} - {thread} == {order[0][1]}
    await disk.close().addTimeout(60, reactor)


@pytest_twisted.ensureDeferred
async def test_thread_disk_passes_on_exceptions():
    disk = ThreadDisk(reactor)
    with pytest.raises(ZeroDivisionError):
        await disk.run(lambda: 1 / 0).addTimeout(60, reactor)
    await disk.close().addTimeout(60, reactor)


@pytest_twisted.ensureDeferred
async def test_closing_a_thread_disk_waits_for_its_work():
    disk, done = ThreadDisk(reactor), []
    gate = threading.Event()
    disk.run(lambda: (gate.wait(5), done.append(1)))
    closed = disk.close()
    assert not closed.called
    gate.set()
    await closed.addTimeout(60, reactor)
    assert done == [1]
    assert not any("twisted-kv disk" in thread.name for thread in threading.enumerate())
    with pytest.raises(AssertionError):
        disk.run(lambda: None)


def test_an_unused_thread_disk_has_no_thread():
    """After a refused start, no reactor runs that could stop a thread."""
    disk, closed = ThreadDisk(reactor=None), []
    disk.close().addCallback(closed.append)
    assert closed == [None]
    assert not any("twisted-kv disk" in thread.name for thread in threading.enumerate())


class SetClock:
    """A reactor whose time the test sets."""

    now = 0.0
    callFromThread = reactor.callFromThread

    def seconds(self):
        return self.now


@pytest_twisted.ensureDeferred
async def test_a_thread_takes_over_while_the_disk_is_busy():
    """Else the server could not answer anything meanwhile. The work is done in order all the same."""
    clock = SetClock()
    disk, order, gate = AdaptiveDisk(clock), [], threading.Event()

    def work(name, seconds=0.0):
        clock.now += seconds
        order.append((name, threading.current_thread() is threading.main_thread()))

    disk.run(lambda: work("quick"))
    disk.run(lambda: work("slow", 2 * BUSY_SECONDS))
    disk.run(lambda: gate.wait(5))
    first = disk.run(lambda: work("busy"))
    clock.now += 2 * THREAD_SECONDS
    second = disk.run(lambda: work("behind"))
    assert order == [("quick", True), ("slow", True)]
    gate.set()
    await gatherResults([first, second]).addTimeout(60, reactor)
    disk.run(lambda: work("later"))
    assert order[2:] == [("busy", False), ("behind", False), ("later", True)]
    disk.run(lambda: work("slow", 2 * BUSY_SECONDS))
    with pytest.raises(ZeroDivisionError):
        await disk.run(lambda: 1 / 0).addTimeout(60, reactor)
    await disk.close().addTimeout(60, reactor)


@pytest_twisted.ensureDeferred
async def test_a_thread_takes_over_while_long_work_runs_beside():
    """Without waiting for the first slow sync, which would block the reactor."""
    clock = SetClock()
    disk = AdaptiveDisk(clock)
    long_work = disk_for_long_work(reactor, disk)
    await long_work.run(lambda: None).addTimeout(60, reactor)
    assert await disk.run(threading.current_thread).addTimeout(60, reactor) is not threading.main_thread()
    clock.now += BESIDE_SECONDS
    assert await disk.run(threading.current_thread) is threading.main_thread()
    await gatherResults([disk.close(), long_work.close()]).addTimeout(60, reactor)


@pytest_twisted.ensureDeferred
async def test_waiting_for_a_processor_does_not_make_a_disk_busy():
    """Otherwise servers on a busy machine save in threads, which costs more processor time."""
    clock, waited = SetClock(), []
    disk, places = AdaptiveDisk(clock, lambda: sum(waited)), []

    def work(disk_seconds, wait_seconds):
        places.append(threading.current_thread() is threading.main_thread())
        clock.now += disk_seconds + wait_seconds
        waited.append(wait_seconds)

    disk.run(lambda: work(BUSY_SECONDS / 2, 10 * BUSY_SECONDS))
    disk.run(lambda: work(2 * BUSY_SECONDS, 10 * BUSY_SECONDS))
    await disk.run(lambda: work(BUSY_SECONDS / 2, 10 * BUSY_SECONDS)).addTimeout(60, reactor)
    clock.now += THREAD_SECONDS
    disk.run(lambda: work(0.0, 0.0))
    assert places == [True, True, False, True]
    await disk.close().addTimeout(60, reactor)


def test_the_time_without_a_processor_is_not_read_for_each_save():
    clock, read_at = SetClock(), []
    disk = AdaptiveDisk(clock, lambda: read_at.append(clock.now) or 0.0)
    for _ in range(6):
        disk.run(lambda: None)
        clock.now += 0.4 * SAMPLE_SECONDS
    assert len(read_at) == 2


@pytest.mark.skipif(not os.path.exists("/proc/thread-self/schedstat"), reason="the system does not count it")
def test_the_time_without_a_processor_is_counted():
    """Two programs that share one processor have to wait for each other."""
    processors = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(processors)})
    other = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    try:
        before, deadline = processor_wait_seconds(), time.monotonic() + 120
        while processor_wait_seconds() < before + 0.01:
            assert time.monotonic() < deadline
    finally:
        other.kill()
        other.wait()
        os.sched_setaffinity(0, processors)


def test_the_measurement_leaves_no_file(tmp_path):
    clock = FakeClock(0.001)
    assert fsync_seconds(str(tmp_path), clock.seconds) == pytest.approx(0.001)
    assert clock.now == pytest.approx(2 * PROBES * 0.001)
    assert list(tmp_path.iterdir()) == []


def test_some_slow_syncs_do_not_make_a_disk_slow(tmp_path):
    """The fastest syncs count: others may have waited for a processor or for other processes."""
    waits = [0.005, 0.005, 0.005, 0.005, 0.0002] * (PROBES // 5)
    instants = accumulate(step for wait in waits for step in (1.0, wait))
    assert fsync_seconds(str(tmp_path), instants.__next__) == pytest.approx(0.0002)


def test_the_measurement_of_a_slow_disk_ends_early(tmp_path):
    clock = FakeClock(0.2)
    assert fsync_seconds(str(tmp_path), clock.seconds) == pytest.approx(0.2)
    assert clock.now < 1.5


class Reactor(FakeClock):
    callFromThread = reactor.callFromThread


def test_slow_disks_get_a_thread(tmp_path):
    for step, kind in ((0.0014, AdaptiveDisk), (0.0016, ThreadDisk)):
        clock = Reactor(step)
        first, second = choose_disks(str(tmp_path), clock, 2)
        assert (type(first), type(second)) == (kind, kind) and first is not second
        assert clock.now == pytest.approx(2 * PROBES * step)


@pytest.fixture
def warned():
    """Return the logged warnings."""
    lines = []

    def observe(event):
        if event["log_level"] is LogLevel.warn:
            lines.append(formatEvent(event))

    globalLogPublisher.addObserver(observe)
    yield lines
    globalLogPublisher.removeObserver(observe)


@pytest.mark.parametrize("fails", ["open", "write", "fsync"])
def test_a_disk_that_cannot_be_measured_gets_a_thread_and_a_warning(tmp_path, monkeypatch, warned, fails):
    """Hazard 28: a server must start on a full disk, although its speed cannot be measured."""

    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(f"twisted_kv.storage.disk_executor.os.{fails}", full)
    disks = choose_disks(str(tmp_path), Reactor(0.0), 2)
    monkeypatch.undo()
    assert [type(disk) for disk in disks] == [ThreadDisk, ThreadDisk]
    assert list(tmp_path.iterdir()) == []
    [line] = warned
    assert str(tmp_path) in line and os.strerror(errno.ENOSPC) in line


def test_long_work_always_has_a_thread():
    """The commit of many rows may take a second."""
    assert isinstance(disk_for_long_work(reactor), ThreadDisk)
    assert isinstance(disk_for_long_work(FakeClock(1.0)), DirectDisk)
