"""Runs a command on the reactor, and turns its result into an exit status and at most one line of error.

Users never see a traceback. Ctrl-C cancels the command, which can still clean up.
"""

import io
import os
import signal
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from enum import IntEnum
from functools import partial
from typing import Any, BinaryIO

import click
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.logger import ILogObserver, LogEvent, formatEvent, globalLogBeginner
from zope.interface import implementer

from twisted_kv.cli.signal_exit import exit_at_once
from twisted_kv.errors import CommandRefused, GroupFull, KVError, OutcomeUnknown, Overloaded, Unavailable


class ExitStatus(IntEnum):
    """Exit status of a command."""

    DONE = 0
    NO = 1
    UNPARSED = 2
    OUTCOME_UNKNOWN = 3
    UNAVAILABLE = 4
    BUG = 70
    INTERRUPTED = 130


_interrupts: list[int] = []
"""The signals with which the user has interrupted the command."""
Command = Callable[[Any], Coroutine[Any, Any, int]]


def run(command: Command, endless: bool = False) -> int:
    """Run a command to completion.

    Args:
        command: takes the reactor and returns the exit status. A user interrupt cancels it, but it may still await its
            cleanup.
        endless: whether the command runs until Ctrl-C, which then counts as a normal exit. If it returns a status, that
            is used.
    Returns:
        the exit status. Any error has been written to standard error as one line.
    """
    _interrupts.clear()
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        # Record interrupts until the command starts, since the reactor would discard an exception.
        signal.signal(signal.SIGINT, lambda signum, _: _interrupts.append(signum))
    from twisted.internet import reactor as installed

    reactor: Any = installed
    # Timeouts must not follow wall clock steps. As in the servers, set this before the first callLater.
    reactor.seconds = time.monotonic
    globalLogBeginner.beginLoggingTo([_show_event], redirectStandardIO=False, discardBuffer=True)
    ended: list[int] = []

    def begin() -> None:
        running: Deferred[int]
        was_interrupted = bool(_interrupts)

        def interrupt(signum: int, frame: object) -> None:
            _interrupts.append(signum)
            reactor.callFromThread(lambda: running.cancel())

        def finish(result: Any) -> None:
            reactor.stop()  # first, so that no error in the report can prevent it
            ended.append(
                report_result(result) if not _interrupts else interrupted_status(_interrupts[0], endless, result)
            )

        # Replaces the reactor's own handlers, which would stop it before the command could clean up.
        for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            # Closing the terminal sends SIGHUP, which ends a command too, unless nohup started it.
            if signum is not signal.SIGHUP or signal.getsignal(signum) is not signal.SIG_IGN:
                signal.signal(signum, interrupt)
        running = ensureDeferred(command(reactor))
        running.addBoth(finish)
        if was_interrupted:
            reactor.callLater(0, running.cancel)

    reactor.callWhenRunning(begin)
    reactor.run()
    return ended[0]


def last_interrupt() -> int:
    """Return the last signal with which the user interrupted the command, or SIGTERM if there was none."""
    return _interrupts[-1] if _interrupts else signal.SIGTERM


def call_interruptibly[Read](read: Callable[[], Read]) -> Read:
    """Call a function that may block reading from a terminal, and let Ctrl-C interrupt it.

    While it blocks, the reactor cannot cancel the command.

    Raises:
        CancelledError: the user interrupted it.
    """
    handlers = {signum: signal.getsignal(signum) for signum in (signal.SIGINT, signal.SIGTERM)}
    # The other signals are ignored, or end the process immediately.
    before = {signum: handler for signum, handler in handlers.items() if callable(handler)}

    def interrupt(signum: int, frame: Any) -> None:
        before[signal.Signals(signum)](signum, frame)
        raise CancelledError

    try:
        for signum in before:
            signal.signal(signum, interrupt)
        return read()
    finally:
        for signum, handler in before.items():
            signal.signal(signum, handler)


def interruptible_file(file: BinaryIO) -> io.BufferedReader:
    """Return a file whose reads Ctrl-C can interrupt."""
    return io.BufferedReader(_InterruptibleFile(file))


class _InterruptibleFile(io.RawIOBase):
    def __init__(self, file: BinaryIO) -> None:
        self._file: Any = file

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        content = call_interruptibly(partial(self._file.read1, len(buffer)))
        buffer[: len(content)] = content
        return len(content)


@contextmanager
def exiting_when_interrupted() -> Iterator[None]:
    """Let Ctrl-C end the process immediately, for a command that needs no cleanup and does not use the reactor.

    An exception would be lost in the functions that SQLite calls.
    """
    signums = (signal.SIGINT, signal.SIGTERM)
    before = [signal.signal(signum, exit_at_once) for signum in signums]
    try:
        yield
    finally:
        for signum, handler in zip(signums, before, strict=True):
            signal.signal(signum, handler)


def ask_for(word: str, purpose: str) -> bool:
    """Return whether the user confirms something by typing a word."""
    sys.stderr.write(f"Type {word} {purpose}:\n")
    sys.stderr.flush()
    try:
        return call_interruptibly(input).strip() == word
    except EOFError:
        return False


def interrupted_status(signum: int, endless: bool, result: Any = None) -> int:
    """Return the exit status for a command that was ended by a signal: normally 128 plus the signal number.

    >>> interrupted_status(signal.SIGTERM, endless=True), interrupted_status(signal.SIGINT, endless=True)
    (143, <ExitStatus.DONE: 0>)
    """
    if not endless or signum != signal.SIGINT:
        return 128 + signum
    return result if isinstance(result, int) else ExitStatus.DONE


@implementer(ILogObserver)
def _show_event(event: LogEvent) -> None:
    """Show the only log event that is useful to a command's user."""
    if event.get("event") == "cluster_unconfirmed":
        write_error(f"warning: {formatEvent(event)}")


def report_result(result: Any) -> int:
    """Return the exit status for a result or Failure; write an error as one line."""
    error = getattr(result, "value", None)
    if not isinstance(error, BaseException):
        return int(result)
    if isinstance(error, BrokenPipeError):
        # The reader has closed the pipe: keep the interpreter from flushing into it at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return ExitStatus.NO
    if isinstance(error, CancelledError):
        return ExitStatus.INTERRUPTED
    write_error(error_line(error))
    return exit_status(error)


def exit_status(error: BaseException) -> ExitStatus:
    """Return the exit status for an error.

    >>> exit_status(Unavailable("no answer")).name
    'UNAVAILABLE'
    """
    if isinstance(error, OutcomeUnknown):
        return ExitStatus.OUTCOME_UNKNOWN
    if isinstance(error, Unavailable | Overloaded):
        return ExitStatus.UNAVAILABLE
    if isinstance(error, KVError):
        return ExitStatus.NO if error.definite else ExitStatus.OUTCOME_UNKNOWN
    if isinstance(error, CommandRefused | OSError | click.ClickException):
        return ExitStatus.NO
    return ExitStatus.BUG


def error_line(error: BaseException) -> str:
    """Return what happened and what to do, as one line."""
    if isinstance(error, KVError):
        advice = next((text for kind, text in _ADVICE.items() if isinstance(error, kind)), "")
        # The text of the error may already end with more precise advice.
        has_advice = error.text.endswith((advice.rpartition(": ")[2], " again"))
        return f"{type(error).__name__}: {error.text}{'' if has_advice else '; ' + advice}"
    if isinstance(error, CommandRefused):
        return str(error)
    if isinstance(error, click.ClickException):
        return error.format_message()
    if isinstance(error, OSError):
        return f"{error.filename}: {error.strerror}" if error.filename else str(error)
    return f"this is a bug, please report it: {type(error).__name__}: {error}"


def write_error(line: str) -> None:
    """Write one line to standard error."""
    sys.stderr.write(f"twisted-kv: {' '.join(line.split())}\n")


_ADVICE: dict[type[KVError], str] = {
    OutcomeUnknown: "it may have taken effect, or may still do so: repeat it only if that is safe",
    GroupFull: "the refused write had no effect",
    Unavailable: "nothing happened: try again, or wait longer with --timeout",
    Overloaded: "nothing happened: try again later",
}
