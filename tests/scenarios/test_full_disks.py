"""Groups that run out of disk space, with whole clusters in virtual time (docs/operate/memory.md)."""

import os
from itertools import islice

import pytest

from tests.support.limited_cluster import REPORT_SECONDS, SHARDS, limited_cluster
from twisted_kv import BadRequest, GroupFull
from twisted_kv.common.constants import MIB
from twisted_kv.common.memory.disk_space import DiskReading
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.common.status_fields import from_plain
from twisted_kv.operations.cluster_status.memory import fill_warning
from twisted_kv.operations.cluster_status.read_check import find_failed_reads
from twisted_kv.operations.cluster_status.report import MemberStatus
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.storage.sqlite_file import page_bytes_of

VALUE = b"x" * 200_000


class Volume:
    """A disk that holds the real files of one simulated server, and ``other_bytes`` of other programs."""

    def __init__(self, cluster, name, size_bytes, other_bytes=0):
        server = cluster._open_cluster.running(name)
        self._file = os.path.join(server.directory._directory.path, "data.sqlite3")
        self._size_bytes, self.other_bytes = size_bytes, other_bytes
        self.lowest_free_bytes = size_bytes
        server.member.parts.disk_space.read = self._read
        # A checkpoint asks the file whether there is room to rewrite its rows. It must not see the real disk.
        file = server.directory._directory.data.file
        file.bytes_free = lambda: page_bytes_of(file.connection)[1] + self._read().free_bytes

    def _read(self):
        used = sum(entry.stat().st_size for entry in os.scandir(os.path.dirname(self._file)))
        free = self._size_bytes - self.other_bytes - used
        self.lowest_free_bytes = min(self.lowest_free_bytes, free)
        return DiskReading(free, self._size_bytes, os.path.getsize(self._file))


def fill(cluster):
    clerk, written = cluster.clerk(), []
    with pytest.raises(GroupFull, match=r"group 100 is full: its servers' disks .*usage") as rejected:
        for key in islice(cluster.keys_in(100), 64 * MIB // len(VALUE)):
            cluster.run(clerk.put(key, VALUE))
            written.append(key)
    assert "memory" not in rejected.value.text and rejected.value.gid == 100
    cluster.pass_time(REPORT_SECONDS)
    return written


@pytest.mark.slow
def test_a_group_rejects_new_data_before_its_disk_is_full_until_keys_are_deleted():
    with limited_cluster(groups=1) as cluster:
        [name], clerk = cluster.groups[100], cluster.clerk()
        volume = Volume(cluster, name, 64 * MIB)
        keys = fill(cluster)
        volume.other_bytes = MIB  # write-ahead logs vary in size, so a group at its limit can have room at times
        cluster.pass_time(REPORT_SECONDS)
        assert len(keys) * len(VALUE) > 24 * MIB
        assert "disks are almost out" in fill_warning(100, [from_plain(MemberStatus, cluster.status(name))])
        assert cluster.run(clerk.get(keys[0])) == VALUE
        cluster.run(clerk.delete_many(keys[: len(keys) // 7]))  # too few for the usual compaction
        cluster.pass_time(REPORT_SECONDS)
        cluster.run(clerk.put("new", "v"))
        assert volume.lowest_free_bytes > 8 * MIB


@pytest.mark.slow
def test_a_cache_leaves_disk_space_for_other_data():
    with limited_cluster(groups=1) as cluster:
        volume, clerk = Volume(cluster, cluster.groups[100][0], 32 * MIB), cluster.clerk()
        cluster.run(cluster.controller_clerk().set_quota("pages", ["pages/"], memory=500 * MIB, evict=True))
        for number in range(200):
            cluster.run(clerk.put(f"pages/{number}", VALUE))
            cluster.run(clerk.put(f"orders/{number}", "lamp"))
            cluster.pass_time(0.1)
        cluster.pass_time(30)
        assert cluster.run(clerk.count("pages/")) * len(VALUE) > 5 * MIB
        volume.other_bytes = 14 * MIB
        cluster.pass_time(REPORT_SECONDS)
        cluster.run(clerk.put("orders/last", "lamp"))


@pytest.mark.slow
def test_writes_do_not_wait_for_compaction_because_of_an_idle_cache():
    with limited_cluster(groups=1) as cluster:
        _, clerk = Volume(cluster, cluster.groups[100][0], 64 * MIB), cluster.clerk()
        cluster.run(cluster.controller_clerk().set_quota("pages", ["pages/"], memory=500 * MIB, evict=True))
        for number in range(130):
            cluster.run(clerk.put(f"orders/{number}", VALUE))
            cluster.pass_time(0.1)
        assert not cluster.member("g100-1").parts.stats.errors["Overloaded"]


@pytest.mark.long
def test_a_cache_gets_a_share_of_the_disk_space_that_other_data_leaves():
    with limited_cluster(groups=1) as cluster:
        _, clerk = Volume(cluster, cluster.groups[100][0], 64 * MIB), cluster.clerk()
        cluster.run(cluster.controller_clerk().set_quota("pages", ["pages/"], memory=500 * MIB, evict=True))
        for key in [*(f"orders/{number}" for number in range(120)), *(f"pages/{number}" for number in range(10))]:
            cluster.run(clerk.put(key, VALUE))
            cluster.pass_time(0.1)
        cluster.pass_time(REPORT_SECONDS)
        assert cluster.run(clerk.count("pages/")) == 10
        for number in range(10, 100):
            cluster.run(clerk.put(f"pages/{number}", VALUE))
            cluster.run(clerk.put(f"notes/{number}", "lamp"))
            cluster.pass_time(0.1)
        assert 3 < cluster.run(clerk.count("pages/")) < 50


@pytest.mark.slow
def test_small_keys_of_a_cache_count_with_their_size_on_disk():
    with limited_cluster(groups=1) as cluster:
        volume, clerk = Volume(cluster, cluster.groups[100][0], 16 * MIB), cluster.clerk()
        pages = [f"pages/{number}" for number in range(10_000)]  # 0.5 MiB on disk, but 2.6 MiB in the quota
        cluster.run(clerk.put_many(dict.fromkeys(pages[:5000], "x" * 10), timeout=60))
        cluster.run(cluster.controller_clerk().set_quota("pages", ["pages/"], memory=500 * MIB, evict=True))
        cluster.pass_time(REPORT_SECONDS)
        cluster.run(clerk.put_many(dict.fromkeys(pages, "y" * 10), timeout=60))
        for number in range(15):
            cluster.run(clerk.put(f"orders/{number}", VALUE))
            cluster.pass_time(0.1)
        cluster.pass_time(REPORT_SECONDS)
        assert cluster.run(clerk.count("pages/")) == len(pages)
        volume.other_bytes = 8 * MIB
        cluster.pass_time(REPORT_SECONDS)
        assert cluster.run(clerk.count("pages/")) < len(pages) // 2


@pytest.mark.slow
def test_meters_count_the_keys_of_a_cache_through_overwrites_deletions_and_moves():
    with limited_cluster() as cluster:
        clerk, pages = cluster.clerk(), [f"pages/{number}" for number in range(40)]
        cluster.run(clerk.put_many(dict.fromkeys([*pages[:20], "order"], "")))
        cluster.run(cluster.controller_clerk().set_quota("pages", ["pages/"], memory=MIB, evict=True))
        cluster.pass_time(REPORT_SECONDS)
        cluster.run(clerk.put_many(dict.fromkeys(pages, "x" * 1000)))
        cluster.run(clerk.delete_many([*pages[:7], "pages/absent"]))
        cluster.run(cluster.controller_clerk().leave([101]))
        cluster.settle()
        cluster.pass_time(REPORT_SECONDS)
        copies = cluster.member("g100-1").parts.machine.copies
        assert sum(sum(copy.unchecked.keys.meter.key_counts.values()) for copy in copies) == 33


@pytest.mark.long
def test_overwrites_do_not_fill_the_disk_of_a_full_group():
    with limited_cluster(groups=1) as cluster:
        volume, clerk = Volume(cluster, cluster.groups[100][0], 64 * MIB), cluster.clerk()
        keys = fill(cluster)
        for first in range(0, len(keys), 50):
            cluster.run(gather([clerk.put(key, VALUE, timeout=120) for key in keys[first : first + 50]]), 300)
        assert volume.lowest_free_bytes > 4 * MIB


@pytest.mark.slow
def test_a_majority_of_the_disks_decides_and_a_small_store_needs_little_space(consensus):
    with limited_cluster(groups=1, members=3, consensus=consensus) as cluster:
        size, clerk = 1 << 40, cluster.clerk()
        volumes = [Volume(cluster, name, size, size - 50 * MIB) for name in cluster.groups[100]]

        def set_free(volume, free_bytes):
            volume.other_bytes = size - free_bytes
            cluster.pass_time(REPORT_SECONDS)

        set_free(volumes[0], 20 * MIB)
        cluster.run(clerk.put("first", VALUE))
        set_free(volumes[1], 20 * MIB)
        with pytest.raises(GroupFull, match="disks"):
            cluster.run(clerk.put("second", "v"))
        cluster.run(clerk.lock("leader").acquire())
        set_free(volumes[0], 50 * MIB)
        cluster.run(clerk.put("second", "v"))


@pytest.mark.slow
def test_large_writes_continue_after_another_program_has_used_most_of_the_disk():
    """The log is then suddenly larger than the writes that may wait for a checkpoint."""
    with limited_cluster(groups=1, log_bytes_max=32 * MIB) as cluster:
        size, clerk = 1 << 40, cluster.clerk()
        volume = Volume(cluster, cluster.groups[100][0], size)
        checkpoints = cluster.member(cluster.groups[100][0]).server._running.checkpoints
        cluster.run(clerk.put("key", VALUE))
        while checkpoints.unwritten_bytes < 16 * MIB:
            cluster.run(clerk.put("key", VALUE))
        volume.other_bytes = size - 100 * MIB
        cluster.pass_time(1)
        cluster.run(clerk.put("key", VALUE, timeout=5))


@pytest.mark.slow
def test_shards_do_not_move_to_a_group_without_disk_space():
    with limited_cluster() as cluster:
        Volume(cluster, cluster.groups[101][0], 1 << 40, (1 << 40) - 20 * MIB)
        cluster.run(cluster.clerk().put(next(cluster.keys_in(100)), VALUE))
        cluster.pass_time(REPORT_SECONDS)
        with pytest.raises(BadRequest, match=r"group 101 would have .* its disks"):
            cluster.run(cluster.controller_clerk().leave([100]))


@pytest.mark.slow
def test_a_move_waits_until_its_destination_has_disk_space():
    with limited_cluster() as cluster:
        [name], size, key = cluster.groups[101], 1 << 40, next(cluster.keys_in(100))
        volume, shard = Volume(cluster, name, size, size - 20 * MIB), shard_of(key, SHARDS)
        cluster.pass_time(REPORT_SECONDS)
        cluster.run(cluster.clerk().put(key, VALUE))
        cluster.run(cluster.controller_clerk().move(shard, 101))  # before the controllers know the new size
        cluster.pass_time(REPORT_SECONDS)
        assert cluster.status(name)["waiting_for_disk"] == [shard]
        volume.other_bytes = 0
        cluster.settle()
        assert cluster.status(name)["keys"] == 1


@pytest.mark.slow
def test_the_read_check_finds_the_shards_of_a_group_that_is_down():
    with limited_cluster() as cluster:
        clerk = cluster.clerk()

        def check():
            return cluster.run(find_failed_reads(lambda key: clerk.get(key, timeout=2), 4))

        assert check() == []
        shards = cluster.shards_of(101)
        cluster.kill(cluster.groups[101][0])
        assert [failed.shards for failed in check()] == [shards]
