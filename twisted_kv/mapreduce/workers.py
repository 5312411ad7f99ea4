"""Connects the driver to a Dask cluster: either the user's, or a local one that is started for the job.

A child process runs the local cluster, until the driver closes a pipe or dies. If the driver started the workers
itself, each would import its main script again, and get Ctrl-C. The cluster listens on loopback, and accepts only TLS
with a certificate made for it: Dask runs the code of every client.
"""

import json
import logging
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from select import select
from typing import Any, Final

import dask.config
from dask.system import CPU_COUNT
from distributed import Client, LocalCluster, Security, Status

from twisted_kv.mapreduce.functions import JobFailed, describe
from twisted_kv.mapreduce.local_tls import LocalSecurity

LOOPBACK: Final = "127.0.0.1"
CHECK_SECONDS: Final = 1.0
"""The interval between checks for lost workers."""
START_ATTEMPTS: Final = 5
"""A lost worker is not replaced after this many consecutive replacements for it have failed to start."""
SETTINGS: Final = {
    "distributed.scheduler.http.routes": [],
    "distributed.worker.http.routes": [],
    "distributed.worker.profile.enabled": False,
}
CLIENT_SECURITY: Final = ("tls_ca_file", "tls_client_cert", "tls_client_key")
"""Attributes of a temporary ``Security``; they contain the PEM text itself."""


class ClosingClient(Client):
    """A client that closes itself if it cannot connect. Dask's own would delay the end of the program for a minute."""

    def start(self, **options: Any) -> None:
        try:
            super().start(**options)
        except BaseException:
            self.close()
            raise


@contextmanager
def dask_client(scheduler: str | None, workers: int | None) -> Iterator[Client]:
    """Yield a Dask client for ``scheduler``, or for ``workers`` new local workers (by default, one per core)."""
    with ExitStack() as stack:
        security = None
        if scheduler is None:
            scheduler, security = stack.enter_context(_local_cluster(workers or CPU_COUNT))
        yield stack.enter_context(ClosingClient(scheduler, security=security, set_as_default=False))


@contextmanager
def _local_cluster(workers: int) -> Iterator[tuple[str, Security]]:
    """Start a cluster, and yield its address and certificate. All processes have ended after the block."""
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
            yield started["address"], LocalSecurity(require_encryption=True, **started["security"])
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
                security=LocalSecurity.temporary(),
                dashboard_address=None,
                # Dask opens a port for HTTP in any case, by default 8787. It has no pages.
                scheduler_kwargs={"dashboard_address": f"{LOOPBACK}:0"},
                silence_logs=logging.CRITICAL + 1,
            )
        except Exception as error:
            answer(error=describe(_root_cause(error)))
            return
        with cluster:
            security = {name: getattr(cluster.security, name) for name in CLIENT_SECURITY}
            answer(address=cluster.scheduler_address, security=security)
            _keep_workers(cluster, workers)


def _keep_workers(cluster: LocalCluster, workers: int) -> None:
    """Replace lost workers until standard input ends. Exit if no worker is left and no replacement starts."""
    # Replacements get new names, because a restart that is still in progress can register under the old name.
    names, attempts, cause = count(workers), dict[int, int](), ""
    while not select([sys.stdin], [], [], CHECK_SECONDS)[0]:
        try:
            cluster.sync(_replace_lost_workers, cluster, names, attempts)
        except Exception as error:
            cause = describe(_root_cause(error))
        if not cluster.worker_spec:
            sys.exit(f"twisted-kv: the lost workers could not be replaced: {cause}")


async def _replace_lost_workers(cluster: LocalCluster, names: Iterator[int], attempts: dict[int, int]) -> None:
    """Start a new worker for each one that is lost or has failed to start.

    Dask restarts a worker that crashes. It gives up one that closes itself, or that is absent when
    ``distributed.deploy.lost-worker-timeout`` has passed since a crash, so the job would wait forever.

    Successful replacements need no limit, because Dask fails a task that keeps losing its worker. A start has no time
    limit, as for the first workers: Dask's ``death_timeout`` leaves a frozen process running.

    Args:
        attempts: for each replacement that has not started, the number of consecutive attempts, including its own.
    """
    for name in list(cluster.worker_spec):
        nanny = cluster.workers.get(name)  # also missing if it could not be created
        if nanny is not None and nanny.status != Status.failed:
            attempts.pop(name, None)
        if nanny is None or nanny.status in (Status.closed, Status.failed):
            cluster.workers.pop(name, None)
            spec, made = cluster.worker_spec.pop(name), attempts.pop(name, 0)
            if made < START_ATTEMPTS:
                new_name = next(names)
                cluster.worker_spec[new_name], attempts[new_name] = spec, made + 1
    await cluster  # starts a worker for each new entry of ``worker_spec``


def _root_cause(error: BaseException) -> BaseException:
    return error if error.__cause__ is None else _root_cause(error.__cause__)
