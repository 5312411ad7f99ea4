"""A simulated cluster of hosts with ``--groups auto``, whose servers report CPU use in proportion to their requests."""

from itertools import count

import pytest
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.consensus.settings import settings_for
from twisted_kv.operations.hosts.host_admin import HostAdmin
from twisted_kv.simulation.cluster.hosted_cluster import HostedCluster
from twisted_kv.simulation.cluster.member_factory import ClusterOptions
from twisted_kv.simulation.nemesis.random_limits import Knobs
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.hosts import PlacementSettings

PERIOD = 10
KEYS = 64


class LoadedCluster:
    """Three hosts with 15 slots each, and clients that append to keys. Any failed call ends the test."""

    def __init__(self, path):
        self.world = World(1)
        options = ClusterOptions(shards=32, knobs=Knobs(settings_for(0.3)))
        self.cluster = HostedCluster(self.world, str(path), options, "raft")
        self.cluster.request_seconds = 0.05  # a leader counts an append as two operations
        first = self.cluster.add_machine("", 15)
        first.found(PlacementSettings(balance_seconds=PERIOD, groups="auto"))
        assert self.world.run_until(lambda: first.record.initial_settings is None, 60)
        parts = self._client_parts("admin")
        self.admin = HostAdmin(ControllerClerk(*parts), parts[3], parts[1], 30)
        token = self.wait(self.admin.make_token("token", 1e6, b""))
        for _ in range(2):
            self.cluster.add_machine("", 15).start(token)
        self.clerk = Clerk(*self._client_parts("clerk"))
        self.appended, self._numbers = {}, count()
        self.rest()

    def _client_parts(self, name):
        process = self.world.host(name)
        return self.cluster.gateways(), process.clock, self.world.random_for(name), self.cluster.hub.at(process)

    def wait(self, work):
        ended = []
        ensureDeferred(work).addBoth(ended.append)
        assert self.world.run_until(lambda: bool(ended), 600, 0.1)
        return ended[0].raiseException() if hasattr(ended[0], "raiseException") else ended[0]

    def rest(self):
        """Wait until placement is complete, and return the status of the groups."""
        return self.wait(self.admin.wait(lambda each: each.is_at_rest and each.count_hosts() == 3, id)).groups

    def load(self, per_second, seconds, keys=KEYS):
        """Start calls at a fixed rate, wait for all of them, and return the number of groups."""

        async def run():
            calls = []
            for _ in range(per_second * seconds):
                key = f"key-{next(self._numbers) % keys}"
                self.appended[key] = self.appended.get(key, "") + "x"
                calls.append(self.clerk.append(key, "x", timeout=5))
                await deferLater(self.world.clock, 1 / per_second)
            for call in calls:
                await call

        self.wait(run())
        return len(self.cluster.controller_machine().history[-1].groups)


@pytest.fixture
def loaded(tmp_path):
    loaded = LoadedCluster(tmp_path)
    yield loaded
    loaded.cluster.close()
    assert not loaded.cluster.checker.violations and not loaded.cluster.hub.handler_errors


@pytest.mark.long
def test_a_rising_load_grows_a_cluster_from_one_group_to_eight_without_a_failed_call(loaded):
    assert loaded.load(4, 3 * PERIOD) == 1
    assert [loaded.load(per_second, 4 * PERIOD) for per_second in (10, 20, 40)] == [2, 4, 8]
    assert loaded.load(1, 3 * PERIOD) == 8
    assert "of a core" in loaded.rest().grew_because

    loaded.wait(loaded.admin.change_settings(groups=2))
    assert loaded.load(5, 3 * PERIOD) == 2
    assert loaded.wait(loaded.clerk.get_many([*loaded.appended])) == loaded.appended


@pytest.mark.long
def test_neither_bursts_nor_a_hot_key_grow_a_cluster(loaded):
    for _ in range(3):
        assert loaded.load(20, PERIOD // 2) == loaded.load(1, PERIOD) == 1
    assert loaded.load(12, 3 * PERIOD, keys=1) == 1
    assert "cannot be split" in loaded.rest().held_back
