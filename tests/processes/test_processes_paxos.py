"""A cluster of Raft and Paxos groups: shards move between them under load while servers are killed."""

import pytest

from tests.support.process_harness import TIMEOUT_SECONDS, ProcessHarness, process_test, start_writers, stop_writers

pytestmark = pytest.mark.process


@pytest.mark.long
@process_test
async def test_shards_move_between_raft_and_paxos_while_leaders_are_killed(tmp_path):
    """The controller and group 101 use Paxos, group 100 uses Raft; no write is lost in either direction."""
    async with ProcessHarness(tmp_path, gids=(100, 101), consensus="mixed") as harness:

        async def has_finished_moves(gid):
            """Whether a group serves all its shards and has no unfinished migration."""
            owned = (await harness.admin.query(-1, timeout=TIMEOUT_SECONDS)).shards.count(gid)
            status = await harness.status(await harness.leader(gid))
            return status["shards"] == owned and not status["migrations"]

        async def kill_leader_during(change, gid):
            await change
            victim = await harness.leader(gid)
            await harness.kill(victim)
            harness.restart(victim)
            await harness.wait_until(has_finished_moves, gid)

        await harness.join(100)
        writers, running = await start_writers(harness, *(f"key {number}" for number in range(12)))
        await kill_leader_during(harness.join(101), 101)
        await kill_leader_during(harness.admin.leave([100], timeout=TIMEOUT_SECONDS), 101)
        await harness.kill(*harness.cluster.controllers)
        harness.restart(*harness.cluster.controllers)
        await kill_leader_during(harness.join(100), 100)
        await kill_leader_during(harness.admin.leave([101], timeout=TIMEOUT_SECONDS), 100)
        await stop_writers(harness, writers, running)
        assert set((await harness.admin.query(-1, timeout=TIMEOUT_SECONDS)).shards) == {100}
