import os
import time
from collections.abc import Callable
from typing import Any

import pytest
from twisted.application.service import Application
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock
from twisted.logger import ILogObserver, Logger, globalLogPublisher
from twisted.python.failure import Failure
from twisted.scripts._twistd_unix import UnixApplicationRunner

from twisted_kv.common.memory.process_memory import ProcessMemory
from twisted_kv.errors import StartRefused
from twisted_kv.server import twistd_service
from twisted_kv.server.process import garbage
from twisted_kv.server.process.sd_notify import SupervisorNotifier
from twisted_kv.server.twistd_service import STOP_SECONDS, ServerService, StartFailed, error_text


class Reactor(Clock):
    def __init__(self) -> None:
        super().__init__()
        self.stopped = 0
        self.waiting: list[Callable[[], None]] = []

    def stop(self) -> None:
        self.stopped += 1

    def callWhenRunning(self, call: Callable[[], None]) -> None:
        self.waiting.append(call)


class Server:
    def __init__(self, starting: Deferred[None], stopping: Deferred[None]) -> None:
        self.starting = starting
        self.stopping = stopping
        self.stops = 0

    def start(self) -> Deferred[None]:
        return self.starting

    def describe(self) -> str:
        return "well"

    def stop(self) -> Deferred[None]:
        self.stops += 1
        return self.stopping


class Env:
    """A service on a simulated reactor that records the calls."""

    def __init__(self, starting: Deferred[None] | None = None, stopping: Deferred[None] | None = None) -> None:
        self.reactor = Reactor()
        self.server = Server(starting or succeed(None), stopping or succeed(None))
        self.statuses: list[int] = []
        self.failed: Callable[[Failure], None] = lambda failure: None
        self.notifications: list[str] = []
        self.service = ServerService(
            "kv-test",
            self.reactor,
            self.make,
            self.statuses.append,
            notifier=SupervisorNotifier(self.notifications.append, self.reactor),
        )

    def make(self, failed: Callable[[Failure], None]) -> Server:
        self.failed = failed
        return self.server


@pytest.fixture(autouse=True)
def one_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other tests may have left threads in this process."""
    monkeypatch.setattr(twistd_service.threading, "active_count", lambda: 1)


def error_lines(capfd: pytest.CaptureFixture[str]) -> set[str]:
    """Return the lines on standard error; without twistd, Twisted writes critical events there, too."""
    return set(capfd.readouterr().err.splitlines())


def test_nothing_is_made_before_the_start() -> None:
    """twistd forks between makeService and startService."""
    made: list[Any] = []
    service = ServerService("kv-test", Reactor(), made.append, lambda status: None)  # type: ignore[arg-type]
    assert made == []
    assert service.name == "kv-test"


def test_the_server_is_made_once_at_the_start() -> None:
    made: list[object] = []

    def make(failed: object) -> Any:
        made.append(failed)
        return Server(succeed(None), succeed(None))

    ServerService("kv-test", Reactor(), make, lambda status: None).startService()
    assert len(made) == 1


def test_a_failed_start_ends_the_process_with_one_line(capfd: pytest.CaptureFixture[str]) -> None:
    env = Env(fail(StartRefused("the directory belongs to\nnode 2")))
    with pytest.raises(StartFailed) as caught:
        env.service.startService()
    assert caught.value.code == 1
    assert str(caught.value) == "kv-test: the directory belongs to node 2"
    assert error_lines(capfd) == {"kv-test: the directory belongs to node 2"}


def test_an_error_while_making_the_server_is_reported_alike(capfd: pytest.CaptureFixture[str]) -> None:
    def make(failed: object) -> Any:
        raise StartRefused("no")

    with pytest.raises(StartFailed):
        ServerService("kv-test", Reactor(), make, lambda status: None).startService()
    assert error_lines(capfd) == {"kv-test: no"}


def test_start_failed_is_an_exception_and_a_system_exit() -> None:
    """A daemon reports only an Exception to the shell; only a SystemExit prints no traceback."""
    assert issubclass(StartFailed, Exception)
    assert issubclass(StartFailed, SystemExit)


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("kv-node: no", "kv-node: no"),
        (f"kv-node: /srv/{'long/' * 30}lock: Read-only file system", "kv-node: .../lock: Read-only file system"),
        (f"kv-node: /srv/{'ü/' * 30}d: Not a directory; name one that is", "kv-node: .../d: Not a directory"),
    ],
)
def test_the_error_of_a_daemon_is_shortened_to_its_cause(line: str, shown: str) -> None:
    """twistd cuts the line at 100 bytes."""
    advice = "; name one that is"
    reported = UnixApplicationRunner({})._formatChildException(StartFailed(line)).decode()
    assert reported in (f"1 StartFailed: {shown}", f"1 StartFailed: {shown}{advice}")


def test_the_end_of_a_long_error_is_kept() -> None:
    line = f"kv-node: cannot listen on {'x' * 100}: Address already in use"
    reported = UnixApplicationRunner({})._formatChildException(StartFailed(line)).decode()
    assert len(reported) == 100
    assert reported.startswith("1 StartFailed: kv-node: cannot listen")
    assert reported.endswith("x: Address already in use")


def test_a_user_who_cannot_read_python_gets_an_error(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """After ``twistd --uid`` the next import would fail with "No module named 'secrets'"."""

    def denied(path: str, mode: str) -> None:
        raise PermissionError(13, "Permission denied", path)

    monkeypatch.setattr(twistd_service, "open", denied, raising=False)
    with pytest.raises(StartFailed):
        Env().service.startService()
    assert f"cannot read {os.__file__}; install Python" in error_lines(capfd).pop()


def test_with_other_threads_the_reactor_ends_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """The interpreter waits for threads before it exits: an error raised at once would hang the process."""
    monkeypatch.setattr(twistd_service.threading, "active_count", lambda: 2)
    env = Env(fail(StartRefused("no")))
    env.service.startService()
    assert env.statuses == [1]
    [stop] = env.reactor.waiting
    stop()
    assert env.reactor.stopped == 1


def test_a_later_failure_stops_the_reactor_with_exit_status_1(capfd: pytest.CaptureFixture[str]) -> None:
    """After reactor.stop alone, twistd would exit with 0."""
    env = Env()
    env.service.startService()
    env.failed(Failure(StartRefused("another cluster")))
    env.failed(Failure(StartRefused("and again")))
    assert (env.statuses, env.reactor.stopped) == ([1], 1)
    assert error_lines(capfd) == {"kv-test: another cluster"}


def test_an_unexpected_error_is_logged_with_its_traceback(logged_errors: list[dict[str, Any]]) -> None:
    env = Env()
    env.service.startService()
    env.failed(Failure(ZeroDivisionError("by zero")))
    assert env.statuses == [1]
    [event] = logged_errors
    assert event["log_failure"].check(ZeroDivisionError)
    logged_errors.clear()


def test_a_stop_waits_for_the_server() -> None:
    stopping: Deferred[None] = Deferred()
    env = Env(stopping=stopping)
    env.service.startService()
    done = env.service.stopService()
    assert done is not None
    assert not done.called
    stopping.callback(None)
    assert done.called
    assert env.reactor.getDelayedCalls() == []


def test_a_stop_has_a_time_limit(logged_errors: list[dict[str, Any]]) -> None:
    """A server must stop within 10 s of SIGTERM; twistd has no limit."""
    assert STOP_SECONDS < 10
    stopping: Deferred[None] = Deferred()
    env = Env(stopping=stopping)
    env.service.startService()
    done = env.service.stopService()
    assert done is not None
    env.reactor.advance(STOP_SECONDS)
    assert done.called
    assert len(logged_errors) == 1
    logged_errors.clear()
    stopping.callback(None)


def test_a_server_warns_if_it_cannot_see_its_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ProcessMemory, "private_bytes", lambda *_: 0)
    env, events = Env(), list[dict]()
    env.service.log = Logger(observer=events.append)
    env.service.startService()
    assert "memory_unknown" in [event["event"] for event in events]


def test_a_failure_while_stopping_is_ignored() -> None:
    env = Env()
    env.service.startService()
    env.service.stopService()
    env.failed(Failure(StartRefused("late")))
    assert (env.statuses, env.reactor.stopped) == ([], 0)


def test_a_service_that_never_started_stops() -> None:
    assert Env().service.stopService() is None


def test_the_supervisor_is_notified_of_start_and_stop() -> None:
    starting: Deferred[None] = Deferred()
    env = Env(starting)
    env.service.startService()
    assert env.notifications == []
    starting.callback(None)
    assert env.notifications == ["READY=1\nSTATUS=well"]
    env.service.stopService()
    assert env.notifications[1:] == ["STOPPING=1"]


def test_a_server_that_stops_before_it_listens_is_never_ready() -> None:
    starting: Deferred[None] = Deferred()
    env = Env(starting)
    env.service.startService()
    env.service.stopService()
    starting.callback(None)
    assert env.notifications == ["STOPPING=1"]


def test_the_supervisor_gets_the_reason_of_a_failure(capfd: pytest.CaptureFixture[str]) -> None:
    env = Env()
    env.service.startService()
    env.failed(Failure(OSError("the disk failed")))
    assert env.notifications[1:] == ["STOPPING=1\nSTATUS=kv-test: the disk failed"]
    assert error_lines(capfd) == {"kv-test: the disk failed"}
    assert env.reactor.getDelayedCalls() == []


@pytest.mark.parametrize(("user", "warned"), [(0, True), (1000, False)])
def test_root_is_warned_and_not_refused(user: int, warned: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a container, root may have no special rights."""
    monkeypatch.setattr(twistd_service.os, "geteuid", lambda: user)
    events: list[dict[str, Any]] = []
    globalLogPublisher.addObserver(events.append)
    try:
        env = Env()
        env.service.startService()
        env.service.stopService()
    finally:
        globalLogPublisher.removeObserver(events.append)
    assert any("root" in event.get("log_format", "") for event in events) is warned
    assert env.statuses == []


def test_errors_become_one_line() -> None:
    assert error_text(StartRefused("a\n  b")) == "a b"
    assert error_text(OSError(13, "Permission denied", "/d")) == "[Errno 13] Permission denied: '/d'"
    assert error_text(ValueError()) == "ValueError"


def test_monotonic_time_is_what_services_run_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is set before the first callLater, but not when the module is imported."""
    from twisted.internet import reactor

    from twisted.plugins import twisted_kv_plugin
    from twisted_kv.server import controller, group, node

    monkeypatch.setattr(garbage, "manage_memory", lambda _: None)
    before, attributes = reactor.seconds, {*vars(reactor)}  # type: ignore[attr-defined]
    try:
        for module, arguments in (
            (controller, "--node 1 --data d --listen tcp:0:interface=127.0.0.1 --peer 1=tcp:127.0.0.1:1"),
            (
                group,
                "--gid 1 --node 1 --data d --listen tcp:0:interface=127.0.0.1 --peer 1=tcp:127.0.0.1:1 "
                "--controller tcp:127.0.0.1:2",
            ),
            (node, "--data d"),
        ):
            assert reactor.seconds is before  # type: ignore[attr-defined]
            options = module.Options()  # type: ignore[attr-defined]
            options.parseOptions(arguments.split())
            with monkeypatch.context() as patch:
                steady = [5.0]
                patch.setattr(time, "monotonic", lambda steady=steady: steady[0])
                getattr(twisted_kv_plugin, f"kv_{options.kind}").makeService(options)
            steady[0] += 10_000
            assert reactor.seconds() == pytest.approx(before() + 10_000, abs=600)  # type: ignore[attr-defined]
            reactor.seconds = before  # type: ignore[attr-defined]
    finally:
        reactor.seconds = before  # type: ignore[attr-defined]
        for name in vars(reactor).keys() - attributes:
            delattr(reactor, name)


def test_the_log_observer_is_set_before_twistd_starts_logging() -> None:
    """twistd gets the observer from the application after the service was added."""

    def observer(event: Any) -> None: ...

    for given in (None, observer):
        service = ServerService("kv-test", Reactor(), Env().make, observer=given)
        application = Application("kv-test")
        service.setServiceParent(application)
        assert application.getComponent(ILogObserver, None) is given
