"""``--groups`` on real hosts."""

import json
import os
import sys

import pytest

from tests.support.programs import TESTED
from tests.support.real_hosts import RealHosts, Writers, wait_until

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has more than one address of loopback"),
]

LARGE_MACHINE = """
import os
from twisted_kv.operations.placement import growth

os.sched_getaffinity = lambda pid: set(range(16))
growth.BUSY_CORES, growth.IDLE_CORES = 0.002, 0.0
"""
"""A sitecustomize module: the machine has 16 cores, and a light load counts as busy, however few are idle."""


@pytest.mark.long
def test_a_cluster_grows_under_load_and_shrinks_on_request(tmp_path):
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text(LARGE_MACHINE)
    environment = ["env", f"PYTHONPATH={site}{os.pathsep}{TESTED}"]
    with RealHosts(tmp_path, on_host=lambda _, command: [*environment, *command]) as hosts:
        # The third host limits the cluster to two groups.
        hosts.found_with(lambda n: ("--servers", 2) if n == 3 else (), "--balance-after", 10, count=3, servers=None)
        assert "The cluster has 1 group (--groups auto); its replica slots allow 2." in hosts.kv("status")

        writers = Writers(hosts.credentials())
        wait_until(lambda: hosts.overview()["groups"]["count"] == 2, "the cluster has grown")
        hosts.settle(1, 2, 3)
        assert "last growth: the leader of group 1 uses" in hosts.kv("status")

        plan = json.loads(hosts.kv("plan", "groups", 1, "--json"))
        assert (plan["before"], plan["after"], plan["warnings"]) == (2, 1, [])
        assert hosts.kv("host", "set", "--groups", 1).strip().endswith("--groups 1")
        assert [len(servers) for servers in hosts.settle(1, 2, 3).values()] == [2, 2, 2]
        writers.check()
