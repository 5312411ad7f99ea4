"""The status of the shard copies of a group."""

from tests.state_machine.scripted_groups import Group, History, settle
from twisted_kv.state_machine.shards.shard_table import ShardTable
from twisted_kv.state_machine.shards.status import group_status, shard_statuses
from twisted_kv.state_machine.status import MachineStatus, PendingShard


def test_a_moving_shard_is_counted_in_both_groups() -> None:
    history, groups = History(2), {1: Group(1), 2: Group(2)}
    history.assign(1, 1)
    settle(groups, history)
    history.assign(1, 2)
    for group in groups.values():
        group.configure(history.newest)
    source, destination = (group.machine.status() for group in groups.values())
    assert (source.copies, source.shards, source.migrations) == (2, 2, 1)
    assert (destination.copies, destination.shards, destination.migrations) == (1, 0, 1)
    assert destination.arriving == [], "nothing received yet"
    assert [(line["shard"], line["phase"]) for line in groups[2].machine.shards_status()] == [(1, "pulling")]


def test_the_status_of_a_group_without_shards() -> None:
    assert group_status(ShardTable(), {}) == MachineStatus()
    with_drops = group_status(ShardTable(), {(3, 1): 100, (4, 1): 200})
    assert with_drops.migrations == 2
    assert with_drops.pending[0] == PendingShard(3, 1, "owed", gid=100)
    assert shard_statuses([]) == []
