import os
import socket
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from twisted.internet.task import Clock

from twisted_kv.server.process.sd_notify import (
    STATUS_SECONDS,
    NotifySocket,
    SupervisorNotifier,
    notifier_from,
    one_line,
)


class Env:
    """A notifier on a simulated clock, and its messages."""

    def __init__(self, watchdog_seconds: float | None = None) -> None:
        self.clock = Clock()
        self.messages: list[str] = []
        self.status = "forming"
        self.supervision = SupervisorNotifier(self.messages.append, self.clock, watchdog_seconds)

    def begin(self) -> None:
        self.supervision.report_ready(lambda: self.status)

    def received(self) -> list[str]:
        """Return the messages since the last call."""
        messages, self.messages[:] = list(self.messages), []
        return messages


@pytest.fixture
def folder() -> Iterator[Path]:
    """A short path: the address of a Unix socket has about 100 bytes."""
    with TemporaryDirectory(prefix="kv-") as path:
        yield Path(path)


def listener(address: str) -> socket.socket:
    received = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    received.settimeout(60)
    received.bind(address)
    return received


def test_ready_is_sent_once_and_the_status_when_it_changes() -> None:
    env = Env()
    env.begin()
    assert env.received() == ["READY=1\nSTATUS=forming"]
    env.clock.advance(STATUS_SECONDS)
    assert env.received() == []
    env.status = "leader in term 2"
    env.clock.advance(STATUS_SECONDS)
    assert env.received() == ["STATUS=leader in term 2"]


def test_watchdog_messages_are_sent_more_often_than_needed() -> None:
    env = Env(watchdog_seconds=2.0)
    env.begin()
    env.received()
    env.clock.pump([0.5] * 8)
    assert env.received() == ["WATCHDOG=1"] * 8


def test_a_long_watchdog_time_does_not_delay_the_status() -> None:
    env = Env(watchdog_seconds=3600.0)
    env.begin()
    env.received()
    env.status = "leader"
    env.clock.advance(STATUS_SECONDS)
    assert env.received() == ["WATCHDOG=1", "STATUS=leader"]


def test_a_blocked_reactor_sends_no_watchdog_messages() -> None:
    """Otherwise the missed messages would keep a server alive that has been blocked for a minute."""
    env = Env(watchdog_seconds=2.0)
    env.begin()
    env.received()
    env.clock.rightNow += 60.0  # without running any delayed call
    assert env.received() == []
    env.clock.advance(0)
    assert env.received() == ["WATCHDOG=1"]


def test_nothing_is_sent_after_the_end() -> None:
    env = Env(watchdog_seconds=2.0)
    env.begin()
    env.received()
    env.supervision.report_stopping("kv-group: the disk failed")
    env.clock.pump([1.0] * 5)
    assert env.received() == ["STOPPING=1\nSTATUS=kv-group: the disk failed"]
    assert env.clock.getDelayedCalls() == []


def test_the_end_may_be_sent_without_a_start() -> None:
    env = Env()
    env.supervision.report_stopping()
    env.supervision.report_stopping()
    assert env.received() == ["STOPPING=1", "STOPPING=1"]


def test_a_status_cannot_add_a_variable() -> None:
    """An endpoint or an error may contain a line break."""
    assert one_line("a\nREADY=1\r\n b") == "a READY=1 b"


def test_without_a_supervisor_nothing_is_done() -> None:
    clock = Clock()
    supervision = notifier_from({"WATCHDOG_USEC": "1000"}, clock)
    calls: list[str] = []

    def describe() -> str:
        calls.append("status")
        return "leader"

    supervision.report_ready(describe)
    assert clock.getDelayedCalls() == []
    assert calls == []
    supervision.report_stopping()


@pytest.mark.parametrize(
    ("environment", "has_watchdog"),
    [
        ({}, False),
        ({"WATCHDOG_USEC": "2000000"}, True),
        ({"WATCHDOG_USEC": "2000000", "WATCHDOG_PID": str(os.getpid())}, True),
        ({"WATCHDOG_USEC": "2000000", "WATCHDOG_PID": "1"}, False),
        ({"WATCHDOG_USEC": "0"}, False),
        ({"WATCHDOG_USEC": "-1"}, False),
        ({"WATCHDOG_USEC": "soon"}, False),
    ],
)
def test_watchdog_variables(environment: dict[str, str], has_watchdog: bool, folder: Path) -> None:
    """sd_watchdog_enabled(3): WATCHDOG_PID may name another process."""
    with listener(str(folder / "n")) as received:
        clock = Clock()
        supervision = notifier_from({"NOTIFY_SOCKET": str(folder / "n"), **environment}, clock)
        supervision.report_ready(lambda: "leader")
        assert received.recv(200) == b"READY=1\nSTATUS=leader"
        clock.advance(STATUS_SECONDS)
        supervision.report_stopping()
        assert received.recv(200) == (b"WATCHDOG=1" if has_watchdog else b"STOPPING=1")


def test_an_abstract_address() -> None:
    """sd_notify(3): @ means a zero byte."""
    name = f"twisted-kv-test-{os.getpid()}"
    with listener("\0" + name) as received:
        NotifySocket("@" + name)("READY=1")
        assert received.recv(100) == b"READY=1"


def test_a_missing_supervisor_is_logged_once(folder: Path, logged_errors: list[object]) -> None:
    send = NotifySocket(str(folder / "none"))
    send("READY=1")
    send("WATCHDOG=1")
    assert logged_errors == []
    assert send._error_logged


def test_a_supervisor_that_does_not_read_does_not_block(folder: Path) -> None:
    with listener(str(folder / "n")) as received:
        send = NotifySocket(str(folder / "n"))
        for _ in range(10_000):
            send("STATUS=" + "x" * 200)
            if send._error_logged:
                break
        assert send._error_logged
        assert received.recv(300).startswith(b"STATUS=x")
