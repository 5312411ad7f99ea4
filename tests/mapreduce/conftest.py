"""A store and a Dask cluster for the tests of jobs."""

import time
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from tests.mapreduce.dask_processes import SECONDS, DaskProcesses
from twisted_kv.blocking import Clerk
from twisted_kv.mapreduce import Replaced, run
from twisted_kv.testing import RealStore


@pytest.fixture
def clerk(kv_store: RealStore) -> Iterator[Clerk]:
    with Clerk(kv_store.endpoint, timeout=SECONDS) as clerk:
        yield clerk


@pytest.fixture(scope="module")
def shared_workers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DaskProcesses]:
    with DaskProcesses(tmp_path_factory.mktemp("dask"), 2) as processes:
        yield processes


@pytest.fixture
def two_workers(shared_workers: DaskProcesses, kv_store: RealStore) -> Iterator[DaskProcesses]:
    """For tests that kill none of them."""
    yield shared_workers
    # Tasks of a failed job may still run. Without their store they would block a worker for minutes.
    with shared_workers.client() as client:
        deadline = time.monotonic() + SECONDS
        while any(client.run(lambda dask_worker: bool(dask_worker.state.executing)).values()):
            assert time.monotonic() < deadline, "a task of the job is still running"
            time.sleep(0.05)


@pytest.fixture
def run_job(kv_store: RealStore) -> Callable[..., Replaced]:
    """``run`` from text/ into out/."""
    return partial(run, kv_store.endpoint, source="text/", into="out/", timeout=SECONDS)
