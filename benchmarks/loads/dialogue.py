"""The loop of a load process that takes turns with others (shared/turns).

For each line ``LOAD COUNT`` on its standard input it executes so many operations, and prints a line of JSON: their
number, the elapsed seconds, the median time of one in ms, and the CPU time in seconds.
"""

import json
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Final

KEYS: Final = 100
VALUE: Final = "v" * 256

Load = Callable[[int], Sequence[float] | None]
"""Executes so many operations, and returns the seconds of each if it knows them."""


def one_by_one(call: Callable[[str], object]) -> Load:
    """Return a load that makes one call after the other, with KEYS keys in turn."""

    def load(count: int) -> list[float]:
        times = []
        for number in range(count):
            began = time.perf_counter()
            call(f"key{number % KEYS}")
            times.append(time.perf_counter() - began)
        return times

    return load


def serve(loads: Mapping[str, Load]) -> None:
    """Execute loads until the standard input ends."""
    for line in sys.stdin:
        name, count = line.split()
        began, used = time.perf_counter(), time.process_time()
        times = loads[name](int(count))
        seconds, cpu_seconds = time.perf_counter() - began, time.process_time() - used
        print(json.dumps([int(count), seconds, 1000 * median(times or [0]), cpu_seconds]), flush=True)
