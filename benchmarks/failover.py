"""Kills or freezes leaders under load, and compares the downtime of twisted-kv and etcd.

The systems alternate. A few clients put all the time. In each period, the present leader, or a follower, gets a
signal, and comes back a little later. SIGKILL closes its connections. SIGSTOP closes none, like the failure of a whole
machine. An outage is measured from the signal to the end of the gap that begins with it. The longest gap until the next
signal is reported too, because a later second election counts as well.
"""

import signal
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

import click

from benchmarks.peers.etcd import Etcd, SecuredEtcd
from benchmarks.peers.measured_system import Missing, Replicated
from benchmarks.peers.ours import Ours, OursWithPaxos, Pair, PairWithPaxos
from benchmarks.peers.ours_on_hosts import OursOnHosts
from benchmarks.shared.child_processes import Children, Failed
from benchmarks.shared.command_line import list_of
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS, Outcome, Task
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.report import Table
from benchmarks.shared.sample_statistics import Spread, percentile
from twisted_kv.client.routing.leader_monitor import SUSPECT_SECONDS

DOWN_SECONDS: Final = 1.0
"""Time until a killed server is started again."""
FROZEN_SECONDS: Final = 5.0
"""Time until a frozen server goes on. It must be longer than any outage."""
QUIET_TIME_SECONDS: Final = 3.0
"""Time before the first signal of a turn."""
BEGINS_WITHIN_SECONDS: Final = 0.2
"""After a signal, answers may still arrive for this time."""
ETCD_ATTEMPT_SECONDS: Final = 0.25
"""A put that etcd has forwarded to a dead leader is never answered. Longer attempts would round its outages up."""
KEYS: Final = 10_000
SIGNALS: Final = {"KILL": signal.SIGKILL, "TERM": signal.SIGTERM, "STOP": signal.SIGSTOP}
PEERS: Final[dict[str, type[Replicated]]] = {
    peer.name: peer for peer in (OursOnHosts, SecuredEtcd, Ours, OursWithPaxos, Etcd, Pair, PairWithPaxos)
}


@dataclass(frozen=True)
class Plan:
    """Parameters.

    Attributes:
        rounds: turns of each system, with ``times`` signals each.
        period_seconds: time between two signals.
        clients: closed loops of puts during the whole turn.
        role: of the server that gets the signal: "leader" or "follower".
    """

    rounds: int
    times: int
    signum: int
    period_seconds: float
    clients: int
    value_bytes: int
    role: str = "leader"

    @property
    def down_seconds(self) -> float:
        """Time until the server comes back."""
        return FROZEN_SECONDS if self.signum == signal.SIGSTOP else DOWN_SECONDS

    @property
    def load_seconds(self) -> float:
        """Duration of the load of a turn."""
        return QUIET_TIME_SECONDS + self.times * self.period_seconds


@dataclass(frozen=True)
class Outage:
    """The effect of one end of a leader.

    Attributes:
        round: number of the round.
        next_ms: time from the signal to the next answer after the gap; 0 without a gap.
        longest_ms: longest gap until the next signal.
    """

    system: str
    round: int
    next_ms: float
    longest_ms: float


def outage_of(system: str, number: int, signalled: float, until: float, gaps: Iterable[Sequence[float]]) -> Outage:
    """Return the outage that one signal caused.

    Args:
        signalled, until: when it was sent, and when the period ends, in seconds since 1970, as are the gaps.

    >>> outage_of("a", 1, 10.0, 15.0, [(9.0, 9.5), (9.98, 10.003), (10.01, 10.5), (12.0, 12.1)])
    Outage(system='a', round=1, next_ms=500.0, longest_ms=490.0)
    """
    own = [(begins, ends) for begins, ends in gaps if ends > signalled and begins < until]
    first = [ends for begins, ends in own if begins <= signalled + BEGINS_WITHIN_SECONDS]
    return Outage(
        system,
        number,
        round(1000 * (max(first) - signalled), 1) if first else 0.0,
        round(1000 * max((ends - begins for begins, ends in own), default=0.0), 1),
    )


@dataclass(frozen=True)
class Summary:
    """All outages of one system.

    Attributes:
        next_ms: median, minimum and maximum.
        longest_ms: longest gap of all.
    """

    count: int
    next_ms: Spread
    longest_ms: float

    @classmethod
    def of(cls, outages: Sequence[Outage]) -> Summary:
        """Return the summary of at least one outage."""
        return cls(
            len(outages), Spread.of([each.next_ms for each in outages]), max(each.longest_ms for each in outages)
        )


@dataclass
class Record:
    """The results so far.

    Attributes:
        latencies_us: system → latencies of all answered puts.
        reasons: system → why it was not run, or not completely.
    """

    outages: list[Outage] = field(default_factory=list)
    latencies_us: dict[str, list[int]] = field(default_factory=dict)
    versions: dict[str, str] = field(default_factory=dict)
    reasons: dict[str, str] = field(default_factory=dict)


class Run:
    """Runs the benchmark in a directory.

    Args:
        children: starts all processes; the caller stops them in the end.
        log: called with progress messages.
    """

    def __init__(
        self,
        plan: Plan,
        peers: Sequence[Replicated],
        directory: Path,
        children: Children,
        record: Record,
        log: Callable[[str], object],
    ) -> None:
        self._plan = plan
        self._peers = peers
        self._directory = directory
        self._children = children
        self._record = record
        self._log = log

    def run(self) -> None:
        """Run everything; the record is filled step by step."""
        for peer in self._peers:
            try:
                self._record.versions[peer.name] = peer.prepare(self._directory)
            except Missing as missing:
                self._give_up(peer, str(missing))
        for number in range(self._plan.rounds):
            for peer in self._peers:
                if peer.name in self._record.reasons:
                    continue
                try:
                    self._turn(peer, number)
                except Failed as failed:
                    self._give_up(peer, f"round {number + 1}: {failed}")
                finally:
                    self._children.stop()

    def _give_up(self, peer: Replicated, reason: str) -> None:
        self._record.reasons[peer.name] = reason
        self._log(f"{peer.title}: {reason}")

    def _turn(self, peer: Replicated, number: int) -> None:
        directory = self._directory / peer.name
        peer.start(self._children, directory)
        if number == 0:
            peer.initialize(self._children)
        self._outcome(peer, Task(peer.endpoints(), "ready"))
        signals = self._under_load(peer, directory, number)
        outcome = self._read_outcome(peer)
        if not outcome.latencies_us:
            raise Failed(f"nothing was answered: {outcome.first_error or 'no error either'}")
        self._record.latencies_us.setdefault(peer.name, []).extend(outcome.latencies_us)
        ends = [*signals[1:], signals[-1] + self._plan.period_seconds]
        for signalled, until in zip(signals, ends, strict=True):
            outage = outage_of(peer.name, number, signalled, until, outcome.gaps)
            self._record.outages.append(outage)
            self._log(f"round {number + 1}, {peer.title}: next answer after {outage.next_ms:,.0f} ms")

    def _under_load(self, peer: Replicated, directory: Path, number: int) -> list[float]:
        """Start the load, and end leaders during it. Return the times of the signals, in seconds since 1970."""
        plan, children, signals = self._plan, self._children, []
        task = Task(
            peer.endpoints(),
            "put",
            clients=plan.clients,
            seconds=plan.load_seconds,
            attempt_seconds=ETCD_ATTEMPT_SECONDS,
            keys=KEYS,
            value_bytes=plan.value_bytes,
            seed=number,
        )
        load = children.start_with_output(f"{peer.name}-load", peer.load(task))
        assert load.stdout is not None
        if load.stdout.readline().strip() != b"begin":
            raise Failed(f"the load did not begin: {children.tail(f'{peer.name}-load')}")
        due, ends = time.monotonic() + QUIET_TIME_SECONDS, time.monotonic() + plan.load_seconds
        for _ in range(plan.times):
            time.sleep(max(0.0, due - time.monotonic()))
            due += plan.period_seconds
            server = _find(peer.leader if plan.role == "leader" else peer.follower, due)
            if time.monotonic() > ends - plan.down_seconds:  # a signal after the load would count as no outage
                raise Failed("the servers need longer than a period to come back: use a longer --period")
            children.signal(server, plan.signum)
            signals.append(time.time())
            if plan.signum == signal.SIGSTOP:
                time.sleep(plan.down_seconds)
                children.signal(server, signal.SIGCONT)
            else:
                children.wait(server, TIMEOUT_SECONDS)
                time.sleep(plan.down_seconds)
                children.start(server, peer.commands(directory)[server])
        return signals

    def _outcome(self, peer: Replicated, task: Task) -> Outcome:
        self._children.start_with_output(f"{peer.name}-load", peer.load(task))
        return self._read_outcome(peer)

    def _read_outcome(self, peer: Replicated) -> Outcome:
        """Return the outcome of the load when it has ended."""
        name = f"{peer.name}-load"
        lines = self._children.read_lines(name)
        status = self._children.wait(name, TIMEOUT_SECONDS)
        self._children.check()
        if status != 0 or not lines:
            raise Failed(f"the load ended with status {status}: {self._children.tail(name)}")
        try:
            return Outcome.from_line(lines[-1])
        except ValueError as error:
            raise Failed(str(error)) from None


def _find(server: Callable[[], str], deadline: float) -> str:
    """Return the name of a server. A busy one may not report its role in time, so ask again until the deadline."""
    while time.monotonic() < deadline:
        with suppress(Failed):
            return server()
        time.sleep(0.1)
    return server()


def table(peers: Sequence[Replicated], record: Record) -> Table:
    """Return a table with a line for each system."""
    head = ("time to the next acknowledged put, ms", "failures", "median (range)", "longest gap", "put p99")
    lines: list[tuple[str, ...]] = []
    for peer in peers:
        outages = [each for each in record.outages if each.system == peer.name]
        if not outages:
            lines.append((f"{peer.title}: {record.reasons.get(peer.name, 'nothing')}", *["–"] * 4))
            continue
        found = Summary.of(outages)
        p99 = percentile(sorted(record.latencies_us[peer.name]), 99) / 1000
        figures = (found.next_ms, found.longest_ms, p99)
        lines.append((peer.title, str(found.count), *(f"{figure:,.0f}" for figure in figures)))
    return Table(head, lines)


def description(plan: Plan, peers: Sequence[Replicated]) -> list[str]:
    """Return sentences that describe the run."""
    elections = " and ".join(f"{peer.elections} in {peer.title}" for peer in peers if peer.elections)
    return [
        f"the {plan.role} receives {signal.Signals(plan.signum).name} every {plan.period_seconds:g} s while "
        f"{plan.clients} clients write; it comes back {plan.down_seconds:g} s later",
        f"the election timeout is {elections}",
        f"a Clerk checks its leader after {SUSPECT_SECONDS:g} s without a response, and the etcd client retries "
        f"its put after {ETCD_ATTEMPT_SECONDS:g} s",
    ]


@click.command()
@click.option("--peers", default="ours,paxos,etcd", callback=list_of(PEERS), help=f"Of {', '.join(PEERS)}.")
@click.option("--signal", "signal_name", default="KILL", type=click.Choice([*SIGNALS]), help="Signal for the server.")
@click.option("--role", default="leader", type=click.Choice(["leader", "follower"]), help="Which server gets it.")
@click.option("--rounds", default=3, type=click.IntRange(1), help="Turns of each system.")
@click.option("--times", default=10, type=click.IntRange(1), help="Signals in a turn.")
@click.option("--period", default=5.0, type=click.FloatRange(2 * DOWN_SECONDS), help="Seconds between two signals.")
@click.option("--clients", default=16, type=click.IntRange(1), help="Closed loops of puts.")
@click.option("--value", default=256, type=click.IntRange(1), help="Bytes of a value.")
@out_option
def command(
    peers: list[str],
    signal_name: str,
    role: str,
    rounds: int,
    times: int,
    period: float,
    clients: int,
    value: int,
    out: Path | None,
) -> int:
    """Kill or freeze leaders under load, and measure the time without answers.

    Results go to a directory: failover.txt, failover.md, failover.json, and the logs of all processes.
    """
    plan = Plan(rounds, times, SIGNALS[signal_name], period, clients, value, role)
    if period <= plan.down_seconds:
        raise click.UsageError(f"with SIG{signal_name}, --period must be above {plan.down_seconds:g}")
    chosen, record = [PEERS[name]() for name in peers], Record()

    def measure(workspace: Workspace) -> None:
        Run(plan, chosen, workspace.servers, workspace.children, record, workspace.log).run()
        if record.reasons:
            raise Failed("; ".join(f"{system}: {reason}" for system, reason in record.reasons.items()))

    return run_measurement(
        "failover", out, measure, lambda: Results(description(plan, chosen), [table(chosen, record)], asdict(record))
    )
