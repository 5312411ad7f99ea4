"""Runs a program while a lock is held, and terminates it before another client can acquire the lock.

The program and its descendants form a process group (process_group.py). The lock is released when the whole group has
exited, and the group is killed if this process dies.
"""

import os
import shutil
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.protocol import ProcessProtocol
from twisted.python.failure import Failure

from twisted_kv.cli import process_group
from twisted_kv.cli.command_runner import ExitStatus, last_interrupt, write_error
from twisted_kv.client.calls.leases import Lease
from twisted_kv.client.coordination.locks import Lock
from twisted_kv.client.coordination.once import Once
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.errors import CommandRefused

TOKEN_VARIABLE: Final = "TWISTED_KV_TOKEN"
KILL_SECONDS: Final = 5.0


def find_program(command: Sequence[str]) -> str:
    """Return the path of a program.

    Raises:
        CommandRefused: there is none.
    """
    found = shutil.which(command[0])
    if found is None:
        is_file = os.path.isfile(command[0]) and os.path.dirname(command[0])
        what = f"{command[0]!r} is not executable" if is_file else f"there is no program {command[0]!r}"
        raise CommandRefused(what)
    return found


class Interrupted(CancelledError):
    """This command was interrupted, and the program then exited with ``status``."""

    def __init__(self, status: int) -> None:
        super().__init__()
        self.status = status


async def despite_interrupt(finishing: Deferred[None]) -> None:
    """Wait for a call that records finished work, deferring the first interrupt until the call has completed."""
    done: Deferred[None] = Deferred()
    finishing.addBoth(lambda result: result if done.called else done.callback(result))
    try:
        await done
    except CancelledError:
        await finishing
        raise


class _Child(ProcessProtocol):
    """A running process group.

    Attributes:
        ended: fires with the program's exit status, as shells report it, when the whole group has exited.
    """

    def __init__(self) -> None:
        self.ended: Deferred[int] = Deferred()
        self._group = b""

    def childDataReceived(self, childFD: int, data: bytes) -> None:
        self._group += data

    def processEnded(self, reason: Failure) -> None:
        ending: Any = reason.value
        if ending.signal is not None and self._group:  # somebody has killed process_group.py, but not the program
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(int(self._group), signal.SIGKILL)
        self.ended.callback(ending.exitCode if ending.signal is None else 128 + ending.signal)

    def send(self, signum: int) -> None:
        """Send a signal to all processes of the group."""
        self._request(signum, 0.0)

    def limit(self, seconds: float) -> None:
        """Have the group killed after this time, even if this process is suspended. Replaces any earlier limit."""
        self._request(0, seconds)

    def _request(self, signum: int, seconds: float) -> None:
        transport: Any = self.transport
        transport.writeToChild(process_group.REQUESTS_FD, process_group.REQUEST.pack(signum, seconds))


def start_group(reactor: Any, command: Sequence[str], variables: Mapping[str, str], stdin: int = 0) -> _Child:
    """Start a program in its own process group, adding ``variables`` to this process's environment."""
    child = _Child()
    # Twisted resets signals that nohup ignores.
    ignored = "1" if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else ""
    script = [sys.executable, "-I", "-S", process_group.__file__, ignored]
    files = {0: stdin, 1: 1, 2: 2, process_group.REQUESTS_FD: "w", process_group.GROUP_FD: "r"}
    # Block the signals, since Ctrl-C would end the new process before it starts ignoring them.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, process_group.LEFT_TO_PARENT)
    try:
        transport = reactor.spawnProcess(child, sys.executable, script, {**os.environ, **variables}, childFDs=files)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    transport.writeToChild(process_group.REQUESTS_FD, process_group.encode_command(find_program(command), command))
    return child


async def run_under_lock(lock: Lock, command: Sequence[str]) -> int:
    """Run a program while holding a lock; return the exit status for this command."""
    try:
        await lock.acquire()
        try:
            return await run_while_held(lock, command)  # which reports a loss in its status
        finally:
            await lock.release()
    except CancelledError:
        # Ctrl-C ends the program too. If its exit was noticed first, the wait for the release was cancelled.
        await lock.release()
        raise


async def run_once(job: Once, command: Sequence[str], report: Callable[[Any], None]) -> int:
    """Run a program and return its status. If another client has run it, pass that client's value to ``report``."""
    try:
        await job.acquire()
        if job.done_by is not None:
            report(job.done_by)
            return ExitStatus.DONE
        status = await run_while_held(job, command)
        if status == 0:
            await despite_interrupt(job.finish())
        return status
    except Interrupted as stop:
        if stop.status == 0:
            await job.finish()
        raise
    finally:
        await job.release()


async def run_while_held(lock: Lock, command: Sequence[str]) -> int:
    """Run a program, and end it before the lock is lost; return the exit status for this command."""
    return await run_guarded(lock, "lock", command, {TOKEN_VARIABLE: str(lock.token)})


async def run_guarded(
    held: Lock | Lease, noun: str, command: Sequence[str], variables: Mapping[str, str], stdin: int = 0
) -> int:
    """Run a program, and terminate it before the lock or job lease ``held`` is lost. ``noun`` names it in messages."""
    from twisted.internet import reactor as installed

    reactor: Any = installed
    child = start_group(reactor, command, variables, stdin)
    guard = _Guard(reactor, held, noun, child, command[0])
    try:
        status = await child.ended
    except CancelledError:
        status = await _end(child)
        raise Interrupted(ExitStatus.NO if guard.has_ended_program else status) from None
    finally:
        guard.stop()
    return ExitStatus.NO if guard.has_ended_program or held.is_lost else status


class _Guard:
    """Terminates a program early enough that it can still be killed before the lock is lost."""

    def __init__(self, reactor: Any, lock: Lock | Lease, noun: str, child: _Child, name: str) -> None:
        self.has_ended_program = False
        self._reactor = reactor
        self._lock = lock
        self._noun = noun
        self._child = child
        self._name = name
        self._needed_seconds = min(KILL_SECONDS, lock.ttl / 2)
        self._timer = Timer(reactor)
        self._timer.start(0, self._check)
        lock.lost.addCallback(lambda _: self._check())

    def stop(self) -> None:
        """Stop guarding, because the program has exited."""
        self._timer.stop()

    def _check(self) -> None:
        if self.has_ended_program or self._child.ended.called:
            return
        self.stop()
        left = self._lock.seconds_left
        self._child.limit(left or KILL_SECONDS)
        if left > self._needed_seconds:
            self._timer.start(left - self._needed_seconds, self._check)
            return
        self.has_ended_program = True
        self._child.send(signal.SIGTERM)
        reason = "cannot be renewed" if left else "was lost"
        write_error(f"the {self._noun} {reason}: {self._name} is being ended")


async def _end(child: _Child) -> int:
    """End a running program, and return its status. The lock must not be released until then.

    The program gets the signal that this process received, since many programs clean up only after Ctrl-C. A second
    interrupt kills it.
    """
    signum = last_interrupt()
    while True:
        child.ended = Deferred()
        child.send(signum)
        try:
            return await child.ended
        except CancelledError:
            signum = signal.SIGKILL
