from __future__ import annotations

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

from twisted_kv.cli import demo as tour
from twisted_kv.cli.demo import Demo, demo, python_texts
from twisted_kv.errors import CommandRefused, OutcomeUnknown, Unavailable
from twisted_kv.interfaces import NotSent
from twisted_kv.state_machine.configuration import Configuration, GroupEntry
from twisted_kv.state_machine.controller.rebalance import rebalance

SHARDS = 16
WRITE_SECONDS = 0.01


class Child:
    def __init__(self, name: str) -> None:
        self.name = self.endpoint = name
        self.running = True

    def kill(self, signum: int) -> None:
        assert signum == signal.SIGKILL
        self.running = False

    def gone(self) -> Deferred[None]:
        assert not self.running
        return succeed(None)


class FakeCluster:
    """A fake cluster in virtual time; the first running server of each group leads."""

    def __init__(self, reactor: Any = None, directory: Path | None = None) -> None:
        self.clock = reactor or Clock()
        self.directory = directory or Path("/none")
        self.controllers: list[Child] = []
        self.groups: dict[int, list[Child]] = {}
        self.configuration_now = Configuration(shards=(0,) * SHARDS)
        self.data: dict[str, str] = {}
        self.lost: str | None = None
        self.writes: Exception | None = None
        self.stopped = 0

    # Methods of the cluster of processes.

    def start_controllers(self, count: int) -> None:
        self.controllers = [Child(f"controller-{node}") for node in range(1, count + 1)]

    def start_group(self, gid: int, count: int) -> None:
        self.groups[gid] = [Child(f"group-{gid}-{node}") for node in range(1, count + 1)]

    def spawn(self, child: Child) -> None:
        assert not child.running
        child.running = True

    @property
    def controller_endpoints(self) -> list[str]:
        return [child.endpoint for child in self.controllers]

    def endpoints(self, gid: int) -> list[str]:
        return [child.endpoint for child in self.groups[gid]]

    def stop(self) -> Deferred[None]:
        self.stopped += 1
        return succeed(None)

    # Method of the network.

    def ask(self, endpoint: str, name: str, *arguments: Any, timeout: float) -> Deferred[Any]:
        for gid, children in {0: self.controllers, **self.groups}.items():
            running = [child for child in children if child.running]
            for child in running:
                if child.endpoint == endpoint:
                    role = "leader" if child is running[0] else "follower"
                    owned = self.configuration_now.shards.count(gid) if gid else 0
                    return succeed({"role": role, "term": 1, "shards": owned, "migrations": 0, "keys": owned})
        return fail(NotSent())

    # Methods of the Clerks.

    def put(self, key: str, value: str) -> Deferred[None]:
        if self.writes is not None:
            return fail(self.writes)
        self.data[key] = value
        return deferLater(self.clock, WRITE_SECONDS)

    def get(self, key: str) -> Deferred[Any]:
        return succeed("" if key == self.lost else self.data[key])

    def configuration(self) -> Deferred[Configuration]:
        return succeed(self.configuration_now)

    def join(self, groups: dict[int, list[str]]) -> Deferred[Configuration]:
        joined = {member.gid: member for member in self.configuration_now.members}
        joined |= {gid: GroupEntry(gid, 1, tuple(endpoints)) for gid, endpoints in groups.items()}
        return self._change(joined)

    def leave(self, gids: list[int]) -> Deferred[Configuration]:
        return self._change({m.gid: m for m in self.configuration_now.members if m.gid not in gids})

    def _change(self, members: dict[int, GroupEntry]) -> Deferred[Configuration]:
        before = self.configuration_now
        shards = tuple(rebalance(before.shards, sorted(members)))
        self.configuration_now = Configuration(before.num + 1, shards, tuple(members.values()))
        return deferLater(self.clock, 10 * WRITE_SECONDS).addCallback(lambda _: self.configuration_now)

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


def walk(cluster: FakeCluster) -> list[str]:
    lines: list[str] = []
    guide = Demo(cluster.clock, cluster, cluster, lambda _: cluster, lambda _: cluster, lines.append, no_bar)  # type: ignore[arg-type]
    cluster.result(guide.run({f"text/{number}": "x" * number for number in range(600)}))
    return lines


def test_all_steps_print_their_duration() -> None:
    """Each step prints a title, and a result with its duration."""
    cluster = FakeCluster()
    lines = walk(cluster)
    assert len(lines) == 16
    assert all(line.endswith(" s)") for line in lines[1::2])
    output = "\n".join(lines)
    for word in (
        "9 processes",
        "loading 600 texts",
        "SIGKILL",
        "group-100-2 leads after group-100-1 was killed",
        "102",
        "removing group 101",
    ):
        assert word in output
    assert cluster.configuration_now.groups.keys() == {100, 102}
    assert all(child.running for children in cluster.groups.values() for child in children)


def test_the_demo_writes_while_shards_move() -> None:
    """Both when a group joins and when one leaves."""
    cluster = FakeCluster()
    lines = walk(cluster)
    assert sum(key.startswith("tour/moving/") for key in cluster.data) >= 5
    assert "shards moved" in lines[11]
    assert "writes meanwhile" in lines[11]
    assert "holds nothing more" in lines[13]


def test_a_lost_value_is_an_error() -> None:
    """The command then exits with 1."""
    cluster = FakeCluster()
    cluster.lost = "text/7"
    with pytest.raises(CommandRefused, match=r"1 of 600 .*text/7"):
        walk(cluster)


def test_a_cluster_that_does_not_start_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tour, "STEP_SECONDS_MAX", 0.0)
    cluster = FakeCluster()
    monkeypatch.setattr(cluster, "ask", lambda *args, **kwargs: fail(NotSent()))
    with pytest.raises(CommandRefused, match="controller has a leader"):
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

    def make(self, reactor: Any, directory: Path, consensus: str) -> FakeCluster:
        self.clusters.append(FakeCluster(reactor, directory))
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
    assert "TWISTED_KV_CONTROLLERS=controller-1,controller-2,controller-3" in runner.lines[-2]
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
