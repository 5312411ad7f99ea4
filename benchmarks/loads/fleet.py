"""Forks worker processes after importing the client, as a preloading web server does. Each has its own Clerk.

Each line of the standard input is a JSON array: a method of ``Fleet`` and its arguments. The reply is a line of JSON.
"""

import gc
import json
import os
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from ctypes import Structure, c_double
from functools import partial
from multiprocessing.sharedctypes import RawValue
from random import random
from statistics import mean, median
from threading import Thread
from typing import Any, Final

from twisted.internet.tcp import Connector

from twisted_kv.blocking import Clerk, KVError
from twisted_kv.transport.network import PBNetwork

WAIT_SECONDS_MAX: Final = 60.0
STARTING_MAX: Final = 3
"""Lock holders start a few at a time, so that a version that cannot handle a burst can be measured too."""
COUNTERS: Final = ("requests", "connections", "failed_calls", "lost_locks", "longest_wait")

Figures = dict[str, float]


class Record(Structure):
    """The counters of one worker, in memory that it shares with its parent.

    Attributes:
        served_at: when its latest successful write began.
        done_at, cpu_seconds: when its first put ended, and its CPU time until then.
    """

    _fields_ = [(name, c_double) for name in (*COUNTERS, "served_at", "done_at", "cpu_seconds")]


def count_calls(owner: type, method: str, record: Record, counter: str) -> None:
    """Count the calls of a method in this process."""
    original = getattr(owner, method)

    def counted(*arguments: Any, **options: Any) -> Any:
        setattr(record, counter, getattr(record, counter) + 1)
        return original(*arguments, **options)

    setattr(owner, method, counted)


def write(record: Record, call: Callable[[], object]) -> None:
    """Make one call, and record its outcome."""
    began = time.monotonic()
    try:
        call()
    except KVError:
        record.failed_calls += 1
        served_at = record.served_at
    else:
        served_at = began
    record.longest_wait = max(record.longest_wait, time.monotonic() - began)
    record.served_at = served_at


def hold_lock(record: Record) -> None:
    """Hold a lock, watch a prefix and write once a second. A lost lock is acquired again."""
    clerk, name = Clerk(), f"fleet/{os.getpid()}"
    phase = random()
    while True:
        with suppress(KVError), clerk.lock(name) as lock, clerk.live_dict("flags/"):
            while not lock.lost.is_set():
                write(record, partial(clerk.increment, name))
                time.sleep((phase - time.monotonic()) % 1)
            record.lost_locks += 1


def put_once(gate: tuple[int, int], retries: bool, record: Record) -> None:
    """Wait until the parent closes a pipe, make a first put, and stay connected."""
    os.close(gate[1])
    os.read(gate[0], 1)
    used = time.process_time()
    put = partial(Clerk().put, f"fleet/{os.getpid()}", "value")
    write(record, put)
    while retries and not record.served_at:
        write(record, put)
    record.cpu_seconds, record.done_at = time.process_time() - used, time.monotonic()
    time.sleep(WAIT_SECONDS_MAX)


class Workers:
    """Forked processes. They exit when a pipe is closed, so they cannot outlive their parent."""

    def __init__(self) -> None:
        self.records: list[Record] = []
        self._pids: list[int] = []
        self._reading, self._writing = os.pipe()

    def fork(self, program: Callable[[Record], None]) -> None:
        """Start one more worker."""
        record = RawValue(Record)
        if pid := os.fork():
            self.records.append(record)
            self._pids.append(pid)
            return
        try:
            os.close(self._writing)
            count_calls(PBNetwork, "call", record, "requests")
            count_calls(Connector, "connect", record, "connections")
            Thread(target=program, args=[record]).start()
            os.read(self._reading, 1)
        finally:
            os._exit(0)

    def wait(self, is_done: Callable[[Record], object], except_for: int = 0) -> int:
        """Wait until the workers meet a condition, at most for WAIT_SECONDS_MAX. Return how many do not."""
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while (left := sum(not is_done(each) for each in self.records)) > except_for and time.monotonic() < deadline:
            time.sleep(0.03)
        return left

    def close(self) -> None:
        """End all workers."""
        os.close(self._writing)
        os.close(self._reading)
        for pid in self._pids:
            os.waitpid(pid, 0)


class Fleet:
    """The commands of the benchmark."""

    def __init__(self) -> None:
        self._holders = Workers()
        self._began = 0.0

    def start(self, count: int, retries: bool) -> Figures:
        """Start processes that make their first put at the same moment."""
        gate = os.pipe()
        with closing(Workers()) as workers:
            for _ in range(count):
                workers.fork(partial(put_once, gate, retries))
            began = time.monotonic()
            os.close(gate[1])  # this wakes all readers at once, whereas data would wake one after the other
            workers.wait(lambda record: record.done_at)
            seconds = time.monotonic() - began
        os.close(gate[0])
        return {
            "started": sum(each.served_at > 0 for each in workers.records),
            "start_seconds": seconds,
            "start_cpu_ms": 1000 * median([each.cpu_seconds for each in workers.records if each.done_at] or [0]),
            "start_connections": mean(each.connections for each in workers.records),
        }

    def begin(self, holders: int) -> Figures:
        """Begin a measurement as soon as this many processes hold their locks and are served."""
        if holders != len(self._holders.records):
            self._holders.close()
            self._holders = Workers()
            for _ in range(holders):
                if self._holders.wait(lambda record: record.served_at, STARTING_MAX - 1) >= STARTING_MAX:
                    sys.exit("the processes cannot acquire their locks")
                self._holders.fork(hold_lock)
        if unserved := self._wait_until_served():
            sys.exit(f"{unserved} processes are not served, although all hosts run")
        for record in self._holders.records:
            for counter in COUNTERS:
                setattr(record, counter, 0)
        self._began = time.monotonic()
        return {}

    def rate(self) -> Figures:
        """Return the requests per second and lock holder since ``begin``, including those without a connection."""
        return {"requests": mean(each.requests for each in self._holders.records) / (time.monotonic() - self._began)}

    def end(self) -> Figures:
        """Wait until the lock holders are served again, and return their figures since ``begin``."""
        figures, records = self.rate() | {"unserved": self._wait_until_served()}, self._holders.records
        for counter in ("lost_locks", "failed_calls", "connections"):
            figures[counter] = sum(getattr(each, counter) for each in records)
        return figures | {"longest_wait": max(each.longest_wait for each in records)}

    def _wait_until_served(self) -> int:
        now = time.monotonic()
        return self._holders.wait(lambda record: record.served_at > now)


if __name__ == "__main__":
    # Otherwise each worker's first collection copies the pages of the inherited objects, which takes 20 ms. On a
    # saturated machine, that stalls it for seconds, at a time that differs between the versions being compared.
    gc.freeze()
    fleet = Fleet()
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        print(json.dumps(getattr(fleet, name)(*arguments)), flush=True)
