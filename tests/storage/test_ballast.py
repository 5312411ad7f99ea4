import errno
import os
import zlib

import pytest

from twisted_kv.storage.ballast import Ballast


@pytest.fixture
def path(tmp_path):
    return str(tmp_path / "ballast")


def test_disk_blocks_are_reserved_and_released(path):
    ballast = Ballast(path, 100_000)
    assert not ballast.is_reserved
    assert ballast.reserve() and ballast.is_reserved
    assert os.stat(path).st_blocks * 512 >= 100_000
    assert os.stat(path).st_mode & 0o777 == 0o600
    assert ballast.reserve()
    ballast.release()
    assert not ballast.is_reserved and not os.path.exists(path)
    ballast.release()


def test_compression_does_not_make_the_ballast_smaller(path):
    """ZFS and btrfs can compress files, and then store zeros in no space at all."""
    assert Ballast(path, 100_000).reserve()
    with open(path, "rb") as file:
        assert len(zlib.compress(file.read())) >= 100_000


def test_a_ballast_of_zeros_is_written_again(path):
    """Earlier releases have left it in the directory."""
    with open(path, "wb") as file:
        file.write(bytes(100_000))
    assert not Ballast(path, 100_000).is_reserved
    assert Ballast(path, 100_000).reserve()
    with open(path, "rb") as file:
        assert len(zlib.compress(file.read())) >= 100_000


def test_on_a_full_disk_no_file_is_left(path, monkeypatch):
    def full(_descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    ballast = Ballast(path, 1000)
    assert not ballast.reserve()
    assert not os.path.exists(path)


def test_a_file_that_cannot_be_created_means_a_full_disk(path, monkeypatch):
    def full(*_arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "open", full)
    assert not Ballast(path, 1000).reserve()


def test_another_error_is_not_taken_for_a_full_disk(path, monkeypatch):
    def broken(_descriptor):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "fsync", broken)
    with pytest.raises(OSError, match="Input"):
        Ballast(path, 1000).reserve()


def test_an_incomplete_ballast_is_completed(path):
    with open(path, "wb") as file:
        file.write(bytes(10))
    ballast = Ballast(path, 1000)
    assert not ballast.is_reserved
    assert ballast.reserve()
    assert os.path.getsize(path) == 1000


def test_a_ballast_of_zero_bytes_is_always_reserved(path):
    ballast = Ballast(path, 0)
    assert ballast.is_reserved and ballast.reserve()
    ballast.release()
    assert ballast.is_reserved and not os.path.exists(path)
