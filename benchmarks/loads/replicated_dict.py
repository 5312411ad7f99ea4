"""PySyncObj: a replicated dictionary, and the load on it.

``python -m benchmarks.loads.replicated_dict serve SELF PARTNER PARTNER JOURNAL`` is a replica, ``python -m
benchmarks.loads.replicated_dict TASK`` the load. PySyncObj has no clients. The load is a read-only member, which sends
its commands to the leader and receives the whole log, so only one load process is used.

Source: PySyncObj's SyncObjConf, 0.3.17. ``appendEntriesUseBatch`` is off, because with it every command waits for the
next period of 0.1 s. The journal is a memory map that is never synced. It is compacted also without a dump file, and a
replica that restarts without one has lost the compacted part.
"""

import sys
from random import Random
from time import perf_counter
from typing import Any, Final

from pysyncobj import SyncObj, SyncObjConf, replicated

from benchmarks.loads.closed_loop import cpu_seconds, key
from benchmarks.shared.load_task_and_outcome import Outcome, Task

TICK_SECONDS: Final = 0.05
FILL_TOGETHER: Final = 500


class Dictionary(SyncObj):
    """The dictionary on every replica."""

    def __init__(self, own: str | None, others: list[str], journal: str | None) -> None:
        dump = None if journal is None else f"{journal}.dump"
        settings = {"journalFile": journal, "fullDumpFile": dump, "appendEntriesUseBatch": False}
        super().__init__(own, others, SyncObjConf(autoTick=False, **settings))
        self.values: dict[str, str] = {}

    @replicated  # type: ignore[untyped-decorator]
    def put(self, key: str, value: str) -> None:
        """Set one key."""
        self.values[key] = value

    @replicated  # type: ignore[untyped-decorator]
    def fill(self, first: int, last: int, value: str) -> None:
        """Set a range of keys with one command."""
        for number in range(first, last):
            self.values[key(number)] = value


class Load:
    """The load: a read-only member whose ticks are called here."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self._value = "v" * task.value_bytes
        self._rng = Random(task.seed)
        self._member = Dictionary(None, list(task.endpoints), None)
        self._latencies: list[int] = []
        self._errors: list[str] = []
        self._began = self._ends = 0.0
        self._in_flight = 0

    def ready(self) -> Outcome:
        """Return when one put is acknowledged."""
        deadline = perf_counter() + self._task.timeout_seconds
        while True:
            answers: list[Any] = []
            self._member.put("bench/ready", self._value, callback=lambda _, error, got=answers: got.append(error))
            tried = perf_counter() + 1.0
            while not answers and perf_counter() < tried:
                self._member.doTick(TICK_SECONDS)
            if answers == [0]:
                return Outcome(0.0, 0.0, [])
            if perf_counter() > deadline:
                raise TimeoutError("PySyncObj acknowledged nothing in time")

    def fill(self) -> Outcome:
        """Put every key once, many with one command."""
        started = perf_counter()
        for first in range(0, self._task.keys, FILL_TOGETHER):
            answers: list[Any] = []
            last = min(first + FILL_TOGETHER, self._task.keys)
            self._member.fill(first, last, self._value, callback=lambda _, error, got=answers: got.append(error))
            while not answers:
                self._member.doTick(TICK_SECONDS)
            if answers != [0]:
                raise RuntimeError(f"PySyncObj refused to be filled: reason {answers[0]}")
        return Outcome(perf_counter() - started, 0.0, [])

    def measure(self) -> Outcome:
        """Run the closed loop."""
        self._until(perf_counter() + 1.0)  # connect, and learn the leader
        self._began = perf_counter() + self._task.warmup_seconds
        self._ends = self._began + self._task.seconds
        for _ in range(self._task.clients):
            self._ask()
        self._until(self._began)
        print("begin", flush=True)
        cpu = cpu_seconds()
        self._until(self._ends)
        cpu = cpu_seconds() - cpu
        print("end", flush=True)
        deadline = self._ends + self._task.timeout_seconds
        while self._in_flight and perf_counter() < deadline:
            self._member.doTick(TICK_SECONDS)
        lost = [f"{self._in_flight} puts were never answered"] * self._in_flight
        errors = self._errors + lost
        return Outcome(self._task.seconds, cpu, self._latencies, len(errors), errors[0] if errors else "")

    def _until(self, seconds: float) -> None:
        while (left := seconds - perf_counter()) > 0:
            self._member.doTick(min(left, TICK_SECONDS))

    def _ask(self) -> None:
        sent = perf_counter()

        def answered(_: object, error: int) -> None:
            now = perf_counter()
            self._in_flight -= 1
            if error:
                self._errors.append(f"PySyncObj gave reason {error}")
            elif self._began <= now <= self._ends:
                self._latencies.append(int(1_000_000 * (now - sent)))
            if now < self._ends:
                self._ask()

        self._in_flight += 1
        name = key(int(self._rng.random() * self._task.keys))
        self._member.put(name, self._value, callback=answered)


def serve(own: str, *others_and_journal: str) -> None:
    """Run a replica until the process is ended."""
    *others, journal = others_and_journal
    replica = Dictionary(own, others, journal)
    while True:
        replica.doTick(TICK_SECONDS)


def main() -> None:
    """Execute the command line."""
    if sys.argv[1] == "serve":
        serve(*sys.argv[2:])
    load = Load(Task.from_argument(sys.argv[1]))
    work = {"ready": load.ready, "fill": load.fill, "put": load.measure}
    print(work[Task.from_argument(sys.argv[1]).kind]().as_line(), flush=True)


if __name__ == "__main__":
    main()
