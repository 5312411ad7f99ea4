"""Members of a simulated cluster that are lost for ever."""

from random import Random
from typing import Any

import pytest

from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.testing import SimulatedCluster


@pytest.mark.slow
def test_a_group_continues_with_the_chosen_member_and_may_lack_writes() -> None:
    with SimulatedCluster(seed=5, groups=1, shards=4) as cluster:
        inner: Any = cluster._cluster
        clerk = cluster.clerk()
        cluster.run(clerk.put("key", "kept"))
        cluster.pass_time(1)
        inner.lose("g100-3")
        cluster.run(clerk.put("key", "lost"))
        found = inner.lose_majority(100, Random(1), ["g100-3"])
        assert found.survivor == "g100-3" and {"g100-1", "g100-2", "g100-3"} & {*inner.alive} == {"g100-3"}
        assert ("key", "lost") in found.lost_writes.writes and ("key", "kept") not in found.lost_writes.writes
        assert shard_of("key", 4) in found.lost_writes.shards and not found.lost_writes.received


def test_a_group_whose_majority_is_left_restarts() -> None:
    """It is not recovered: its members start again, also those that were off."""
    with SimulatedCluster(seed=5, groups=1, shards=4) as cluster:
        inner: Any = cluster._cluster
        inner.lose("g100-3")
        assert inner.lose_majority(100, Random(1), ["g100-1", "g100-2"]) is None
        assert {"g100-1", "g100-2", "g100-3"} <= {*inner.alive}
