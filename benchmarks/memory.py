"""Measures a server's memory use while serving, restarting and catching up, and its disk use after deletions."""

import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

from benchmarks.shared.child_processes import Failed
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from benchmarks.shared.machine import bytes_on_disk, memory_bytes_of
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.our_cluster import REPLICAS, Cluster
from benchmarks.shared.report import Table
from twisted_kv.blocking import Clerk
from twisted_kv.common.constants import LOG_BYTES_MAX_DEFAULT, MIB

GID: Final = 100
WAIT_SECONDS_MAX: Final = 300.0
QUIET_SECONDS: Final = 5.0
"""Files count as final when their sizes have not changed for this time."""
BATCH_BYTES: Final = MIB
LOGS_MISSED: Final = 3
"""A follower needs a snapshot after it has missed so many times ``--log-bytes-max``."""


class Data(NamedTuple):
    """What is stored, and the option of the servers."""

    keys: int
    value: str
    ttl: float | None
    is_watched: bool
    log_bytes_max: int


class Run:
    """Runs the benchmark on one follower of a group of three, and appends its results to ``figures`` step by step."""

    def __init__(self, workspace: Workspace, data: Data, figures: list[tuple[str, ...]]) -> None:
        self._children, self._directory = workspace.children, workspace.servers
        self._data = data
        self._figures = figures
        self._cluster = Cluster([GID])
        self._commands = {
            name: [*command, f"--log-bytes-max={data.log_bytes_max}"]
            for name, command in self._cluster.commands(self._directory).items()
        }
        self._service = 0

    def run(self) -> None:
        """Run all steps."""
        for name, command in self._commands.items():
            self._children.start(name, command)
        self._cluster.join([GID])
        self._leader = self._cluster.leader(GID)
        self._follower = next(name for name in self._cluster.members(GID) if name != self._leader)
        with Clerk(self._cluster.endpoints(), timeout=WAIT_SECONDS_MAX) as clerk, ExitStack() as watches:
            self._measure(clerk, watches)

    def _measure(self, clerk: Clerk, watches: ExitStack) -> None:
        data = self._data
        self._add("empty", self._memory())
        if data.is_watched:
            watches.enter_context(clerk.watch("other/"))
        self._put(clerk, data.keys)
        self._wait_for_files()
        self._service = self._memory()
        self._add("in service", self._service)
        self._put(clerk, 2 * data.keys)
        self._wait_for_files()
        self._add("most while each key is overwritten twice", self._memory("VmHWM"))
        self._add("most in a restart", self._restart(lambda: None))
        missed = LOGS_MISSED * data.log_bytes_max // len(data.value.encode())
        self._add("most while it catches up by a snapshot", self._restart(lambda: self._put(clerk, missed)))
        self._add("most of the leader, which has sent it", self._memory("VmHWM", self._leader))
        watches.close()
        for first in range(0, data.keys, 1000):
            clerk.delete_many([_key(number) for number in range(first, first + 1000)])
        self._wait_for_files()
        self._add("after all keys are deleted", self._memory())
        self._add("most in a restart after that", self._restart(lambda: None))

    def _put(self, clerk: Clerk, count: int) -> None:
        """Write so many values, to all keys in turn."""
        data = self._data
        step = min(1000, max(1, BATCH_BYTES // len(data.value)))
        for first in range(0, count, step):
            numbers = range(first, min(first + step, count))
            clerk.put_many({_key(number % data.keys): data.value for number in numbers}, ttl=data.ttl)

    def _restart(self, meanwhile: Callable[[], None]) -> int:
        """Kill the follower and start it again; return the most memory that it needs until it is up to date."""
        self._children.kill(self._follower)
        self._children.wait(self._follower, TIMEOUT_SECONDS)
        meanwhile()
        applied = max(self._applied())
        self._children.start(self._follower, self._commands[self._follower])
        self._wait(lambda: min(self._applied()) >= applied, "the follower has not caught up")
        return self._memory("VmHWM")

    def _applied(self) -> list[int]:
        members: list[Any] = self._cluster.status()["groups"][str(GID)]
        applied = [member.get("applied") or 0 for member in members]
        return applied + [0] * (REPLICAS - len(applied))

    def _wait_for_files(self) -> None:
        def are_final() -> bool:
            before = self._files()
            time.sleep(QUIET_SECONDS)
            return self._files() == before

        self._wait(are_final, "the files still change")

    def _wait(self, condition: Callable[[], bool], complaint: str) -> None:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not condition():
            self._children.check()
            if time.monotonic() > deadline:
                raise Failed(f"{complaint} after {WAIT_SECONDS_MAX:g} s")

    def _memory(self, field: str = "VmRSS", server: str = "") -> int:
        return memory_bytes_of(self._children.pids()[server or self._follower], field)

    def _files(self) -> list[int]:
        """Return the size of the data file and of the log file, each with its write-ahead log."""
        files = bytes_on_disk(self._directory / self._follower)
        return [sum(size for name, size in files.items() if name.startswith(kind)) for kind in ("data", "log.")]

    def _add(self, title: str, memory: int) -> None:
        times = f"{memory / self._service:.2f}" if self._service else ""
        self._figures.append((title, f"{memory / MIB:,.0f}", times, *[f"{size / MIB:,.0f}" for size in self._files()]))


def _key(number: int) -> str:
    return f"user/{number:010}"


@click.command()
@click.option("--keys", default=100_000, type=click.IntRange(1), help="Number of keys.")
@click.option("--value", default=4096, type=click.IntRange(5), help="Bytes of a value.")
@click.option("--emoji", is_flag=True, help="End each value with an emoji.")
@click.option("--expiring", is_flag=True, help="Give each key a time to live of a day.")
@click.option("--watched", is_flag=True, help="Let the servers keep the history of all shards.")
@click.option("--log-bytes-max", default=LOG_BYTES_MAX_DEFAULT, type=click.IntRange(1), help="Option of the servers.")
@out_option
def command(
    keys: int, value: int, emoji: bool, expiring: bool, watched: bool, log_bytes_max: int, out: Path | None
) -> int:
    """Measure the memory and the files of a follower: in service, in a restart, in catching up, and after deletions.

    Results go to a directory: memory.txt, memory.md, memory.json, and the logs of all processes.
    """
    text = "v" * (value - 4) + ("\N{THUMBS UP SIGN}" if emoji else "vvvv")
    data = Data(keys, text, 86_400 if expiring else None, watched, log_bytes_max)
    figures: list[tuple[str, ...]] = []
    about = [f"one group of three servers with {keys:,} keys and {value}-byte values"]
    header = ("a follower", "memory, MiB", "times that of service", "data file, MiB", "log file, MiB")
    return run_measurement(
        "memory",
        out,
        lambda workspace: Run(workspace, data, figures).run(),
        lambda: Results(about, [Table(header, figures)], figures),
    )
