"""The tests of the Paxos course for the shard master: three controllers on Paxos, ten shards.

The checks are those of ``test_controller_4a``, which include minimal transfers.
"""

from pathlib import Path

import pytest

from tests.scenarios.lab_cluster import CONTROLLERS, NODES, TIMEOUT_SECONDS, Settings, SimulatedLabCluster, gather
from tests.scenarios.test_controller_4a import check, historical_queries, join, minimal_transfers, moves, servers
from twisted_kv.state_machine.configuration import Configuration

ISOLATED = 1


def shard_master(path: Path) -> SimulatedLabCluster:
    """Return three controllers on Paxos that compact their logs often, and no group."""
    return SimulatedLabCluster(Settings(str(path), log_bytes_max=1000, gids=(), consensus="paxos"))


@pytest.mark.slow
def test_basic(tmp_path: Path) -> None:
    """The parts of the course's TestBasic in sequence.

    Fails if the core does not delete slots that a checkpoint contains.
    """

    async def scenario(lab: SimulatedLabCluster) -> None:
        configurations = await repeat_joins_and_leaves(lab)
        await historical_queries(lab, configurations)
        await moves(lab)
        await gather(
            administer(lab, gid, number % 3 + 1, (number + 1) % 3 + 1) for number, gid in enumerate(range(100, 200, 10))
        )
        await check(lab, range(100, 200, 10))
        assert all(lab.first_slot(CONTROLLERS, node) > 1 for node in NODES)
        await minimal_transfers(lab)

    shard_master(tmp_path).run(scenario)


async def repeat_joins_and_leaves(lab: SimulatedLabCluster) -> list[Configuration]:
    """A repeated join of the same servers or a repeated leave changes nothing; server lists are returned unchanged."""
    seen = [await check(lab, ())]
    for gid in (1, 2, 2):
        await join(lab.admin, gid, servers(gid))
        seen.append(await check(lab, range(1, gid + 1)))
    for _ in range(2):
        await lab.leave(1)
        seen.append(await check(lab, (2,)))
    await lab.leave(2)
    seen.append(await check(lab, ()))
    assert [configuration.num for configuration in seen] == [0, 1, 2, 2, 3, 3, 4]
    return seen


async def administer(lab: SimulatedLabCluster, gid: int, one: int, other: int) -> None:
    """Join groups g + 1000 and g through one server, and remove g + 1000 through another."""
    clerk = lab.controller_clerk_of(one)
    await join(clerk, gid + 1000, servers(gid + 1000))
    await join(clerk, gid, servers(gid))
    await lab.controller_clerk_of(other).leave([gid + 1000], timeout=TIMEOUT_SECONDS)


@pytest.mark.slow
def test_unreliable(tmp_path: Path) -> None:
    """Twenty administrators at once use two servers, the third receives nothing from its peers, and a tenth of the
    requests and answers is lost: each change is made exactly once.

    Fails if ``Sessions.recall`` does not return the stored result.
    """

    async def scenario(lab: SimulatedLabCluster) -> None:
        await lab.lead(CONTROLLERS, 2)
        lab.isolate_from_peers(CONTROLLERS, ISOLATED)
        lab.set_unreliable(True)
        await gather(administer(lab, gid, 2 + gid // 10 % 2, 3 - gid // 10 % 2) for gid in range(100, 300, 10))
        assert (await check(lab, range(100, 300, 10))).num == 60

    shard_master(tmp_path).run(scenario)


def test_fresh_query(tmp_path: Path) -> None:
    """A server that receives nothing from its peers returns a change that was made through another server, or does not
    answer until it is connected again.

    Fails if a server answers queries from its own state without a quorum.
    """

    async def scenario(lab: SimulatedLabCluster) -> None:
        await lab.lead(CONTROLLERS, 2)
        await lab.sleep(0.5)
        lab.isolate_from_peers(CONTROLLERS, ISOLATED)
        await join(lab.controller_clerk_of(2), 1001, servers(1001))
        isolated = lab.controller_clerk_of(ISOLATED)
        assert 1001 in (await isolated.query(-1, timeout=TIMEOUT_SECONDS)).groups

        await lab.sleep(5.0)
        await join(lab.controller_clerk_of(2), 1002, servers(1002))
        query = isolated.query(-1, timeout=TIMEOUT_SECONDS)
        await lab.sleep(1.0)
        assert not query.called
        await lab.stop(CONTROLLERS, ISOLATED)
        await lab.start(CONTROLLERS, ISOLATED)
        assert set((await query).groups) == {1001, 1002}

    shard_master(tmp_path).run(scenario)
