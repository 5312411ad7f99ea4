import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from twisted.internet.defer import CancelledError
from twisted.python.failure import Failure

from twisted_kv.cli.command_runner import (
    ExitStatus,
    call_interruptibly,
    error_line,
    exit_status,
    interrupted_status,
    report_result,
)
from twisted_kv.client.routing.failed_attempts import outcome_unknown
from twisted_kv.errors import (
    BadRequest,
    CommandRefused,
    KeyTooLong,
    KVError,
    NoSuchGroup,
    NotAuthorized,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
)


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (BadRequest("x"), 1),
        (KeyTooLong("x"), 1),
        (NoSuchGroup("x"), 1),
        (NotAuthorized("x"), 1),
        (CommandRefused("x"), 1),
        (FileNotFoundError(2, "No such file", "f"), 1),
        (OutcomeUnknown("x"), 3),
        (Unavailable("x"), 4),
        (Overloaded("x"), 4),
    ],
)
def test_the_exit_status_for_each_error(error: Exception, status: int, capsys: pytest.CaptureFixture[str]) -> None:
    """3 for OutcomeUnknown, 4 for Unavailable and Overloaded, 1 for all other expected errors."""
    assert report_result(Failure(error)) == exit_status(error) == status
    errors = capsys.readouterr().err
    assert errors.startswith("twisted-kv: ")
    assert errors.count("\n") == 1


def test_every_error_has_an_exit_status() -> None:
    def kinds(root: type[KVError]) -> list[type[KVError]]:
        return [root, *(kind for each in root.__subclasses__() for kind in kinds(each))]

    for kind in kinds(KVError):
        assert exit_status(kind("x")) in (ExitStatus.NO, ExitStatus.OUTCOME_UNKNOWN, ExitStatus.UNAVAILABLE)
        assert kind.definite == (exit_status(kind("x")) is not ExitStatus.OUTCOME_UNKNOWN)


def test_a_bug_is_reported_in_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    """Users never see a traceback."""
    assert report_result(Failure(ZeroDivisionError("division\nby zero"))) == ExitStatus.BUG
    assert capsys.readouterr().err == (
        "twisted-kv: this is a bug, please report it: ZeroDivisionError: division by zero\n"
    )


def test_the_line_of_an_error_has_advice() -> None:
    assert "try again" in error_line(Unavailable("no answer"))
    assert "repeat it only if that is safe" in error_line(OutcomeUnknown("no answer"))
    assert error_line(outcome_unknown("node 2 did not answer")).count("repeat it only if that is safe") == 1
    assert error_line(outcome_unknown("node 2 did not answer")).count("may still") == 1
    assert error_line(KeyTooLong("5000 bytes")) == "KeyTooLong: 5000 bytes"
    assert error_line(FileNotFoundError(2, "No such file", "f")) == "f: No such file"


def test_the_exit_status_of_a_result_or_a_cancelled_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert report_result(ExitStatus.NO) == 1
    assert report_result(Failure(CancelledError())) == ExitStatus.INTERRUPTED
    assert capsys.readouterr().err == ""


def child(body: str, *inherited: int, before: str = "") -> subprocess.Popen[str]:
    """Start a program that runs ``body`` as a command; ``before`` is executed before it imports Twisted."""
    program = textwrap.dedent(
        """
        import sys
        from twisted.internet.defer import Deferred
        from twisted.internet.task import deferLater
        from twisted_kv.cli.command_runner import run

        async def command(reactor):
        {body}

        sys.exit(run(command))
        """
    ).replace("{body}", textwrap.indent(textwrap.dedent(body), "    "))
    return subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(before) + program],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=dict(os.environ),
        pass_fds=inherited,
    )


@pytest.mark.process
def test_a_command_exits_with_its_status() -> None:
    process = child("await deferLater(reactor, 0)\nreturn 3")
    assert process.communicate(timeout=120) == ("", "")
    assert process.returncode == 3


@pytest.mark.process
def test_timeouts_do_not_follow_the_wall_clock() -> None:
    """If the clock is set back by an hour, no timeout may become an hour longer."""
    process = child(
        """
        waiting = deferLater(reactor, 0.05)
        step.append(-3600.0)
        await waiting
        return 0
        """,
        before="""
        import time
        step = [0.0]
        time.time = lambda real=time.time: real() + step[-1]
        """,
    )
    try:
        assert process.communicate(timeout=120) == ("", "")
    finally:
        process.kill()
    assert process.returncode == 0


@pytest.mark.process
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interrupted_command_cleans_up(signum: int) -> None:
    """Without a traceback."""
    process = child(
        """
        try:
            print("running", flush=True)
            await Deferred()
        finally:
            await deferLater(reactor, 0.01)
            print("cleaned up", flush=True)
        """,
        before="""
        # What started the tests may ignore them: nohup, or a shell that runs them in the background.
        import signal
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        """,
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "running\n"
    process.send_signal(signum)
    assert process.communicate(timeout=120) == ("cleaned up\n", "")
    assert process.returncode == 128 + signum


@pytest.mark.process
def test_logs_of_twisted_are_not_printed() -> None:
    process = child(
        """
        from twisted.internet.defer import fail
        fail(ZeroDivisionError("lost"))
        import gc
        gc.collect()
        raise ZeroDivisionError("raised")
        """
    )
    assert process.communicate(timeout=120) == (
        "",
        "twisted-kv: this is a bug, please report it: ZeroDivisionError: raised\n",
    )
    assert process.returncode == ExitStatus.BUG


@pytest.mark.process
def test_a_closed_pipe_is_not_reported() -> None:
    process = child("for _ in range(100_000): print('x' * 100, flush=True)\nreturn 0")
    assert process.stdout is not None
    assert process.stderr is not None
    process.stdout.readline()
    process.stdout.close()
    assert process.stderr.read() == ""
    process.stderr.close()
    assert process.wait(timeout=120) == 1


def test_ctrl_c_is_the_normal_end_of_an_endless_command() -> None:
    assert interrupted_status(signal.SIGINT, endless=True) == 0
    assert interrupted_status(signal.SIGINT, endless=False) == ExitStatus.INTERRUPTED
    assert interrupted_status(signal.SIGTERM, endless=True) == 128 + signal.SIGTERM


@pytest.mark.process
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_read_ends_at_once(signum: int) -> None:
    """Also if the input stays open, as on a terminal."""
    reading, writing = os.pipe()
    process = child(
        f"""
        import os
        from twisted_kv.cli.command_runner import call_interruptibly

        file = open({reading}, "rb", buffering=0)

        def read():
            # Python checks for signals after os.write(), but not between print() and the read.
            os.write(1, b"reading\\n")
            return file.read(1)

        call_interruptibly(read)
        """,
        reading,
    )
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == "reading\n"
        process.send_signal(signum)
        assert process.communicate(timeout=120) == ("", "")
        assert process.returncode == 128 + signum
    finally:
        os.close(reading)
        os.close(writing)


@pytest.mark.parametrize("handler", [signal.SIG_DFL, signal.SIG_IGN])
def test_a_read_changes_no_signal_that_the_command_does_not_handle(handler: signal.Handlers) -> None:
    """Before the reactor runs, nothing would catch the exception: SIGTERM ended ``txn -`` with a traceback."""
    before = signal.signal(signal.SIGTERM, handler)
    try:
        assert call_interruptibly(lambda: signal.getsignal(signal.SIGTERM)) is handler
    finally:
        signal.signal(signal.SIGTERM, before)


def test_the_documents_list_every_exit_status() -> None:
    table = (Path(__file__).parents[2] / "docs" / "reference" / "commands.md").read_text()
    for status in ExitStatus:
        assert f"\n| {int(status)} | " in table, status
    assert str(interrupted_status(signal.SIGTERM, endless=False)) in table


@pytest.mark.slow
def test_an_interrupt_before_the_reactor_runs_cancels_the_command() -> None:
    """The reactor would discard a KeyboardInterrupt, and the command would run."""
    program = """if True:
        import os, signal
        from twisted.internet import reactor
        from twisted.internet.defer import Deferred
        from twisted_kv.cli.command_runner import run

        async def command(reactor):
            reactor.callLater(60, os._exit, 1)
            await Deferred()

        reactor.callWhenRunning(os.kill, os.getpid(), signal.SIGINT)
        print(run(command))
    """
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "130\n", "")
