from collections.abc import Iterator

import pytest

from tests.listeners.redis.simulated_redis import SHARDS, Connection, RunningRedis, SimulatedRedis
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.listeners.redis.settings import RedisSettings


@pytest.fixture
def cluster(knobs) -> Iterator[InspectedCluster]:
    with InspectedCluster(members=1, controllers=1, shards=SHARDS, knobs=knobs) as made:
        yield made


@pytest.fixture
def server(cluster: InspectedCluster, redis_settings: RedisSettings) -> Iterator[SimulatedRedis]:
    made = SimulatedRedis(cluster, settings=redis_settings)
    yield made
    made.close()


@pytest.fixture
def client(server: SimulatedRedis) -> Connection:
    """In database 1, whose keys are in one shard."""
    return server.connect(1)


@pytest.fixture
def listeners(cluster: InspectedCluster, redis_settings: RedisSettings) -> Iterator[list[SimulatedRedis]]:
    """Two listeners, whose clocks run."""
    made = [RunningRedis(cluster, name, settings=redis_settings) for name in ("first", "second")]
    yield [*made]
    for listener in made:
        listener.close()
