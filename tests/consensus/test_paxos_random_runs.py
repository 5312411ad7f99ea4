"""Random runs of Paxos groups with faults: invariants after every event, and progress afterwards."""

import pytest
from consensus_swarm import live, sent_in
from paxos_world import SimulatedGroup


@pytest.mark.long
@pytest.mark.parametrize("block", range(15))
def test_random_paxos_runs_keep_every_invariant_and_recover(block):
    for seed in range(block * 20, block * 20 + 20):
        live(SimulatedGroup, seed)


def test_the_same_seed_gives_the_same_paxos_run():
    """Otherwise a failure could not be repeated."""
    sent = sent_in(SimulatedGroup, 7)
    assert sent == sent_in(SimulatedGroup, 7) and len(sent) > 100
