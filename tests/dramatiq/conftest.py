"""A store, a broker and workers in this process."""

from collections.abc import Callable, Iterator

import dramatiq
import pytest

from tests.dramatiq.workers import LIMIT_SECONDS
from twisted_kv.blocking import Clerk
from twisted_kv.dramatiq import Broker
from twisted_kv.testing import RealStore


@pytest.fixture(scope="module")
def store() -> Iterator[RealStore]:
    with RealStore() as store:
        yield store


@pytest.fixture
def broker(store: RealStore) -> Iterator[Broker]:
    with Clerk(store.endpoint, timeout=LIMIT_SECONDS) as clerk:
        clerk.delete_prefix("", everything=True)
        yield Broker(clerk)


@pytest.fixture
def start(broker: Broker) -> Iterator[Callable[..., dramatiq.Worker]]:
    """Return a function that starts a worker."""
    workers: list[dramatiq.Worker] = []

    def start(of: Broker = broker, threads: int = 2) -> dramatiq.Worker:
        workers.append(dramatiq.Worker(of, worker_timeout=10, worker_threads=threads))
        workers[-1].start()
        return workers[-1]

    yield start
    for worker in workers:
        worker.stop()
