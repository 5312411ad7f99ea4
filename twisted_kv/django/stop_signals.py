"""Handles SIGINT and SIGTERM in a worker's processes, but not in the processes that their tasks fork."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)

_replaced: Final[dict[int, Any]] = {}
"""The handlers that a forked child gets back."""
_forking: Final = threading.local()


@contextmanager
def handling_stop_signals(handle: Callable[[int], object]) -> Iterator[None]:
    """Call ``handle`` with the number of each stop signal. Blocks cannot be nested within a process."""
    _replaced.update({number: signal.signal(number, lambda number, _: handle(number)) for number in STOP_SIGNALS})
    try:
        yield
    finally:
        _restore_handlers()


def are_stop_signals_handled() -> bool:
    """Return whether a ``handling_stop_signals`` block is active in this process."""
    return bool(_replaced)


def _restore_handlers() -> None:
    while _replaced:
        signal.signal(*_replaced.popitem())


def _before_fork() -> None:
    # A signal for the new child must wait until the child has its own handlers. Otherwise, it would be lost.
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS if _replaced else ())


def _after_fork() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


os.register_at_fork(after_in_child=_restore_handlers)
os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork)
