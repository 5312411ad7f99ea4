"""Servers record only the watched ranges, and watches are as reliable as with a complete history."""

import pytest
from twisted.internet.defer import ensureDeferred

from tests.scenarios.joining_groups import joining_groups
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.client.coordination import shard_changes
from twisted_kv.replica.settings import MEMBER_SETTINGS
from twisted_kv.state_machine.commands import FROM_NOW_ON, ReadChanges, ShardPosition
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.job_partitions import partition_prefix


@pytest.fixture
def cluster():
    with InspectedCluster(groups=1, members=1, controllers=1, shards=1) as made:
        made.pass_time(1)  # until the group has raised its feature level
        yield made


def start(cluster, clerk, prefix, **options):
    watch = clerk.watch(prefix, **options)
    cluster.run(watch.started)
    return watch


def next_change(cluster, watch):
    change = cluster.run(watch.next())
    return "resync" if change.resync else change.key


def is_recorded(cluster, key):
    histories = cluster.leading_member(100).machine.shards_with_history()
    return any(history.records(key) for history in histories.values())


@pytest.mark.parametrize("is_old_clerk", [False, True])
def test_only_an_older_clerk_makes_other_keys_be_recorded(cluster, monkeypatch, is_old_clerk):
    if is_old_clerk:
        monkeypatch.setattr(shard_changes, "ReadChanges", lambda *fields: ReadChanges(*fields[:-1]))
    start(cluster, cluster.clerk(), "config/")
    assert is_recorded(cluster, "config/a") and is_recorded(cluster, "other") == is_old_clerk


def test_a_position_from_a_watch_on_another_prefix_causes_a_resync(cluster):
    clerk = cluster.clerk()
    position = start(cluster, clerk, "config/").position
    cluster.run(clerk.put("jobs/1", ""))
    assert next_change(cluster, start(cluster, clerk, "jobs/", after=position)) == "resync"


def test_a_newer_watch_does_not_make_an_older_one_of_the_same_clerk_resync(cluster):
    clerk = cluster.clerk()
    older = start(cluster, clerk, "config/")
    cluster.run(clerk.put("config/1", ""))
    cluster.run(clerk.put("config/2", ""))
    assert next_change(cluster, older) == "config/1"
    cluster.run(clerk.put("config/3", ""))
    cluster.run(clerk.put("config/4", ""))
    newer = start(cluster, clerk, "jobs/")
    # Watches that resume together share their first request.
    both = [clerk.watch(prefix, after=each.position) for prefix, each in (("config/", older), ("jobs/", newer))]
    cluster.run(clerk.put("jobs/1", ""))
    assert [next_change(cluster, each) for each in both] == ["config/2", "jobs/1"]


@pytest.mark.slow
def test_a_range_is_no_longer_recorded_some_time_after_its_last_watch(cluster):
    clerk = cluster.clerk()
    start(cluster, clerk, "").close()
    lasting = start(cluster, clerk, "config/")
    waiting = lasting.next()
    cluster.pass_time(MEMBER_SETTINGS.history_seconds - 10)
    assert is_recorded(cluster, "other")
    cluster.pass_time(140)
    assert not is_recorded(cluster, "other")
    cluster.run(clerk.put("config/1", ""))
    assert cluster.run(waiting).key == "config/1"


@pytest.mark.slow
def test_a_watch_follows_its_shard_to_a_new_group(tmp_path):
    with joining_groups(tmp_path, [100, 101], shards=1, members=3) as store:
        store.join(100)
        store.wait(2)
        clerk = store.cluster.clerk("watcher")
        position = start(store, clerk, "config/").position
        for key in ("other/1", "config/1", "other/2"):
            store.run(clerk.put(key, ""))
        assert not store.machine(100).shards_with_history()[0].records("other/1")
        store.join(101)
        store.leave(100)
        store.wait(3)
        assert next_change(store, start(store, clerk, "config/", after=position)) == "config/1"
        assert next_change(store, start(store, clerk, "other/", after=position)) == "resync"


def test_a_watch_on_an_unrecorded_prefix_does_not_make_another_one_resync(cluster):
    clerk = cluster.clerk()
    position = start(cluster, clerk, "config/").position
    cluster.run(clerk.put_many({"config/1": "", "jobs/1": ""}))
    both = [clerk.watch(prefix, after=position) for prefix in ("config/", "jobs/")]
    assert [next_change(cluster, each) for each in both] == ["config/1", "resync"]


@pytest.mark.slow
def test_each_shard_records_only_its_own_partitions_of_a_queue():
    with InspectedCluster(groups=1, members=1, controllers=1, shards=16) as cluster:
        cluster.pass_time(1)
        queues = {name: cluster.clerk().queue(name, partitions=16) for name in "ab"}
        jobs = [queue.next() for queue in queues.values()]
        cluster.pass_time(2)
        histories = cluster.leading_member(100).machine.shards_with_history()
        for prefix in [partition_prefix(name, partition) for name in queues for partition in range(16)]:
            assert [each for each in histories if histories[each].records(prefix)] == [shard_of(prefix, 16)]
        for queue, job in zip(queues.values(), jobs, strict=True):
            cluster.run(queue.put("work"))
            assert cluster.run(job, 0.5).value == "work"


@pytest.mark.slow
def test_a_watch_continues_in_a_shard_that_skips_its_range(tmp_path):
    """Also after the leader has looked for unused ranges, and after the shards have moved."""
    with joining_groups(tmp_path, [100, 101], shards=2, members=1) as store:
        store.join(100)
        store.wait(2)
        clerk, bounds = store.cluster.clerk("watcher"), ("{a}/", "{a}0")
        store.run(clerk.put("{a}/0", ""))

        async def follow():
            positions = {shard: ShardPosition(shard, FROM_NOW_ON) for shard in range(2)}
            while not (answer := await clerk._watch_requests.next(positions, bounds)).changes:
                assert not answer.lost
                if answer.missing:
                    await clerk._router.find_again(answer.missing, clerk._router.deadline_after(None))
                positions = positions | answer.positions
            return [change.key for change in answer.changes], [*answer.lost]

        following = ensureDeferred(follow())
        store.wait(MEMBER_SETTINGS.history_seconds + 130)
        store.join(101)
        store.leave(100)
        store.wait(3)
        histories = store.machine(101).shards_with_history()
        assert [histories[shard].records("{a}/1") for shard in range(2)] == [False, True]
        store.run(clerk.put("{a}/1", ""))
        assert store.run(following) == (["{a}/1"], [])
