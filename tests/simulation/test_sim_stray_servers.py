"""Servers that were started by mistake run beside a simulated cluster, unseen by its checkers."""

import pytest

from twisted_kv.simulation.cluster.cluster import CONTROLLERS
from twisted_kv.testing import SimulatedCluster


def test_a_stray_server_runs_on_a_copy_until_it_is_stopped() -> None:
    with SimulatedCluster(seed=5, groups=1, shards=4) as cluster:
        inner = cluster._cluster
        cluster.run(cluster.clerk().put("key", "value"))
        inner.lose("g100-3")
        saved = inner.checker.last_saved("g100-3")
        inner.start_stray("g100-3", inner.copy_for_stray("g100-3"))
        cluster.run(cluster.clerk("other").put("key", "later"))
        cluster.pass_time(1)
        assert inner.strays.running["g100-3"].member.replica.applied > saved == inner.checker.last_saved("g100-3")
        inner.strays.stop("g100-3")
        assert not inner.strays.running and not any(map(inner.hub.is_listening, inner.listening("g100-3")))


@pytest.mark.slow
def test_a_group_that_reaches_only_an_old_node_at_the_address_of_a_controller_waits_for_its_own() -> None:
    with SimulatedCluster(seed=5, groups=1, shards=4) as cluster:
        inner, clerk = cluster._cluster, cluster.clerk()
        cluster.run(clerk.put("key", "value"))
        inner.start_foreign("old", CONTROLLERS, "")
        cluster.kill(*inner.groups[CONTROLLERS])
        old = inner.strays.running["old"]
        inner.hub.listen(inner.listening("ctl-3")[-1], old.host, old.member.handlers)
        cluster.pass_time(10)
        assert cluster.run(clerk.get("key")) == "value" and inner.checker.violations == []
        inner.strays.stop("old")
