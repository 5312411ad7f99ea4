"""``restore --directory`` takes each shard from its newest complete copy."""

import os
import shutil
from math import inf
from pathlib import Path

import pytest

from tests.support.archive_commands import Commands
from tests.support.archived_cluster import archived_cluster
from twisted_kv import Put
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.backup_directory import open_archive
from twisted_kv.operations.admin.recover import set_last_written
from twisted_kv.operations.admin.surviving_directories import combine, find_members
from twisted_kv.operations.archive.past_state import build_state
from twisted_kv.operations.archive.ranges import find_ranges
from twisted_kv.state_machine.commit_commands import Decided, DecidedBatch
from twisted_kv.state_machine.key_shards import shard_of

pytestmark = pytest.mark.slow
KEYS = [f"k{number}" for number in range(40)]


class Lost:
    """A cluster that is about to be lost."""

    def __init__(self, archived, path):
        self.archived, self.cluster, self.path = archived, archived.cluster, path
        self.clerk, self._count = self.cluster.plain_clerk("writer"), 0
        self.do("put_many", dict.fromkeys(KEYS, "old"))

    def do(self, method, *arguments, **options):
        return self.cluster.run(getattr(self.clerk, method)(*arguments, **options))

    def back_up(self):
        self.cluster.run(self.archived.back_up())
        self.backup = max(Path(self.archived.folder.location).glob("backup-*"))

    def use_archive(self):
        latest = find_ranges(self.archived.folder)[-1]
        self.backup = build_state(latest, inf, self.path / "latest", lambda *_: None).archive.directory

    def keys_of(self, gid):
        owners = self.cluster.newest_configuration().shards
        return [key for key in KEYS if owners[shard_of(key, len(owners))] == gid]

    def stop(self, name, copy=""):
        """Kill a member, and return a copy of its directory."""
        self.cluster.kill(name)
        self._count += 1
        target = self.path / (copy or f"copy-{self._count}")
        shutil.copytree(self.cluster.directory_of(name), target)
        set_last_written(str(target), self.archived.now())
        return str(target)

    def combine(self, *paths):
        self._count += 1
        self.state = combine(open_archive(self.backup), paths, self.path / f"state-{self._count}", lambda *_: None)
        archive = open_archive(self.state.archive.directory)
        self.stored = {each.key: each for shard in archive.manifest.shards for each in archive.read_shard(shard)}
        return {key: each.value for key, each in self.stored.items()}


@pytest.fixture
def lost(request, tmp_path):
    with archived_cluster(tmp_path / "backups", **{"members": 1} | getattr(request, "param", {})) as archived:
        yield Lost(archived, tmp_path)


def test_the_command_revives_no_deleted_key_or_finished_job(tmp_path, monkeypatch, capfd):
    with archived_cluster(tmp_path / "backups", members=1) as archived:
        lost = Lost(archived, tmp_path)
        queue = lost.clerk.queue("payouts")

        async def finish_one(queue):
            async with await queue.next() as job:
                return job.value

        for number in range(12):
            lost.cluster.run(queue.put(f"pay {number}"))
        lost.back_up()
        assert lost.cluster.run(finish_one(queue)) == "pay 0"
        lost.do("delete_many", KEYS[1:])
        revision = lost.do("entry", KEYS[0]).revision
        lost.stop("g100-1", "host/group-100-1")
        lost.stop("g101-1", "host/group-101-1")
        lost.stop(lost.cluster.controllers[0], "host/controller-1")
    with archived_cluster(tmp_path / "new", members=1, groups=1, shards=3, seed=2) as archived:
        archived.offset += 1000
        kv = Commands(archived, monkeypatch, capfd)
        arguments = ("--directory", tmp_path / "host", lost.backup)
        done = kv("restore", *arguments)
        assert done.status == 0 and "the backup: no shards" in done.err and "group-101-1: shards " in done.err
        assert kv("restore", "--check", "--replace", *arguments).status == 0
        assert kv.items("k") == {KEYS[0]: "old"} and kv.do("entry", KEYS[0]).revision > revision
        queue = kv.clerk.queue("payouts")
        assert kv.cluster.run(queue.count()) == 11
        assert [kv.cluster.run(finish_one(queue)) for _ in range(11)] == [f"pay {number}" for number in range(1, 12)]


def test_each_shard_comes_from_the_archive_or_a_newer_directory(lost, tmp_path, monkeypatch, capfd):
    kv = Commands(lost.archived, monkeypatch, capfd)
    kv.back_up()
    outdated = lost.stop("g101-1")
    lost.cluster.restart("g101-1")
    before = kv.mark()
    lost.do("put_many", dict.fromkeys(KEYS, "archived"))
    kv.flush()
    lost.archived.stop_archivers()
    lost.do("put_many", dict.fromkeys(KEYS, "new"))
    arguments = ("--directory", outdated, "--directory", lost.stop("g100-1"), kv.folder)
    expected = dict.fromkeys(KEYS, "archived") | dict.fromkeys(lost.keys_of(100), "new")
    with archived_cluster(tmp_path / "new", members=1, groups=1, seed=2) as archived:
        archived.offset += 1000
        kv = Commands(archived, monkeypatch, capfd)
        rejected = kv("restore", "--at", before, *arguments)
        assert rejected.status == 2 and "only its latest state" in rejected.err and not kv.items()
        assert kv("restore", "--at", "latest", *arguments).status == 0
        assert kv.items("k") == expected


def test_shards_without_a_newer_directory_come_from_the_backup(lost):
    outdated = lost.stop("g101-1")
    lost.cluster.restart("g101-1")
    lost.do("put_many", dict.fromkeys(KEYS, "saved"))
    lost.back_up()
    lost.do("put_many", dict.fromkeys(KEYS, "new"))
    newer = lost.stop("g100-1")
    expected = dict.fromkeys(KEYS, "saved") | dict.fromkeys(lost.keys_of(100), "new")
    assert lost.combine(newer) == lost.combine(outdated, newer) == expected
    assert lost.state.sources[outdated] == [] and len(lost.state.from_backup) == len(lost.state.sources[newer]) == 4


@pytest.mark.parametrize("lost", [{"members": 3}, {"members": 3, "consensus": "paxos"}], indirect=True)
def test_the_most_advanced_member_is_used(lost):
    lost.back_up()
    follower = next(name for name in lost.cluster.groups[100] if name != lost.cluster.leader(100))
    behind = lost.stop(follower)
    lost.do("delete_many", KEYS)
    leader = lost.stop(lost.cluster.leader(100))
    assert lost.combine(behind, leader) == lost.combine(leader, behind) == dict.fromkeys(lost.keys_of(101), "old")


def depose_leader(lost, key):
    """Return the directory of a leader with uncommitted writes of a key, which the next leader then writes too."""
    cluster = lost.cluster
    deposed = cluster.leader(100)
    others = [name for name in cluster.groups[100] if name != deposed]
    cluster.kill(*others)
    writes = [lost.clerk.put(key, "uncommitted", timeout=1).addErrback(lambda _: None) for _ in range(5)]
    cluster.pass_until(lambda: all(each.called for each in writes), 5)
    stale = lost.stop(deposed)
    assert lost.combine(stale)[key] == "uncommitted"
    cluster.restart(*others)
    lost.do("put", key, "acknowledged")
    return stale


@pytest.mark.parametrize("lost", [{"members": 3}], indirect=True)
def test_the_uncommitted_entries_of_a_deposed_leader_do_not_win(lost):
    cluster, key = lost.cluster, lost.keys_of(100)[0]
    lost.back_up()
    stale = depose_leader(lost, key)
    current = lost.stop(leader := cluster.leader(100))
    assert lost.combine(stale, current)[key] == "acknowledged"
    cluster.restart(leader)
    cluster.pass_time(5)
    lost.back_up()
    assert lost.combine(stale)[key] == "acknowledged"


@pytest.mark.parametrize("lost", [{"members": 3}, {"members": 3, "consensus": "paxos"}], indirect=True)
def test_the_uncommitted_entries_of_a_deposed_leader_do_not_replace_archived_changes(lost):
    key, archiver = lost.keys_of(100)[0], lost.archived.start_archiver()
    lost.back_up()
    stale = depose_leader(lost, key)
    lost.archived.flush(archiver)
    lost.use_archive()
    assert lost.combine(stale)[key] == "acknowledged"


@pytest.mark.parametrize("value", ["text", "é", b"\xff", None])
def test_a_directory_is_used_if_it_has_not_learned_that_its_changes_are_archived(lost, value):
    key, other, *_ = lost.keys_of(100)
    archiver = lost.archived.start_archiver()
    lost.back_up()
    lost.do(*(("delete", key) if value is None else ("put", key, value)))
    earlier = lost.stop("g100-1")
    lost.cluster.restart("g100-1")
    lost.archived.flush(archiver)
    lost.use_archive()
    lost.combine(earlier)
    assert len(lost.state.sources[earlier]) == 4
    lost.do("put", other, "new")
    assert lost.combine(lost.stop("g100-1"))[other] == "new"


def test_a_moved_shard_comes_from_its_later_owner(lost):
    lost.back_up()
    lost.do("put_many", dict.fromkeys(KEYS, "before the move"))
    former = lost.stop("g100-1")
    lost.cluster.restart("g100-1")
    lost.cluster.run(lost.cluster.controller_clerk().leave([100]))
    lost.cluster.settle()
    lost.do("put_many", dict.fromkeys(KEYS, "after the move"))
    later = lost.stop("g101-1")
    assert lost.combine(former, later) == lost.combine(later, former) == dict.fromkeys(KEYS, "after the move")


def test_a_shard_that_has_not_arrived_does_not_count_as_empty(lost):
    lost.back_up()
    lost.do("put_many", dict.fromkeys(KEYS, "new"))
    source, moving = lost.stop("g100-1"), lost.keys_of(100)
    lost.cluster.run(lost.cluster.controller_clerk().leave([100]))
    lost.cluster.pass_time(5)
    destination = lost.stop("g101-1")
    assert lost.combine(destination) == dict.fromkeys(KEYS, "new") | dict.fromkeys(moving, "old")
    assert lost.combine(destination, source) == dict.fromkeys(KEYS, "new")


@pytest.mark.parametrize("decision", [DecidedBatch, Decided])
def test_a_lock_is_executed_only_with_its_decision(lost, decision):
    lost.back_up()
    keys = [lost.keys_of(100)[0], lost.keys_of(101)[0]]
    padding = [Put(f"{{{keys[0]}}}{number}", "") for number in range(3000 if decision is Decided else 0)]
    lost.clerk.transact(then=[*[Put(key, "new") for key in keys], *padding], timeout=5).addErrback(lambda _: None)

    def tables(gid):
        return [copy.unchecked.keys for copy in lost.cluster.member(f"g{gid}-1").machine.copies]

    def homes():
        rows = [(gid, row) for gid in (100, 101) for each in tables(gid) for row in each.coordinated.rows.values()]
        return [gid for gid, row in rows if type(row) is decision]

    assert lost.cluster.pass_until(homes, 5)
    [home] = homes()
    other = 201 - home
    assert any(each.locks.rows for each in tables(other))
    paths = {gid: lost.stop(f"g{gid}-1") for gid in (100, 101)}
    assert [*map(lost.combine(*paths.values()).get, keys)] == ["new", "new"] and not lost.state.undecided
    assert [*map(lost.combine(paths[other]).get, keys)] == ["old", "old"]
    assert keys[other - 100] in lost.state.undecided


def test_timers_count_from_each_source_and_leased_keys_are_left_out(lost):
    (kept, leased, *_), (saved, expired, *_) = lost.keys_of(100), lost.keys_of(101)
    lost.do("put", saved, "", ttl=1000)
    lost.do("put", expired, "", ttl=50)
    lost.back_up()
    lost.cluster.pass_time(100)
    lost.do("put", kept, "", ttl=1000)
    lost.do("put", leased, "", lease=lost.do("lease", 60))
    path = lost.stop("g100-1")
    for _ in range(2):  # reading a directory does not make it look new
        assert leased not in lost.combine(path) and lost.state.archive.manifest.leased == 1
        assert lost.state.archive.manifest.ttl_from == pytest.approx(lost.archived.now(), abs=1)
        assert [lost.stored[key].ttl for key in (kept, saved, expired)] == pytest.approx([1000, 900, 0], abs=2)


def test_users_come_from_a_directory_only_if_it_is_later(lost):
    admin = lost.cluster.controller_clerk()

    def add_user(name):
        lost.cluster.run(admin.set_user(name, reads=[""]))
        lost.cluster.pass_time(3)

    def users(*paths):
        lost.combine(*paths)
        return [user.name for user in lost.state.archive.read_users()]

    add_user("first")
    earlier = lost.stop("g100-1")
    lost.cluster.restart("g100-1")
    add_user("dismissed")
    lost.back_up()
    lost.cluster.run(admin.remove_user("dismissed"))
    lost.cluster.pass_time(3)
    assert sorted(users(earlier)) == ["dismissed", "first"] and users(earlier, lost.stop("g101-1")) == ["first"]


def test_a_directory_of_another_cluster_is_rejected(tmp_path):
    with archived_cluster(tmp_path / "other", members=1, seed=2) as archived:
        foreign = Lost(archived, tmp_path).stop("g100-1", "foreign")
    with archived_cluster(tmp_path / "backups", members=1) as archived:
        lost = Lost(archived, tmp_path)
        lost.back_up()
        with pytest.raises(CommandRefused, match=r"foreign belongs to cluster \w+, but the backup to"):
            lost.combine(lost.stop("g100-1"), foreign)


def test_kept_directories_are_used_only_if_they_are_named(tmp_path):
    for name in ("group-1-1", "group-2-1.kept", "controller-1"):
        os.mkdir(tmp_path / name)
        (tmp_path / name / "log.sqlite3").touch()
    member, kept = str(tmp_path / "group-1-1"), str(tmp_path / "group-2-1.kept")
    assert find_members([str(tmp_path), member]) == [member] and find_members([kept]) == [kept]
    os.makedirs(tmp_path / "node" / "group")
    assert find_members([str(tmp_path / "node")]) == [str(tmp_path / "node" / "group")]
    os.mkdir(tmp_path / "empty")
    with pytest.raises(CommandRefused, match="has no group member's data"):
        find_members([str(tmp_path / "empty")])
