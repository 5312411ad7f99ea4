from collections.abc import Iterator

import pytest

from tests.listeners.redis.simulated_redis import SHARDS, Connection, RunningRedis, SimulatedRedis
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.listeners.redis import store
from twisted_kv.listeners.redis.commands import script_runs, transaction_commands
from twisted_kv.listeners.redis.execution import view
from twisted_kv.state_machine.redis_values import tree


@pytest.fixture
def cluster(knobs) -> Iterator[InspectedCluster]:
    with InspectedCluster(members=1, controllers=1, shards=SHARDS, knobs=knobs) as made:
        yield made


@pytest.fixture
def server(cluster: InspectedCluster) -> Iterator[SimulatedRedis]:
    made = SimulatedRedis(cluster)
    yield made
    made.close()


@pytest.fixture
def client(server: SimulatedRedis) -> Connection:
    """In database 1, whose keys are in one shard."""
    return server.connect(1)


@pytest.fixture
def listeners(cluster: InspectedCluster) -> Iterator[list[SimulatedRedis]]:
    """Two listeners, whose clocks run."""
    made = [RunningRedis(cluster, name) for name in ("first", "second")]
    yield [*made]
    for listener in made:
        listener.close()


@pytest.fixture
def small_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A few members make a tree of several levels."""
    monkeypatch.setattr(tree, "ENTRIES_MAX", 4)


@pytest.fixture
def keys_max(monkeypatch: pytest.MonkeyPatch) -> int:
    """A lower limit for the keys of a command, which is still above those of earlier releases. Needs the mark pure."""
    for module in (view, store, script_runs, transaction_commands):
        monkeypatch.setattr(module, "KEYS_MAX", 1100)
    return 1100
