"""Backups in a directory and in object storage, and the folders of regular backups."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from fsspec.implementations.memory import MemoryFileSystem
from test_backup_directory import DATA, read, written

from twisted_kv.admin.backup_directory import MANIFEST, open_archive
from twisted_kv.admin.backup_targets import ObjectTarget, Target, adding_backup, find_backup, parse_target
from twisted_kv.errors import CommandRefused

CLUSTER, OTHER_CLUSTER = "c0ffee0123456789", "0dd0dd0123456789"
SHARD = "shard-0001.jsonl.gz"


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Target:
    monkeypatch.setattr(MemoryFileSystem, "store", {})
    monkeypatch.setattr(MemoryFileSystem, "pseudo_dirs", [""])
    return parse_target("memory://bucket/kv/")


@pytest.fixture(params=["directory", "bucket"])
def folder(request: pytest.FixtureRequest, bucket: Target, tmp_path: Path) -> Target:
    return bucket if request.param == "bucket" else parse_target(str(tmp_path))


def put(target: Target, name: str) -> None:
    if isinstance(target, ObjectTarget):
        MemoryFileSystem().pipe_file(f"{target.location}/{name}", b"x")
    else:
        Path(target.location).mkdir(exist_ok=True)
        Path(target.location, name).write_bytes(b"x")


def add(folder: Target, day: int, keep: int = 2, cluster: str = CLUSTER, is_killed: bool = False) -> Target:
    with adding_backup(folder, cluster, datetime(2026, 1, day, tzinfo=UTC), keep) as target:
        if is_killed:
            put(target, SHARD)
        else:
            with target.writing() as directory:
                written(directory, {"day": str(day)})
    return target


def days(folder: Target) -> list[int]:
    """Some object stores list a folder for a while after its last object is gone."""
    is_directory = not isinstance(folder, ObjectTarget)
    return [int(name[13:15]) for name in folder.names() if is_directory or folder.child(name).names()]


def newest(folder: Target) -> Any:
    with find_backup(folder, lambda _: None).reading() as directory:
        return read(open_archive(directory))


def test_a_backup_is_read_as_it_was_written_and_never_replaced(folder: Target) -> None:
    target = folder.child("monday")
    with target.writing() as directory:
        written(directory)
    with pytest.raises(CommandRefused, match=r"monday .*: use another"), target.writing() as directory:
        written(directory, {"other": "data"})
    assert newest(target) == DATA


@pytest.mark.parametrize("fault", ["shard fails", "shard is lost", "shard is cut", "manifest fails"])
def test_a_failed_upload_is_no_backup_and_deletes_none(
    bucket: Target, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    add(bucket, 1, keep=1)
    put_file = MemoryFileSystem.put_file

    def faulty(self: Any, source: str, path: str) -> None:
        if fault.split()[0] not in path:
            put_file(self, source, path)
        elif fault.endswith("fails"):
            raise RuntimeError("the connection was lost")
        elif fault.endswith("cut"):
            self.pipe_file(path, Path(source).read_bytes()[:-1])

    monkeypatch.setattr(MemoryFileSystem, "put_file", faulty)
    with pytest.raises(CommandRefused, match=r"^memory://bucket/kv/backup-20260102"):
        add(bucket, 2, keep=1)
    assert days(bucket) == [1] and newest(bucket) == {"day": "1"}


def test_the_manifest_is_uploaded_last_and_deleted_first(bucket: Target, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    for method in (MemoryFileSystem.put_file, MemoryFileSystem.rm_file):

        def recorded(self: Any, *paths: str, real: Any = method) -> None:
            calls.append(paths[-1].rpartition("/")[2])
            real(self, *paths)

        monkeypatch.setattr(MemoryFileSystem, method.__name__, recorded)
    add(bucket, 1).delete_backup()
    assert calls == [SHARD, MANIFEST, MANIFEST, SHARD]


def test_only_the_newest_complete_backups_are_kept(folder: Target) -> None:
    for day in (1, 2, 3):
        add(folder, day)
    for day in (4, 5, 6, 7):
        add(folder, day, is_killed=True)
    assert days(folder) == [2, 3, 6, 7] and newest(folder) == {"day": "3"}
    add(folder, 8)
    assert days(folder) == [3, 8]


def test_only_our_own_files_are_deleted(folder: Target) -> None:
    first, foreign = add(folder, 1), add(folder, 2, cluster=OTHER_CLUSTER)
    put(first, "notes.txt")
    put(first, f"{SHARD}.copy")
    with folder.child("by-hand").writing() as directory:
        written(directory)
    add(folder, 3, keep=1)
    assert first.names() == ["notes.txt", f"{SHARD}.copy"]
    assert newest(foreign) == {"day": "2"} and newest(folder.child("by-hand")) == DATA


def test_a_run_deletes_no_backup_that_began_after_it(folder: Target) -> None:
    add(folder, 2, keep=1)
    add(folder, 1, keep=1)
    assert newest(folder) == {"day": "2"}


def test_the_backup_of_a_new_cluster_is_not_taken_for_that_of_the_lost_one(folder: Target) -> None:
    add(folder, 1)
    lost, new = add(folder, 2), add(folder, 3, cluster=OTHER_CLUSTER)
    with pytest.raises(
        CommandRefused, match=f"2 clusters, so name one of their newest: {lost.location}, {new.location}"
    ):
        newest(folder)


def test_a_folder_without_a_complete_backup_is_named(folder: Target) -> None:
    with pytest.raises(CommandRefused, match=f"^{folder.location} contains no backup"):
        newest(folder)
    killed = add(folder, 1, is_killed=True)
    with pytest.raises(CommandRefused, match=f"^{folder.location} contains only interrupted backups"):
        newest(folder)
    with pytest.raises(CommandRefused, match=f"^{killed.location} contains an interrupted backup"):
        newest(killed)


def test_a_missing_directory_is_not_created_since_it_may_be_a_mount(tmp_path: Path) -> None:
    with pytest.raises(CommandRefused, match="not a directory: create it, or mount it"):
        add(parse_target(f"file://{tmp_path}/mount"), 1)


@pytest.mark.parametrize("url", ["s3://id:hunter22@bucket/kv", "s3://bucket/kv?secret=hunter22", "s3://b/k::hunter22"])
def test_a_secret_in_a_url_is_refused_and_not_repeated(url: str) -> None:
    with pytest.raises(CommandRefused, match="put these into the environment") as refusal:
        parse_target(url)
    assert "hunter22" not in str(refusal.value)


def test_errors_of_the_storage_contain_no_secret(bucket: Target, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "made-up/secret\n")

    def refuse(*_: Any, **__: Any) -> Iterator[None]:
        raise ValueError(f"invalid header {b'made-up/secret' + bytes([10])!r}")

    monkeypatch.setattr(MemoryFileSystem, "ls", refuse)
    with pytest.raises(CommandRefused, match=r"^memory://bucket/kv: invalid header b'\*\*\*\\n'$"):
        bucket.names()


def test_a_missing_library_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "fsspec", None)
    with pytest.raises(CommandRefused, match=r"pip install 'twisted-kv\[s3\]'"):
        parse_target("s3://bucket/kv").names()
