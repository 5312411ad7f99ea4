"""The tests of the Paxos course for sharding: three controllers, three groups of three servers, ten shards.

They also run with Raft. Every ``put_hash`` must return exactly the previous value, also after moves and restarts.
"""

import pytest

from tests.scenarios.lab_cluster import (
    GIDS,
    KEYS,
    NODES,
    SHARDS,
    TIMEOUT_SECONDS,
    LabCluster,
    check_all,
    gather,
    get_available,
    hashed,
    put_all,
    random_text,
    simulated,
)
from twisted_kv.client.clerk import Clerk

CLIENTS = 11


@pytest.mark.slow
@simulated()
async def test_basic(lab: LabCluster) -> None:
    """``put_hash`` returns the old value and stores the hash of both. A key of each shard is correct after each join
    and leave.

    Fails if ``put_hash`` returns the new value, or if rows are not installed.
    """
    await lab.join(100)
    clerk = lab.clerk()
    await clerk.put("a", "x", timeout=TIMEOUT_SECONDS)
    assert await clerk.put_hash("a", "b", timeout=TIMEOUT_SECONDS) == "x"
    assert await clerk.get("a", timeout=TIMEOUT_SECONDS) == hashed("x", "b")
    values = await new_values(lab, clerk)
    for change, gid in ((lab.join, 101), (lab.join, 102), (lab.leave, 100), (lab.leave, 101)):
        await change(gid)
        await lab.sleep(1.0)
        await check_all(clerk, values)
        values = await new_values(lab, clerk)
    await check_all(clerk, values)


@pytest.mark.slow
@simulated()
async def test_move(lab: LabCluster) -> None:
    """A join moves half of the shards. When the group that had all of them fails, exactly these keys are available.

    Fails if a join moves no shards.
    """
    await lab.join(100)
    clerk = lab.clerk()
    values = await new_values(lab, clerk)
    await lab.join(101)
    await lab.sleep(5.0)
    await check_all(clerk, values)
    await lab.stop_group(100)
    answers = await get_available(lab, lab, KEYS)
    assert len(answers) == SHARDS // 2
    assert all(values[key] == value for key, value in answers.items())


@pytest.mark.slow
@simulated()
async def test_limp(lab: LabCluster) -> None:
    """With one server of each group down, all keys stay correct after joins and leaves, also when the other servers of
    a removed group are stopped.

    Fails if two of three servers are not a quorum.
    """
    await lab.join(100)
    await lab.sleep(1.0)  # a group forms only with all its servers, once the controllers have answered
    down = {gid: lab.rng.choice(NODES) for gid in GIDS}
    for gid, node in down.items():
        await lab.stop(gid, node)
    clerk = lab.clerk()
    values = await new_values(lab, clerk)
    for gid in (101, 102):
        await lab.join(gid)
        await lab.sleep(2.0)
        await check_all(clerk, values)
        values = await new_values(lab, clerk)
    for gid in (100, 101):
        await lab.leave(gid)
        await lab.sleep(2.0)
        for node in NODES:
            if node != down[gid]:
                await lab.stop(gid, node)
        await check_all(clerk, values)
        values = await new_values(lab, clerk)
    await check_all(clerk, values)


@pytest.mark.long
@simulated()
async def test_concurrent(lab: LabCluster) -> None:
    """Eleven clients chain ``put_hash`` calls on their own keys while each moves random shards; every result is exact.

    Fails if rows are not installed.
    """
    await hash_and_move(lab)


@pytest.mark.long
@simulated()
async def test_concurrent_unreliable(lab: LabCluster) -> None:
    """The same while a tenth of the requests and a tenth of the answers are lost.

    Fails if ``Sessions.recall`` does not return the stored result.
    """
    lab.set_unreliable(True)
    await hash_and_move(lab)


async def hash_and_move(lab: LabCluster) -> None:
    """Run three rounds of eleven clients."""
    for gid in GIDS:
        await lab.join(gid)

    async def client(number: int) -> None:
        clerk, admin, value = lab.clerk(), lab.controller_clerk(), ""
        for _ in range(3):
            argument = random_text(lab.rng, 5)
            assert await clerk.put_hash(f"client {number}", argument, timeout=TIMEOUT_SECONDS) == value
            value = hashed(value, argument)
            assert await clerk.get(f"client {number}", timeout=TIMEOUT_SECONDS) == value
            await admin.move(lab.rng.randrange(SHARDS), lab.rng.choice(GIDS), timeout=TIMEOUT_SECONDS)
            await lab.sleep(lab.rng.randrange(30) / 1000)

    before = (await lab.query()).num
    await gather(map(client, range(CLIENTS)))
    assert (await lab.query()).num > before


async def new_values(lab: LabCluster, clerk: Clerk) -> dict[str, str]:
    """Put a random string in each shard; return key → value."""
    values = {key: random_text(lab.rng, 20) for key in KEYS}
    await put_all(clerk, values)
    return values
