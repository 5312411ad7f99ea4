"""Power failures while a directory is opened: unsynced names may be lost, and the next start handles this."""

import os
from contextlib import ExitStack, closing
from functools import partial
from random import Random

import pytest

from twisted_kv.consensus.types import Entry, HardState, Ready
from twisted_kv.errors import StartRefused
from twisted_kv.simulation.world.power_loss import SYNCS_MAX, fail_while_opening
from twisted_kv.storage import directory
from twisted_kv.storage.directory import open_directory


class FixedRandom(Random):
    """Returns the given numbers, then 0.0: everything that can be lost is lost."""

    def __init__(self, *results):
        super().__init__(0)
        self._told = list(results)

    def random(self):
        return self._told.pop(0) if self._told else 0.0


def power_fails_at(number):
    """Return the random number for which the power fails at this sync."""
    return (number - 0.5) / SYNCS_MAX


def opened(path):
    return open_directory(str(path), ballast_bytes=0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_the_next_start_completes_a_new_directory(tmp_path, seed):
    path = tmp_path / "r"
    fail_while_opening(str(path), Random(seed), partial(opened, path))
    opened(path).close()
    assert {"log.sqlite3", "data.sqlite3"} <= set(os.listdir(path))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_an_existing_directory_keeps_its_data(tmp_path, seed):
    first = opened(tmp_path)
    first.log.save(Ready(hard_state=HardState(3, 1), entries=(Entry(1, 3, (b"x",)),)))
    first.close()
    fail_while_opening(str(tmp_path), Random(seed), partial(opened, tmp_path))
    again = opened(tmp_path)
    assert again.log.restore().entries == (Entry(1, 3, (b"x",)),)
    again.close()


def test_unsynced_names_are_lost(tmp_path):
    """The second sync of a new directory comes before its name is synced in the parent directory."""
    path = tmp_path / "r"
    lost = fail_while_opening(str(path), FixedRandom(power_fails_at(2)), partial(opened, path))
    assert (lost, os.listdir(tmp_path)) == (1, [])


def test_unsynced_names_may_also_survive(tmp_path):
    path = tmp_path / "r"
    keeps = FixedRandom(power_fails_at(2), *[0.9] * 20)
    assert fail_while_opening(str(path), keeps, partial(opened, path)) == 0
    assert os.listdir(tmp_path) == ["r"]


def test_without_a_power_failure_the_directory_is_opened_normally(tmp_path):
    opened(tmp_path).close()
    before = sorted(os.listdir(tmp_path))
    assert fail_while_opening(str(tmp_path), FixedRandom(power_fails_at(SYNCS_MAX)), partial(opened, tmp_path)) == 0
    assert sorted(os.listdir(tmp_path)) == before
    opened(tmp_path).close()


@pytest.mark.slow
def test_a_program_that_syncs_no_names_is_detected(tmp_path, monkeypatch):
    """Some of its directories cannot be opened any more."""
    sync = directory._sync
    monkeypatch.setattr(directory, "_sync", lambda path, durable=True: None)
    refused = 0
    for seed in range(40):
        path = tmp_path / str(seed) / "r"

        def opened_at_last(path=path):
            with ExitStack() as held:
                made = held.enter_context(closing(opened(path)))
                sync(str(path))  # the power fails here at the latest
                held.pop_all()
                return made

        dice = Random(seed)
        dice.random()
        fail_while_opening(
            str(path), FixedRandom(power_fails_at(3), *[dice.random() for _ in range(20)]), opened_at_last
        )
        try:
            opened(path).close()
        except StartRefused:
            refused += 1
    assert refused
