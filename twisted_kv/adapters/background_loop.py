"""An event loop in a daemon thread, shared by all blocking clients of the process.

The thread starts with the first client and ends with the last one. It does not keep the process alive. After a fork the
child starts its own thread, and closes the connections of the parent without notifying the servers. A fork in C, as by
uWSGI, runs no handlers of Python, so all state is kept by the id of the process.

A signal handler or a ``__del__`` can interrupt a thread anywhere and make a call itself. Callers therefore hold no lock
that the background thread needs, and all locks are reentrant.
"""

import asyncio
import atexit
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from queue import SimpleQueue
from typing import Final, Protocol
from weakref import WeakSet
lazy from multiprocessing import parent_process, util

from twisted.logger import Logger

from twisted_kv.adapters import client_log
from twisted_kv.adapters.thread_queues import is_patched, make_queue

LOG_SECONDS_MAX: Final = 5.0
"""How long the end of the process waits for the handlers of log records."""


class LoopUser(Protocol):
    """The methods that the background thread calls on a blocking client."""

    def _close_after_fork(self) -> None:
        """Close the connections in a forked child; they belong to the parent."""

    def _before_exit(self, done: Callable[[object], None]) -> None:
        """Delete the keys of all ended leases, close the sessions, and then call ``done``. The client stays usable."""


class _Wake:
    """A request that wakes the loop to run the queued functions.

    Attributes:
        has_begun: whether the loop has started running the queue. Functions queued after that need another request.
    """

    __slots__ = ("has_begun",)

    def __init__(self) -> None:
        self.has_begun = False


class _Worker:
    """A thread that runs functions one after the other; it starts with the first one."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._is_greenlet = is_patched()
        self._functions: SimpleQueue[Callable[[], object] | None] = make_queue(self._is_greenlet)
        self._thread: threading.Thread | None = None

    def run(self, function: Callable[[], object]) -> None:
        """Run a function after all earlier ones."""
        if self._thread is None:
            if is_patched() and not self._is_greenlet:  # a greenlet would never run in the loop's native thread
                function()
                return
            thread = threading.Thread(target=self._run_all, name=self._name, daemon=True)
            thread.start()
            self._thread = thread
        self._functions.put(function)

    def end(self, wait_seconds: float = 0.0) -> None:
        """End the thread after the last function, waiting at most ``wait_seconds`` for it."""
        if self._thread is not None:
            self._functions.put(None)
            self._thread.join(wait_seconds)

    def _run_all(self) -> None:
        while (function := self._functions.get()) is not None:
            function()
            del function  # it refers to a client that may be dropped now


class _GreenletLoop(asyncio.SelectorEventLoop):
    """An event loop for callbacks that does not register itself as the running loop.

    asyncio records the running loop per native thread, which all greenlets share. Django would then treat every request
    as asynchronous code, and refuse its database queries.
    """

    def _run_forever_setup(self) -> None:
        with _keeping_thread_state():
            super()._run_forever_setup()  # type: ignore[misc]

    def _run_forever_cleanup(self) -> None:
        with _keeping_thread_state():
            super()._run_forever_cleanup()  # type: ignore[misc]


@contextmanager
def _keeping_thread_state() -> Iterator[None]:
    running, hooks = asyncio._get_running_loop(), sys.get_asyncgen_hooks()
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(running)
        sys.set_asyncgen_hooks(*hooks)


class LoopThread:
    """The thread and its event loop.

    Attributes:
        is_greenlet: whether gevent had patched ``threading`` when it started.
    """

    log = Logger(__name__)

    def __init__(self) -> None:
        self.is_greenlet = is_patched()
        if is_patched("selectors") and not self.is_greenlet:
            raise RuntimeError("gevent has patched select but not threading: call patch_all() without thread=False")
        self._process = os.getpid()
        self._users: WeakSet[LoopUser] = WeakSet()  # A client that was deleted without ``close`` does not count.
        self._has_ended = False
        self._queue: deque[Callable[[], None]] = deque()
        self._wake = _Wake()
        self._wake.has_begun = True
        # Two threads are needed, because a log handler may wait for a result.
        self._results, self._log_records = _Worker("twisted-kv results"), _Worker("twisted-kv log")
        _this_process().log_workers.add(self._log_records)
        made: SimpleQueue[asyncio.AbstractEventLoop | Exception] = make_queue(self.is_greenlet)
        self._thread = threading.Thread(target=self._run, args=(made.put,), name="twisted-kv", daemon=True)
        self._thread.start()
        if isinstance(loop := made.get(), Exception):
            raise loop
        self._loop = loop
        client_log.add_loop(loop, self._log_records.run, self._thread if self.is_greenlet else None)

    @property
    def belongs_to_parent(self) -> bool:
        """Whether this process is a forked child of the process that runs the thread."""
        return self._process != os.getpid()

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop. Only the thread itself may use it."""
        return self._loop

    def run(self, function: Callable[[], None]) -> bool:
        """Run a function in the thread. Functions run in the order of the calls; exceptions are logged.

        Functions that are waiting at the same time run in one loop iteration, so their requests can share a batch.

        Returns:
            False if the thread has ended; the function does not run then.
        """
        self._queue.append(function)
        if self._wake.has_begun:
            wake = _Wake()
            with suppress(RuntimeError):  # the loop was closed meanwhile
                self._loop.call_soon_threadsafe(partial(self._run_queued, wake))
            self._wake = wake  # only now: an interruption before this line must wake the loop itself
        if not self._has_ended:
            return True
        try:
            self._queue.remove(function)
        except ValueError:
            return True  # the thread ran it at its end
        return False

    def deliver(self, function: Callable[[], object]) -> None:
        """Run a function that may wait for a lock, in the results thread. Such functions run one at a time."""
        self._results.run(function)

    def check_caller(self) -> None:
        """Check that the caller may wait for the thread.

        Raises:
            RuntimeError: the caller is this thread, which would wait for itself forever.
        """
        if threading.current_thread() is self._thread and not self.belongs_to_parent:
            raise RuntimeError(
                "a blocking call from within the thread that executes them, as Python may call any __del__: "
                "use clerk.futures"
            )

    def stop(self) -> None:
        """Stop the loop and wait for the end of the thread."""
        with suppress(RuntimeError):  # another thread has stopped it
            self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    def on_fork(self) -> None:
        """In a forked child, close the connections of this thread's clients."""
        for client in self._users:
            client._close_after_fork()

    def _run_queued(self, wake: _Wake) -> None:
        wake.has_begun = True
        for _ in range(len(self._queue)):
            try:
                self._queue.popleft()()
            except Exception:
                # Other threads wait for the functions after this one.
                self.log.failure("Bug: a function in the background thread failed")

    def _run(self, report: Callable[[asyncio.AbstractEventLoop | Exception], None]) -> None:
        try:  # gevent's selector works only in the thread that has created it
            loop = _GreenletLoop() if self.is_greenlet else asyncio.new_event_loop()
        except Exception as error:
            report(error)
            return
        report(loop)
        try:
            loop.run_forever()
        finally:
            self._has_ended = True
            self._run_queued(self._wake)
            loop.close()
            self._results.end()
            self._log_records.end()


class _ProcessState:
    """What the blocking clients of one process share.

    Attributes:
        log_workers: the log threads of running and ended loops. ``close`` cannot wait for them, since a handler
            may call it.
    """

    def __init__(self) -> None:
        self.thread: LoopThread | None = None
        self.lock = threading.RLock()
        self.log_workers: WeakSet[_Worker] = WeakSet()


_processes: Final[dict[int, _ProcessState]] = {}


def _this_process() -> _ProcessState:
    """Return this process's state. A parent's state is discarded, since its threads are gone and may hold its lock."""
    own = os.getpid()
    if own not in _processes:
        for other in [*_processes]:
            if other != own and (parent := _processes.pop(other, None)) and parent.thread is not None:
                parent.thread.on_fork()
    return _processes.get(own) or _processes.setdefault(own, _ProcessState())


def acquire(client: LoopUser) -> LoopThread:
    """Return the background thread of this process. It runs at least until ``release`` is called for ``client``."""
    process = _this_process()
    with process.lock:
        started = process.thread or LoopThread()
        thread = process.thread = process.thread or started
        if started is not thread:  # a signal handler has started another one meanwhile
            started.stop()
        thread._users.add(client)
        _watch_exit_of_worker(os.getpid())
        return thread


def release(client: LoopUser, thread: LoopThread) -> None:
    """Release a client's use of the thread. The thread stops when its last client releases it."""
    process = _this_process()
    with process.lock:
        thread._users.discard(client)
        if thread._users or thread is not process.thread:
            return
        process.thread = None
    thread.stop()


def _on_exit() -> None:
    """Finish the daemon threads' pending work at exit, since Python would stop them abruptly."""
    # Otherwise, after Ctrl-C, other clients would wait for a lock or a job until its time to live is over.
    process = _this_process()
    if (thread := process.thread) is not None:
        ended: SimpleQueue[object] = make_queue(thread.is_greenlet)
        clients = [*thread._users]
        for client in clients:
            client._before_exit(ended.put)
        for _ in clients:
            ended.get()
        # A client that was just dropped is closed by a function in the queue of the loop.
        if thread.run(partial(ended.put, None)):
            ended.get()
    for worker in [*process.log_workers]:
        worker.end(LOG_SECONDS_MAX)


@cache
def _watch_exit_of_worker(pid: int) -> None:
    """Call ``_on_exit`` when a ``multiprocessing`` child ends. Such a child discards inherited ``atexit`` handlers."""
    if "multiprocessing" in sys.modules and parent_process() is not None:
        util.Finalize(None, _on_exit, exitpriority=0)


atexit.register(_on_exit)
os.register_at_fork(after_in_child=_this_process)
