import os
import stat

import pytest

from twisted_kv.operations.admin.atomic_file import write_atomically, write_durably
from twisted_kv.operations.admin.certs import Authority


def test_the_old_file_stays_until_the_new_one_is_complete(tmp_path):
    path = tmp_path / "dump"
    path.write_text("old")
    path.chmod(0o600)
    with write_atomically(str(path)) as file:
        file.write("new é")
        assert path.read_text() == "old"
    assert path.read_text("utf-8") == "new é"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600, "the permissions are kept"
    assert os.listdir(tmp_path) == ["dump"]


def test_the_owner_is_kept(tmp_path):
    """Else root would take the configuration of a server away from its user with ``init --force``."""
    path = tmp_path / "kv.toml"
    path.write_text("old")
    owner = 12345 if os.geteuid() == 0 else os.geteuid()  # only root can give a file away
    os.chown(path, owner, -1)
    with write_atomically(str(path)) as file:
        file.write("new")
    assert path.stat().st_uid == owner


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_an_error_leaves_the_old_file(tmp_path, error):
    path = tmp_path / "dump"
    path.write_text("old")
    with pytest.raises(error), write_atomically(str(path)) as file:
        file.write("half of it")
        raise error
    assert path.read_text() == "old"
    assert os.listdir(tmp_path) == ["dump"]


def test_a_symbolic_link_is_followed(tmp_path):
    (tmp_path / "there").write_text("old")
    (tmp_path / "link").symlink_to("there")
    with write_atomically(str(tmp_path / "link")) as file:
        file.write("new")
    assert (tmp_path / "link").is_symlink()
    assert (tmp_path / "there").read_text() == "new"


def test_pipes_are_written_directly(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    reader = os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK)
    with write_atomically(str(tmp_path / "pipe")) as file:
        file.write("through")
    assert os.read(reader, 100) == b"through"
    os.close(reader)


def test_the_error_names_the_file(tmp_path):
    with pytest.raises(FileNotFoundError, match="nowhere"), write_atomically(str(tmp_path / "nowhere" / "dump")):
        pass


def test_two_commands_can_write_the_same_file_at_once(tmp_path):
    """As a dump that is started each hour, when one takes longer. Each file is complete; the last one stays."""
    path = tmp_path / "dump"
    with write_atomically(str(path)) as second:
        with write_atomically(str(path)) as first:
            second.write("second, ")
            second.flush()
            first.write("first")
        assert path.read_text() == "first"
        second.write("complete")
    assert path.read_text() == "second, complete"
    assert os.listdir(tmp_path) == ["dump"]


def test_a_pipe_of_the_shell_is_written_directly(tmp_path):
    """As in ``dump /dev/stdout | gzip`` and ``dump >(gzip > dump.gz)``: its link in /proc leads to no path."""
    reading, writing = os.pipe()
    try:
        with write_atomically(f"/dev/fd/{writing}") as file:
            file.write("through")
        assert os.read(reading, 100) == b"through"
    finally:
        os.close(reading)
        os.close(writing)


def write_text(directory):
    with write_atomically(str(directory / "dump")) as file:
        file.write("text")


@pytest.mark.parametrize(
    "write", [write_text, lambda path: write_durably(path / "key", b"k"), lambda path: Authority(path, "prod", 1)]
)
def test_a_file_is_synced_before_it_gets_its_name_and_the_directory_afterwards(tmp_path, monkeypatch, write):
    synced, replace = [], os.replace

    def replace_synced(source, target):
        assert os.stat(source).st_ino in synced
        replace(source, target)
        synced.append("renamed")

    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    monkeypatch.setattr(os, "replace", replace_synced)
    write(tmp_path)
    assert synced[-2:] == ["renamed", tmp_path.stat().st_ino]
