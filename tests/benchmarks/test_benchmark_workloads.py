"""The workloads of the benchmark of groups do what their descriptions say."""

from random import Random

import pytest

from benchmarks.loads.workloads import WORKLOADS, Workload
from twisted_kv.testing import SimulatedCluster


@pytest.mark.slow
@pytest.mark.parametrize("name", WORKLOADS)
def test_a_workload_uses_all_groups_and_leaves_no_job(name):
    with SimulatedCluster(groups=2, members=1, controllers=1, shards=4) as cluster:
        clerk, inner = cluster.clerk(), cluster._open_cluster
        cluster.pass_time(1)
        before = {gid: inner.replica(cluster.leader(gid)).applied for gid in cluster.groups}
        step = Workload(clerk, Random(1), 100, "v", 10.0, callers=512).step_of(name)
        for _ in range(60):
            cluster.run(step())
        assert all(inner.replica(cluster.leader(gid)).applied > before[gid] + 2 for gid in cluster.groups)
        assert cluster.run(clerk.queue("benchmark").next(wait=0)) is None
