"""Runs a program in its own process group, and exits when all of the group's processes have exited.

    python process_group.py IGNORED

``twisted-kv lock`` starts this file, and sends the command through a pipe, so that this process survives ``pkill -9 -f
COMMAND`` and can end the group. It then sends requests, with signals for the group and a time limit. The group is
killed if the time runs out (twisted-kv is suspended) or the pipe closes (twisted-kv died). Only the standard library is
used, for a quick start.

The program gets the terminal immediately if that is both its input and its output. Otherwise it gets the terminal only
when it tries to use it, because in ``twisted-kv lock x -- cat f | less`` another program needs it.
"""

import errno
import os
import select
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from struct import Struct
from typing import Final
lazy import ctypes

REQUESTS_FD: Final = 3
GROUP_FD: Final = 4
"""The descriptor to which the process group's ID is written."""
REQUEST = Struct("<Bd")
"""The format of a request: a signal for the group (0 for none), and its remaining seconds (0 for no change)."""
POLL_SECONDS: Final = 0.05
"""The polling interval. No event reports that an orphan has exited, or that the shell has returned the terminal."""
CLOCK_SECONDS: Final = 1.0
"""How often the time limit is checked, since ``select`` does not count the time that the machine sleeps."""
NOT_EXECUTED: Final = 1
PR_SET_CHILD_SUBREAPER: Final = 36
CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
LEFT_TO_PARENT = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)
"""The signals that this process leaves to twisted-kv, which receives them too and forwards them as needed."""


def encode_command(path: str, command: Sequence[str]) -> bytes:
    """Encode the program's path and arguments, which are sent first on the request pipe."""
    encoded = b"\0".join([os.fsencode(word) for word in (path, *command)])
    return len(encoded).to_bytes(4, "little") + encoded


def main(ignored: str) -> int:
    """Run the program; return its exit status as shells report it.

    Args:
        ignored: the comma-separated numbers of the signals that the program should ignore.
    """
    for descriptor in (REQUESTS_FD, GROUP_FD):
        os.set_inheritable(descriptor, False)
    woken, wake = os.pipe()
    for end in (woken, wake):
        os.set_blocking(end, False)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    for signum in LEFT_TO_PARENT:
        signal.signal(signum, signal.SIG_IGN)
    _adopt_orphans()
    path, *command = _read(int.from_bytes(_read(4), "little")).split(b"\0")
    terminal = _Terminal()
    signal.pthread_sigmask(signal.SIG_BLOCK, LEFT_TO_PARENT)  # until the program has stopped ignoring them
    program = os.fork()
    if program == 0:
        _execute(terminal, [int(number) for number in ignored.split(",") if number], path, command)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, LEFT_TO_PARENT)
    return _Group(program, terminal).run(woken)


def _read(size: int) -> bytes:
    read = b""
    while len(read) < size:
        some = os.read(REQUESTS_FD, size - len(read))
        if not some:
            sys.exit(NOT_EXECUTED)  # twisted-kv has died
        read += some
    return read


class _Terminal:
    """The controlling terminal, if any. Only one process group at a time can read from it and receive Ctrl-C."""

    def __init__(self) -> None:
        self._descriptor = -1
        with suppress(OSError):
            self._descriptor = os.open("/dev/tty", os.O_RDWR)

    @property
    def owner(self) -> int:
        """The foreground process group, or 0 if there is none."""
        try:
            return os.tcgetpgrp(self._descriptor)
        except OSError:
            return 0

    def give_to(self, group: int) -> None:
        """Make another process group the foreground group."""
        with suppress(OSError):
            os.tcsetpgrp(self._descriptor, group)


class _Group:
    """The process group of a program."""

    def __init__(self, program: int, terminal: _Terminal) -> None:
        self._program = program
        self._terminal = terminal
        self._status: int | None = None
        self._waits_for_terminal = False
        self._ends_at = inf
        with suppress(OSError):  # it has already done this itself and started, or it has exited
            os.setpgid(program, program)

    def run(self, woken: int) -> int:
        """Handle requests until all processes have exited.

        Args:
            woken: a descriptor that becomes readable after a signal.
        """
        descriptors = [woken, REQUESTS_FD]
        while self._status is None or self._exists():
            ready, _, _ = select.select(descriptors, [], [], self._pause())
            if woken in ready:
                os.read(woken, 512)
            if REQUESTS_FD in ready and not self._follow_requests():
                descriptors.remove(REQUESTS_FD)
            if time.clock_gettime(CLOCK) >= self._ends_at:
                self._send(signal.SIGKILL)
            self._reap()
            if self._waits_for_terminal and self._terminal.owner in (os.getpgrp(), self._program):
                self._waits_for_terminal = False
                self._terminal.give_to(self._program)
                self._send(signal.SIGCONT)
        self._leave_terminal(is_interrupted=False)
        return self._status

    def _pause(self) -> float | None:
        if self._status is not None or self._waits_for_terminal:
            return POLL_SECONDS
        if self._ends_at == inf:
            return None
        return max(POLL_SECONDS, min(CLOCK_SECONDS, self._ends_at - time.clock_gettime(CLOCK)))

    def _follow_requests(self) -> bool:
        """Handle the pending requests. Return False if the pipe is closed."""
        requests = os.read(REQUESTS_FD, 32 * REQUEST.size)
        for signum, seconds in REQUEST.iter_unpack(requests):
            if seconds:
                self._ends_at = time.clock_gettime(CLOCK) + seconds
            if signum:
                self._send(signum)
        if not requests:
            self._ends_at = 0.0
        return bool(requests)

    def _send(self, signum: int) -> None:
        if signum == signal.SIGINT and self._status is not None:
            signum = signal.SIGTERM  # a shell makes its background processes ignore Ctrl-C
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._program, signum)
            os.killpg(self._program, signal.SIGCONT)  # a suspended process would not react

    def _exists(self) -> bool:
        try:
            os.killpg(self._program, 0)
        except ProcessLookupError:
            return False
        except PermissionError:
            return True
        return True

    def _reap(self) -> None:
        """Reap all processes that have exited, and resume the program if it was suspended."""
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG | os.WUNTRACED))[0]:
                if os.WIFSTOPPED(ended[1]):
                    if os.WSTOPSIG(ended[1]) in (signal.SIGTTIN, signal.SIGTTOU):
                        self._waits_for_terminal = True
                    else:
                        self._send(signal.SIGCONT)  # a suspended program would keep the lock
                elif ended[0] == self._program:
                    code = os.waitstatus_to_exitcode(ended[1])
                    self._status = code if code >= 0 else 128 - code
                    self._leave_terminal(is_interrupted=code == -signal.SIGINT)

    def _leave_terminal(self, is_interrupted: bool) -> None:
        """Take the terminal back after the program has exited. Other processes in its group may still be running."""
        had_terminal = self._terminal.owner == self._program
        if had_terminal:
            self._terminal.give_to(os.getpgrp())
        if is_interrupted:
            self._send(signal.SIGINT)
            if had_terminal:  # Ctrl-C also ends twisted-kv, and the script or loop that has started it
                os.killpg(0, signal.SIGINT)


def _execute(terminal: _Terminal, ignored: list[int], path: bytes, command: list[bytes]) -> None:
    os.setpgid(0, 0)
    os.write(GROUP_FD, b"%d" % os.getpid())
    if os.isatty(0) and os.isatty(1) and terminal.owner == os.getpgid(os.getppid()):
        terminal.give_to(os.getpid())
    # Python ignores the first two, and a program would inherit that.
    for signum in (signal.SIGPIPE, signal.SIGXFSZ, *LEFT_TO_PARENT):
        signal.signal(signum, signal.SIG_IGN if signum in ignored else signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, LEFT_TO_PARENT)
    try:
        try:
            os.execv(path, command)
        except OSError as error:
            if error.errno != errno.ENOEXEC:
                raise
            os.execv("/bin/sh", [b"sh", path, *command[1:]])  # a script without a shebang line
    except OSError as error:
        sys.stderr.write(f"twisted-kv: {os.fsdecode(path)}: {error.strerror}\n")
        sys.stderr.flush()
        os._exit(NOT_EXECUTED)


def _adopt_orphans() -> None:
    """Become the parent of orphaned processes, since in a container there may be nothing else to reap them."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
