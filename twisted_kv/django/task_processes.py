"""Runs attempts in child processes, so that a crash or a time limit ends only one task.

The worker keeps the jobs and renews their leases, even while a task holds the GIL. It has threads, so it cannot fork
safely. Instead, it forks one *launcher* before it starts them, and the launcher forks the *task processes*. These start
in milliseconds, share the site's memory, and have the same code and settings as the worker, even after a deployment.

Each task process leads a process group, which includes the programs that its tasks start. The launcher kills that group
when the task process is replaced, or when the worker dies.

The process pools of the standard library, loky and Pebble do not fit. In the first two, a crash fails every running
call. Pebble's processes exit on the SIGTERM that systemd sends to a whole service, and leave their children behind.
"""

import logging
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from multiprocessing.reduction import recv_handle, send_handle
from typing import Any, Final

from django import db
from django.core.cache import close_caches

from twisted_kv import telemetry
from twisted_kv.django.stop_signals import handling_stop_signals
from twisted_kv.django.task_attempts import AttemptOutcome, Report, run_attempt
from twisted_kv.django.task_records import TaskRecord

GRACE_SECONDS: Final = 5.0
"""The time that a task gets to clean up after its time limit, and that an idle process gets to exit."""
LIMIT_SIGNAL: Final = signal.SIGUSR1
_POLL_SECONDS_MAX: Final = 86400.0
"""``poll`` rejects a timeout of more than 24 days."""
_FORK: Final = multiprocessing.get_context("fork")


class TimeLimitExceeded(BaseException):
    """Raised in a task that has reached its time limit. Like KeyboardInterrupt, it passes ``except Exception``."""


class TaskCrashed(Exception):
    """The error in the result of a task whose process has died, for example because it ran out of memory."""


class ProcessLauncher:
    """The worker's handle on the launcher. Create it before any threads. Its methods are thread-safe.

    They raise OSError if a process cannot be started, or if the launcher has died.
    """

    def __init__(self) -> None:
        for connection in db.connections.all(initialized_only=True):  # processes must not share a socket
            connection.close()
            if getattr(connection, "pool", None):
                connection.close_pool()
        close_caches()
        self._lock = threading.Lock()
        self._control, theirs = _FORK.Pipe()
        start_method = multiprocessing.get_start_method(allow_none=True)
        self._process = _FORK.Process(target=_launch, args=(theirs, self._control, start_method), name="kvworker")
        self._process.start()
        theirs.close()

    @property
    def is_alive(self) -> bool:
        """Whether the launcher is running. It sends nothing unasked, so a readable pipe means that it has died."""
        with self._lock:
            return not self._control.poll()

    def start(self) -> tuple[int, Connection]:
        """Start a task process. Return its ID and the connection to it."""
        ours, theirs = _FORK.Pipe()
        with theirs, self._lock:
            self._control.send(0)
            send_handle(self._control, theirs.fileno(), None)
            return self._response(), ours

    def kill(self, pid: int) -> int:
        """Kill a task process and its group. Return its exit code."""
        with self._lock:
            self._control.send(pid)
            return self._response()

    def close(self) -> None:
        """End the launcher and all task processes."""
        with self._lock, self._control, suppress(OSError):
            self._control.send(None)
        self._process.join()

    def _response(self) -> int:
        try:
            response: int | OSError = self._control.recv()
        except EOFError:
            raise OSError("the process that starts task processes has died") from None
        if isinstance(response, OSError):
            raise response
        return response


class TaskProcess:
    """One thread's task process. It is started when it is needed, and reused until it crashes or exceeds a limit."""

    def __init__(self, launcher: ProcessLauncher) -> None:
        self._launcher = launcher
        self._pid = 0
        self._pipe: Connection | None = None

    def prepare(self) -> None:
        """Start the process, or replace one that has died while it was idle. Raises OSError if that fails."""
        if self._pipe is not None and self._pipe.poll():
            self._kill()
        if self._pipe is None:
            self._pid, self._pipe = self._launcher.start()

    def run(self, alias: str, record: TaskRecord, report: Report, limit: float | None) -> None:
        """Like ``run_attempt``, after ``prepare``. The receivers of ``task_finished`` get the same time limit again.

        Raises:
            TaskCrashed: the process has died.
            TimeLimitExceeded: the process was killed, because it did not react to that exception in time.
        """
        pipe, is_reusable = self._pipe, False
        assert pipe is not None
        try:
            pipe.send((alias, record.encode(), limit, telemetry.trace_headers()))
            if not (is_in_time := _wait(pipe, limit)):
                os.kill(self._pid, LIMIT_SIGNAL)
            if is_in_time or _wait(pipe, GRACE_SECONDS):
                pipe.send(report(pipe.recv()).encode())
                if _wait(pipe, limit and max(limit, GRACE_SECONDS)):
                    pipe.recv()
                    is_reusable = is_in_time  # the exception may have interrupted any code
                    return
            raise TimeLimitExceeded(f"The task ran for more than {limit:g} s, and its process was killed.")
        except EOFError, OSError:
            raise TaskCrashed(f"The task's process {_describe_exit(self._kill())}.") from None
        finally:
            if not is_reusable:
                self._kill()

    def close(self) -> None:
        """Let the process exit, so that it flushes its output."""
        if self._pipe is not None:
            with suppress(OSError):
                self._pipe.send(None)
                self._pipe.poll(GRACE_SECONDS)
            self._kill()

    def _kill(self) -> int | None:
        pipe, self._pipe = self._pipe, None
        if pipe is not None:
            with pipe, suppress(OSError):
                return self._launcher.kill(self._pid)
        return None


def _wait(pipe: Connection, seconds: float | None) -> bool:
    while seconds is not None and seconds > _POLL_SECONDS_MAX:
        if pipe.poll(_POLL_SECONDS_MAX):
            return True
        seconds -= _POLL_SECONDS_MAX
    return seconds is None or pipe.poll(seconds)


def _describe_exit(code: int | None) -> str:
    if code is None:
        return "has died"
    if code >= 0:
        return f"exited with status {code}"
    hint = ", perhaps because it ran out of memory" if -code == signal.SIGKILL else ""
    return f"was ended by signal {-code} ({signal.strsignal(-code)}){hint}"


def _launch(control: Connection, workers_end: Connection, start_method: str | None) -> None:
    """The launcher's main function. A request is 0 to start a process, an ID to kill one, or None to exit."""
    workers_end.close()
    os.setpgid(0, 0)  # to outlive a SIGKILL for the worker's group
    processes: dict[int, BaseProcess] = {}
    groups: set[int] = set()

    def kill(pid: int) -> None:
        if pid in groups:
            groups.remove(pid)
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(pid, signal.SIGKILL)
        processes[pid].kill()
        processes[pid].join()

    def start() -> int:
        with Connection(recv_handle(control)) as pipe:
            process = _FORK.Process(target=_serve, args=(pipe, control, start_method), name="kvworker-task")
            process.start()
        assert process.pid is not None
        processes[process.pid] = process
        groups.add(process.pid)
        for pid in [pid for pid in groups if not processes[pid].is_alive()]:
            kill(pid)  # ``start`` has reaped it, so the system may soon reuse its ID
        return process.pid

    with handling_stop_signals(lambda _: None):
        try:
            with suppress(EOFError, OSError):
                while (request := control.recv()) is not None:
                    if request:
                        kill(request)
                        control.send(processes.pop(request).exitcode)
                        continue
                    try:
                        control.send(start())
                    except OSError as error:
                        control.send(error)
        finally:
            for pid in processes:
                kill(pid)


def _serve(pipe: Connection, control: Connection, start_method: str | None) -> None:
    """A task process's main function."""
    control.close()
    os.setpgid(0, 0)
    multiprocessing.set_start_method(start_method, force=True)  # tasks get the site's choice, not ours
    # A task's own children must not keep the pipe open, because its end tells the worker about a crash.
    os.set_inheritable(pipe.fileno(), False)
    os.register_at_fork(after_in_child=pipe.close)
    signal.signal(LIMIT_SIGNAL, lambda *_: None)

    def report(outcome: AttemptOutcome) -> TaskRecord:
        pipe.send(outcome)
        return TaskRecord.decode(pipe.recv())

    with handling_stop_signals(lambda _: None), suppress(EOFError, ConnectionError):  # only the worker stops a task
        while (request := pipe.recv()) is not None:
            alias, record, limit, headers = request
            with telemetry.continuing_trace(headers):
                run_attempt(alias, TaskRecord.decode(record), report, partial(_interruptible, limit))
            _flush_output()
            pipe.send(None)
    db.connections.close_all()
    telemetry.flush()
    logging.shutdown()


def _flush_output() -> None:
    """Write what the task has printed, because a later task may get this process killed."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()


@contextmanager
def _interruptible(limit: float | None) -> Iterator[None]:
    def interrupt(*_: Any) -> None:
        raise TimeLimitExceeded(f"The task ran for more than {limit:g} s.")

    if limit is None:
        yield
        return
    before = signal.signal(LIMIT_SIGNAL, interrupt)
    try:
        yield
    finally:
        signal.signal(LIMIT_SIGNAL, before)
