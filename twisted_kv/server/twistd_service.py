"""Runs a server as a Twisted service: start, failure, stop within a time limit.

When a start fails, the operator gets one line on standard error and a non-zero exit status. twistd by itself ignores an
asynchronous failure of a start, and exits with 0 after ``reactor.stop``.
"""

import atexit
import os
import re
import resource
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.logger import ILogObserver, Logger
from twisted.python.failure import Failure

from twisted_kv._version import __version__
from twisted_kv.common.memory.process_memory import ProcessMemory
from twisted_kv.errors import StartRefused
from twisted_kv.server.process.log_stream import drain_all, without_blocking
from twisted_kv.server.process.sd_notify import SupervisorNotifier, notifier_from
from twisted_kv.server.server import IRunnable

STOP_SECONDS: Final = 8.0
"""The time limit for stopping. The process must exit within 10 s of SIGTERM."""

_REPORTED_BYTES: Final = 100
_DIRECTORIES = re.compile(r"/[^\s:;,]*/")


class StartFailed(SystemExit, Exception):
    """Ends twistd with status 1 and without a traceback.

    It is also an ``Exception``, because only then does a daemonized twistd report it to the shell and remove its pid
    file.
    """

    # twistd reports at most 100 bytes, including the name of the class, and its module unless that is builtins.
    __module__ = "builtins"

    def __init__(self, line: str) -> None:
        super().__init__(shorten_error(line, _REPORTED_BYTES - len("1 StartFailed: ")))
        self.code = 1


def keep_memory_out_of_dumps() -> None:
    """If core dumps are forbidden, exclude all memory of this process and its children from them (core(5)).

    The limit alone does not stop a dump that is piped to a program, such as systemd-coredump.
    """
    if resource.getrlimit(resource.RLIMIT_CORE)[0] == 0:
        with suppress(OSError):  # not Linux
            Path("/proc/self/coredump_filter").write_text("0")


def ignore_stray_signals() -> None:
    """Ignore SIGHUP, SIGUSR1 and SIGUSR2, which other programs send to make a service reload or reopen its files."""
    for signum in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        if signal.getsignal(signum) is signal.SIG_DFL:
            signal.signal(signum, signal.SIG_IGN)


class ServerService(Service):
    """One server as a Twisted service. Nothing is opened before ``startService``, since twistd forks before it.

    Args:
        title: start of the line on standard error.
        reactor: stopped when the server fails.
        make: makes the server, given the function to call when it cannot continue.
        set_exit_status: makes the process exit with this status once the reactor has stopped.
        notifier: notifies the supervisor; the default follows the environment.
        observer: replaces the log of twistd.
    """

    log = Logger(__name__)

    def __init__(
        self,
        title: str,
        reactor: Any,
        make: Callable[[Callable[[Failure], None]], IRunnable],
        set_exit_status: Callable[[int], None] | None = None,
        notifier: SupervisorNotifier | None = None,
        observer: ILogObserver | None = None,
    ) -> None:
        self.setName(title)
        self._reactor = reactor
        self._make = make
        self._set_exit_status = set_exit_status or exit_with
        self._notifier = notifier or notifier_from(os.environ, reactor)
        self._observer = observer
        self._server: IRunnable | None = None
        self._starting = False
        self._start_error: Failure | None = None
        self._ended = False

    def setServiceParent(self, parent: Any) -> None:
        """Set the log observer of the application, before twistd starts logging."""
        super().setServiceParent(parent)
        if self._observer is not None:
            parent.setComponent(ILogObserver, self._observer)

    def startService(self) -> None:
        """Start the server.

        Raises:
            StartFailed: it failed immediately. The error line has been printed.
        """
        super().startService()
        keep_memory_out_of_dumps()
        self.log.info("{service} {version} starts", event="server_started", service=self.name, version=__version__)
        if os.geteuid() == 0:
            self.log.warn(
                "Running as root, which is not needed: a vulnerability would expose the whole machine. Start it as "
                "another user, or with twistd --uid NAME",
                event="runs_as_root",
            )
        if not ProcessMemory().private_bytes("self"):
            self.log.warn(
                "Without /proc, this server cannot see how much memory is free, and limits its data only by their "
                "estimated size. Set --memory-max well below what is free",
                event="memory_unknown",
            )
        self._starting = True
        try:
            check_python_readable()
            self._server = server = self._make(self._failed)
            server.start().addCallback(lambda _: self._started(server)).addErrback(self._failed)
        except Exception:
            self._start_error = Failure()
        self._starting = False
        if self._start_error is not None:
            self._fail_start(self._start_error)

    def stopService(self) -> Deferred[None] | None:
        """Stop the server; fires when it has stopped, or after STOP_SECONDS."""
        super().stopService()
        self._ended = True
        if self._server is None:
            return None
        self._notifier.report_stopping()
        self.log.info("{service} stops", event="server_stopping", service=self.name)
        done: Deferred[None] = Deferred()
        done.addTimeout(STOP_SECONDS, self._reactor)
        done.addErrback(lambda failure: self.log.failure("The stop was not clean", failure, event="stop_unclean"))
        # The timeout does not cancel the stop itself, which would just wait again in its next step.
        self._server.stop().addBoth(done.callback)
        done.addCallback(self._stopped)
        return done

    def _started(self, server: IRunnable) -> None:
        if not self._ended:
            self._notifier.report_ready(server.describe)

    def _stopped(self, _: None) -> None:
        self.log.info("{service} has stopped", event="server_stopped", service=self.name)

    def _failed(self, failure: Failure) -> None:
        if self._starting:
            self._start_error = failure
        elif not self._ended:
            self._ended = True
            self._report_error(failure)
            self._set_exit_status(1)
            self._reactor.stop()

    def _fail_start(self, failure: Failure) -> None:
        self._ended = True
        line = self._report_error(failure)
        if threading.active_count() == 1:
            raise StartFailed(line)
        # The interpreter waits for the threads of the disks, which only a running reactor can end.
        self._set_exit_status(1)
        self._reactor.callWhenRunning(self._reactor.stop)

    def _report_error(self, failure: Failure) -> str:
        line = f"{self.name}: {error_text(failure.value or Exception())}"
        if not failure.check(StartRefused, OSError):
            self.log.failure("{line}", failure, event="server_failed", line=line)
        else:
            self.log.critical("{line}", event="server_failed", line=line)
        self._notifier.report_stopping(line)
        if sys.__stderr__ is not None:
            # sys.stderr is now the log of twistd.
            errors = without_blocking(sys.__stderr__, self._reactor)
            errors.write(line + "\n")
            errors.flush()
        return line


def error_text(error: BaseException) -> str:
    """Return the message of an error in one line."""
    text = getattr(error, "text", None) or str(error) or type(error).__name__
    return " ".join(text.split())


def shorten_error(line: str, bytes_max: int) -> str:
    """Return an error message as ASCII within ``bytes_max``, dropping directory names and advice if necessary.

    >>> shorten_error("kv-node: /srv/twisted-kv/node-1/lock: Permission denied; name another directory", 50)
    'kv-node: .../lock: Permission denied'
    >>> shorten_error("kv-group: this directory is an older copy. Move the directory away", 50)
    'kv-group: this directory is an older copy'
    """
    whole = line.encode("ascii", "backslashreplace").decode("ascii")
    without_folders = _DIRECTORIES.sub(".../", whole)
    without_advice = re.split(r"; |\. (?=[A-Z])", without_folders)[0]
    for text in (whole, without_folders, without_advice):
        if len(text) <= bytes_max:
            return text
    # The cause is at the end.
    head = bytes_max // 3
    return f"{without_advice[:head]}...{without_advice[head + 3 - bytes_max :]}"


def check_python_readable() -> None:
    """Check that this user can read the modules that are still to be imported: twistd may have changed the user.

    Raises:
        StartRefused: the user cannot read Python's library or this package.
    """
    for file in (os.__file__, __file__):
        try:
            with open(file, "rb"):
                pass
        except PermissionError:
            raise StartRefused(
                f"user {os.geteuid()} cannot read {file}; install Python and twisted-kv where that user can read them"
            ) from None
        except OSError:
            pass  # modules in an archive have no file of their own


def exit_with(status: int) -> None:
    """Make the process exit with this status.

    The ``atexit`` handler is registered last, so it runs first, after twistd has removed its pid file. It skips the
    other handlers.
    """

    def leave() -> None:
        drain_all()
        for stream in (sys.__stdout__, sys.__stderr__):
            if stream is not None:
                stream.flush()
        os._exit(status)

    atexit.register(leave)
