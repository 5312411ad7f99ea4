"""Groups that run out of memory, with whole clusters in virtual time (docs/operate/memory.md)."""

from itertools import islice
from random import Random

import pytest
from twisted.internet.defer import succeed

from tests.support.limited_cluster import CAPACITY, REPORT_SECONDS, SHARDS, VALUE, limited_cluster
from twisted_kv import BadRequest, Delete, Enqueue, GroupFull, Put, Unavailable
from twisted_kv.operations.admin.backup import Backup
from twisted_kv.operations.admin.backup_directory import ArchiveWriter, open_archive
from twisted_kv.operations.admin.restore import restore
from twisted_kv.operations.admin.restore_marks import put_marks
from twisted_kv.state_machine.key_shards import shard_of


@pytest.fixture
def cluster():
    with limited_cluster() as made:
        made.limit()
        yield made


def write(cluster, gid, size_bytes, prefix="data"):
    values = dict.fromkeys(islice(cluster.keys_in(gid, prefix), size_bytes // len(VALUE)), VALUE)
    cluster.run(cluster.clerk().put_many(values))
    cluster.pass_time(REPORT_SECONDS)
    return values


# ── a full group ───────────────────────────────────────────────────────────────────────────────────


@pytest.mark.quick
def test_a_full_group_refuses_growth_until_keys_are_deleted(consensus):
    with limited_cluster(members=3, consensus=consensus) as cluster:
        cluster.limit()
        keys, clerk, new = cluster.fill(), cluster.clerk(), next(cluster.keys_in(100))
        assert 0.8 * CAPACITY < len(keys) * len(VALUE) < CAPACITY
        begun = cluster.now
        with pytest.raises(GroupFull, match=r"group 100 is full: .* limit of 96 MiB .* Delete keys") as refused:
            cluster.run(clerk.put(new, "v"))
        assert refused.value.gid == 100 and refused.value.definite and isinstance(refused.value, Unavailable)
        assert cluster.now < begun + 1, "the Clerk does not wait for its timeout"
        cluster.run(clerk.put(next(cluster.keys_in(101)), VALUE))
        cluster.run(clerk.delete_many(keys[:10]))
        cluster.run(clerk.put(new, "v"))


@pytest.mark.slow
def test_a_full_group_executes_what_needs_no_more_room(cluster):
    (first, second, *_), clerk, new = cluster.fill(), cluster.clerk(), next(cluster.keys_in(100))
    cluster.limit(capacity=CAPACITY // 2)
    refused = [
        lambda: clerk.append(first, "y"),
        lambda: clerk.put(first, VALUE + "y"),
        lambda: clerk.put(new, "", ttl=1),
        lambda: clerk.increment(new),
        lambda: clerk.transact([], [Put(first, VALUE[1:]), Put(second, VALUE + "yy")]),
    ]
    for call in refused:
        with pytest.raises(GroupFull):
            cluster.run(call)
    assert cluster.run(clerk.get_many([first, second, new])) == {first: VALUE, second: VALUE}
    cluster.run(clerk.put(first, VALUE.upper()))
    cluster.run(clerk.transact([], [Delete(first), Put(new, "moved")]))
    cluster.run(clerk.put(second, "short", ttl=1))
    cluster.pass_time(3)
    assert cluster.run(clerk.get_many([first, second, new])) == {new: "moved"}
    assert cluster.status("g100-1")["full"]


@pytest.mark.slow
def test_locks_leases_workers_and_backups_go_on(cluster, tmp_path):
    clerk, name = cluster.clerk(), cluster.name_in(100)
    queue = clerk.queue(name)
    for number in range(3):
        cluster.run(queue.put(f"job {number}"))
    keys = cluster.fill()
    cluster.limit(capacity=CAPACITY * 9 // 10)

    async def work():
        with pytest.raises(GroupFull):
            await queue.put("one more")
        async with clerk.lock(name, ttl=2) as lock, clerk.semaphore(name, 2):
            await cluster.sleep(10)
            assert not lock.is_lost
        await (await queue.next()).give_back(delay=1)
        done = []
        for _ in range(3):
            async with await queue.next() as job:
                done.append(job.value)
        return sorted(done), await queue.count()

    assert cluster.run(work) == (["job 0", "job 1", "job 2"], 0)
    assert cluster.status("g100-1")["full"]
    archive = backup_of(cluster, tmp_path / "backup")
    assert {*keys} <= {each.key for facts in archive.manifest.shards for each in archive.read_shard(facts)}


def test_a_queue_that_has_filled_its_group_can_be_worked_off(cluster):
    """The first worker makes the group build an index of all jobs, which must not use up the reserve."""
    cluster.limit(capacity=CAPACITY // 2)
    clerk, name = cluster.clerk(), cluster.name_in(100)
    with pytest.raises(GroupFull):
        while True:
            cluster.run(clerk.transact(then=[Enqueue(name, "job")] * 100))
    for _ in range(3):
        cluster.pass_time(REPORT_SECONDS)
        cluster.run(cluster.run(clerk.queue(name).next(), 30).finish())
    assert cluster.status("g100-1")["full"]


def backup_of(cluster, path):
    there = cluster._open_cluster
    network, writer = there.hub.at(cluster._world.host("administrator")), ArchiveWriter(path)
    backup = Backup(network, cluster.clock, Random(1), there.endpoints(0), writer, 30.0, lambda *_: None)
    cluster.run(backup.take(lambda: "2026-01-01T00:00:00Z"))
    return open_archive(path)


def test_a_restore_stops_at_a_full_group_and_can_be_repeated(cluster, tmp_path):
    clerk, values = cluster.clerk(), write(cluster, 100, CAPACITY * 3 // 4)
    archive = backup_of(cluster, tmp_path / "backup")
    cluster.run(clerk.delete_many(values))
    cluster.limit(capacity=CAPACITY // 4)
    cluster.run(clerk.put_many(dict(islice(values.items(), 30))))

    async def run_restore():
        return await restore(clerk, await clerk.configuration(), archive, "empty", 10, print, lambda: succeed(None))

    with pytest.raises(GroupFull, match="group 100 is full"):
        cluster.run(run_restore)
    cluster.limit()
    cluster.run(run_restore)
    assert cluster.run(clerk.get_many(values)) == values


def test_a_restore_can_begin_in_a_full_group(cluster):
    """It may delete what has filled the group."""
    cluster.fill()
    clerk = cluster.clerk()
    cluster.run(put_marks(clerk, cluster.run(clerk.configuration()), [""], 10))


def test_the_reserve_has_an_end(cluster):
    """Otherwise a client could fill the memory with keys that have the names of locks."""
    cluster.fill()
    clerk, name = cluster.clerk(), cluster.name_in(100)
    with pytest.raises(GroupFull):
        for number in range(CAPACITY // len(VALUE) // 4):
            cluster.run(clerk.transact([], [Put(f"lock/{{{name}}}/{number}", VALUE)]))
    assert number > 2


def test_a_transaction_over_two_groups_is_refused_as_a_whole(cluster):
    keys, clerk = cluster.fill(), cluster.clerk()
    here, there = next(cluster.keys_in(100)), next(cluster.keys_in(101))
    for order in ((here, there), (there, here)):
        with pytest.raises(GroupFull, match="group 100"):
            cluster.run(clerk.transact([], [Put(key, "v") for key in order]))
    assert cluster.run(clerk.get_many([here, there])) == {}
    cluster.run(clerk.transact([], [Delete(keys[0]), Put(there, VALUE)]))


@pytest.mark.slow
def test_a_group_is_still_full_after_all_have_restarted():
    with limited_cluster(members=3) as cluster:
        cluster.limit()
        keys, clerk = cluster.fill(), cluster.clerk()
        cluster.kill(*cluster.groups[100])
        cluster.restart(*cluster.groups[100])
        with pytest.raises(GroupFull):
            cluster.run(clerk.append(keys[0], "y"))
        cluster.limit(capacity=2 * CAPACITY)
        cluster.run(clerk.append(keys[0], "y"))


# ── members of different sizes ─────────────────────────────────────────────────────────────────────


@pytest.mark.slow
def test_a_small_member_stays_out_until_the_data_fit(consensus):
    with limited_cluster(members=3, consensus=consensus) as cluster:
        small = cluster.leader(100)
        cluster.limit(small, capacity=CAPACITY // 4)
        values = {}
        for part in range(10):
            values |= write(cluster, 100, CAPACITY // 10, f"part {part}/")
        found = cluster.status(small)
        assert cluster.leader(100) != small and found["memory_need"] < CAPACITY // 2 < found["memory_demanded"]
        cluster.run(cluster.clerk().delete_many([*values][1:]))
        cluster.pass_time(10)
        assert cluster.status(small)["keys"] == 1 and "memory_demanded" not in cluster.status(small)


@pytest.mark.slow
def test_a_group_that_depends_on_its_small_member_can_still_delete():
    with limited_cluster(members=3) as cluster:
        small, dead = [name for name in cluster.groups[100] if name != cluster.leader(100)]
        cluster.limit(small)
        cluster.kill(dead)
        cluster.pass_time(REPORT_SECONDS)
        keys = cluster.fill()
        assert cluster.run(cluster.clerk().delete_many(keys)) == len(keys)


# ── moves ──────────────────────────────────────────────────────────────────────────────────────────


def test_the_controllers_refuse_a_change_that_would_overfill_a_group(cluster):
    values, admin = write(cluster, 101, 3 * CAPACITY), cluster.controller_clerk()
    shard = cluster.shards_of(101)[0]
    for change in (lambda: admin.leave([101]), lambda: admin.move(shard, 100)):
        with pytest.raises(BadRequest, match=r"group 100 would have .* first delete keys"):
            cluster.run(change)
    cluster.run(cluster.clerk().delete_many([*values][CAPACITY // len(VALUE) // 2 :]))
    cluster.pass_time(REPORT_SECONDS)
    cluster.run(admin.leave([101]))
    cluster.settle()


@pytest.mark.slow
def test_a_shard_that_does_not_fit_waits_and_is_served_meanwhile(cluster):
    clerk, shard = cluster.clerk(), cluster.shards_of(101)[0]
    keys = [*islice((key for key in cluster.keys_in(101) if shard_of(key, SHARDS) == shard), 150)]
    cluster.run(clerk.put_many(dict.fromkeys(keys, VALUE)))
    cluster.run(cluster.controller_clerk().move(shard, 100))  # before the controllers know the new size
    cluster.pass_time(30)
    found = cluster.status("g100-1")
    assert found["waiting_for_memory"] == [shard] and found["memory_need"] < CAPACITY // 10
    cluster.run(clerk.put(next(cluster.keys_in(100, "own")), "the receiver is not full"))
    assert cluster.run(clerk.delete_many(keys[20:])) == 130
    cluster.settle()
    assert cluster.status("g100-1")["keys"] == 21
