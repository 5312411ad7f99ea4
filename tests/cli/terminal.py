"""Runs programs in a terminal of their own."""

import os
import subprocess
import sys
from collections.abc import Sequence
from types import TracebackType
from typing import Self

CTRL_C = b"\x03"
_TAKE_TERMINAL = (
    "import fcntl, os, sys, termios; fcntl.ioctl(0, termios.TIOCSCTTY, 0); os.execv(sys.argv[1], sys.argv[1:])"
)


class Terminal:
    """A program in a terminal. It is killed at the end of the block.

    Args:
        command: with the path of the program.
        descriptors: those that it inherits besides the terminal.
    """

    def __init__(self, command: Sequence[str], descriptors: Sequence[int] = ()) -> None:
        self._screen, terminal = os.openpty()
        self._printed = b""
        self.process = subprocess.Popen(
            [sys.executable, "-c", _TAKE_TERMINAL, *command],
            stdin=terminal,
            stdout=terminal,
            stderr=terminal,
            start_new_session=True,
            pass_fds=descriptors,
        )
        os.close(terminal)

    def type(self, keys: bytes) -> None:
        """Press keys."""
        os.write(self._screen, keys)

    def wait_for(self, text: bytes) -> None:
        """Wait until the text is printed, after that for which this was called before."""
        while text not in self._printed:
            self._printed += os.read(self._screen, 1000)
        self._printed = self._printed.partition(text)[2]

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._screen)
