"""Which backup of a folder is restored, and which ones are deleted."""

import re
import threading
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner
from fsspec.implementations.memory import MemoryFileSystem
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.operations.admin.fake_s3 import CLUSTER, FakeS3, key_of, write_backup
from tests.operations.admin.test_backup_directory import written
from tests.operations.admin.test_backup_targets import folder as folder
from tests.operations.admin.test_backup_targets import s3 as s3
from tests.operations.admin.test_restore import take_backup
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.cli.all_commands import cli
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin import backup_targets
from twisted_kv.operations.admin.backup_directory import MANIFEST
from twisted_kv.operations.admin.backup_folders import GIVEN_UP, ScheduledBackup, find_backups, try_folder
from twisted_kv.operations.admin.backup_targets import ObjectTarget, Target, parse_target
from twisted_kv.state_machine.key_shards import shard_of

OTHER_CLUSTER = "0dd0dd0123456789"
SHARD = "shard-0000.jsonl.gz"


def add(folder, revision, day=None, keep=2, cluster=CLUSTER, is_killed=False):
    """Take a regular backup of one shard. Unless the day is given, the clock is right."""
    backup = ScheduledBackup(folder, cluster, datetime(2026, 1, day or revision, tzinfo=UTC))
    backup.prepare()
    with backup.target.writing() as directory:
        write_backup(directory, [revision], cluster=cluster)
    if is_killed:
        backup.target.delete(MANIFEST)
    else:
        backup.delete_older(backup.confirm(), keep)
    return backup


def days(folder):
    return sorted(int(name[13:15]) for name in folder.listing())


def newest(folder):
    return find_backups(folder)[0].revisions[0]


def test_only_the_newest_complete_backups_are_kept(folder):
    for revision in (1, 2, 3):
        add(folder, revision)
    for revision in (4, 5, 6, 7):
        add(folder, revision, is_killed=True)
    assert days(folder) == [2, 3, 7] and newest(folder) == 3
    assert not add(folder, 8).problems and days(folder) == [3, 8]


def test_the_newest_backup_is_the_one_that_was_taken_last_whatever_the_clocks_said(folder):
    for revision, day in enumerate((30, 5, 5, 2), 1):
        add(folder, revision, day)
        assert newest(folder) == revision
    assert days(folder) == [2, 5]


def test_backups_of_a_real_cluster_are_ordered_also_with_the_names_of_earlier_versions(tmp_path):
    """The changes are of a value, a time to live, a user, and the place of a shard."""
    with InspectedCluster(groups=2, members=1, controllers=1, shards=2) as cluster:
        clerk, admin = cluster.clerk(), cluster.controller_clerk()
        changes = (
            lambda: clerk.put("a", "1"),
            lambda: clerk.touch("a", 1000),
            lambda: admin.set_user("ann"),
            lambda: admin.leave([100]),
            lambda: clerk.delete("a"),
        )
        for day, change in zip(range(9, 0, -1), changes, strict=False):
            cluster.run(change())
            cluster.settle()
            path = tmp_path / f"backup-2026010{day}T000000Z-{clerk.cluster[:8]}"
            taken = take_backup(cluster, path).manifest
            found = find_backups(Target(str(tmp_path)))[0]
            assert found.target.location == str(path)
            assert found.revisions == {each.shard: each.revision for each in taken.shards if each.revision}


def test_backups_with_the_same_keys_are_ordered_after_a_move_to_a_group_with_a_shorter_log(tmp_path):
    """They can differ in their users."""
    with InspectedCluster(groups=2, members=1, controllers=1, shards=2) as cluster:
        clerk, admin = cluster.clerk(), cluster.controller_clerk()
        for number in range(50):
            cluster.run(clerk.put("a", str(number)))
        busy = cluster.run(clerk.configuration()).shards[shard_of("a", 2)]
        take_backup(cluster, tmp_path / f"backup-20260102T000000Z-{clerk.cluster[:8]}")
        cluster.run(admin.leave([busy]))
        cluster.run(admin.set_user("ann"))
        cluster.settle()
        last = take_backup(cluster, tmp_path / f"backup-20260101T000000Z-{clerk.cluster[:8]}")
    assert find_backups(Target(str(tmp_path)))[0].target.location == str(last.directory)


def test_a_backup_in_the_folder_itself_hides_no_later_one(folder):
    with folder.writing() as directory:
        write_backup(directory, [2])
    assert find_backups(folder) == []
    add(folder, 3, keep=1)
    assert [backup.revisions[0] for backup in find_backups(folder)] == [3, 2]


def test_each_backup_of_a_folder_is_listed_and_can_be_named(tmp_path):
    written(tmp_path, {"by hand": ""})
    written(tmp_path / "backup-20260101T000000Z-c0ffee01", {"one": "", "two": ""})
    listed = re.findall(r" is (\S+) \(.*, (\d) keys", CliRunner().invoke(cli, ["verify-backup", str(tmp_path)]).output)
    assert len(listed) == 2
    for name, keys in listed:
        assert CliRunner().invoke(cli, ["verify-backup", name]).output.startswith(f"{keys} keys")


@pytest.mark.parametrize("folder", ["directory", "s3"], indirect=True)
def test_a_folder_of_manual_backups_is_rejected_with_one_to_name(folder):
    def verify(location):
        return CliRunner().invoke(cli, ["verify-backup", location])

    for name in ("monday", "tuesday", "wednesday"):
        with folder.child(name).writing() as directory:
            written(directory, {"key": ""})
    folder.child("wednesday").delete(MANIFEST)
    rejected, example = verify(folder.location), folder.child("tuesday").location
    assert rejected.exit_code == 1 and "contains manual backups" in rejected.output
    assert rejected.output.endswith(f"name one, such as {example}\n") and verify(example).exit_code == 0


def test_only_our_own_files_are_deleted(folder):
    first, foreign = add(folder, 1).target, add(folder, 2, cluster=OTHER_CLUSTER).target
    first.write("notes.txt", b"")
    first.write(f"{SHARD}.copy", b"")
    with folder.child("by-hand").writing() as directory:
        write_backup(directory, [1])
    for revision in (3, 4):
        assert not add(folder, revision, keep=1).problems
    assert sorted(first.listing()) == ["notes.txt", f"{SHARD}.copy"]
    assert len(foreign.listing()) == len(folder.child("by-hand").listing()) == 2


def test_a_backup_with_later_changes_is_kept_and_reported(folder):
    """Another host has taken it meanwhile, or the machines were set back to snapshots."""
    add(folder, 9, keep=1)
    add(folder, 1, keep=1)
    assert "has changes that the new backup lacks" in add(folder, 2, keep=1).problems[0]
    assert days(folder) == [2, 9]


def test_the_backup_of_a_new_cluster_is_not_taken_for_that_of_the_lost_one(folder):
    add(folder, 1)
    lost, new = add(folder, 2).target, add(folder, 3, cluster=OTHER_CLUSTER).target
    with pytest.raises(CommandRefused, match=f"2 clusters.* {new.location} .* or {lost.location} .2026-01-01T"):
        newest(folder)


def test_of_two_backups_that_each_lack_a_change_neither_is_chosen(folder):
    for name, revisions in (("1", [1, 2]), ("2", [2, 1])):
        with folder.child(f"backup-2026010{name}T000000Z-c0ffee01").writing() as directory:
            write_backup(directory, revisions)
    with pytest.raises(CommandRefused, match=r"not certain.*20260102.* or .*20260101"):
        newest(folder)


def test_a_backup_that_lacks_a_file_is_neither_chosen_nor_counted(folder):
    add(folder, 1)
    add(folder, 2).target.delete(SHARD)
    with pytest.raises(CommandRefused, match=r"20260102.*lacks files\) or .*20260101"):
        newest(folder)
    add(folder, 3)
    assert days(folder) == [1, 2, 3] and newest(folder) == 3


def test_a_backup_that_another_host_has_given_up_does_not_count(folder):
    """That host may delete it at any time."""
    add(folder, 1)
    (late := add(folder, 2)).target.write(GIVEN_UP, b"")
    with pytest.raises(CommandRefused, match="given it up"):
        late.confirm()
    add(folder, 3)
    assert days(folder) == [1, 2, 3]
    add(folder, 4)
    assert days(folder) == [3, 4]


def test_a_folder_without_a_complete_backup_is_named(folder):
    add(folder, 1, is_killed=True)
    with pytest.raises(CommandRefused, match=f"^{folder.location} contains only interrupted backups"):
        newest(folder)


@pytest.mark.parametrize("fails", ["list", "get", "delete"])
@pytest.mark.parametrize("error", [PermissionError, FileNotFoundError])
def test_one_backup_that_cannot_be_read_or_deleted_stops_no_other_work(s3, fails, error):
    bad = key_of(add(s3.folder, 1).target.location)

    def answer(kind, key, execute):
        if kind == fails and key.startswith(bad):
            raise error("refused")
        return execute()

    s3.answer = answer
    problems = [add(s3.folder, revision).problems for revision in (2, 3, 4, 5)][-1]
    assert days(s3.folder) == [1, 4, 5] and sum(key.startswith(bad) for key in s3.objects) == 2
    assert bad in problems[0] if (fails, error) != ("delete", FileNotFoundError) else not problems


def test_a_listing_may_end_with_an_empty_page(s3):
    """S3 sends one if the keys after a full page have only delete markers."""

    def answer(kind, key, execute):
        page = execute()
        return page | {"IsTruncated": bool(page["Contents"])} if key == "kv/" else page

    for revision in (1, 2, 3, 4):
        add(s3.folder, revision, keep=4)
    s3.answer = answer
    assert newest(s3.folder) == 4


def test_a_listing_whose_last_page_is_empty_hides_no_backup(s3):
    for revision in (1, 2, 3, 4):
        add(s3.folder, revision, keep=4)
    s3.answer = lambda kind, key, execute: {} if key == "kv/" and not execute()["IsTruncated"] else execute()
    with pytest.raises(CommandRefused, match="a part may be missing"):
        newest(s3.folder)


def test_unfinished_uploads_of_this_cluster_are_aborted(s3):
    ours, foreign = (f"kv/backup-20260101T000000Z-{cluster[:8]}/{SHARD}" for cluster in (CLUSTER, OTHER_CLUSTER))
    s3.uploads = {"ours": ours, "foreign": foreign, "film": "kv/film", "outside": f"other/{ours}"}
    add(s3.folder, 2)
    assert [*s3.uploads] == ["foreign", "film", "outside"]


def test_empty_folders_are_deleted_where_a_storage_has_them(monkeypatch):
    monkeypatch.setattr(MemoryFileSystem, "store", {})
    monkeypatch.setattr(MemoryFileSystem, "pseudo_dirs", ["", "/bucket/kv/backup-20260101T000000Z-c0ffee01"])
    add(ObjectTarget("memory://bucket/kv"), 2)
    assert days(ObjectTarget("memory://bucket/kv")) == [2]


def test_a_directory_is_not_created_but_may_be_empty(tmp_path):
    """Another program may move the backups away, and a host that begins to lead may have its own directory."""
    folder = parse_target(f"file://{tmp_path}/mount")
    backup = ScheduledBackup(folder, CLUSTER, datetime.now(UTC))
    for attempt in (lambda: try_folder(folder), backup.prepare):
        with pytest.raises(CommandRefused, match="not a directory: create it, or mount it"):
            attempt()
    Path(folder.location).mkdir()
    try_folder(folder)
    assert folder.listing() == {}
    assert not add(folder, 1).problems and newest(folder) == 1


@pytest.mark.parametrize("fails", ["put", "list", "get", "delete", None])
def test_the_trial_of_a_folder_needs_every_right_and_a_storage_that_keeps_the_file(s3, fails):
    def answer(kind, key, execute):
        if kind == fails:
            raise PermissionError("Access Denied")
        return None if kind == "put" and fails is None else execute()

    try_folder(s3.folder)
    assert not s3.objects
    s3.answer = answer
    with pytest.raises(CommandRefused, match="Access Denied" if fails else "does not keep"):
        try_folder(s3.folder)


class Killed(BaseException):
    """The process of a backup has ended."""


class FailingWorld:
    """Two hosts take backups at the same time, while an administrator looks for the newest one.

    Each is a thread. Only one runs at a time, and any request to the storage may let another one go on.

    Attributes:
        taken: key of the folder of each backup → its files, in the order of their snapshots.
        complete: those that have been whole in the storage at some moment, and not given up.
    """

    FAULTS = ("error", "error after the effect", "404", "empty", "cut", "lost", "killed", "killed after the effect")

    def __init__(self, s3, random):
        self.s3, self.random, self.keep = s3, random, random.randint(1, 3)
        self.fault_share, self.switch_share = random.choice([0, 0.02, 0.1, 0.3]), random.choice([0.02, 0.2, 0.7])
        self.revisions, self.taken, self.complete, self.violations = [1, 1], {}, set(), []
        self._turns, self._running, self._dead = {}, None, set()
        s3.answer = self._answer

    def run(self):
        works = {"one": self.back_up, "other": self.back_up, "administrator": self.choose}
        self._turns = {name: threading.Semaphore(0) for name in works}
        threads = [threading.Thread(target=self._repeat, args=each) for each in works.items()]
        for thread in threads:
            thread.start()
        self._hand_over()
        for thread in threads:
            thread.join()

    def back_up(self):
        now = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(days=self.random.randint(-2, 2))
        backup = ScheduledBackup(self.s3.folder, CLUSTER, now)
        backup.prepare()
        with backup.target.writing() as directory:
            self.revisions[self.random.randrange(2)] += self.random.randrange(3)
            files = write_backup(directory, self.revisions, len(self.taken), begun=now.isoformat())
            self.taken[key_of(backup.target.location)] = files
        new = backup.confirm()
        assert key_of(backup.target.location) in self.complete
        backup.delete_older(new, self.keep)
        return backup.problems

    def choose(self):
        order, complete = [*self.taken], {*self.complete}
        if found := find_backups(self.s3.folder):
            chosen = [*self.taken].index(key_of(found[0].target.location))
            assert all(order.index(name) <= chosen for name in complete), "an older backup is restored"
        return found

    def _repeat(self, name, work):
        self._turns[name].acquire()
        for _ in range(6):
            self._dead.discard(name)
            try:
                with suppress(CommandRefused, Killed):
                    work()
            except BaseException as error:
                self.violations.append(error)
        del self._turns[name]
        self._hand_over()

    def _hand_over(self):
        self._running = self.random.choice(sorted(self._turns)) if self._turns else None
        if self._running:
            self._turns[self._running].release()

    def _answer(self, kind, key, execute):
        if (name := self._running) and self.random.random() < self.switch_share:
            self._hand_over()
            self._turns[name].acquire()
        fault = self.random.choice(self.FAULTS) if self.random.random() < self.fault_share else ""
        if name in self._dead:
            # The thread that cleans up after an upload must end quietly.
            raise OSError if "_discard_upload" in threading.current_thread().name else Killed
        is_without_effect = fault in ("error", "404", "killed") or (fault == "lost" and kind in ("put", "delete"))
        result = None if is_without_effect else execute()
        if fault == "cut" and kind == "put" and "shard" in key:  # S3 stores a request whole, but a file has several
            self.s3.objects[key] = self.s3.objects[key][:-1]
        self._check()
        if fault.startswith("killed"):
            self._dead.add(name)
            self.s3.uploads |= {key: key} if kind == "put" else {}
            return self._answer(kind, key, execute)
        if fault.startswith(("error", "404")):
            raise FileNotFoundError if fault == "404" else OSError("500")
        if fault == "empty" and kind in ("list", "get"):
            return {} if kind == "list" else b""
        return result[:-9] if fault == "cut" and kind == "get" else result

    def _is_whole(self, name):
        return all(self.s3.objects.get(f"{name}/{file}") == content for file, content in self.taken[name].items())

    def _check(self):
        whole = {name for name in self.taken if self._is_whole(name)}
        self.complete |= {name for name in whole if f"{name}/{GIVEN_UP}" not in self.s3.objects}
        if lost := {*[name for name in self.taken if name in self.complete][-self.keep :]} - whole:
            self.violations.append(f"one of the newest {self.keep} backups is deleted: {lost}")


@pytest.mark.slow
@settings(max_examples=15, deadline=None)
@given(st.integers(0, 2**32))
def test_no_fault_loses_one_of_the_newest_backups_or_restores_an_older_one(seed):
    check_failing_world(seed)


@pytest.mark.long
@settings(max_examples=400, deadline=None)
@given(st.integers(0, 2**32))
def test_the_same_with_many_seeds(seed):
    check_failing_world(seed)


def check_failing_world(seed):
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(backup_targets, "CLEANUP_SECONDS", 120)
        world = FailingWorld(FakeS3(monkeypatch), Random(seed))
        monkeypatch.setattr("secrets.token_hex", lambda size: world.random.randbytes(size).hex())
        world.run()
        assert not world.violations
        world.fault_share = 0
        assert not any(world.back_up() for _ in range(world.keep))
        assert [key_of(backup.target.location) for backup in world.choose()] == [*world.taken][::-1][: world.keep]
        assert len(world.s3.objects) == 3 * world.keep and not (world.s3.uploads or world.violations)
