"""The files of a backup: damaged and incomplete ones are refused."""

import errno
import gzip
import hashlib
import json
import os
import stat
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.backup_directory import (
    _BUFFER_BYTES,
    FORMAT,
    MANIFEST,
    Archive,
    ArchiveWriter,
    ShardEntry,
    make_manifest,
    open_archive,
)
from twisted_kv.operations.admin.import_formats import parse_line
from twisted_kv.state_machine.keys.key_value_hash import format_hash

CONFIGURATION = {"num": 1, "shards": [100] * 2, "groups": {"100": ["tcp:h:1"]}}
DATA: dict[str, str | bytes] = {"a": "ä\n", "b": b"\xff\x00", "c": ""}


def written(directory: Path, data: dict[str, Any] = DATA) -> Archive:
    """Return a complete backup with all keys in shard 1."""
    archive = ArchiveWriter(directory)
    facts = []
    for shard, held in enumerate(({}, data)):
        part = archive.create_file(shard, 1)
        for key, value in held.items():
            part.add({key: value})
        part.finish()
        facts.append(archive.commit_file(part, ShardEntry(shard, 100, 1, 7, 2)))
    archive.finish(make_manifest("2026-01-01T00:00:00Z", "2026-01-01T00:00:01Z", "c0ffee", CONFIGURATION, facts))
    return open_archive(directory)


def read(archive: Archive) -> dict[str, str | bytes]:
    return {stored.key: stored.value for facts in archive.manifest.shards for stored in archive.read_shard(facts)}


def test_a_written_backup_can_be_read(tmp_path: Path) -> None:
    archive = written(tmp_path / "b")
    assert read(archive) == DATA
    manifest = archive.manifest
    assert (manifest.format, manifest.keys, manifest.bytes) == (FORMAT, 3, 8)
    assert [facts.file for facts in manifest.shards] == ["", "shard-0001.jsonl.gz"]
    assert sorted(os.listdir(tmp_path / "b")) == ["manifest.json", "shard-0001.jsonl.gz"]


def test_files_are_gzip_of_json_lines(tmp_path: Path) -> None:
    """It is the input of ``load``, compressed with gzip."""
    archive = written(tmp_path)
    with gzip.open(tmp_path / archive.manifest.shards[1].file) as lines:
        assert {stored.key: stored.value for stored in map(parse_line, lines)} == DATA


@pytest.mark.parametrize("beyond", [-1, 0, 1, _BUFFER_BYTES])
@pytest.mark.parametrize("before", [0, 1])
def test_a_last_line_that_fills_the_write_buffer_ends_the_file(tmp_path: Path, beyond: int, before: int) -> None:
    """Older versions wrote an empty line after it, which they could not restore."""
    data = {f"{number}": "x" for number in range(before)}
    held = sum(len(json.dumps({"key": key, "value": value})) for key, value in data.items())
    data["large"] = "x" * (_BUFFER_BYTES + beyond - held - len(json.dumps({"key": "large", "value": ""})))
    archive = written(tmp_path, data)
    assert read(archive) == data
    with gzip.open(tmp_path / archive.manifest.shards[1].file) as lines:
        assert [line for line in lines if line.isspace()] == []


def test_a_backup_with_empty_lines_is_read(tmp_path: Path) -> None:
    """Older versions wrote them, and they are part of the digest."""
    archive = written(tmp_path)
    empty, full = archive.manifest.shards
    path = tmp_path / full.file
    path.write_bytes(path.read_bytes() + gzip.compress(b"\n"))
    facts = msgspec.structs.replace(full, sha256=hashlib.sha256(path.read_bytes()).hexdigest())
    manifest = msgspec.structs.replace(archive.manifest, shards=(empty, facts)).with_digest()
    (tmp_path / MANIFEST).write_bytes(msgspec.json.encode(manifest))
    assert read(open_archive(tmp_path)) == DATA


def test_a_backup_of_an_earlier_format_is_read(tmp_path: Path) -> None:
    """Its manifest lacks the later fields, and its digest was made without them."""
    written(tmp_path)
    fields = json.loads((tmp_path / MANIFEST).read_text())
    for facts in (fields, *fields["shards"]):
        del facts["leased"], facts["revision"]
    fields |= {"format": 1, "digest": ""}
    fields["digest"] = hashlib.sha256(msgspec.json.encode(fields)).hexdigest()
    (tmp_path / MANIFEST).write_bytes(msgspec.json.encode(fields))
    archive = open_archive(tmp_path)
    assert read(archive) == DATA and archive.manifest.revision == 0


def test_files_are_readable_by_their_owner_only(tmp_path: Path) -> None:
    os.umask(before := os.umask(0))
    try:
        os.umask(0)
        written(tmp_path / "b")
    finally:
        os.umask(before)
    assert stat.S_IMODE((tmp_path / "b").stat().st_mode) == 0o700
    assert {stat.S_IMODE(each.stat().st_mode) for each in (tmp_path / "b").iterdir()} == {0o600}


@pytest.mark.parametrize("left", ["shard-0000.3.new", "manifest.json.new", "shard-0001.jsonl.gz"])
def test_an_interrupted_backup_is_recognised(tmp_path: Path, left: str) -> None:
    (tmp_path / left).write_bytes(b"")
    with pytest.raises(CommandRefused, match="interrupted"):
        open_archive(tmp_path)
    with pytest.raises(CommandRefused, match="interrupted"):
        ArchiveWriter(tmp_path)


def test_a_directory_with_files_is_refused(tmp_path: Path) -> None:
    written(tmp_path / "b")
    with pytest.raises(CommandRefused, match="already contains a backup"):
        ArchiveWriter(tmp_path / "b")
    (tmp_path / "notes").write_text("mine")
    with pytest.raises(CommandRefused, match="not empty"):
        ArchiveWriter(tmp_path)
    with pytest.raises(CommandRefused, match="no backup"):
        open_archive(tmp_path)


def test_large_and_small_pages_stay_in_order(tmp_path: Path) -> None:
    """Only the large ones are compressed in another thread."""
    data = {f"k{number}": str(number) * (100_000 if number % 3 else 1) for number in range(12)}
    archive = written(tmp_path / "b", data)
    assert [*read(archive).items()] == [*data.items()] and sum(archive.verify()) == len(data)


def test_a_large_file_that_cannot_be_synced_fails_the_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(file: Any) -> None:
        raise OSError("the disk has failed")

    monkeypatch.setattr("twisted_kv.operations.admin.backup_directory.sync_file", fail)
    with pytest.raises(OSError, match="the disk has failed"):
        written(tmp_path / "b", {"k": Random(1).randbytes(200_000)})
    assert not [*(tmp_path / "b").glob("*.gz")]


def test_verifying_compares_the_keys_with_their_hash(tmp_path: Path) -> None:
    archive = written(tmp_path / "b")
    shards = [msgspec.structs.replace(each, content=format_hash(1)) for each in archive.manifest.shards]
    with pytest.raises(CommandRefused, match="is damaged"):
        [*Archive(archive.directory, make_manifest("", "", "", CONFIGURATION, shards)).verify()]


def test_abandon_deletes_all_files(tmp_path: Path) -> None:
    archive = ArchiveWriter(tmp_path / "b")
    part = archive.create_file(0, 1)
    part.add({"k": "v" * 1_000_000})
    kept = archive.create_file(1, 1)
    kept.add({"k": "v"})
    kept.finish()
    archive.commit_file(kept, ShardEntry(1, 100, 1, 7, 2))
    archive.discard()
    part.discard()
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("was_there", [False, True])
def test_only_a_new_directory_is_deleted_if_the_backup_fails(tmp_path: Path, was_there: bool) -> None:
    """One that the user has created may have an owner and permissions that the next backup would not give it."""
    directory = tmp_path / "b"
    if was_there:
        directory.mkdir(mode=0o750)
    archive = ArchiveWriter(directory)
    part = archive.create_file(0, 1)
    part.add({"k": "v"})
    part.finish()
    archive.discard()
    assert directory.exists() is was_there
    assert not was_there or os.listdir(directory) == []


def test_a_directory_that_cannot_be_deleted_is_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A mount point, for example. An error would hide the one for which the backup has failed."""
    archive = ArchiveWriter(tmp_path / "b")

    def rmdir(path: Any, **options: Any) -> None:
        raise OSError(errno.EBUSY, "Device or resource busy", path)

    monkeypatch.setattr(os, "rmdir", rmdir)
    archive.discard()
    assert (tmp_path / "b").exists()


@pytest.mark.parametrize("renamed", [False, True])
def test_a_backup_that_cannot_be_completed_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, renamed: bool
) -> None:
    """Also its manifest: without the other files it would look like a damaged backup."""
    archive = ArchiveWriter(tmp_path / "b")
    last = tmp_path / "b" / (MANIFEST if renamed else f"{MANIFEST}.new")

    def fsync(descriptor: int, real: Any = os.fsync) -> None:
        if last.exists():
            raise OSError(errno.EIO, "Input/output error")
        real(descriptor)

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(OSError, match="Input/output error"):
        archive.finish(make_manifest("", "", "c0ffee", CONFIGURATION, []))
    archive.discard()
    assert os.listdir(tmp_path) == []


def test_the_parent_directory_need_not_be_readable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def open_(path: Any, *arguments: Any, real: Any = os.open, **options: Any) -> Any:
        if os.fspath(path) == str(tmp_path):
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return real(path, *arguments, **options)

    monkeypatch.setattr(os, "open", open_)
    assert read(written(tmp_path / "b")) == DATA


def damaged(directory: Path) -> list[tuple[Path, bytes]]:
    """Return each file of a backup with one byte changed, and truncated."""
    made = []
    for path in sorted(directory.iterdir()):
        content = path.read_bytes()
        for position in range(0, len(content), 13):
            made.append((path, content[:position] + bytes([content[position] ^ 0x10]) + content[position + 1 :]))
            made.append((path, content[:position]))
    return made


def test_every_changed_byte_is_detected(tmp_path: Path) -> None:
    """The manifest has the digests of all files, and its own."""
    written(tmp_path)
    for path, content in damaged(tmp_path):
        right = path.read_bytes()
        path.write_bytes(content)
        try:
            if read(open_archive(tmp_path)) == DATA:
                # White space between the fields of the manifest has no meaning.
                assert path.name == MANIFEST
                assert msgspec.json.decode(content) == msgspec.json.decode(right)
        except CommandRefused as refusal:
            assert "\n" not in str(refusal)
        else:
            assert path.name == MANIFEST
        path.write_bytes(right)


def test_a_file_that_is_missing_or_longer_is_refused(tmp_path: Path) -> None:
    archive = written(tmp_path)
    path = tmp_path / archive.manifest.shards[1].file
    path.write_bytes(path.read_bytes() + b"x")
    with pytest.raises(CommandRefused, match="damaged"):
        read(archive)
    path.unlink()
    with pytest.raises(CommandRefused, match="damaged"):
        read(archive)


def test_a_newer_format_and_a_path_outside_the_directory_are_refused(tmp_path: Path) -> None:
    manifest = written(tmp_path).manifest
    newer = msgspec.structs.replace(manifest, format=FORMAT + 1).with_digest()
    (tmp_path / MANIFEST).write_bytes(msgspec.json.encode(newer))
    with pytest.raises(CommandRefused, match="use a newer version"):
        open_archive(tmp_path)
    elsewhere = [msgspec.structs.replace(facts, file="../other") for facts in manifest.shards]
    (tmp_path / MANIFEST).write_bytes(
        msgspec.json.encode(msgspec.structs.replace(manifest, shards=tuple(elsewhere)).with_digest())
    )
    with pytest.raises(CommandRefused, match="invalid file name"):
        open_archive(tmp_path)


@pytest.mark.slow
@settings(max_examples=25)
@given(st.dictionaries(st.text(min_size=1), st.text() | st.binary(), max_size=20))
def test_any_keys_and_values_can_be_read_back(tmp_path_factory: pytest.TempPathFactory, data: dict[str, Any]) -> None:
    assert read(written(tmp_path_factory.mktemp("b") / "b", data)) == data


def test_a_manifest_that_is_nested_too_deeply_is_damaged(tmp_path: Path) -> None:
    """The JSON parser fails at some depth, which must not be reported as a bug."""
    (tmp_path / MANIFEST).write_text("[" * 100_000)
    with pytest.raises(CommandRefused, match="is damaged"):
        open_archive(tmp_path)
