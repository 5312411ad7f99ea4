"""Simulated runs of clusters of hosts."""

import pytest

from twisted_kv.simulation.runner.hosts_run import HostsPlan, run_hosts
from twisted_kv.simulation.runner.lasting_host_faults import LASTING_FAULTS
from twisted_kv.simulation.runner.many_runs import plan_of, run_seed


@pytest.mark.long
def test_a_cluster_of_hosts_arranges_itself_and_does_so_again_in_the_same_way():
    first, second = (run_seed(3, plan_of("hosts", 3)) for _ in range(2))
    assert first.violations == () and first.figures["steps"] > 10 and first.digest == second.digest


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 13))
def test_hosts_with_both_cores(seed):
    assert run_seed(seed, plan_of("hosts/mixed", seed)).violations == ()


@pytest.mark.long
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("fault", LASTING_FAULTS)
def test_a_fault_that_lasts(fault, consensus):
    assert run_hosts(1, HostsPlan("hosts", consensus, faults=(0, 0), lasting=(fault,))).violations == ()


@pytest.mark.long
def test_a_lasting_fault_waits_until_the_links_of_a_healed_partition_are_reported_as_working():
    assert run_seed(567941794, plan_of("hosts", 567941794)).violations == ()
