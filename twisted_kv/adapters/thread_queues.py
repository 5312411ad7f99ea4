"""Queues between the blocking clients' threads, which are greenlets if gevent has patched ``threading``.

The kind of queue is chosen when one is needed, because a program can apply the patch after it has imported this
package, as gunicorn does with ``--preload``. Waiting on the wrong kind would hang the process.
"""

import sys
from _queue import SimpleQueue  # gevent replaces the one in ``queue``
from importlib import import_module
from typing import Any


def is_patched(module: str = "threading") -> bool:
    """Return whether gevent has patched a module of the standard library."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched(module))


def make_queue(for_greenlets: bool) -> SimpleQueue[Any]:
    """Return an unbounded queue."""
    queue: SimpleQueue[Any] = import_module("gevent.queue").Queue() if for_greenlets else SimpleQueue()
    return queue
