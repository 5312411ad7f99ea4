"""Damage to files: a power failure keeps their state, a torn write is harmless, a flipped bit is detected or
harmless."""

import os

import pytest

from tests.simulation.core_harness import observed
from tests.support.row_helpers import read_rows, write_rows
from twisted_kv.consensus.types import Entry, HardState, Ready
from twisted_kv.errors import StartRefused
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.cluster.member_factory import SimulatedDirectory
from twisted_kv.simulation.world import disk_corruption
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.rows import Row
from twisted_kv.storage.directory import open_directory


def opened(path):
    return open_directory(str(path), synchronous="OFF", ballast_bytes=0)


def filled(path):
    """Return an open directory with 20 entries and 10 rows, most of them in the write-ahead logs."""
    directory = opened(path)
    for index in range(1, 21):
        directory.log.save(Ready(hard_state=HardState(index, 1), entries=(Entry(index, index, (b"x" * 50,)),)))
    for index in (5, 10, 15):
        checkpoint = directory.data.checkpoint()
        write_rows(checkpoint, [Row(0, 1, "key", f"k{number}", f"v{index}") for number in range(10)])
        checkpoint.commit(index, index)
    return directory


def read_all(path):
    """Return everything that a directory contains."""
    directory = opened(path)
    try:
        restored = directory.log.restore()
        return restored, directory.data.position(), read_rows(directory.data)
    finally:
        directory.close()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_committed_data_survives_a_power_failure_and_a_torn_write(tmp_path, seed):
    """The rest of a transaction that was never acknowledged is dropped."""
    orderly, cut = tmp_path / "a", tmp_path / "b"
    filled(orderly).close()
    directory = filled(cut)
    checkpoint = directory.data.checkpoint()
    write_rows(checkpoint, [Row(0, 1, "key", "k1", "never committed")])
    disk_corruption.power_cut(str(cut), directory.close)
    before = sum(os.path.getsize(cut / name) for name in disk_corruption.FILES)
    disk_corruption.append_torn_transaction(str(cut), World(seed).random_for("torn"))
    assert sum(os.path.getsize(cut / name) for name in disk_corruption.FILES) > before
    assert read_all(cut) == read_all(orderly)


def test_a_power_failure_leaves_the_write_ahead_log(tmp_path):
    directory = filled(tmp_path)
    disk_corruption.power_cut(str(tmp_path), directory.close)
    assert all(os.path.getsize(tmp_path / name) for name in disk_corruption.FILES)


@pytest.mark.slow
def test_a_flipped_bit_is_detected_or_harmless(tmp_path):
    """Some are detected by checksums, others are in unused bytes."""
    outcomes = set()
    whole = None
    for seed in range(40):
        path = tmp_path / str(seed)
        disk_corruption.power_cut(str(path), filled(path).close)
        if whole is None:
            whole = read_copy(path, tmp_path / "whole")
        where = disk_corruption.flip_bit(str(path), World(seed).random_for("flip"))
        try:
            now = read_all(path)
        except StartRefused:
            outcomes.add("refused")
        else:
            assert now == whole, where
            outcomes.add("harmless")
    assert outcomes == {"refused", "harmless"}


def read_copy(path, other):
    other.mkdir()
    for name in disk_corruption.FILES:
        (other / name).write_bytes((path / name).read_bytes())
    return read_all(other)


def test_the_last_two_transactions_are_never_flipped(tmp_path):
    """They cannot be results from torn writes (docs/internals/storage.md)."""
    directory = opened(tmp_path)
    for index in (1, 2):
        directory.log.save(Ready(entries=(Entry(index, 1),)))
    disk_corruption.power_cut(str(tmp_path), directory.close)
    before = {name: (tmp_path / name).read_bytes() for name in disk_corruption.FILES}
    for seed in range(30):
        where = disk_corruption.flip_bit(str(tmp_path), World(seed).random_for("flip"))
        assert not where.startswith("log.sqlite3-wal")
        for name, content in before.items():
            (tmp_path / name).write_bytes(content)


@pytest.mark.parametrize(("synchronous", "survive"), [("FULL", 20), ("EXTRA", 20), ("NORMAL", 0), ("OFF", 0)])
def test_a_power_failure_loses_commits_that_were_not_synced(tmp_path, synchronous, survive):
    """The setting of SQLite decides what is left."""
    directory = open_directory(str(tmp_path), synchronous=synchronous, ballast_bytes=0)
    for index in range(1, 21):
        directory.log.save(Ready(hard_state=HardState(index, 1), entries=(Entry(index, index, (b"x" * 50,)),)))
    watched = SimulatedDirectory(directory, observed(InvariantChecker()))
    disk_corruption.power_cut(str(tmp_path), watched.close, watched.unsynced_files())
    restored, _, _ = read_all(tmp_path)
    assert len(restored.entries) == survive


def test_most_flipped_bits_are_in_used_bytes(tmp_path):
    disk_corruption.power_cut(str(tmp_path), filled(tmp_path).close)
    read_all(tmp_path)  # opening moves what is in the write-ahead logs
    before = {name: (tmp_path / name).read_bytes() for name in disk_corruption.FILES if (tmp_path / name).exists()}
    hits = 0
    for seed in range(100):
        name, place = disk_corruption.flip_bit(str(tmp_path), World(seed).random_for("flip")).split("@")
        hits += before[name][int(place)] != 0
        (tmp_path / name).write_bytes(before[name])
    assert hits >= 60
