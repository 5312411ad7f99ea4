"""Values and entries that are read in one batch."""

import pytest

from tests.client import fake_cluster as fake
from tests.client.fake_cluster import FakeCluster, warm
from twisted_kv.state_machine.commands import Done
from twisted_kv.transport.protocol import KV_READ, Outcomes


@pytest.fixture
def cluster():
    return FakeCluster()


def test_values_and_entries_are_read_in_one_batch(cluster: FakeCluster):
    """The servers return entries for all keys then, and a get fires with the value alone."""
    clerk = warm(cluster)
    stored = Done(["k", "v", 5, 4, 2, None])
    cluster.faults = [fake.answering(Outcomes(1, (stored, stored)))]
    getting, reading = clerk.get("k"), clerk.entry("k")
    assert cluster.result(getting) == "v"
    entry = cluster.result(reading)
    assert (entry.value, entry.revision) == ("v", 5)
    assert cluster.network.count(KV_READ) == 1
