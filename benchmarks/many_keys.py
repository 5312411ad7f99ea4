"""Measures one group with many keys: memory, disk space, restarts, and how fast a new member copies the data."""

import json
import shutil
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from threading import Thread
from typing import Any, Final

import click

from benchmarks.peers.measured_system import python
from benchmarks.peers.ours import Ours
from benchmarks.shared.child_processes import Children, Failed
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS, Task
from benchmarks.shared.machine import bytes_on_disk, memory_bytes_of
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.report import Table
from benchmarks.shared.sample_statistics import Spread

LOAD_SECONDS_MAX: Final = 900.0
SETTLE_SECONDS_MAX: Final = 120.0
QUIET_SECONDS: Final = 3.0
"""The servers count as idle when they have written no checkpoint for this time."""

Status = Mapping[str, Any]


class StatusPoller:
    """Collects the status of all servers.

    Attributes:
        lines: oldest first; ``at``, and ``members``, each a status or None. One thread appends to it.
    """

    def __init__(self, children: Children, endpoints: tuple[str, ...]) -> None:
        self.lines: list[Mapping[str, Any]] = []
        output = children.start_with_output("status-poller", python("benchmarks.loads.status_poller", *endpoints))
        # The thread ends with the process.
        Thread(target=lambda: self.lines.extend(map(json.loads, output.stdout or ())), daemon=True).start()

    def wait(
        self, place: int, since: float, condition: Callable[[Status], bool], seconds: float = SETTLE_SECONDS_MAX
    ) -> tuple[float, Status]:
        """Return the first status of a server that met a condition, with its time in seconds since 1970.

        The status of a server that does not answer is empty.

        Raises:
            Failed: there was none within ``seconds``.
        """
        deadline = time.time() + seconds
        while True:
            for line in list(self.lines):
                status = line["members"][place] or {}
                if line["at"] >= since and condition(status):
                    return line["at"], status
            if time.time() > deadline:
                raise Failed(f"server {place + 1} did not reach the expected state within {seconds:g} s")
            time.sleep(0.05)


class Run:
    """Runs the benchmark, and appends its results to ``figures`` step by step."""

    def __init__(self, workspace: Workspace, keys: int, value_bytes: int, figures: dict[str, list[float]]) -> None:
        self._children = workspace.children
        self._directory = workspace.servers
        self._keys = keys
        self._value_bytes = value_bytes
        self._figures = figures
        self._peer = Ours()
        self._commands = self._peer.commands(self._directory)
        self._servers = self._peer.members()

    def run(self) -> None:
        """Run all steps."""
        self._peer.start(self._children, self._directory)
        self._peer.initialize(self._children)
        self._load("ready")
        self._poller = StatusPoller(self._children, self._peer.servers())
        self._fill()
        self._restart_follower()
        self._replace_follower()
        self._restart_all()

    def _fill(self) -> None:
        empty = self._memory_bytes()
        self._load("fill")
        before: list[int] = []
        while before != (before := [status["checkpoints"] for status in self._statuses()]):
            time.sleep(QUIET_SECONDS)
        disk = max(sum(bytes_on_disk(self._directory / server).values()) for server in self._servers)
        self._add("server memory per key, bytes", (self._memory_bytes() - empty) / self._keys)
        self._add("server disk space per key, bytes", disk / self._keys)
        statuses = [status for line in list(self._poller.lines) for status in line["members"] if status]
        self._add("longest server pause while writing the keys, ms", _longest_pause_ms(statuses))

    def _restart_follower(self) -> None:
        place = self._servers.index(self._peer.follower())
        self._kill(place)
        started = self._start(place)
        self._add("recovery time of a killed follower, s", self._wait_for_keys(place, started) - started)

    def _replace_follower(self) -> None:
        place = self._servers.index(self._peer.follower())
        megabytes = self._statuses()[place]["bytes"] / 1e6
        self._kill(place)
        shutil.rmtree(self._directory / self._servers[place])
        started = self._start(place)
        # A copy that is shorter than the interval of the poller is first seen when it is complete.
        copying, _ = self._poller.wait(
            place, started, lambda status: bool(status.get("fetched_bytes") or status.get("keys"))
        )
        copied = self._wait_for_keys(place, copying + 1e-6)
        self._add("new member: time to catch up, s", copied - started)
        self._add("new member: copy and load rate, MB/s", megabytes / (copied - copying))
        self._add("new member: longest pause, ms", _longest_pause_ms([self._statuses()[place]]))
        self._poller.wait(place, copied, lambda status: status.get("role") == "follower")

    def _restart_all(self) -> None:
        places = range(len(self._servers))
        for place in places:
            self._kill(place)
        started = min(self._start(place) for place in places)
        self._load("ready")
        self._add("all servers killed: time to the first acknowledged put, s", time.time() - started)

    def _load(self, kind: Any) -> None:
        task = Task(self._peer.endpoints(), kind, keys=self._keys, value_bytes=self._value_bytes)
        self._children.start("load", self._peer.load(task))
        if self._children.wait("load", LOAD_SECONDS_MAX) != 0:
            raise Failed(f"the load {kind} failed: {self._children.tail('load')}")
        self._children.check()

    def _kill(self, place: int) -> None:
        self._children.kill(self._servers[place])
        self._children.wait(self._servers[place], TIMEOUT_SECONDS)
        # The poller repeats the last status for a moment, which must not count as the server's return.
        self._poller.wait(place, time.time(), lambda status: not status)

    def _start(self, place: int) -> float:
        self._children.start(self._servers[place], self._commands[self._servers[place]])
        return time.time()

    def _wait_for_keys(self, place: int, since: float) -> float:
        def has_keys(status: Status) -> bool:
            return status.get("keys", 0) >= self._keys and not status["fetched_bytes"]

        return self._poller.wait(place, since, has_keys)[0]

    def _statuses(self) -> list[Status]:
        now = time.time()
        return [self._poller.wait(place, now, bool)[1] for place in range(len(self._servers))]

    def _memory_bytes(self) -> int:
        return max(memory_bytes_of(self._children.pids()[server]) for server in self._servers)

    def _add(self, title: str, value: float) -> None:
        self._figures.setdefault(title, []).append(value)


def _longest_pause_ms(statuses: list[Status]) -> float:
    return float(max(status["stall_longest_ms"] for status in statuses))


@click.command()
@click.option("--keys", default=1_000_000, type=click.IntRange(10), help="Number of keys.")
@click.option("--value", default=256, type=click.IntRange(2), help="Bytes of a value.")
@click.option("--rounds", default=1, type=click.IntRange(1), help="Each round uses a new group.")
@out_option
def command(keys: int, value: int, rounds: int, out: Path | None) -> int:
    """Measure a group with many keys: memory, disk space, restarts, and the copy to a new member.

    Results go to a directory: large.txt, large.md, large.json, and the logs of all processes.
    """
    figures: dict[str, list[float]] = {}
    about = [f"one group of three servers with {keys:,} keys and {value}-byte values"]

    def measure(workspace: Workspace) -> None:
        for number in range(rounds):
            directory = workspace.servers / f"round-{number}"
            Run(Workspace(directory, workspace.children), keys, value, figures).run()
            workspace.children.stop()
            shutil.rmtree(directory)

    def get_results() -> Results:
        lines = [(title, format(Spread.of(own), ",.0f" if min(own) >= 20 else ".1f")) for title, own in figures.items()]
        return Results(about, [Table((f"{keys:,} keys", "measured"), lines)], figures)

    return run_measurement("large", out, measure, get_results)
