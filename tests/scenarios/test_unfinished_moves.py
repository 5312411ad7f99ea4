"""A move can be canceled until its shard is frozen, and always finishes afterwards."""

import pytest

from tests.scenarios.joining_groups import joining_groups
from twisted_kv import GroupFull

pytestmark = pytest.mark.slow
SOURCE, DESTINATION = 100, 101


def fill(store, clerk, shard):
    with pytest.raises(GroupFull):
        for number in range(200):
            store.run(clerk.put(store.key(shard, f"fill{number}-"), "x" * 30_000))


@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("lifetime", [0.0, 0.05, 0.1, 0.15, 0.3, 0.6])
def test_a_join_in_the_first_moments_can_be_undone(tmp_path, members, lifetime):
    """The destination dies this long after all servers have started."""
    with joining_groups(tmp_path, [SOURCE, DESTINATION], members=members) as store:
        store.partition(SOURCE, DESTINATION)
        store.join(SOURCE)
        joining = store.admin.join({DESTINATION: store.cluster.endpoints(DESTINATION)})
        store.wait(lifetime)
        store.cluster.lose_group(DESTINATION)
        store.run(joining)
        store.leave(DESTINATION)
        store.wait(15)
        assert store.machine(SOURCE).serving == set(range(store.shards))


def test_a_move_away_from_a_full_group_can_be_canceled(tmp_path):
    with joining_groups(tmp_path, [SOURCE, DESTINATION], limits_memory=True) as store:
        store.cluster.lose_group(DESTINATION)
        store.cluster.capacities.update(dict.fromkeys(store.cluster.groups[SOURCE], 1 << 20))
        store.join(SOURCE)
        store.wait(3)
        fill(store, store.cluster.clerk("clerk"), store.shards - 1)
        store.join(DESTINATION)
        store.wait(5)
        assert set(store.leave(DESTINATION).shards) == {SOURCE}


def test_a_frozen_shard_reaches_a_destination_that_has_filled_up(tmp_path):
    with joining_groups(tmp_path, [SOURCE, DESTINATION], members=3, limits_memory=True) as store:
        store.cluster.capacities.update(dict.fromkeys(store.cluster.groups[DESTINATION], 1 << 20))
        owners, clerk = store.join(SOURCE, DESTINATION).shards, store.cluster.clerk("clerk")
        shard = owners.index(SOURCE)
        store.wait(5)
        store.run(clerk.put(store.key(shard), "x" * 20_000))
        store.admin.move(shard, DESTINATION)
        store.wait_until(lambda: store.phases(SOURCE, shard) == ["leaving"])
        store.partition(SOURCE, DESTINATION)
        fill(store, clerk, owners.index(DESTINATION))
        assert store.phases(DESTINATION, shard) == ["pulling"]
        store.cluster.hub.heal()
        assert len(store.run(clerk.get(store.key(shard)))) == 20_000
