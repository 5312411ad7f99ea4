"""Measures one group with many keys: the cost of puts, memory, disk space, restarts, and a follower that catches up."""

from __future__ import annotations

import json
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from threading import Thread
from typing import Any, Final

import click

from benchmarks.child_processes import Children, Failed
from benchmarks.command_line import Interrupted
from benchmarks.load_task_and_outcome import TIMEOUT_SECONDS, Outcome, Task
from benchmarks.machine import (
    BUSY_CORES,
    Machine,
    busy_cores,
    bytes_on_disk,
    cpu_seconds_of,
    describe_machine,
    memory_bytes_of,
    written_bytes_of,
)
from benchmarks.many_keys_figures import (
    TIMES_KEYS,
    Figure,
    Snapshot,
    answers_per_second,
    first_at,
    longest_stall_ms,
    table,
)
from benchmarks.peers.measured_system import python
from benchmarks.peers.ours import Ours

QUIET_TIME_SECONDS: Final = 8.0
"""Time after a load for checkpoints and for freeing memory."""
FILL_SECONDS: Final = 900.0
HOT_KEYS: Final = 1000
SETTLE_SECONDS: Final = 60.0
KEY_BYTES: Final = len("bench/00000000")
STALL_MS_MAX: Final = 50.0
START_SECONDS_MAX: Final = 5.0
ALL_START_SECONDS_MAX: Final = 10.0
RATE_LEAST: Final = 30.0
LOSS_MOST: Final = 20.0
COST_TIMES_MOST: Final = 2.0
"""Limit for the cost of a put with ten times the keys, relative to the cost with fewer."""
SHARE: Final = 0.5
"""Rate of puts while a follower catches up, as a share of the highest."""


@dataclass(frozen=True)
class Plan:
    """Parameters.

    Attributes:
        keys: number of keys at the end.
        seconds: duration of each measured load.
        clients: closed loops of puts.
    """

    keys: int
    seconds: float
    clients: int
    value_bytes: int


@dataclass(frozen=True)
class Cost:
    """The cost of puts for all servers of the group together.

    Attributes:
        cpu_us, written_bytes: per put.
        per_second: puts per second.
    """

    cpu_us: float
    written_bytes: float
    per_second: float


@dataclass
class Record:
    """The results so far.

    Attributes:
        spans: (step, start, end) in seconds since 1970.
        busy_cores: cores used by other programs before the start.
        reason: why the run is incomplete, or "".
    """

    figures: list[Figure] = field(default_factory=list)
    spans: list[tuple[str, float, float]] = field(default_factory=list)
    costs: dict[str, Cost] = field(default_factory=dict)
    busy_cores: float = 0.0
    version: str = ""
    reason: str = ""


class Listener:
    """Collects the JSON lines that a process prints.

    Attributes:
        read_lines: oldest first; one thread appends to it.
    """

    def __init__(self, children: Children, name: str, command: list[str]) -> None:
        self.read_lines: list[Snapshot] = []
        process = children.start_with_output(name, command)
        assert process.stdout is not None
        self._lines = process.stdout
        # It ends with the process.
        Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        for line in self._lines:
            self.read_lines.append(json.loads(line))


class StatusPoller(Listener):
    """Collects the status of all servers."""

    def __init__(self, children: Children, endpoints: tuple[str, ...]) -> None:
        super().__init__(children, "status-poller", python("benchmarks.loads.status_poller", *endpoints))

    def wait(self, place: int, since: float, condition: Callable[[Mapping[str, Any]], bool], seconds: float) -> float:
        """Return when a server's status first met a condition, in seconds since 1970.

        Raises:
            Failed: it did not within ``seconds``.
        """
        deadline = time.time() + seconds
        while True:
            try:
                return first_at(list(self.read_lines), place, since, condition)
            except LookupError:
                if time.time() > deadline:
                    raise Failed(f"server {place + 1} did not get there within {seconds:g} s") from None
            time.sleep(0.05)

    def wait_gone(self, place: int, seconds: float) -> None:
        """Wait until a server does not answer: its last status remains for a moment after its end.

        Raises:
            Failed: it still answers.
        """
        deadline = time.time() + seconds
        while self.read_lines and self.read_lines[-1]["members"][place] is not None:
            if time.time() > deadline:
                raise Failed(f"server {place + 1} still answers")
            time.sleep(0.02)

    def newest(self, place: int) -> Mapping[str, Any]:
        """Return the last status of a server.

        Raises:
            Failed: there is none.
        """
        status: Mapping[str, Any] | None = self.read_lines[-1]["members"][place] if self.read_lines else None
        if status is None:
            raise Failed(f"server {place + 1} does not answer")
        return status


class Run:
    """Runs the benchmark in a directory.

    Args:
        children: starts all processes; the caller stops them in the end.
        log: called with progress messages.
    """

    def __init__(
        self, plan: Plan, peer: Ours, directory: Path, children: Children, record: Record, log: Callable[[str], object]
    ) -> None:
        self._plan = plan
        self._peer = peer
        self._directory = directory / peer.name
        self._children = children
        self._record = record
        self._log = log
        self._commands = peer.commands(self._directory)
        self._servers = peer.members()

    def run(self) -> None:
        """Run everything; the record is filled step by step."""
        self._record.version = self._peer.prepare(self._directory)
        self._record.busy_cores = busy_cores()
        try:
            self._run_steps()
        except Failed as failed:
            self._record.reason = str(failed)
            self._log(str(failed))
        finally:
            self._children.stop()

    def _run_steps(self) -> None:
        plan, peer, children = self._plan, self._peer, self._children
        few = max(plan.keys // TIMES_KEYS, 1)
        peer.start(children, self._directory)
        peer.initialize(children)
        self._load(Task(peer.endpoints(), "ready"))
        self._poller = StatusPoller(children, peer.servers())
        empty = self._memory()
        self._fill(few)
        self._puts("few keys", few)
        self._fill(plan.keys)
        self._puts("hot keys", min(HOT_KEYS, plan.keys))
        self._puts("all keys", plan.keys)
        self._costs()
        time.sleep(QUIET_TIME_SECONDS)
        self._sizes(empty)
        self._restart_one()
        self._restart_all()
        self._catch_up()
        self._stalls()

    # ── steps ──────────────────────────────────────────────────────────────────────────────────────

    def _fill(self, keys: int) -> None:
        with self._span(f"filling up to {keys:,} keys"):
            filled = self._load(self._task("fill", keys=keys))
        self._log(f"{keys:,} keys filled in {filled.seconds:.1f} s")

    def _puts(self, name: str, keys: int) -> None:
        """Measure a closed loop, and its cost for the servers until the last checkpoint is written."""
        pids = [self._children.pids()[server] for server in self._servers]

        def measure_use() -> tuple[float, int]:
            return sum(map(cpu_seconds_of, pids)), sum(map(written_bytes_of, pids))

        cpu, written = measure_use()
        with self._span(f"puts, {name}"):
            outcome = self._load(self._task("put", keys=keys, seconds=self._plan.seconds))
            self._wait_until_quiet()
        cpu_after, written_after = measure_use()
        count = len(outcome.latencies_us)
        if not count:
            raise Failed(f"nothing was answered: {outcome.first_error or 'no error either'}")
        cost = Cost(1e6 * (cpu_after - cpu) / count, (written_after - written) / count, count / outcome.seconds)
        self._record.costs[name] = cost
        self._log(
            f"puts, {name}: {cost.per_second:,.0f}/s, {cost.cpu_us:.0f} µs and {cost.written_bytes:,.0f} bytes written "
            "by all servers for each"
        )

    def _restart_one(self) -> None:
        """Kill a follower, and measure until it has caught up."""
        name = self._follower()
        with self._span("a follower starts"):
            seconds = self._restarted([name])
        self._add_figure(Figure("a killed follower serves again after, s", seconds, most=START_SECONDS_MAX))

    def _restart_all(self) -> None:
        """Kill all servers, and measure until a put is acknowledged."""
        with self._span("all servers start"):
            for server in self._servers:
                self._kill(server)
            started = time.time()
            for server in self._servers:
                self._children.start(server, self._commands[server])
            self._load(Task(self._peer.endpoints(), "ready"))
            seconds = time.time() - started
            for place in range(len(self._servers)):
                self._poller.wait(place, started, _serves, SETTLE_SECONDS)
        self._add_figure(
            Figure("all killed at once, a put is acknowledged after, s", seconds, most=ALL_START_SECONDS_MAX)
        )

    def _catch_up(self) -> None:
        """Stop a follower until the logs have been compacted beyond it, and measure how it catches up during writes."""
        plan = self._plan
        name = self._follower()
        place = self._servers.index(name)
        self._children.signal(name, signal.SIGTERM)
        self._children.wait(name, TIMEOUT_SECONDS)
        saturated = self._put_until_snapshot_is_needed(place)
        arguments = (self._peer.endpoints()[0], f"{SHARE * saturated:.0f}", str(plan.keys), str(plan.value_bytes))
        with self._span("a follower catches up"):
            load = Listener(self._children, "ours-load", python("benchmarks.loads.steady", *arguments))
            time.sleep(WARM_SECONDS)
            steady = time.time()
            time.sleep(plan.seconds)
            started = time.time()
            self._children.start(name, self._commands[name])
            requested = self._poller.wait(
                place, started, lambda status: status.get("fetched_bytes", 0) > 0, SETTLE_SECONDS
            )
            installed = self._poller.wait(
                place, requested, lambda status: status.get("fetched_bytes") == 0, SETTLE_SECONDS
            )
            level = self._poller.wait(place, installed, self._is_caught_up, SETTLE_SECONDS)
            self._children.check()
            self._kill("ours-load")
        if self._poller.newest(place)["keys"] < plan.keys:
            raise Failed("the follower has not all keys")
        megabytes = self._poller.newest(place)["bytes"] / 1e6
        before = answers_per_second(load.read_lines, steady, started)
        during = answers_per_second(load.read_lines, requested, max(level, requested + 1.0))
        self._add_figure(
            Figure(
                "rows of a snapshot arrive and are installed at, MB/s",
                megabytes / (installed - requested),
                RATE_LEAST,
            )
        )
        self._add_figure(Figure("… from the start of the follower until it has caught up, s", level - started))
        self._add_figure(Figure("… writes before, put/s", before))
        self._add_figure(Figure("… fewer writes during that, %", 100 * (1 - during / before), most=LOSS_MOST))

    def _put_until_snapshot_is_needed(self, place: int) -> float:
        """Put until no log reaches back to the end of a server; return the puts per second."""
        needed = 3 * len(self._servers)
        counts = self._checkpoints()
        rates = []
        while sum(self._checkpoints()) - sum(counts) < needed:
            with self._span("puts, a follower away"):
                outcome = self._load(self._task("put", keys=self._plan.keys, seconds=self._plan.seconds))
            rates.append(len(outcome.latencies_us) / outcome.seconds)
        return sum(rates) / len(rates)

    # ── results ────────────────────────────────────────────────────────────────────────────────────

    def _costs(self) -> None:
        costs = self._record.costs
        few, hot, many = costs["few keys"], costs["hot keys"], costs["all keys"]
        about = f"a put costs all servers, with {TIMES_KEYS} × the keys, times as much"
        self._add_figure(Figure(f"{about}: processor", many.cpu_us / few.cpu_us, most=COST_TIMES_MOST))
        self._add_figure(Figure(f"{about}: bytes written", many.written_bytes / few.written_bytes))
        self._add_figure(Figure("a put costs all servers, µs of processor", many.cpu_us))
        self._add_figure(Figure(f"… of {HOT_KEYS:,} keys among all", hot.cpu_us))
        self._add_figure(Figure("a put writes on all disks together, bytes", many.written_bytes))
        self._add_figure(Figure(f"… of {HOT_KEYS:,} keys among all", hot.written_bytes))
        rows = [self._poller.newest(place)["checkpoint_rows"] for place in range(len(self._servers))]
        took = [self._poller.newest(place)["checkpoint_ms"] for place in range(len(self._servers))]
        self._add_figure(Figure("rows in a checkpoint", max(rows)))
        self._add_figure(Figure("… that took, s", max(took) / 1000))

    def _sizes(self, empty: list[int]) -> None:
        keys = self._plan.keys
        payload = KEY_BYTES + self._plan.value_bytes
        memory = max(held - bare for held, bare in zip(self._memory(), empty, strict=True)) / keys
        disk = [bytes_on_disk(self._directory / server) for server in self._servers]
        self._add_figure(Figure(f"memory of a server for each key of {payload} bytes, bytes", memory))
        self._add_figure(
            Figure("disk of a server for each key, bytes", max(sum(each.values()) for each in disk) / keys)
        )
        for file in ("data.sqlite3", "data.sqlite3-wal", "log.sqlite3"):
            self._add_figure(Figure(f"… of it {file}", max(each.get(file, 0) for each in disk) / keys))

    def _stalls(self) -> None:
        snapshots = list(self._poller.read_lines)
        found = {name: 0.0 for name, _, _ in self._record.spans}
        for name, begins, ends in self._record.spans:
            found[name] = max(found[name], longest_stall_ms(snapshots, begins, ends))
        self._add_figure(Figure("longest stall of a reactor, ms", max(found.values()), most=STALL_MS_MAX))
        for name, stall in found.items():
            self._add_figure(Figure(f"… {name}", stall))

    def _memory(self) -> list[int]:
        pids = self._children.pids()
        return [memory_bytes_of(pids[server]) for server in self._servers]

    def _checkpoints(self) -> list[int]:
        statuses = [self._poller.read_lines[-1]["members"][place] for place in range(len(self._servers))]
        return [0 if status is None else status["checkpoints"] for status in statuses]

    # ── helpers ────────────────────────────────────────────────────────────────────────────────────

    def _task(self, kind: Any, **fields: Any) -> Task:
        fields = {"clients": self._plan.clients, "value_bytes": self._plan.value_bytes, **fields}
        return Task(self._peer.endpoints(), kind, **fields)

    def _load(self, task: Task) -> Outcome:
        self._children.start_with_output("ours-load", self._peer.load(task))
        return self._read_outcome(FILL_SECONDS if task.kind == "fill" else TIMEOUT_SECONDS)

    def _read_outcome(self, timeout: float = TIMEOUT_SECONDS) -> Outcome:
        lines = self._children.read_lines("ours-load")
        status = self._children.wait("ours-load", timeout)
        self._children.check()
        if status != 0 or not lines:
            raise Failed(f"the load ended with status {status}: {self._children.tail('ours-load')}")
        try:
            return Outcome.from_line(lines[-1])
        except ValueError as error:
            raise Failed(str(error)) from None

    def _follower(self) -> str:
        leader = self._peer.leader()
        return next(server for server in self._servers if server != leader)

    def _kill(self, server: str) -> None:
        self._children.kill(server)
        self._children.wait(server, TIMEOUT_SECONDS)

    def _restarted(self, servers: list[str]) -> float:
        for server in servers:
            self._kill(server)
            self._poller.wait_gone(self._servers.index(server), TIMEOUT_SECONDS)
        started = time.time()
        for server in servers:
            self._children.start(server, self._commands[server])
        return max(
            self._poller.wait(self._servers.index(server), started, self._is_caught_up, SETTLE_SECONDS) - started
            for server in servers
        )

    def _is_caught_up(self, status: Mapping[str, Any]) -> bool:
        """Return whether a member has applied nearly everything that the others have."""
        known = [each["applied"] for each in self._poller.read_lines[-1]["members"] if each is not None]
        return _serves(status) and status["applied"] >= max(known) - LAG_ENTRIES_MAX

    def _wait_until_quiet(self) -> None:
        """Wait until no server writes checkpoints."""
        before: list[int] = []
        while before != (before := self._checkpoints()):
            time.sleep(QUIET_SECONDS)

    def _add_figure(self, figure: Figure) -> None:
        self._record.figures.append(figure)

    def _span(self, name: str) -> _Span:
        return _Span(self._record, name)


LAG_ENTRIES_MAX: Final = 100
QUIET_SECONDS: Final = 3.0
WARM_SECONDS: Final = 2.0


class _Span:
    """Records start and end of a step."""

    def __init__(self, record: Record, name: str) -> None:
        self._record = record
        self._name = name

    def __enter__(self) -> None:
        self._began = time.time()

    def __exit__(self, *_: object) -> None:
        self._record.spans.append((self._name, self._began, time.time()))


def _serves(status: Mapping[str, Any]) -> bool:
    return status.get("role") in ("leader", "follower")


def description(plan: Plan, machine: Machine, record: Record) -> str:
    """Return lines that describe the run."""
    about = (
        f"{plan.keys:,} keys, values of {plan.value_bytes} bytes, one group of three servers and one controller on "
        f"this machine, loads of {plan.clients} clients for {plan.seconds:g} s"
    )
    busy = "THE MACHINE WAS BUSY, the figures mean little: " if record.busy_cores > BUSY_CORES else ""
    others = f"{busy}other programs used {record.busy_cores:.2f} cores before the run"
    failed = [f"INCOMPLETE: {record.reason}"] if record.reason else []
    return "\n".join([*machine.lines(), f"twisted-kv: {record.version}", about, others, *failed]) + "\n"


@click.command(context_settings={"help_option_names": ["-h", "--help"], "show_default": True})
@click.option("--keys", default=1_000_000, type=click.IntRange(10), help="Number of keys at the end.")
@click.option("--seconds", default=10.0, type=click.FloatRange(1), help="Duration of each load.")
@click.option("--clients", default=64, type=click.IntRange(1), help="Closed loops of puts.")
@click.option("--value", default=256, type=click.IntRange(2), help="Bytes of a value.")
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), help="Results; default: a new directory.")
@click.option("--keep", is_flag=True, help="Keep the servers' data.")
def command(keys: int, seconds: float, clients: int, value: int, out: Path | None, keep: bool) -> int:
    """Measure a group with many keys: puts, memory, disk space, restarts, and a follower that was down.

    Results go to a directory: large.txt, large.md, large.json, and the logs of all processes. The exit status is 0 if
    all limits are kept.
    """
    out = Path(tempfile.mkdtemp(prefix="twisted-kv-large-")) if out is None else out.resolve()
    servers, logs = out / "servers", out / "logs"
    shutil.rmtree(servers, ignore_errors=True)
    for directory in (servers, logs):
        directory.mkdir(parents=True, exist_ok=True)
    plan = Plan(keys, seconds, clients, value)
    record, children, status = Record(), Children(logs), 0
    machine = describe_machine(servers)
    try:
        Run(plan, Ours(), servers, children, record, lambda line: click.echo(line, err=True)).run()
        status = 1 if record.reason or any(figure.met is False for figure in record.figures) else 0
    except Interrupted as ended:
        status = 128 + ended.signum
        record.reason = record.reason or "the run was ended early"
    finally:
        children.stop()
        if not keep:
            shutil.rmtree(servers, ignore_errors=True)
    about, found = description(plan, machine, record), table(record.figures)
    (out / "large.txt").write_text(f"{about}\n{found.text()}")
    (out / "large.md").write_text("".join(f"- {line}\n" for line in about.splitlines()) + f"\n{found.markdown()}")
    (out / "large.json").write_text(json.dumps(asdict(record), indent=1) + "\n")
    click.echo(f"{about}\n{found.text()}\nresults: {out}")
    return status
