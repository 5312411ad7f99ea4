"""A Dask cluster whose workers a test can kill, and a way to stop the functions of a job in these workers."""

import json
import os
import socket
import socketserver
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple, Self

from distributed import Client

from twisted_kv.operations.admin.local_cluster import free_ports

SECONDS = 120.0
"""Limit for expected events; only a bug takes so long."""
LOOPBACK = ("--host", "127.0.0.1", "--no-dashboard", "--dashboard-address", "127.0.0.1:0")


class DaskProcesses:
    """A scheduler, and workers with one thread. A worker that ends is replaced.

    Args:
        settings: of the scheduler, as the ends of the names of Dask's environment variables.
    """

    def __init__(self, directory: Path, workers: int, **settings: str) -> None:
        [port] = free_ports(1)
        self.address = f"tcp://127.0.0.1:{port}"
        self._directory = directory
        self._environment = {
            **os.environ,
            "DASK_TEMPORARY_DIRECTORY": str(directory),
            **{f"DASK_DISTRIBUTED__SCHEDULER__{name}": value for name, value in settings.items()},
        }
        # As on other machines, each worker has its own hashes of strings.
        self._environment.pop("PYTHONHASHSEED", None)
        self._lock = threading.Lock()
        self._is_stopped = False
        self._processes: list[subprocess.Popen[bytes]] = []
        self._threads = [threading.Thread(target=self._keep_worker) for _ in range(workers)]
        self.scheduler = self._start("dask_scheduler", "--port", str(port))

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        try:
            with self.client() as client:
                client.wait_for_workers(len(self._threads), SECONDS)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._is_stopped = True
        for process in self._processes:
            process.kill()
            process.wait()
        for thread in self._threads:
            thread.join()

    def client(self) -> Client:
        return Client(self.address, timeout=SECONDS)

    def _start(self, program: str, *arguments: str) -> subprocess.Popen[bytes]:
        with open(self._directory / f"{program}.log", "ab") as log:
            command = [sys.executable, "-m", f"distributed.cli.{program}", *arguments, *LOOPBACK]
            self._processes.append(subprocess.Popen(command, stdout=log, stderr=log, env=self._environment))
        return self._processes[-1]

    def _keep_worker(self) -> None:
        while True:
            with self._lock:
                if self._is_stopped:
                    return
                worker = self._start("dask_worker", self.address, "--no-nanny", "--nthreads", "1")
            worker.wait()


class Call(NamedTuple):
    """A call of a job's function: the process of its worker, and its key."""

    pid: int
    key: str


@contextmanager
def observed(
    function: Callable[[str, Any], Any], on_call: Callable[[Call], object], ending: str = ""
) -> Iterator[Callable[[str, Any], Any]]:
    """Yield the function such that each call with a key of this ending waits for ``on_call``, in this process."""
    errors: list[Exception] = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            try:
                on_call(Call(*json.loads(self.rfile.readline())))
            except Exception as error:
                errors.append(error)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        address = server.server_address

        def waiting(key: str, value: Any) -> Any:
            if key.endswith(ending):
                with socket.create_connection(address) as connection:
                    connection.sendall(json.dumps([os.getpid(), key]).encode() + b"\n")
                    connection.recv(1)
            return function(key, value)

        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield waiting
        finally:
            server.shutdown()
    assert errors == []
