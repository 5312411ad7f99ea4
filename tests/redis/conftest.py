from __future__ import annotations

from collections.abc import Iterator

import pytest
from simulated_redis import SHARDS, Connection, SimulatedRedis

from twisted_kv.testing import SimulatedCluster


@pytest.fixture
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(members=1, controllers=1, shards=SHARDS) as made:
        yield made


@pytest.fixture
def server(cluster: SimulatedCluster) -> Iterator[SimulatedRedis]:
    made = SimulatedRedis(cluster)
    yield made
    made.close()


@pytest.fixture
def client(server: SimulatedRedis) -> Connection:
    """In database 1, whose keys are in one shard."""
    return server.connect(1)
