import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from twisted.internet.defer import Deferred, ensureDeferred, fail, succeed
from twisted.internet.task import Clock, deferLater
from twisted.python.failure import Failure

from tests.support.ticking_time import ticking_time
from twisted_kv.cli import demo as tour
from twisted_kv.cli.demo import Demo, demo, python_texts
from twisted_kv.errors import CommandRefused, OutcomeUnknown, Unavailable
from twisted_kv.operations.hosts.host_directory import HostDirectory
from twisted_kv.operations.hosts.messages import HostSummary, Overview, ServerSummary
from twisted_kv.operations.hosts.tokens import JoinToken
from twisted_kv.state_machine.hosts import PlacementSettings

WRITE_SECONDS = 0.01
PLACING_SECONDS = 1.0
TOKEN = JoinToken(("tcp:a:1",), "cluster", b"", "secret")


class Child:
    def __init__(self, name: str, options: tuple[str, ...], started_at: float) -> None:
        self.name = self.endpoint = name
        self.options = options
        self.started_at = started_at
        self.running = True

    def kill(self, signum: int) -> None:
        assert signum == signal.SIGKILL
        self.running = False

    def gone(self) -> Deferred[None]:
        assert not self.running
        return succeed(None)


class FakeCluster:
    """A fake cluster in virtual time. Each host gets one server a while after its start; that of the first leads."""

    def __init__(self, directory: Path, reactor: Any = None) -> None:
        self.clock = reactor or Clock()
        self.directory = directory
        self.hosts: list[Child] = []
        self.placing_seconds = PLACING_SECONDS
        self.data: dict[str, str] = {}
        self.lost: str | None = None
        self.writes: Exception | None = None
        self.stopped = 0

    # Methods of the cluster of processes.

    def start_host(self, *options: str) -> Child:
        self.hosts.append(Child(f"host-{len(self.hosts) + 1}", options, self.clock.seconds()))
        return self.hosts[-1]

    def stop(self) -> Deferred[None]:
        self.stopped += 1
        return succeed(None)

    # Methods of the HostAdmin.

    async def make_token(self, *_: Any) -> JoinToken:
        return TOKEN

    async def overview(self) -> Overview:
        hosts = []
        for node, child in enumerate(self.hosts, 1):
            server = ServerSummary(f"group-1-{node}", 1, node, "", "leader" if node == 1 else "voter")
            is_placed = child.running and self.clock.seconds() >= child.started_at + self.placing_seconds
            hosts.append(HostSummary(child.name, "", child.endpoint, "", 1, "active", 0, 0, 0, (server,) * is_placed))
        return Overview("", PlacementSettings(), tuple(hosts), (), 1, None, ())

    # Methods of the Clerks.

    def put(self, key: str, value: str, timeout: float = 0) -> Deferred[None]:
        if self.writes is not None:
            return fail(self.writes)
        self.data[key] = value
        return deferLater(self.clock, WRITE_SECONDS)

    def get(self, key: str) -> Deferred[Any]:
        return succeed("" if key == self.lost else self.data[key])

    def close(self) -> Deferred[None]:
        return succeed(None)

    def result(self, work: Any) -> Any:
        ended: list[Any] = []
        ensureDeferred(work).addBoth(ended.append)
        for _ in range(100_000):
            if ended:
                break
            self.clock.advance(WRITE_SECONDS)
        if isinstance(ended[0], Failure):
            ended[0].raiseException()
        return ended[0]


@contextmanager
def no_bar(title: str, total: int) -> Iterator[Callable[[int], None]]:
    yield lambda done: None


@pytest.fixture(autouse=True)
def fake_admin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tour, "HostAdmin", lambda cluster, *_: cluster)


def walk(cluster: Any, **options: Any) -> list[str]:
    lines: list[str] = []
    guide = Demo(cluster.clock, cluster, cluster, lambda _: cluster, lambda _: cluster, lines.append, no_bar, **options)
    cluster.result(guide.run({f"text/{number}": "x" * number for number in range(600)}))
    return lines


def test_the_host_of_a_leader_is_killed_and_replaced(tmp_path: Path) -> None:
    """Each step prints a title, and a result with its duration."""
    cluster = FakeCluster(tmp_path)
    lines = walk(cluster)
    assert len(lines) == 12
    assert all(line.endswith(" s)") for line in lines[1::2])
    for word in ("loading 600 texts", "host-3 runs group-1-3", "SIGKILL", "host-1 ran group-1-1", "host-4 runs"):
        assert word in "\n".join(lines)
    assert [child.running for child in cluster.hosts] == [False, True, True, True]
    assert [TOKEN.text in child.options for child in cluster.hosts] == [False, True, True, True]


def test_the_demo_writes_while_hosts_come_and_go_and_reads_that_back(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path)
    lines = walk(cluster)
    assert all("meanwhile" in line for line in lines[5:10:2])
    assert len(cluster.data) > 650
    assert f"all {len(cluster.data) - 1} values" in lines[-1]


def test_the_options_become_settings_of_the_cluster(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path)
    walk(cluster, replicas=5, consensus="paxos")
    request = HostDirectory(tmp_path / "host-1").take_init_request()
    assert request is not None and (request.settings.replicas, request.settings.consensus) == (5, "paxos")
    assert sum(child.running for child in cluster.hosts) == 5


def test_a_lost_value_is_an_error(tmp_path: Path) -> None:
    """The command then exits with 1."""
    cluster = FakeCluster(tmp_path)
    cluster.lost = "text/7"
    with pytest.raises(CommandRefused, match=r"1 of \d+ .*text/7"):
        walk(cluster)


def test_servers_that_are_not_placed_are_an_error(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(tour, "time", ticking_time(2 * tour.STEP_SECONDS_MAX))
    cluster = FakeCluster(tmp_path)
    cluster.placing_seconds = float("inf")
    with pytest.raises(CommandRefused, match="all servers are in place"):
        walk(cluster)


class DemoRunner:
    """Runs ``demo`` with a fake cluster."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
        self.clusters: list[FakeCluster] = []
        self.lines: list[str] = []
        self.clock = Clock()
        self.directory = tmp_path / "demo"
        self.directory.mkdir()
        monkeypatch.setattr(tour.tempfile, "mkdtemp", lambda prefix: str(self.directory))
        monkeypatch.setattr(tour, "LocalCluster", self.make)
        monkeypatch.setattr(tour, "PBNetwork", lambda reactor: self.clusters[0])
        monkeypatch.setattr(tour, "python_texts", lambda: {"a": "text"})

    def make(self, reactor: Any, directory: Path) -> FakeCluster:
        self.clusters.append(FakeCluster(directory, reactor))
        return self.clusters[0]

    def demo(self, keep: bool = False) -> Deferred[None]:
        return ensureDeferred(
            demo(self.clock, lambda _: self.clusters[0], lambda _: self.clusters[0], self.say, no_bar, keep)
        )

    def say(self, line: str) -> None:
        self.lines.append(line)


def test_everything_is_stopped_and_removed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    runner = DemoRunner(monkeypatch, tmp_path)
    done = runner.demo()
    while not done.called:
        runner.clock.advance(WRITE_SECONDS)
    assert runner.clusters[0].stopped == 1
    assert not runner.directory.exists()
    assert "every value was read back" in runner.lines[-1]


def test_keep_leaves_the_cluster_running_until_ctrl_c(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """With --keep, the cluster runs until Ctrl-C, which stops all of it."""
    runner = DemoRunner(monkeypatch, tmp_path)
    done = runner.demo(keep=True)
    for _ in range(1000):
        runner.clock.advance(WRITE_SECONDS)
    assert not done.called
    assert "TWISTED_KV_CONTROLLERS=host-2,host-3,host-4" in runner.lines[-2]
    assert runner.clusters[0].stopped == 0
    done.addErrback(lambda failure: None)
    done.cancel()
    assert done.called
    assert runner.clusters[0].stopped == 1
    assert not runner.directory.exists()


def test_a_closed_output_stops_and_removes_everything(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """As in ``twisted-kv demo | head``."""
    runner = DemoRunner(monkeypatch, tmp_path)
    monkeypatch.setattr(runner, "say", Mock(side_effect=[None, BrokenPipeError]))
    done = runner.demo()
    while not done.called:
        runner.clock.advance(WRITE_SECONDS)
    done.addErrback(lambda failure: failure.trap(BrokenPipeError))
    assert runner.clusters[0].stopped == 1
    assert not runner.directory.exists()


@pytest.mark.parametrize("error", [Unavailable("no server"), OutcomeUnknown("lost")])
def test_after_an_error_the_logs_are_kept(error: Exception, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The command then exits with 1."""
    runner = DemoRunner(monkeypatch, tmp_path)
    failures: list[Failure] = []
    done = runner.demo()
    done.addErrback(failures.append)
    runner.clusters[0].writes = error
    while not done.called:
        runner.clock.advance(WRITE_SECONDS)
    assert failures[0].check(CommandRefused)
    assert str(runner.directory) in failures[0].getErrorMessage()
    assert runner.clusters[0].stopped == 1
    assert runner.directory.exists()


def test_there_are_enough_texts() -> None:
    """The demo loads several hundred texts that ship with Python."""
    texts = python_texts()
    assert len(texts) > 300
    assert any("lambda" in text for text in texts.values())
