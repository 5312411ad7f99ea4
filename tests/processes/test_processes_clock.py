"""Servers do not depend on the wall clock (hazard 24)."""

import os
from datetime import UTC, datetime

import pytest

from tests.support.process_harness import ProcessHarness, process_test, start_writers, stop_writers, use_sitecustomize

pytestmark = pytest.mark.process

HOUR = 3600.0
ROUNDS = 8

SITECUSTOMIZE = """
import os, time

def stepped(real=time.time, path=os.environ["WALL_CLOCK_OFFSET"]):
    with open(path) as file:
        return real() + float(file.read())

# Before Twisted imports it for its reactor and its log.
time.time = stepped
"""


@pytest.fixture
def step(tmp_path, monkeypatch):
    """A function that sets the offset of all servers' wall clocks, in seconds."""
    offset = tmp_path / "offset"
    use_sitecustomize(monkeypatch, tmp_path, SITECUSTOMIZE)
    monkeypatch.setenv("WALL_CLOCK_OFFSET", str(offset))

    def set_offset(seconds):
        unfinished = tmp_path / "offset.new"
        unfinished.write_text(str(seconds))
        os.replace(unfinished, offset)

    set_offset(0.0)
    return set_offset


@pytest.mark.long
@process_test
async def test_steps_of_the_wall_clock_do_not_affect_writes_or_elections(tmp_path, step):
    """The wall clocks of all servers jump by an hour, then repeatedly: the leader stays, and writes continue.

    Then they stay an hour behind, and the leader is killed. The followers must still count missed heartbeats and elect
    a new leader; without ``reactor.seconds = time.monotonic`` that would take an hour.
    """
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        writers, running = await start_writers(harness)

        async def wait_for_writes():
            await harness.wait_for_writes(writers, 6)

        async def term():
            return (await harness.status(await harness.leader()))["term"]

        async def elections(*offsets):
            """Return the number of elections while the clock takes the first four offsets slowly and the others
            quickly."""
            before = await term()
            for offset in offsets[:4]:
                step(offset)
                await wait_for_writes()
                await harness.sleep(0.5)  # longer than an election timeout
            for offset in 10 * offsets[4:]:
                step(offset)
                await harness.sleep(0.05)
            await wait_for_writes()
            return await term() - before

        await wait_for_writes()
        # On a busy machine there are elections now and then. A dependence on the clock would cause them in every round,
        # but not while the clock stays.
        caused_by_clock = 0
        for _ in range(ROUNDS):
            if not await elections(HOUR, 0.0, -HOUR, 0.0, HOUR, -HOUR):
                break
            caused_by_clock += not await elections(*[-HOUR] * 6)
        assert caused_by_clock <= ROUNDS // 2

        victim = await harness.leader()
        await harness.kill(victim)
        assert await harness.leader() is not victim
        await wait_for_writes()
        await stop_writers(harness, writers, running)
        survivors = [child for child in harness.all_servers() if child is not victim]
    for child in survivors:
        last = harness.read_log(child).splitlines()[-1].split()[0]
        behind = datetime.now(UTC) - datetime.strptime(last, "%Y-%m-%dT%H:%M:%S%z")
        assert 0.9 * HOUR < behind.total_seconds() < 1.1 * HOUR, "the servers' clocks were not changed"
