"""Backups in a directory and in object storage."""

import os
import runpy
import signal
import sys
import threading
from pathlib import Path

import pytest
from click.testing import CliRunner
from fsspec.implementations.memory import MemoryFileSystem
from twisted.internet.defer import CancelledError

from tests.operations.admin.fake_s3 import FOLDER, FakeS3
from tests.operations.admin.test_backup_directory import DATA, read, written
from twisted_kv.cli.all_commands import cli
from twisted_kv.cli.command_runner import call_interruptibly
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin import backup_targets
from twisted_kv.operations.admin.backup_directory import MANIFEST, open_archive
from twisted_kv.operations.admin.backup_folders import try_folder
from twisted_kv.operations.admin.backup_targets import ObjectTarget, Target, parse_target


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> FakeS3:
    return FakeS3(monkeypatch)


@pytest.fixture(params=["directory", "s3", "other driver"])
def folder(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Target:
    monkeypatch.setattr(MemoryFileSystem, "store", {})
    monkeypatch.setattr(MemoryFileSystem, "pseudo_dirs", [""])
    if request.param == "s3":
        return FakeS3(monkeypatch).folder
    return parse_target(str(tmp_path)) if request.param == "directory" else ObjectTarget("memory://bucket/kv")


def test_a_backup_is_read_as_it_was_written_and_never_replaced(folder: Target) -> None:
    target = folder.child("monday")
    with target.writing() as directory:
        written(directory)
    with pytest.raises(CommandRefused, match=r"monday .*: use another"), target.writing() as directory:
        written(directory, {"other": "data"})
    with target.reading() as directory:
        assert read(open_archive(directory)) == DATA


def test_an_empty_listing_lets_no_backup_be_replaced(s3: FakeS3) -> None:
    with s3.folder.writing() as directory:
        written(directory)
    s3.answer = lambda kind, key, execute: {} if kind == "list" else execute()
    with pytest.raises(CommandRefused, match="is not empty"), s3.folder.writing():
        pass


@pytest.mark.parametrize(
    "fault", ["shard fails", "shard is lost", "shard is cut", "manifest fails", "manifest is lost"]
)
def test_a_failed_upload_is_no_backup(s3: FakeS3, fault: str) -> None:
    def answer(kind, key, execute):
        if kind != "put" or fault.split()[0] not in key:
            return execute()
        s3.uploads["parts"] = key
        if fault.endswith("fails"):
            raise RuntimeError("the connection was lost")
        return s3.objects.update({key: b"cut"} if fault.endswith("cut") else {})

    s3.answer = answer
    with pytest.raises(CommandRefused, match=f"^{FOLDER}"), s3.folder.writing() as directory:
        written(directory)
    assert f"kv/{MANIFEST}" not in s3.objects
    assert fault.startswith("manifest") or not (s3.objects or s3.uploads)


@pytest.mark.slow
@pytest.mark.parametrize("silent_from", ["list", "put"])
def test_an_upload_can_be_interrupted_while_the_storage_is_silent(s3: FakeS3, silent_from: str) -> None:
    is_silent, ended = threading.Event(), threading.Event()

    def answer(kind, key, execute):
        if kind == silent_from and not is_silent.is_set():
            is_silent.set()
            os.kill(os.getpid(), signal.SIGINT)
        if is_silent.is_set():
            assert ended.wait(120)
        return execute()

    s3.answer = answer
    before = signal.signal(signal.SIGINT, lambda *_: None)
    try:
        with pytest.raises(CancelledError), s3.folder.writing(call_interruptibly) as directory:
            written(directory)
    finally:
        signal.signal(signal.SIGINT, before)
        ended.set()
        for thread in threading.enumerate():
            if "_discard_upload" in thread.name:
                thread.join()


def test_an_upload_holds_few_small_parts_and_suits_compatible_services(s3: FakeS3, monkeypatch) -> None:
    monkeypatch.setenv("AWS_REGION", "eu-north-1")
    s3.folder.write("file", b"")
    assert s3.options["chunksize"] * s3.options["max_concurrency"] <= 32 << 20
    assert os.environ["AWS_DEFAULT_REGION"] == "eu-north-1"
    assert os.environ["AWS_REQUEST_CHECKSUM_CALCULATION"] == "when_required"


def test_a_missing_bucket_is_not_taken_for_an_empty_one(s3: FakeS3) -> None:
    def answer(*_):
        raise FileNotFoundError("The specified bucket does not exist")

    s3.answer = answer
    assert "bucket does not exist" in CliRunner().invoke(cli, ["restore", FOLDER]).output


@pytest.mark.parametrize(
    "text", ["S3://b/a", "s3:/b/a", "s3:b", "s3//b", " s3://b", "s3:\\\\b", "host:/a", "memory://b/a", "https://b/a"]
)
def test_a_misspelt_url_and_one_that_keeps_nothing_are_refused(text: str) -> None:
    with pytest.raises(CommandRefused, match="not the URL of a storage"):
        parse_target(text)


@pytest.mark.parametrize("text", ["backup-2026-01-01T10:00:00", "./s3:/b", "/mnt/a:/b", "s3", "s3/monday", "file:///a"])
def test_other_texts_are_directories(text: str) -> None:
    assert type(parse_target(text)) is Target


@pytest.mark.parametrize("words", [("restore", "missing"), ("restore", "file"), ("backup", "file")])
def test_a_path_that_is_no_directory_is_wrong_usage(tmp_path: Path, words: tuple[str, str]) -> None:
    (tmp_path / "file").touch()
    assert CliRunner().invoke(cli, [words[0], str(tmp_path / words[1])]).exit_code == 2


def test_a_mount_point_must_be_mounted(tmp_path: Path, monkeypatch) -> None:
    wanted, mounted, point = tmp_path / "fstab", tmp_path / "mounts", tmp_path.resolve() / "my disk"
    line = f"nas:/kv {str(point).replace(' ', chr(92) + '040')} nfs defaults 0 0\n"
    wanted.write_text(f"# a /tmp\n\n/dev/a none swap\n{line}")
    mounted.write_text("/dev/b / ext4\n")
    monkeypatch.setattr(backup_targets, "MOUNT_TABLES", (str(wanted), str(mounted)))
    with pytest.raises(CommandRefused, match="is not mounted"):
        try_folder(Target(f"{point}/kv"))
    with Target(f"{point}/kv").writing():  # a backup by hand goes where its caller says
        pass
    Target(str(tmp_path)).require_mount()
    mounted.write_text(line)
    Target(f"{point}/kv").require_mount()


@pytest.mark.parametrize("url", ["s3://id:hunter22@bucket/kv", "s3://bucket/kv?secret=hunter22", "s3://b/k::hunter22"])
def test_a_secret_in_a_url_is_refused_and_not_repeated(url: str) -> None:
    with pytest.raises(CommandRefused, match="put these into the environment") as refusal:
        parse_target(url)
    assert "hunter22" not in str(refusal.value)


def test_errors_of_the_storage_contain_no_secret(s3: FakeS3, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "made-up/secret\n")

    def refuse(*_):
        raise ValueError(f"invalid header {b'made-up/secret' + bytes([10])!r}")

    s3.answer = refuse
    with pytest.raises(CommandRefused, match=rf"^{FOLDER}: invalid header b'\*\*\*\\n'$"):
        s3.folder.listing()


def test_a_missing_library_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """The module is run again, because an earlier test may have resolved its lazy import."""
    monkeypatch.setitem(sys.modules, "fsspec", None)
    monkeypatch.setattr(os, "environ", {})
    fresh = runpy.run_path(backup_targets.__file__)
    with pytest.raises(CommandRefused, match=r"pip install 'twisted-kv\[s3\]'"):
        fresh["parse_target"]("s3://bucket/kv").listing()
