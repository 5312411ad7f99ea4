"""The history of configurations returns what was added, and needs little memory for each move."""

import tracemalloc
from random import Random

import pytest

from twisted_kv.state_machine.configuration import GroupEntry, empty_configuration, next_configuration
from twisted_kv.state_machine.controller.config_history import COMPLETE_EVERY, ConfigurationHistory


def configurations(count, moves_max, rng):
    configuration, members = empty_configuration(128), [GroupEntry(1, 1, ("a",))]
    for num in range(1, count + 1):
        if num % 50 == 2:
            members = [members[0], GroupEntry(num, num, (f"b{num}",))]
        gids = [member.gid for member in members]
        shards = [gid if gid in gids else 1 for gid in configuration.shards]
        for _ in range(rng.randint(0, moves_max)):
            shards[rng.randrange(128)] = rng.choice(gids)
        yield (configuration := next_configuration(configuration, members, shards))


def test_it_behaves_like_a_list():
    added, history = [empty_configuration(128)], ConfigurationHistory(empty_configuration(128))
    for configuration in configurations(4 * COMPLETE_EVERY + 1, 40, Random(1)):
        added.append(configuration)
        history.append(configuration)
        assert (len(history), history[-1], history[-2]) == (len(added), added[-1], added[-2])
    assert [*history] == added
    assert history[20:70] == added[20:70] and history[1000:] == []
    with pytest.raises(IndexError):
        history[len(added)]


def test_configurations_with_different_numbers_of_shards_are_kept():
    added = [empty_configuration(shards) for shards in (128, 4, 4, 8, 8)]
    history = ConfigurationHistory(added[0])
    for configuration in added[1:]:
        history.append(configuration)
    assert [*history] == added


def test_a_move_takes_less_than_a_kilobyte():
    history = ConfigurationHistory(empty_configuration(128))
    tracemalloc.start()
    try:
        for configuration in configurations(300, 2, Random(1)):
            history.append(configuration)
        assert tracemalloc.get_traced_memory()[0] < 300 * 1000
    finally:
        tracemalloc.stop()
