"""Ends the process after a signal, in the way that shells expect.

This module is needed before all others, so it imports only the standard library.
"""

import os
import signal
import sys
from typing import Final, NoReturn

INTERRUPTED: Final = 130


def exit_at_once(signum: int, _: object) -> NoReturn:
    """Exit without any cleanup. This is a signal handler for a process that has nothing to clean up."""
    if _is_in_foreground():
        signal.signal(signum, signal.SIG_DFL)
        os.kill(os.getpid(), signum)
    os._exit(128 + signum)


def exit_interrupted() -> NoReturn:
    """Exit after Ctrl-C. In a terminal, exit by the signal, so that the shell does not continue its loop or script.

    The status is 130 in a shell in both cases.
    """
    if not _is_in_foreground():
        sys.exit(INTERRUPTED)
    sys.excepthook = lambda *_: None
    raise KeyboardInterrupt  # Python cleans up, and ends by SIGINT


def _is_in_foreground() -> bool:
    """Return whether this process would receive Ctrl-C from its terminal."""
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY)
    except OSError:
        return False
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp()
    except OSError:
        return False
    finally:
        os.close(terminal)
