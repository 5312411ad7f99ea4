"""The tests of the Raft course, part 4A: the configuration controller. Three servers, ten shards, a reliable network.

The course's checks of minimal transfers can never fail. Here every join and leave must need the fewest possible moves,
computed by a formula that builds no configuration.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

import pytest

from tests.scenarios.lab_cluster import CONTROLLERS, NODES, SHARDS, TIMEOUT_SECONDS, LabCluster, gather, simulated
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.state_machine.configuration import Configuration


@pytest.mark.slow
@simulated(gids=())
async def test_basic(lab: LabCluster) -> None:
    """The six steps of the course's TestBasic on one cluster."""
    configurations = await join_and_leave(lab)
    await historical_queries(lab, configurations)
    await moves(lab)
    await concurrent_leaves_and_joins(lab)
    await minimal_transfers(lab)
    await lab.leave(*range(120, 200, 10))
    await minimal_transfers(lab)


async def join_and_leave(lab: LabCluster) -> list[Configuration]:
    """After each change the groups are listed, the shards balanced, and the server lists unchanged and in order. Return
    the configurations.

    Fails if the controller sorts the servers of a group, or if ``_with_groups`` keeps the previous owners.
    """
    seen = [await check(lab, ())]
    await join(lab.admin, 1, servers(1))
    seen.append(await check(lab, (1,)))
    await join(lab.admin, 2, servers(2))
    seen.append(await check(lab, (1, 2)))
    assert seen[-1].groups == {1: ("c1", "a1", "b1"), 2: ("c2", "a2", "b2")}
    await lab.leave(1)
    seen.append(await check(lab, (2,)))
    await lab.leave(2)
    seen.append(await check(lab, ()))
    assert [configuration.num for configuration in seen] == [0, 1, 2, 3, 4]
    return seen


async def historical_queries(lab: LabCluster, configurations: Sequence[Configuration]) -> None:
    """A query by number returns the same configuration as before, with each server down in turn.

    Fails if a query for an old number returns the newest configuration.
    """
    for node in NODES:
        await lab.stop(CONTROLLERS, node)
        for configuration in configurations:
            assert await lab.query(configuration.num) == configuration
        await lab.start(CONTROLLERS, node)


async def moves(lab: LabCluster) -> None:
    """A move creates a configuration only if the owner changes, and changes nothing else.

    As in the course, the first five shards move to one group and the rest to another; then vice versa, because the
    shards may already be distributed like that.

    Fails if ``_move`` rebalances, or creates a configuration for the present owner.
    """
    await join(lab.admin, 503, servers(503))
    first = newest = await join(lab.admin, 504, servers(504))
    for lower, upper in ((503, 504), (504, 503)):
        for shard in range(SHARDS):
            gid = lower if shard < 5 else upper
            before = newest
            newest = await lab.move(shard, gid)
            assert newest.num == before.num + (before.shards[shard] != gid)
            assert newest.shards == (*before.shards[:shard], gid, *before.shards[shard + 1 :])
        assert (await lab.query()).shards == (lower,) * 5 + (upper,) * 5
    assert newest.num >= first.num + SHARDS
    await lab.leave(503)
    await lab.leave(504)
    await check(lab, ())


async def concurrent_leaves_and_joins(lab: LabCluster) -> None:
    """Ten administrators join groups g + 1000 and g, then remove g + 1000, all at the same time: ten groups remain,
    with one shard each.

    Fails if two administrators get the same session.
    """

    async def administer(gid: int) -> None:
        clerk = lab.controller_clerk()
        await join(clerk, gid + 1000, servers(gid + 1000))
        await join(clerk, gid, servers(gid))
        await clerk.leave([gid + 1000], timeout=TIMEOUT_SECONDS)

    before = (await lab.query()).num
    await gather(administer(gid) for gid in range(100, 200, 10))
    configuration = await check(lab, range(100, 200, 10))
    assert configuration.num == before + 30


async def minimal_transfers(lab: LabCluster) -> None:
    """Groups 11 … 15 join and leave one by one: shards move only to the new group or from the removed one, and as few
    as possible.

    Fails if ``rebalance`` distributes all shards anew, or if ``_shards_per_group`` gives the larger numbers to the
    lowest gids instead of the groups with most shards.
    """
    newest = await lab.query()
    old = frozenset(newest.groups)
    for gid in range(11, 16):
        before, newest = newest, await join(lab.admin, gid, servers(gid))
        check_moves(before, newest)
        assert all(to in (own, gid) for own, to in zip(before.shards, newest.shards, strict=True))
    await check(lab, old | {*range(11, 16)})
    for gid in range(11, 16):
        before, newest = newest, await lab.leave(gid)
        check_moves(before, newest)
        assert all(to == own for own, to in zip(before.shards, newest.shards, strict=True) if own != gid)
    await check(lab, old)


@pytest.mark.slow
@simulated(gids=())
async def test_multi(lab: LabCluster) -> None:
    """Several groups in one call create one balanced configuration with the fewest moves; a new leader returns the same
    configuration as the previous one.

    Fails if ``_leave`` removes only the first gid, or if each replica rebalances in another order (``set``).
    """
    first = await lab.admin.join({1: servers(1), 2: servers(2)}, timeout=TIMEOUT_SECONDS)
    assert (first.num, await check(lab, (1, 2))) == (1, first)
    await join(lab.admin, 3, servers(3))
    listed = await check(lab, (1, 2, 3))
    assert listed.groups == {gid: (f"c{gid}", f"a{gid}", f"b{gid}") for gid in (1, 2, 3)}
    assert (await lab.leave(1, 3)).num == 3
    assert (await check(lab, (2,))).groups == {2: servers(2)}
    await lab.leave(2)
    await check(lab, ())
    await concurrent_multi_leaves_and_joins(lab)
    await minimal_multi_transfers(lab)
    await lab.leave(*range(1002, 1010))
    await minimal_multi_transfers(lab)
    await same_configuration_on_servers(lab)


async def concurrent_multi_leaves_and_joins(lab: LabCluster) -> None:
    """Ten administrators join three groups each in one call and remove two of them, all at the same time."""

    async def administer(gid: int) -> None:
        clerk = lab.controller_clerk()
        await clerk.join({other: servers(other) for other in (gid, gid + 1000, gid + 2000)}, timeout=TIMEOUT_SECONDS)
        await clerk.leave([gid + 1000, gid + 2000], timeout=TIMEOUT_SECONDS)

    before = (await lab.query()).num
    await gather(administer(gid) for gid in range(1000, 1010))
    configuration = await check(lab, range(1000, 1010))
    assert configuration.num == before + 20


async def minimal_multi_transfers(lab: LabCluster) -> None:
    """Groups 11 … 15 join and leave in one call each: shards move only to the new groups and from the removed ones."""
    before = await lab.query()
    new = range(11, 16)
    joined = await lab.admin.join({gid: servers(gid) for gid in new}, timeout=TIMEOUT_SECONDS)
    check_moves(before, joined)
    assert all(to == own or to in new for own, to in zip(before.shards, joined.shards, strict=True))
    await check(lab, [*before.groups, *new])
    left = await lab.leave(*new)
    check_moves(joined, left)
    assert all(to == own or own in new for own, to in zip(joined.shards, left.shards, strict=True))
    assert (joined.num, left.num) == (before.num + 1, before.num + 2)
    await check(lab, before.groups)


async def same_configuration_on_servers(lab: LabCluster) -> None:
    """After the leader is stopped, its successor returns the same configuration."""
    before = await lab.query()
    leader = await lab.find_leader(CONTROLLERS)
    await lab.stop(CONTROLLERS, leader)
    await lab.sleep(3.0)
    assert await lab.query() == before
    assert await lab.find_leader(CONTROLLERS) != leader
    await lab.start(CONTROLLERS, leader)


@pytest.mark.slow
@simulated(gids=())
async def test_minimal_again(lab: LabCluster) -> None:
    """A join and a leave move shards only to the new group and from the removed one, at most four each, and as few as
    possible.

    Fails if ``rebalance`` distributes all shards anew, or if ``_shards_per_group`` gives the larger numbers to the
    groups with fewest shards.
    """
    await join(lab.admin, 1, servers(1))
    first = await join(lab.admin, 2, servers(2))
    second = await join(lab.admin, 3, servers(3))
    assert all(to in (own, 3) for own, to in zip(first.shards, second.shards, strict=True))
    assert count_moves(first, second) <= SHARDS // 3 + 1
    check_moves(first, second)
    third = await lab.leave(1)
    assert all(to == own for own, to in zip(second.shards, third.shards, strict=True) if own != 1)
    assert count_moves(second, third) <= SHARDS // 3 + 1
    check_moves(second, third)
    await check(lab, (2, 3))


# ── checks ─────────────────────────────────────────────────────────────────────────────────────────


def servers(gid: int) -> tuple[str, ...]:
    """Return names whose order changes when they are sorted."""
    return f"c{gid}", f"a{gid}", f"b{gid}"


async def join(admin: ControllerClerk, gid: int, endpoints: Sequence[str]) -> Configuration:
    return await admin.join({gid: endpoints}, timeout=TIMEOUT_SECONDS)


async def check(lab: LabCluster, gids: Iterable[int]) -> Configuration:
    """Check that the newest configuration has exactly these groups and is balanced (max − min ≤ 1); return it."""
    configuration = await lab.query()
    wanted = sorted(gids)
    assert sorted(configuration.groups) == wanted
    owned = Counter(configuration.shards)
    if not wanted:
        assert configuration.shards == (0,) * SHARDS
        return configuration
    assert set(owned) <= set(wanted)
    counts = [owned[gid] for gid in wanted]
    assert max(counts) - min(counts) <= 1
    assert all(configuration.groups[gid] == servers(gid) for gid in wanted)
    return configuration


def check_moves(before: Configuration, after: Configuration) -> None:
    """Check that the groups could not have been balanced with fewer moves."""
    assert count_moves(before, after) == fewest_moves(before.shards, tuple(after.groups))


def count_moves(before: Configuration, after: Configuration) -> int:
    """Return how many shards changed their owner."""
    return sum(own != to for own, to in zip(before.shards, after.shards, strict=True))


def fewest_moves(shards: Sequence[int], gids: Sequence[int]) -> int:
    """Return the smallest number of moves that balances these groups.

    Every group can keep the rounded-down share, and as many groups as there are remaining shards can keep one more.
    """
    share, over = divmod(len(shards), len(gids))
    owned = Counter(shards)
    staying = sum(min(owned[gid], share) for gid in gids)
    return len(shards) - staying - min(over, sum(owned[gid] > share for gid in gids))
