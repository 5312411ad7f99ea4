"""Servers are killed at random times under load; no acknowledged write is lost."""

import signal
from random import Random

import pytest

from tests.support.process_harness import TIMEOUT_SECONDS, ProcessHarness, process_test, start_writers, stop_writers

pytestmark = pytest.mark.process


@pytest.mark.long
@process_test
async def test_killed_members_at_random_instants(tmp_path):
    """Hazard 30, scenario 2: one server after the other."""
    random = Random(20261121)
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        writers, running = await start_writers(harness)
        for _ in range(5):
            await harness.sleep(0.2 + random.random())
            victim = harness.cluster.groups[100][int(random.random() * 3)]
            await harness.kill(victim)
            await harness.sleep(random.random())
            harness.restart(victim)
            await harness.wait_for_writes(writers, 100)
        await stop_writers(harness, writers, running)


@pytest.mark.quick
@process_test
async def test_all_servers_killed_at_once(tmp_path):
    """Hazards 19 and 30, scenario 46: the controller and all members, during writes."""
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        before = await harness.admin.query(-1, timeout=TIMEOUT_SECONDS)
        writers, running = await start_writers(harness)
        await harness.wait_for_writes(writers, 300)
        all_servers = harness.all_servers()
        await harness.kill(*all_servers)
        harness.restart(*all_servers)
        await harness.wait_for_writes(writers, 100)
        await stop_writers(harness, writers, running)
        assert await harness.admin.query(-1, timeout=TIMEOUT_SECONDS) == before


@pytest.mark.long
@process_test
async def test_a_stopped_leader_hands_over(tmp_path):
    """SIGTERM ends a server by that signal, after it has transferred its leadership."""
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        writers, running = await start_writers(harness)
        await harness.sleep(1.0)
        leader = await harness.leader()
        await harness.kill(leader, signum=signal.SIGTERM)
        assert leader.status == -signal.SIGTERM
        await harness.sleep(1.0)
        await stop_writers(harness, writers, running)
        assert "Traceback" not in (tmp_path / f"{leader.name}.log").read_text()


@pytest.mark.long
@process_test
async def test_a_resumed_leader_returns_no_old_value(tmp_path):
    """After SIGCONT, the old leader answers a read with the newest value or not at all."""
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        await harness.clerk.put("k", "old", timeout=TIMEOUT_SECONDS)
        paused = await harness.leader()
        paused.kill(signal.SIGSTOP)
        await harness.clerk.put("k", "new", timeout=TIMEOUT_SECONDS)
        paused.kill(signal.SIGCONT)
        for _ in range(20):
            assert await harness.ask(paused, "get", "k") in ("new", None)
        assert await harness.clerk.get("k", timeout=TIMEOUT_SECONDS) == "new"


@pytest.mark.long
@process_test
async def test_a_minority_answers_nothing(tmp_path):
    """One member of three neither reads nor writes."""
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        await harness.clerk.put("k", "v", timeout=TIMEOUT_SECONDS)
        alone, *others = harness.cluster.groups[100]
        await harness.kill(*others)
        assert await harness.ask(alone, "get", "k") is None
        assert await harness.ask(alone, "put", "k", "w") is None
        harness.restart(*others)
        assert await harness.clerk.get("k", timeout=TIMEOUT_SECONDS) in ("v", "w")


@pytest.mark.long
@process_test
async def test_groups_killed_while_shards_move(tmp_path):
    """Hazards 43 and 44: both groups lose their leaders during a move; it completes, and no write is lost."""
    async with ProcessHarness(tmp_path, gids=(100, 101)) as harness:
        await harness.join(100)
        writers, running = await start_writers(harness, *[f"key-{number}" for number in range(6)])
        await harness.sleep(1.0)
        await harness.join(101)
        victims = [await harness.leader(100), await harness.leader(101)]
        await harness.kill(*victims)
        harness.restart(*victims)
        await harness.sleep(1.0)
        await harness.admin.leave([100], timeout=TIMEOUT_SECONDS)
        await harness.sleep(1.0)
        await stop_writers(harness, writers, running)
        newest = await harness.admin.query(-1, timeout=TIMEOUT_SECONDS)
        assert set(newest.shards) == {101}
