"""A real store for the tests of an application; public through ``twisted_kv.testing``."""

import asyncio
import atexit
import os
import shutil
import tempfile
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack
from pathlib import Path
from typing import Final, Self

from twisted.python.failure import Failure

import twisted_kv
from twisted_kv.adapters.asyncio_reactor import LoopReactor
from twisted_kv.adapters.deferred import redirect_clients
from twisted_kv.operations.admin.local_cluster import free_ports
from twisted_kv.server.node import client_endpoint, node_server
from twisted_kv.settings.default_store import own_defaults, registered
from twisted_kv.settings.server_settings import Settings

START_SECONDS: Final = 60.0
MEMORY: Final = "/dev/shm"
MEMORY_BYTES_MIN: Final = 1 << 30
"""The free space needed to use MEMORY. A container often has only 64 MiB there, which fits only a few stores."""


class RealStore:
    """A ``kv-node`` that runs in a thread of this process, for testing asyncio, threaded or Twisted programs.

        with RealStore() as store, Clerk(store.endpoint) as clerk:
            clerk.put("k", "v")

    The store starts empty, and its data is deleted on exit. Several stores can run at the same time. It does not use
    the test's reactor or event loop, so it also works in async tests. With pytest, the ``kv_store`` fixture provides
    one.

    Args:
        redis, etcd: whether to open a port for Redis or etcd clients.
        default: whether all clients of this process and its children use this store while it runs, unless a client
            names another RealStore or has ``test_store=False``. By default, only the first of several stores is used.

    Attributes:
        endpoint: the endpoint to pass to a Clerk or ControllerClerk.
        redis_url, etcd_url: the URLs for Redis and etcd clients. Each exists only if its port was requested, because
            many clients would replace an empty URL with their default address.
    """

    endpoint: str
    redis_url: str
    etcd_url: str
    _has_redis = _has_etcd = False  # for subclasses that do not call __init__
    _is_default: bool | None = None

    def __init__(self, *, redis: bool = False, etcd: bool = False, default: bool | None = None) -> None:
        self._has_redis, self._has_etcd, self._is_default = redis, etcd, default

    def __enter__(self) -> Self:
        self._redis_listen_endpoint = self._etcd_listen_endpoint = None
        if self._has_redis:
            [port] = free_ports(1)
            self._redis_listen_endpoint, self.redis_url = _on_loopback(port), f"redis://127.0.0.1:{port}"
        if self._has_etcd:
            [port] = free_ports(1)
            self._etcd_listen_endpoint, self.etcd_url = _on_loopback(port), f"http://127.0.0.1:{port}"
        self._directory = tempfile.TemporaryDirectory(prefix="twisted-kv-", dir=memory_directory())
        self._failures: list[Failure] = []
        self._resumed = threading.Event()
        self._registration = ExitStack()
        try:
            self._start(port=0)
            is_default = not own_defaults if self._is_default is None else self._is_default
            self._registration.callback(redirect_clients)
            self._registration.enter_context(registered(self.endpoint, is_default))
            redirect_clients()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        with self._registration:
            self._discard()
        for failure in self._failures:
            failure.raiseException()

    def _discard(self) -> None:
        self._stop()
        self._directory.cleanup()

    def pause(self) -> None:
        """Make the store unresponsive until ``resume``, like a suspended process. Connections stay open.

        While it is paused, reads time out with Unavailable. Writes fail with Unavailable or OutcomeUnknown; the latter
        take effect when the store resumes.
        """
        if self._resumed.is_set():
            self._resumed = resumed = threading.Event()
            paused = threading.Event()

            def wait() -> None:
                paused.set()
                resumed.wait()

            self._loop.call_soon_threadsafe(wait)
            paused.wait()

    def resume(self) -> None:
        """Resume a paused store. This method can be called from any thread."""
        self._resumed.set()

    def restart(self) -> None:
        """Restart the store with the same data and addresses. This closes all connections."""
        self._stop()
        self._start(int(self.endpoint.rpartition(":")[2]))

    def _start(self, port: int) -> None:
        self._resumed.set()
        self._running: Future[None] = Future()
        ready: Future[str] = Future()
        self._thread = threading.Thread(target=self._run, args=(port, ready), name="kv-node", daemon=True)
        self._thread.start()
        self.endpoint = ready.result()

    def _stop(self) -> None:
        self.resume()
        self._running.cancel()
        self._thread.join()

    def _run(self, port: int, ready: Future[str]) -> None:
        try:
            asyncio.run(self._serve(port, ready))
        except BaseException as error:
            if ready.done():
                self._failures.append(Failure(error))  # type: ignore[no-untyped-call]
            else:
                ready.set_exception(error)

    async def _serve(self, port: int, ready: Future[str]) -> None:
        self._loop = loop = asyncio.get_running_loop()
        reactor = LoopReactor(loop)
        data = Path(self._directory.name, "data")
        settings = Settings(
            "node", data, _on_loopback(port), redis=self._redis_listen_endpoint, etcd=self._etcd_listen_endpoint
        )
        server = node_server(settings, reactor, self._failures.append)
        try:
            await server.start().asFuture(loop)
            endpoint = client_endpoint(server.address)
            clerk = twisted_kv.Clerk(endpoint, reactor, test_store=False)
            await clerk.get("any", timeout=START_SECONDS).asFuture(loop)  # waits until the store is ready
            await clerk.close().asFuture(loop)
            ready.set_result(endpoint)
            await asyncio.wait([asyncio.wrap_future(self._running)])
        finally:
            await server.stop().asFuture(loop)
            reactor.close()


def default_store(**options: bool) -> RealStore:
    """Return a RealStore that replaces the real store, and any test store that does so now."""
    return RealStore(**options, default=True)


def start_until_exit() -> Callable[[], None]:
    """Start a default store that runs until this process exits. Return a function that sends its clients back."""
    store, process = default_store().__enter__(), os.getpid()

    @atexit.register
    def stop() -> None:
        if process == os.getpid():
            store._discard()

    return store._registration.close


def _on_loopback(port: int) -> str:
    return f"tcp:{port}:interface=127.0.0.1"


def memory_directory(path: str = MEMORY, bytes_min: int = MEMORY_BYTES_MIN) -> str | None:
    """Return an in-memory directory, where syncs are fast, or None if there is none with enough space."""
    is_usable = os.access(path, os.W_OK) and shutil.disk_usage(path).free >= bytes_min
    return path if is_usable else None
