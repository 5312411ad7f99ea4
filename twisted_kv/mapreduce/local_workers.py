"""Runs a Dask cluster on this machine, in a child process that ends it when the driver closes a pipe or dies.

In the driver itself, each worker would import the main script again, and Ctrl-C would reach all workers. The cluster
listens on loopback, and accepts only TLS with a certificate made for it: Dask runs the code of every client.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

import dask.config
from distributed import Client, LocalCluster, Security

from twisted_kv.mapreduce.functions import JobFailed, describe

LOOPBACK: Final = "127.0.0.1"
SETTINGS: Final = {
    "distributed.scheduler.http.routes": [],
    "distributed.worker.http.routes": [],
    "distributed.worker.profile.enabled": False,
}
CLIENT_SECURITY: Final = ("tls_ca_file", "tls_client_cert", "tls_client_key")
"""Attributes of a temporary ``Security``; they contain the PEM text itself."""


@contextmanager
def local_client(workers: int) -> Iterator[Client]:
    """Start so many worker processes, and yield their client. All processes have ended after the block."""
    answers, child_end = os.pipe()
    with open(answers) as answer:
        try:
            child = subprocess.Popen(
                [sys.executable, "-P", "-c", f"from {__name__} import serve; serve({workers}, {child_end})"],
                stdin=subprocess.PIPE,
                pass_fds=[child_end],
                env={**os.environ, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))},
                start_new_session=True,
            )
        finally:
            os.close(child_end)
        try:
            started = json.loads(answer.readline() or '{"error": "their process has ended"}')
            if "error" in started:
                raise JobFailed(f"the workers could not be started: {started['error']}")
            security = Security(require_encryption=True, **started["security"])
            with Client(started["address"], security=security, set_as_default=False) as client:
                yield client
        finally:
            child.communicate()


def serve(workers: int, answers: int) -> None:
    """Run the cluster until standard input ends; write one line of JSON about it to the descriptor ``answers``."""

    def answer(**fields: object) -> None:
        with suppress(BrokenPipeError), open(answers, "w") as file:
            file.write(json.dumps(fields) + "\n")

    logging.disable()
    with tempfile.TemporaryDirectory(prefix="twisted-kv-mapreduce-") as directory:
        dask.config.set({**SETTINGS, "temporary-directory": directory})
        try:
            cluster = LocalCluster(
                n_workers=workers,
                threads_per_worker=1,
                host=LOOPBACK,
                security=True,
                dashboard_address=None,
                # Dask opens a port for HTTP in any case, by default 8787. It has no pages.
                scheduler_kwargs={"dashboard_address": f"{LOOPBACK}:0"},
                silence_logs=logging.CRITICAL + 1,
            )
        except Exception as error:
            answer(error=describe(error))
            return
        with cluster:
            security = {name: getattr(cluster.security, name) for name in CLIENT_SECURITY}
            answer(address=cluster.scheduler_address, security=security)
            sys.stdin.read()
