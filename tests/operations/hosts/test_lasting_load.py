"""The balancer acts only on load that lasts."""

import pytest
from msgspec.structs import replace

from twisted_kv.operations.hosts.load_meter import LastingLoad
from twisted_kv.operations.placement.balance import find_imbalance
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.transport.protocol import GroupLoad

BALANCE_SECONDS = 12


def exchanges(rates_at, seconds=120):
    """Return the times of the exchanges between two groups. ``rates_at`` returns shard → requests for a second."""
    load, counts, times = LastingLoad(), [0] * 16, []
    owners = Configuration(1, (1,) * 8 + (2,) * 8, (), (None,) * 16)
    for now in range(seconds):
        for shard, rate in rates_at(now).items():
            counts[shard] += rate
        shards = tuple([(shard, 0, 0, count) for shard, count in enumerate(counts)])
        report = GroupLoad(1, owners.num, False, shards, (0,) * len(shards))
        load.add(now, {1: report, 2: report}, owners, BALANCE_SECONDS)
        loads = load.loads(now, owners, BALANCE_SECONDS)
        if loads and (found := find_imbalance(owners.shards, loads, set())) and found.shards:
            gids, (one, other) = [*owners.shards], found.shards
            gids[one], gids[other] = gids[other], gids[one]
            owners = replace(owners, num=owners.num + 1, shards=tuple(gids))
            times.append(now)
    return times


@pytest.mark.parametrize("shards", [(0, 9, 3, 12, 5, 14), range(8)], ids=["between groups", "within a group"])
@pytest.mark.parametrize("seconds", [1, 2, 5, 10, 20])
def test_a_hot_key_that_wanders_is_not_chased(shards, seconds):
    assert exchanges(lambda now: {shards[now // seconds % len(shards)]: 3000}) == []


def test_load_that_lasts_is_spread_with_a_pause_after_each_exchange():
    first, second = exchanges(lambda now: dict.fromkeys(range(4), 100 if now >= 20 else 0))
    assert 20 + BALANCE_SECONDS <= first <= 22 + BALANCE_SECONDS
    assert BALANCE_SECONDS <= second - first <= BALANCE_SECONDS + 2
