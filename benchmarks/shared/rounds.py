"""Runs the comparison round by round: A B C, A B C, …

One system runs at a time: its servers are started, the load of every row runs once, and the servers are stopped. The
data are kept, so the keys are written in the first round only. A system that fails is not run again; the others
continue.
"""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from threading import Timer
from typing import Final

from benchmarks.peers.measured_system import Missing, Peer
from benchmarks.shared.child_processes import Children, Failed
from benchmarks.shared.comparison_rows import Row
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS, Outcome, Task
from benchmarks.shared.machine import busy_cores, cpu_seconds_with_children
from benchmarks.shared.sample_statistics import Sample, sample_of

FILL_SECONDS: Final = 900.0
GRACE_SECONDS: Final = 15.0
"""Additional time after the timeout of a load, whose own error message is more precise."""


@dataclass(frozen=True)
class Plan:
    """Parameters of the comparison.

    Attributes:
        seconds: duration of each sample, after ``warmup_seconds`` of the same load.
        keys: number of stored keys; operations are spread evenly over them.
    """

    rows: tuple[Row, ...]
    rounds: int
    seconds: float
    warmup_seconds: float
    keys: int
    value_bytes: int


@dataclass
class Record:
    """The results so far.

    Attributes:
        versions: system → its versions.
        reasons: system → why it was not run, or not completely.
        unsupported_rows: (system, row) → why the row does not apply.
        others: cores used by other programs just before each turn.
    """

    samples: list[Sample] = field(default_factory=list)
    versions: dict[str, str] = field(default_factory=dict)
    reasons: dict[str, str] = field(default_factory=dict)
    unsupported_rows: dict[tuple[str, str], str] = field(default_factory=dict)
    others: list[float] = field(default_factory=list)


@dataclass(frozen=True)
class Run:
    """Runs the comparison in a directory.

    Args:
        children: starts all processes; the caller stops them in the end.
        log: called with progress messages.
    """

    plan: Plan
    peers: Sequence[Peer]
    directory: Path
    children: Children
    record: Record
    log: Callable[[str], object]

    def run(self) -> None:
        """Run everything; the record is filled step by step."""
        for peer in self.peers:
            self._prepare(peer)
        for number in range(self.plan.rounds):
            for peer in self.peers:
                if peer.name not in self.record.reasons:
                    self._turn(peer, number)

    def _prepare(self, peer: Peer) -> None:
        try:
            self.record.versions[peer.name] = peer.prepare(self.directory)
        except Missing as missing:
            self.record.reasons[peer.name] = str(missing)
            self.log(f"{peer.title}: {missing}")
        for row in self.plan.rows:
            if (reason := peer.unsupported(row)) is not None:
                self.record.unsupported_rows[peer.name, row.name] = reason

    def _turn(self, peer: Peer, number: int) -> None:
        self.record.others.append(busy_cores())
        try:
            peer.start(self.children, self.directory / peer.name)
            if number == 0:
                peer.initialize(self.children)
            self._run_load(peer, Task(peer.endpoints(), "ready"), TIMEOUT_SECONDS)
            if number == 0 and peer.stores_values:
                fill = Task(peer.endpoints(), "fill", keys=self.plan.keys, value_bytes=self.plan.value_bytes)
                filled, _ = self._run_load(peer, fill, FILL_SECONDS)
                self.log(f"{peer.title}: {self.plan.keys} keys filled in {filled.seconds:.1f} s")
            for row in self.plan.rows:
                if (peer.name, row.name) not in self.record.unsupported_rows:
                    self._measure(peer, row, number)
        except Failed as failed:
            self.record.reasons[peer.name] = f"round {number + 1}: {failed}"
            self.log(f"{peer.title}: failed, {failed}")
        finally:
            self.children.stop()

    def _measure(self, peer: Peer, row: Row, number: int) -> None:
        task = Task(
            peer.endpoints(),
            row.kind,
            clients=row.clients,
            connections=row.connections,
            seconds=self.plan.seconds,
            warmup_seconds=self.plan.warmup_seconds,
            keys=self.plan.keys,
            value_bytes=self.plan.value_bytes,
            seed=number,
        )
        outcome, servers = self._run_load(peer, task, TIMEOUT_SECONDS)
        if not outcome.latencies_us:
            raise Failed(f"{row.name}: nothing was answered: {outcome.first_error or 'no error either'}")
        load_average = os.getloadavg()[0]
        sample = sample_of(peer.name, row.name, number, outcome, servers, load_average)
        self.record.samples.append(sample)
        self.log(f"round {number + 1}, {peer.title}, {row.name}: {sample.ops_per_second:,.0f}/s")

    def _run_load(self, peer: Peer, task: Task, timeout: float) -> tuple[Outcome, dict[str, float]]:
        """Run a load; return its outcome, and the CPU time of each server during the measurement."""
        name = f"{peer.name}-load"
        servers = self.children.pids()
        process = self.children.start_with_output(name, peer.load(task))
        alarm = _Alarm(self.children, name, timeout + task.warmup_seconds + task.seconds + GRACE_SECONDS)
        marks: list[dict[str, float]] = []
        last = ""
        assert process.stdout is not None
        with alarm:
            for line in process.stdout:
                last = line.decode(errors="replace").strip()
                if last in ("begin", "end"):
                    marks.append({server: cpu_seconds_with_children([pid]) for server, pid in servers.items()})
        status = self.children.wait(name, TIMEOUT_SECONDS)
        self.children.check()
        if alarm.expired:
            raise Failed(f"the load {task.kind} took too long: {self.children.tail(name)}")
        if status != 0:
            raise Failed(f"the load {task.kind} ended with status {status}: {self.children.tail(name)}")
        try:
            outcome = Outcome.from_line(last)
        except ValueError as error:
            raise Failed(str(error)) from None
        used = {server: marks[-1][server] - marks[0][server] for server in servers} if len(marks) == 2 else {}
        return outcome, used


class _Alarm:
    """Kills a child that takes too long."""

    def __init__(self, children: Children, name: str, seconds: float) -> None:
        self.expired = False
        self._children = children
        self._name = name
        self._timer = Timer(seconds, self._expire)
        # A signal between the start of the timer and the block would leave it running.
        self._timer.daemon = True

    def __enter__(self) -> None:
        self._timer.start()

    def __exit__(self, *_: object) -> None:
        self._timer.cancel()

    def _expire(self) -> None:
        self.expired = True
        self._children.kill(self._name)
