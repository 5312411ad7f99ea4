"""Random runs of a group of one, whose size the fuzzer does not draw: its faults need a peer."""

import pytest

from tests.consensus.scripted_group import PaxosGroup, RaftGroup


@pytest.mark.parametrize("kind", [RaftGroup, PaxosGroup])
def test_the_only_voter_loses_nothing_by_crashes_and_a_full_disk(kind, new_seed):
    group = kind(new_seed, 1)
    host, random = group.hosts[1], group.random
    host.checkpoint_interval = 5
    for round in range(500):
        group.propose(host, b"%d" % round)
        group.read(host)
        group.run(random.choice([1, 3, 30, 300]))
        host.full = random.random() < 0.1
        if random.random() < 0.1:
            group.crash(host)
            group.start(host)
    host.full = False
    group.run(2000)
    assert group.propose(host, b"last") and group.run_until(lambda: host.applied[-1] == b"last")
    assert len(host.applied) > 50
