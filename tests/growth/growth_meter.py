"""Counts the work that Python does, in steps that do not depend on the speed of the machine.

A step is an executed line. Work in C is counted where it can grow with the data: an element that ``sorted``, ``sum`` or
a similar function visits, some instructions of SQLite, and some allocated bytes, which shows every copy. A search in a
list and a hash of existing bytes remain uncounted; ``growth_runner.py --seconds`` shows those.
"""

import builtins
import os
import sys
import time
import tracemalloc
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple
from unittest.mock import patch

BYTES_PER_STEP = 64
SAMPLE_LINES = 32
"""The allocated bytes are read after this many lines, and at the next call after a large allocation."""
SMALL_BYTES = 4096
"""Smaller allocations belong to their lines."""
SQLITE_STEPS = 100
"""SQLite reports after so many instructions."""
VISITING_FUNCTIONS = ("all", "any", "max", "min", "sorted", "sum")
UNCOUNTED = (os.path.dirname(__file__), os.path.join("twisted_kv", "simulation"))


class Cost(NamedTuple):
    """What something has cost.

    Attributes:
        work: of all servers and clients, in steps or in microseconds.
        turn: the same for the longest turn of a server's reactor.
        memory: bytes that were needed at the peak, and no longer at the end.
    """

    work: int
    turn: int
    memory: int


class Meter:
    """Measures steps, or processor time if ``uses_seconds`` is set."""

    def __init__(self, uses_seconds: bool = False) -> None:
        self._uses_seconds = uses_seconds
        self._steps = self._iteration_began = self._longest_iteration = self._bytes = self._peak = 0
        self.cost = Cost(0, 0, 0)

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Measure a block, and set ``cost``."""
        self._longest_iteration = self._bytes = self._peak = 0
        began = self._iteration_began = self._now()
        if self._uses_seconds:
            yield
        else:
            with self._count_steps():
                yield
        self.cost = Cost(self._now() - began, self._longest_iteration, max(0, self._peak - self._bytes))

    def end_turn(self, is_of_server: bool) -> None:
        if tracemalloc.is_tracing():
            self._count_bytes()
        now = self._now()
        if is_of_server and now - self._iteration_began > self._longest_iteration:
            self._longest_iteration = now - self._iteration_began
        self._iteration_began = now

    def count_sqlite(self) -> None:
        """The progress handler for a connection to SQLite."""
        self._steps += SQLITE_STEPS

    def _now(self) -> int:
        return time.process_time_ns() // 1000 if self._uses_seconds else self._steps

    @contextmanager
    def _count_steps(self) -> Iterator[None]:
        is_counted: dict[str, bool] = {}
        lines = 0

        def count_line(frame: Any, event: str, argument: Any) -> None:
            nonlocal lines
            lines += 1
            if lines == SAMPLE_LINES:
                lines = 0
                self._steps += SAMPLE_LINES
                self._count_bytes()

        def enter(frame: Any, event: str, argument: Any) -> Callable[..., None] | None:
            file = frame.f_code.co_filename
            if file not in is_counted:
                is_counted[file] = not [part for part in UNCOUNTED if part in file]
            if tracemalloc.get_traced_memory()[1] - self._bytes > SMALL_BYTES:
                self._count_bytes()
            return count_line if is_counted[file] else None

        former = sys.gettrace()
        with patch.multiple(builtins, **{name: self._counting(getattr(builtins, name)) for name in VISITING_FUNCTIONS}):
            tracemalloc.start()
            sys.settrace(enter)
            try:
                yield
            finally:
                sys.settrace(former)
                self._count_bytes()
                tracemalloc.stop()

    def _count_bytes(self) -> None:
        present, peak = tracemalloc.get_traced_memory()
        tracemalloc.reset_peak()
        if peak - self._bytes > SMALL_BYTES:
            self._steps += (peak - self._bytes) // BYTES_PER_STEP
        if peak > self._peak:
            self._peak = peak
        self._bytes = present

    def _counting(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def visit(elements: Iterable[Any]) -> Iterator[Any]:
            for element in elements:
                self._steps += 1
                yield element

        def call(first: Any, *others: Any, **options: Any) -> Any:
            return function(first if others else visit(first), *others, **options)

        return call
