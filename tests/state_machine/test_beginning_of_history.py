"""A client that reads a shard with a history can watch it from the same revision on, this one included."""

from twisted_kv.state_machine.shards.shard import Shard
from twisted_kv.state_machine.slices import finish


def shard_with(*keys: str) -> Shard:
    shard = Shard()
    for key in keys:
        shard.keys.change(key, "value")
    return shard


def changes_from(shard: Shard, revision: int) -> list[tuple[int, str]]:
    assert revision > shard.keys.history.beginning
    return [(found, change.key) for found, change in shard.keys.history.after(revision, "")]


def test_a_history_begins_with_a_revision_without_changes() -> None:
    shard = shard_with("a")
    finish(shard.keep_history(True))
    assert shard.keys.revision == 3
    finish(shard.keep_history(True))
    assert shard.keys.revision == 3, "it has begun already"
    assert changes_from(shard, 3) == []
    shard.keys.change("b", "")
    assert changes_from(shard, 3) == [(4, "b")]


def test_a_new_shard_keeps_its_first_revision() -> None:
    shard = shard_with()
    finish(shard.keep_history(True))
    assert shard.keys.revision == 1
    shard.keys.change("a", "")
    assert changes_from(shard, 1) == [(2, "a")]


def test_the_first_revision_moves_with_the_shard() -> None:
    shard = shard_with("a")
    shard.track_changes()
    finish(shard.keep_history(True))
    copy = Shard()
    for _, space, name in shard.changes_after(0):
        copy.keys.install(space, {name: shard.row_value(space, name)})
    assert (copy.keys.revision, copy.keys.history.beginning) == (3, 2)
    assert changes_from(copy, 3) == []
