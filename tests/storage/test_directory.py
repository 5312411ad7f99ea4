import errno
import os
import shutil
import sqlite3
import stat
from functools import partial
from pathlib import Path

import pytest

from tests.support.row_helpers import write_rows
from twisted_kv.consensus.types import Entry, HardState, Position, Ready, Restored
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import SaveRefused
from twisted_kv.state_machine.rows import Row
from twisted_kv.storage import directory as module
from twisted_kv.storage.directory import open_directory
from twisted_kv.storage.errors import Damaged
from twisted_kv.storage.log_store import LogStore
from twisted_kv.storage.schema import LOG

FILES = ("data.sqlite3", "log.sqlite3")


@pytest.fixture
def open_replica(tmp_path):
    """Return a function that opens a directory below tmp_path; all are closed after the test."""
    directories = []

    def open_(name="replica", **options):
        directory = open_directory(str(tmp_path / name), **{"synchronous": "OFF", "ballast_bytes": 0, **options})
        directories.append(directory)
        return directory

    yield open_
    for directory in directories:
        directory.close()


@pytest.fixture
def copy_crashed(tmp_path):
    """Return a function that copies an open directory, as a killed process would leave it."""

    def crash_(directory, name="crashed"):
        (tmp_path / name).mkdir(mode=0o700)
        for file in os.listdir(directory.path):
            if not file.endswith("-shm"):
                shutil.copyfile(os.path.join(directory.path, file), tmp_path / name / file)
        return name

    return crash_


def entries(*indices, term=1):
    return tuple(Entry(index, term, (b"x",)) for index in indices)


def write_checkpoint(directory, index, term):
    checkpoint = directory.data.checkpoint()
    write_rows(checkpoint, [Row(0, 1, "key", "k", f"at {index}")])
    checkpoint.commit(index, term)


def refusal(open_replica, **options):
    with pytest.raises(StartRefused) as caught:
        open_replica(**options)
    assert "\n" not in str(caught.value)
    return str(caught.value)


def mode(path):
    return stat.S_IMODE(os.stat(path).st_mode)


def test_a_new_directory_is_complete_and_private(open_replica, tmp_path):
    before = os.umask(0)
    try:
        directory = open_replica("new/parent/replica", ballast_bytes=1000)
        directory.log.save(Ready(entries=entries(1)))
        write_checkpoint(directory, 0, 0)
    finally:
        os.umask(before)
    assert mode(directory.path) == mode(tmp_path / "new") == 0o700
    assert {*FILES, "lock", "ballast", "log.sqlite3-wal"} <= set(os.listdir(directory.path))
    assert {mode(os.path.join(directory.path, name)) for name in os.listdir(directory.path)} == {0o600}
    assert directory.durable is False
    assert open_replica("other", synchronous="FULL").durable is True


def test_a_reopened_directory_has_the_saved_state(open_replica):
    first = open_replica()
    first.log.save(Ready(hard_state=HardState(1, 2), entries=entries(1, 2)))
    write_checkpoint(first, 1, 1)
    first.close()
    first.close()
    reopened = open_replica(create=False)
    assert reopened.log.restore() == Restored(HardState(1, 2), Position(), entries(1, 2))
    assert reopened.data.position() == (1, 1)


def test_a_directory_in_use_cannot_be_opened_again(open_replica):
    first = open_replica()
    line = refusal(open_replica)
    assert f"process {os.getpid()}" in line and "in use" in line
    first.close()
    open_replica()


def test_the_lock_is_released_after_a_refused_start(open_replica, monkeypatch):
    open_replica().close()
    monkeypatch.setattr(module, "DataStore", lambda *_: (_ for _ in ()).throw(StartRefused("no")))
    refusal(open_replica)
    monkeypatch.undo()
    open_replica()


def test_a_directory_is_bound_to_one_member(open_replica):
    first = open_replica()
    first.bind({"kind": "group", "gid": "100", "node": "1"})
    first.bind({"kind": "group", "gid": "100", "cluster": "abc"})
    first.close()
    reopened = open_replica()
    with pytest.raises(StartRefused, match="belongs to gid 100, not 200"):
        reopened.bind({"gid": "200", "consensus": "raft"})
    assert reopened.log.identity() == {"kind": "group", "gid": "100", "node": "1", "cluster": "abc"}


@pytest.mark.parametrize("missing", FILES)
def test_a_missing_file_refuses_the_start(open_replica, missing):
    directory = open_replica()
    directory.close()
    os.unlink(os.path.join(directory.path, missing))
    line = refusal(open_replica)
    assert missing in line and "missing" in line
    assert missing not in os.listdir(directory.path)


def test_a_write_ahead_log_without_its_file_refuses_the_start(open_replica, tmp_path):
    (tmp_path / "replica").mkdir()
    (tmp_path / "replica" / "log.sqlite3-wal").write_bytes(b"x")
    assert "-wal" in refusal(open_replica)


def test_a_server_starts_after_a_crash_while_creating_its_directory(open_replica, tmp_path, monkeypatch):
    """A crash before any call that changes the directory: the next start succeeds."""

    class Killed(BaseException):
        pass

    def run(name, calls):
        left = calls

        def counted(real):
            def call(*arguments):
                nonlocal left
                if left == 0:
                    raise Killed
                left -= 1
                return real(*arguments)

            return call

        for call in ("rename", "unlink", "fsync"):
            monkeypatch.setattr(module.os, call, counted(getattr(os, call)))
        try:
            open_replica(name, synchronous="FULL").close()
        finally:
            monkeypatch.undo()

    steps = 0
    while True:
        try:
            run(f"r{steps}", steps)
            break
        except Killed:
            reopened = open_replica(f"r{steps}")
            assert reopened.log.restore() == Restored() and reopened.data.position() == (0, 0)
            assert set(FILES) <= set(os.listdir(reopened.path))
            assert not any(name.endswith(".new") for name in os.listdir(reopened.path))
        steps += 1
    assert steps >= 6


def test_files_are_synced_before_their_rename_and_the_directory_after_it(open_replica, tmp_path, monkeypatch):
    calls = []

    def fsync(descriptor, real=os.fsync):
        calls.append(("fsync", os.path.basename(os.readlink(f"/proc/self/fd/{descriptor}"))))
        real(descriptor)

    def rename(source, target, real=os.rename):
        calls.append(("rename", os.path.basename(target)))
        real(source, target)

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(os, "rename", rename)
    open_replica("above/replica", synchronous="FULL")
    assert calls == [
        ("fsync", tmp_path.parent.name),
        ("fsync", tmp_path.name),
        ("fsync", "above"),
        ("fsync", "log.sqlite3.new"),
        ("fsync", "data.sqlite3.new"),
        ("fsync", "replica"),
        ("rename", "data.sqlite3"),
        ("rename", "log.sqlite3"),
        ("fsync", "replica"),
        ("fsync", "replica"),
    ]


def test_the_directory_is_synced_after_the_write_ahead_logs_are_created(open_replica, monkeypatch):
    """SQLite creates the -wal file at each start, and ignores an error when it syncs the directory. A power failure
    could then delete the file with all acknowledged entries (found by the crash point tests)."""
    open_replica("replica", synchronous="FULL").close()
    logs = {f"{name}-wal" for name in FILES}
    seen = []

    def fsync(descriptor, real=os.fsync):
        if os.path.isdir(path := os.readlink(f"/proc/self/fd/{descriptor}")) and logs <= set(os.listdir(path)):
            seen.append(path)
            raise OSError(errno.EIO, "Input/output error")
        real(descriptor)

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(StartRefused, match="Input/output error"):
        open_replica("replica", synchronous="FULL")
    assert len(seen) == 1


def test_the_parent_of_an_existing_directory_is_synced(open_replica, tmp_path, monkeypatch):
    """The process was killed before it synced the parent: a power failure could delete the directory later."""
    synced = []

    def fsync(descriptor, real=os.fsync):
        synced.append(os.readlink(f"/proc/self/fd/{descriptor}"))
        real(descriptor)

    (tmp_path / "above").mkdir()
    monkeypatch.setattr(os, "fsync", fsync)
    open_replica("above/replica", synchronous="FULL").close()
    assert synced[:2] == [str(tmp_path), str(tmp_path / "above")]
    synced.clear()
    open_replica("above/replica", synchronous="FULL")
    assert synced == [str(tmp_path / "above"), str(tmp_path / "above" / "replica")]


def test_two_servers_may_create_their_parent_directory_at_once(open_replica, tmp_path, monkeypatch):
    """Found by the benchmarks: the second server did not start."""
    isdir = os.path.isdir

    def not_yet(path):
        if path != str(tmp_path / "common"):
            return isdir(path)
        os.makedirs(path, exist_ok=True)
        monkeypatch.setattr(os.path, "isdir", isdir)
        return False

    monkeypatch.setattr(os.path, "isdir", not_yet)
    open_replica("common/one")


def test_the_parent_directory_need_not_be_readable(open_replica, tmp_path, monkeypatch):
    def open_(path, *arguments, real=os.open):
        if path == str(tmp_path):
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return real(path, *arguments)

    (tmp_path / "replica").mkdir()
    monkeypatch.setattr(os, "open", open_)
    open_replica("replica", synchronous="FULL")


@pytest.mark.skipif(not os.path.isdir("/proc/self/cwd"), reason="no file system without fsync")
def test_the_parent_may_be_on_a_file_system_that_cannot_be_synced(tmp_path, monkeypatch):
    """For example if a disk is mounted in a read-only image: fsync fails there with EINVAL."""
    monkeypatch.chdir(tmp_path)
    open_directory("/proc/self/cwd", ballast_bytes=0).close()
    assert {*FILES} <= {*os.listdir(tmp_path)}


@pytest.mark.parametrize("not_renamed", FILES)
def test_an_incomplete_rename_is_completed(open_replica, not_renamed):
    """Two renames may reach the disk in any order before the directory is synced; the next start completes them."""
    directory = open_replica()
    directory.close()
    for left in (f"{not_renamed}-wal", f"{not_renamed}-shm"):
        Path(directory.path, left).unlink(missing_ok=True)
    os.rename(os.path.join(directory.path, not_renamed), os.path.join(directory.path, f"{not_renamed}.new"))
    reopened = open_replica()
    assert reopened.log.restore() == Restored() and reopened.data.position() == (0, 0)


def test_temporary_files_are_deleted_at_the_start(open_replica):
    directory = open_replica()
    directory.close()
    for name in ("probe.new", "log.sqlite3.new"):
        Path(directory.path, name).write_bytes(b"half")
    open_replica()
    assert not any(name.endswith(".new") for name in os.listdir(directory.path))


def test_a_log_that_begins_after_the_data_refuses_the_start(open_replica):
    directory = open_replica()
    directory.log.reset(5, 1)
    directory.close()
    assert "the log begins after entry 5, but the data end at entry 0" in refusal(open_replica)


def test_a_log_whose_term_is_below_the_data_refuses_the_start(open_replica):
    directory = open_replica()
    directory.log.save(Ready(hard_state=HardState(2, 1), entries=entries(1)))
    write_checkpoint(directory, 1, 3)
    directory.close()
    assert "term 2, the data at 3" in refusal(open_replica)


def test_different_terms_at_one_index_refuse_the_start(open_replica):
    directory = open_replica()
    directory.log.save(Ready(hard_state=HardState(9, 1)))
    write_checkpoint(directory, 4, 3)
    directory.log.reset(4, 2)
    directory.close()
    assert "at 4 the log has term 2, the data have 3" in refusal(open_replica)


def test_completing_a_snapshot_keeps_later_paxos_slots(open_replica, copy_crashed):
    directory = open_replica()
    directory.bind({"consensus": "paxos"})
    directory.log.save(Ready(hard_state=HardState(6001, 0), entries=entries(2, 8, 9)))
    checkpoint = directory.data.checkpoint(fresh=True)
    write_rows(checkpoint, [Row(0, 1, "key", "k", "v")])
    checkpoint.commit(7, 5002)
    completed = open_replica(copy_crashed(directory))
    assert completed.log.restore() == Restored(HardState(6001, 0), Position(7, 5002), entries(8, 9))


@pytest.mark.parametrize(("chosen_up_to", "first"), [(0, 4), (2, 4), (3, 1)])
def test_paxos_slots_below_the_data_are_kept_only_if_chosen(open_replica, copy_crashed, chosen_up_to, first):
    """Below the position of an installed snapshot, the log may contain values that were not chosen."""
    directory = open_replica()
    directory.bind({"consensus": "paxos"})
    directory.log.save(Ready(hard_state=HardState(6001, chosen_up_to), entries=entries(1, 2, 3, 5)))
    write_checkpoint(directory, 3, entries(3)[0].term)
    log = open_replica(copy_crashed(directory)).log
    assert [entry.index for entry in log.restore().entries] == [index for index in (1, 2, 3, 5) if index >= first]


@pytest.mark.parametrize("saved", [(), (1, 2, 3), (1, 2, 3, 4, 5, 6, 7, 8, 9)])
def test_a_crash_between_data_and_log_of_a_snapshot_is_completed(open_replica, copy_crashed, saved):
    """The log does not contain the position of the data, so its entries are deleted; term and vote stay."""
    directory = open_replica()
    directory.log.save(Ready(hard_state=HardState(6, 3), entries=entries(*saved)))
    checkpoint = directory.data.checkpoint(fresh=True)
    write_rows(checkpoint, [Row(0, 1, "key", "k", "v")])
    checkpoint.commit(7, 5)
    completed = open_replica(copy_crashed(directory))
    assert completed.log.restore() == Restored(HardState(6, 3), Position(7, 5))
    reopened = open_replica(copy_crashed(completed, "once_more"))
    assert reopened.log.restore() == Restored(HardState(6, 3), Position(7, 5))


def test_a_disk_error_while_a_snapshot_is_completed_refuses_the_start(open_replica, copy_crashed, monkeypatch):
    """The next start completes it."""

    def reset(log, index, term):
        raise sqlite3.OperationalError("disk I/O error")

    directory = open_replica()
    checkpoint = directory.data.checkpoint(fresh=True)
    directory.log.save(Ready(hard_state=HardState(6, 3)))
    checkpoint.commit(7, 5)
    name = copy_crashed(directory)
    monkeypatch.setattr(LogStore, "reset", reset)
    with pytest.raises(StartRefused, match="disk I/O error"):
        open_replica(name)
    monkeypatch.undo()
    assert open_replica(name).log.restore() == Restored(HardState(6, 3), Position(7, 5))


@pytest.mark.parametrize("trimmed", [0, 2, 3])
def test_a_log_that_contains_the_position_of_the_data_is_kept(open_replica, copy_crashed, trimmed):
    directory = open_replica()
    directory.log.save(Ready(hard_state=HardState(2, 1), entries=entries(1, 2, 3, 4, 5)))
    write_checkpoint(directory, 3, 1)
    if trimmed:
        directory.log.trim(trimmed, 1, 1)
    reopened = open_replica(copy_crashed(directory))
    boundary = Position(trimmed, 1) if trimmed else Position()
    assert reopened.log.restore() == Restored(HardState(2, 1), boundary, entries(*range(trimmed + 1, 6)))


def test_saved_entries_survive_a_kill(open_replica, copy_crashed):
    directory = open_replica()
    for index in range(1, 50):
        directory.log.save(Ready(hard_state=HardState(index, 1), entries=entries(index, term=index)))
        if index % 10 == 0:
            reopened = open_replica(copy_crashed(directory, f"at{index}"))
            assert reopened.log.restore().hard_state.term == index
            assert len(reopened.log.restore().entries) == index


def test_an_old_sqlite_refuses_the_start(open_replica, tmp_path, monkeypatch):
    """SQLite itself would report a syntax error near "STRICT"."""
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.34.1")
    assert "uses SQLite 3.34.1, and 3.37.0 or newer is needed" in refusal(open_replica)
    assert os.listdir(tmp_path) == []


def test_an_sqlite_without_json_is_refused(open_replica, tmp_path, monkeypatch):
    """Before 3.38 it was an option of the build, which only merging runs would notice."""

    class WithoutJson(sqlite3.Connection):
        def execute(self, sql, *parameters):
            if "json_each" in sql:
                raise sqlite3.OperationalError("no such table: json_each")
            return super().execute(sql, *parameters)

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=WithoutJson))
    assert "without JSON functions (no such table: json_each)" in refusal(open_replica)
    assert os.listdir(tmp_path) == []


def test_a_newer_format_refuses_the_start(open_replica):
    directory = open_replica()
    directory.close()
    connection = sqlite3.connect(os.path.join(directory.path, "log.sqlite3"))
    connection.execute(f"PRAGMA user_version = {LOG.format + 1}")
    connection.close()
    assert "start it with a newer twisted-kv" in refusal(open_replica)


def test_a_damaged_directory_refuses_the_start(open_replica, copy_crashed, tmp_path):
    directory = open_replica()
    for index in range(1, 6):
        directory.log.save(Ready(entries=entries(index)))
    name = copy_crashed(directory)
    wal = tmp_path / name / "log.sqlite3-wal"
    content = bytearray(wal.read_bytes())
    content[700] ^= 8
    wal.write_bytes(content)
    with pytest.raises(Damaged, match="move the whole directory away"):
        open_replica(name)
    assert wal.read_bytes() == content, "the damaged file was changed"


@pytest.mark.parametrize(
    ("prepare", "message"),
    [
        (lambda path: path.write_text("a file"), "File exists"),
        (lambda path: path.mkdir() or path.chmod(0o777), "written by everybody: chmod 700 it"),
        (lambda path: path.mkdir() or path.chmod(0o1777), "written by everybody: name a directory of your own"),
        (lambda path: path.mkdir() or (path / "lock").symlink_to("/nowhere"), "lock"),
        (lambda path: path.mkdir() or (path / "log.sqlite3").mkdir(), "missing"),
    ],
)
def test_an_unusable_directory_refuses_the_start(open_replica, tmp_path, prepare, message):
    prepare(tmp_path / "replica")
    assert message in refusal(open_replica)


def test_a_path_below_a_file_refuses_the_start(open_replica, tmp_path):
    (tmp_path / "file").write_text("")
    assert "file: File exists" in refusal(open_replica, name="file/replica")


def test_an_unwritable_path_refuses_the_start(open_replica, monkeypatch):
    def denied(path, *_):
        raise PermissionError(errno.EACCES, "Permission denied", path)

    monkeypatch.setattr(os, "mkdir", denied)
    assert "replica: Permission denied" in refusal(open_replica)


@pytest.mark.parametrize("name", [file + suffix for file in FILES for suffix in ("", "-wal", "-shm")])
def test_a_read_only_file_refuses_the_start(open_replica, copy_crashed, tmp_path, monkeypatch, name):
    """SQLite would open it, and the replica would stop at its first checkpoint."""
    left = copy_crashed(open_replica())
    (tmp_path / left / name).touch()

    def open_(path, flags, *arguments, real=os.open, **options):
        if os.path.basename(path) == name and flags & os.O_RDWR:
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return real(path, flags, *arguments, **options)

    monkeypatch.setattr(os, "open", open_)
    assert f"/{left}/{name} cannot be written: Permission denied; it must belong to" in refusal(open_replica, name=left)


def test_no_directory_is_created_unless_requested(open_replica, tmp_path):
    assert "is not a directory" in refusal(open_replica, create=False)
    (tmp_path / "replica").mkdir()
    assert "holds no replica" in refusal(open_replica, create=False)
    assert [*(tmp_path / "replica").iterdir()] == []


def test_the_directories_of_a_single_process_are_named(open_replica):
    open_replica("node/controller").close()
    open_replica("node/group").close()
    assert "node/controller or " in refusal(open_replica, name="node", create=False)


def test_the_ballast_can_be_released_and_reserved(open_replica):
    directory = open_replica(ballast_bytes=10_000)
    ballast = Path(directory.path, "ballast")
    assert ballast.stat().st_size == 10_000
    directory.log.save(Ready(entries=entries(*range(1, 60))))
    directory.release_ballast()
    assert not ballast.exists()
    assert Path(directory.path, "log.sqlite3-wal").stat().st_size == 0, (
        "the write-ahead log was not moved into the main file"
    )
    assert not directory.reserve_ballast(spare=1 << 60) and not ballast.exists()
    assert directory.reserve_ballast() and ballast.exists()
    assert directory.reserve_ballast(spare=1 << 60), "a second call fails"


def test_a_start_on_a_full_disk_releases_the_ballast(open_replica, monkeypatch):
    directory = open_replica(ballast_bytes=10_000)
    directory.close()
    released = []
    monkeypatch.setattr(module, "disk_bytes", lambda path: (100, 1 << 30))
    monkeypatch.setattr(module.Ballast, "release", lambda ballast: released.append(ballast))
    open_replica(ballast_bytes=10_000)
    assert len(released) == 1


def test_a_server_starts_without_space_for_the_ballast(open_replica, monkeypatch):
    monkeypatch.setattr(module.Ballast, "reserve", lambda ballast: False)
    directory = open_replica(ballast_bytes=10_000)
    directory.log.save(Ready(entries=entries(1)))
    assert not directory.reserve_ballast()


def test_a_full_disk_while_a_snapshot_is_completed_refuses_the_start(open_replica, monkeypatch):
    directory = open_replica()
    directory.log.save(Ready(hard_state=HardState(6, 3)))
    write_checkpoint(directory, 7, 5)
    directory.close()

    def refused(*_):
        raise SaveRefused("log.sqlite3: database or disk is full")

    monkeypatch.setattr(module.LogStore, "reset", refused)
    assert "make room on the disk" in refusal(open_replica)
    monkeypatch.undo()
    assert open_replica().log.restore() == Restored(HardState(6, 3), Position(7, 5))


def test_an_io_error_is_not_taken_for_a_deleted_directory(open_replica, monkeypatch):
    """After an I/O error it is unknown whether the directory exists."""
    directory = open_replica()

    def unreadable(path):
        raise OSError(errno.EIO, "cannot be read", path)

    with monkeypatch.context() as patched:
        patched.setattr(module.os, "stat", unreadable)
        assert directory.find_loss() is None
    os.unlink(os.path.join(directory.path, "lock"))
    assert directory.find_loss() == f"{directory.path}/lock was deleted while this server ran"
