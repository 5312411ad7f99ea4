"""Programs that run while a lock is held; the lock is a fake one."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed
from twisted.internet.task import deferLater

from twisted_kv.cli.run_under_lock import find_program, run_once, run_under_lock
from twisted_kv.errors import CommandRefused


class FakeLock:
    def __init__(self) -> None:
        self.token = 7
        self.ttl = self.seconds_left = 60.0
        self.lost: Deferred[None] = Deferred()
        self.is_lost = False
        self.steps: list[str] = []
        self.releasing: list[Deferred[None]] = []
        self.on_release: Callable[[], None] | None = None

    async def acquire(self) -> None:
        self.steps.append("held")

    def release(self) -> Deferred[None]:
        from twisted.internet import reactor

        if self.steps[-1] != "released":
            self.steps.append("released")
        if self.on_release is not None:
            reactor.callLater(0, self.on_release)  # type: ignore[attr-defined]
            self.on_release = None
        return self.releasing.pop(0) if self.releasing else succeed(None)

    def lose(self) -> None:
        self.is_lost, self.seconds_left = True, 0.0
        self.lost.callback(None)


def run(lock: Any, script: str) -> Deferred[int]:
    return ensureDeferred(run_under_lock(lock, ["sh", "-c", script]))


@pytest_twisted.ensureDeferred
async def test_the_exit_status_is_that_of_the_program() -> None:
    lock = FakeLock()
    assert await run(lock, 'exit "$TWISTED_KV_TOKEN"') == 7
    assert await run(lock, "kill -KILL $$") == 128 + signal.SIGKILL
    assert lock.steps == ["held", "released"] * 2


@pytest_twisted.ensureDeferred
async def test_a_program_ends_when_the_lock_is_lost(capfd: pytest.CaptureFixture[str]) -> None:
    from twisted.internet import reactor

    lock = FakeLock()
    running = run(lock, "exec sleep 60")
    reactor.callLater(0.1, lock.lose)  # type: ignore[attr-defined]
    assert await running == 1
    assert "the lock was lost" in capfd.readouterr().err


@pytest_twisted.ensureDeferred
async def test_an_interrupt_ends_the_program_before_the_lock_is_released() -> None:
    lock = FakeLock()
    running = run(lock, "exec sleep 60")
    running.cancel()
    assert lock.steps == ["held"]
    with pytest.raises(CancelledError):
        await running
    assert lock.steps == ["held", "released"]


@pytest_twisted.ensureDeferred
async def test_a_second_interrupt_does_not_release_the_lock_while_the_program_runs() -> None:
    """The next holder would run beside it."""
    lock = FakeLock()
    running = run(lock, "trap '' TERM; exec sleep 60")
    running.cancel()
    running.cancel()
    assert lock.steps == ["held"]
    with pytest.raises(CancelledError):
        await running
    assert lock.steps == ["held", "released"]


@pytest_twisted.ensureDeferred
async def test_an_interrupt_after_the_end_of_the_program_does_not_keep_the_lock() -> None:
    """Ctrl-C is sent to the program too."""
    lock = FakeLock()
    lock.releasing = [Deferred(), succeed(None)]
    # Set before the start: the program can end before the call returns.
    lock.on_release = lambda: running.cancel()
    running = run(lock, "exit 0")
    with pytest.raises(CancelledError):
        await running
    assert not lock.releasing, "the release was awaited again"


@pytest.mark.slow
@pytest_twisted.ensureDeferred
async def test_the_lock_is_released_when_the_whole_group_has_ended(tmp_path: Path) -> None:
    """The shell ends at once, and the next holder would run beside what it has started."""
    lock, ended = FakeLock(), tmp_path / "ended"
    assert await run(lock, f"(sleep 0.2; touch '{ended}') & exit 5") == 5
    assert ended.exists()


@pytest_twisted.ensureDeferred
async def test_a_signal_ends_the_whole_group(tmp_path: Path) -> None:
    from twisted.internet import reactor

    lock, begun = FakeLock(), tmp_path / "begun"
    running = run(lock, f"(touch '{begun}'; sleep 60); echo not reached")
    while not begun.exists():
        await deferLater(reactor, 0.01)  # type: ignore[arg-type]
    running.cancel()
    with pytest.raises(CancelledError):
        await running
    assert lock.steps == ["held", "released"]


@pytest_twisted.ensureDeferred
async def test_a_program_is_killed_before_the_lock_ends(capfd: pytest.CaptureFixture[str]) -> None:
    """Others can hold it then."""
    lock = FakeLock()
    lock.ttl, lock.seconds_left = 1.0, 0.4
    assert await run(lock, "trap '' TERM; sleep 60; sleep 60") == 1
    assert not lock.is_lost and "the lock cannot be renewed" in capfd.readouterr().err


@pytest.mark.slow
def test_the_whole_group_ends_if_twisted_kv_is_killed() -> None:
    """Otherwise it would run beside the next holder of the lock."""
    code = """if True:
        from twisted.internet import reactor
        from twisted_kv.cli.run_under_lock import start_group
        start_group(reactor, ["sh", "-c", "(echo started; sleep 60); echo not reached"], {})
        reactor.run()
    """
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout is not None
        assert parent.stdout.readline() == "started\n"
        parent.kill()
        assert parent.stdout.read() == "", "the pipe is open as long as a process of the group runs"


@pytest.mark.slow
def test_the_group_ends_in_time_if_twisted_kv_is_suspended() -> None:
    """Its lock is not renewed then, and others can hold it."""
    code = """if True:
        import os
        from twisted.internet import reactor
        from twisted.internet.defer import Deferred, ensureDeferred
        from twisted_kv.cli.run_under_lock import run_while_held

        class Lock:
            token, ttl, seconds_left, is_lost, lost = 7, 1.0, 1.0, False, Deferred()

        command = ["sh", "-c", "trap '' TERM; echo started; sleep 600; echo not reached"]
        reactor.callWhenRunning(lambda: ensureDeferred(run_while_held(Lock(), command)))
        reactor.callWhenRunning(os.dup2, 2, 1)
        reactor.run()
    """
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as suspended:
        assert suspended.stdout is not None
        assert suspended.stdout.readline() == "started\n"
        suspended.send_signal(signal.SIGSTOP)
        try:
            assert suspended.stdout.read() == "", "the pipe is open as long as a process of the group runs"
        finally:
            suspended.kill()


@pytest_twisted.ensureDeferred
async def test_the_group_ends_if_only_its_supervisor_is_killed(tmp_path: Path) -> None:
    """Otherwise it would run beside the next holder of the lock."""
    os.mkfifo(tmp_path / "fifo")
    output = os.open(tmp_path / "fifo", os.O_RDONLY | os.O_NONBLOCK)
    script = f"exec >'{tmp_path}/fifo'; echo begun; kill -KILL $PPID; sleep 600; echo not reached"
    assert await run(FakeLock(), script) == 128 + signal.SIGKILL
    os.set_blocking(output, True)
    with open(output) as lines:
        assert lines.read() == "begun\n", "the pipe is open as long as a process of the group runs"


@pytest_twisted.ensureDeferred
async def test_a_job_that_failed_is_not_done() -> None:
    class FakeJob(FakeLock):
        done_by: str | None = None

        def acquire(self) -> Deferred[None]:
            self.steps.append("held")
            return succeed(None)

        def finish(self) -> Deferred[None]:
            self.done_by = "this"
            return succeed(None)

    job, others = FakeJob(), list[str]()
    for script, status, done_by in (("exit 3", 3, None), ("exit 0", 0, "this"), ("exit 4", 0, "this")):
        assert await ensureDeferred(run_once(job, ["sh", "-c", script], others.append)) == status  # type: ignore[arg-type]
        assert job.done_by == done_by and job.steps[-1] == "released"
    assert others == ["this"]


@pytest_twisted.ensureDeferred
async def test_a_program_starts_as_from_a_shell() -> None:
    """Python ignores SIGPIPE, and a program would inherit that."""
    lock = FakeLock()
    assert await run(lock, "kill -PIPE $$") == 128 + signal.SIGPIPE


def test_find_program() -> None:
    assert find_program(["sh", "-c"]).endswith("/sh")
    with pytest.raises(CommandRefused, match="no program"):
        find_program(["no such program"])
