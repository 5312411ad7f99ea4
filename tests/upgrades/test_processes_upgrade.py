"""Upgrades of real clusters: to a next version, and of old clusters that have lost or replaced servers.

The old releases come from the history of the repository.
"""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from twisted.internet.defer import ensureDeferred

from tests.support.old_versions import FIRST_RELEASE, LEVEL_4, extract
from tests.support.process_harness import (
    TIMEOUT_SECONDS,
    WRITES_MIN,
    ProcessHarness,
    acknowledged,
    process_test,
    start_writers,
    stop_writers,
    successor,
)
from tests.support.programs import ROOT
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL

PAUSE_SECONDS_MAX = 10.0
"""An election takes less than 1 s; this is enough for a busy machine."""

CHECKPOINT_OFTEN = ("--log-bytes-max", "20000")
NOT_SOURCE = shutil.ignore_patterns("__pycache__", "*.so")

pytestmark = [pytest.mark.process, pytest.mark.long]


def use_version(monkeypatch, path):
    """Start processes with the package in this directory from now on."""
    monkeypatch.setenv("PYTHONPATH", str(path))


async def run_command_of(harness, package, *words):
    """Run ``twisted-kv`` of the version in this directory; return its output."""
    [endpoint, *_] = harness.cluster.controller_endpoints
    command = [sys.executable, "-m", "twisted_kv.cli", "-c", endpoint, "--timeout", "60", *words]
    options = {"env": {**os.environ, "PYTHONPATH": str(package)}, "text": True, "timeout": TIMEOUT_SECONDS}
    return await harness.in_thread(lambda: subprocess.check_output(command, **options))


async def longest_time_without_writes(harness, writers, running):
    """The longest time without an acknowledged write, until the writers stop."""
    since, known, longest = harness.reactor.seconds(), 0, 0.0
    while not running.called:
        now, count = harness.reactor.seconds(), acknowledged(writers)
        if count > known:
            since, known = now, count
        longest = max(longest, now - since)
        await harness.sleep(0.02)
    return longest


@process_test
async def test_servers_of_the_next_version_take_over_one_by_one(tmp_path, monkeypatch):
    """The feature level of a group rises with its last server, and no write is lost or waits for long."""
    monkeypatch.chdir(tmp_path)
    package = Path(shutil.copytree(ROOT / "twisted_kv", tmp_path / "next" / "twisted_kv", ignore=NOT_SOURCE))
    source = package / "state_machine" / "feature_level.py"
    source.write_text(source.read_text().replace(f"LEVEL: Final = {FEATURE_LEVEL}", f"LEVEL = {FEATURE_LEVEL + 1}"))
    async with ProcessHarness(tmp_path, controllers=3) as harness:

        async def caught_up(server):
            status = await harness.status(server)
            return status["voter"] and status["behind"] == 0

        async def has_next_level(server):
            return (await harness.status(server))["level"] == FEATURE_LEVEL + 1

        await harness.join(100)
        writers, running = await start_writers(harness)
        await harness.wait_for_writes(writers)
        watching = ensureDeferred(longest_time_without_writes(harness, writers, running))
        use_version(monkeypatch, package.parent)
        for servers in (harness.cluster.groups[100], harness.cluster.controllers):
            for server in servers:
                assert not [other.name for other in servers if await has_next_level(other)]
                await harness.kill(server, signum=signal.SIGTERM)
                harness.restart(server)
                await harness.wait_until(caught_up, server)
                await harness.wait_for_writes(writers, WRITES_MIN)
            for server in servers:
                await harness.wait_until(has_next_level, server)
        await stop_writers(harness, writers, running)
        assert await watching < PAUSE_SECONDS_MAX


@process_test
async def test_what_is_left_of_a_group_of_the_first_release_is_recovered(tmp_path, monkeypatch):
    """Two of its three servers are lost, and the controllers are upgraded meanwhile."""
    monkeypatch.chdir(tmp_path)
    use_version(monkeypatch, extract(FIRST_RELEASE, tmp_path / "old"))
    async with ProcessHarness(tmp_path) as harness:
        servers = harness.cluster.groups[100]
        for server in servers:
            server.arguments = [*server.arguments, *CHECKPOINT_OFTEN]
        await harness.join(100)
        await harness.clerk.put("key", "value", timeout=TIMEOUT_SECONDS)
        left = servers[2]

        async def has_the_key():
            return (await harness.status(left))["keys"] == 1

        await harness.wait_until(has_the_key)
        monkeypatch.delenv("PYTHONPATH")
        await harness.kill(*harness.all_servers())
        command = [sys.executable, "-m", "twisted_kv.cli"]
        await harness.in_thread(subprocess.check_call, [*command, "recover", "--yes", str(tmp_path / left.name)])
        harness.restart(left, *harness.cluster.controllers)
        assert (await harness.status(left))["kind"] == "group"
        [controller] = harness.cluster.controllers
        readdress = ["-c", controller.endpoint, "readdress", f"100={left.endpoint}"]
        await harness.in_thread(subprocess.check_call, [*command, *readdress])
        assert await harness.clerk.get("key", timeout=TIMEOUT_SECONDS) == "value"


@process_test
async def test_a_server_that_died_before_the_upgrade_is_replaced(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    use_version(monkeypatch, extract(FIRST_RELEASE, tmp_path / "old"))
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        await harness.clerk.put("key", "value", timeout=TIMEOUT_SECONDS)
        monkeypatch.delenv("PYTHONPATH")
        await harness.kill(*harness.all_servers())
        servers = harness.cluster.groups[100]
        lost = servers.pop()
        harness.restart(*servers, *harness.cluster.controllers)
        new = successor(harness, lost, 4)
        harness.cluster.spawn(new)
        servers.append(new)
        [controller] = harness.cluster.controllers
        replace = ["member", "replace", "100", "3", f"4={new.endpoint}", "-c", controller.endpoint]
        await harness.in_thread(subprocess.check_call, [sys.executable, "-m", "twisted_kv.cli", *replace])
        await harness.kill(servers[0])
        assert await harness.clerk.get("key", timeout=TIMEOUT_SECONDS) == "value"


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@process_test
async def test_a_group_with_a_replaced_server_and_a_copy_is_upgraded(consensus, tmp_path, monkeypatch):
    """The copy had lost its directory and never voted again; now it does."""
    monkeypatch.chdir(tmp_path)
    old = extract(LEVEL_4, tmp_path / "old")
    use_version(monkeypatch, old)
    async with ProcessHarness(tmp_path, consensus=consensus) as harness:
        servers = harness.cluster.groups[100]

        async def replace(package, place, node):
            new = successor(harness, servers[place], node)
            harness.cluster.spawn(new)
            await harness.status(new)
            await run_command_of(harness, package, "member", "replace", "100", str(place + 1), f"{node}={new.endpoint}")
            await harness.wait_for_end(servers[place])
            servers[place] = new

        async def has(server, **wanted):
            return wanted.items() <= (await harness.status(server)).items()

        await harness.join(100)
        await harness.clerk.put("key", "value", timeout=TIMEOUT_SECONDS)
        await replace(old, 0, 4)
        copy = servers[2]
        await harness.kill(copy)
        shutil.rmtree(tmp_path / copy.name)
        harness.restart(copy)
        await harness.wait_until(lambda: has(copy, keys=1, voter=False))
        monkeypatch.delenv("PYTHONPATH")
        await harness.kill(*servers, *harness.cluster.controllers)
        harness.restart(*servers, *harness.cluster.controllers)
        await harness.wait_until(lambda: has(copy, keys=1, voter=True))
        await replace(ROOT, 1, 5)
        await harness.kill(servers[0])
        await harness.clerk.append("key", "s", timeout=TIMEOUT_SECONDS)
        assert await harness.clerk.get("key", timeout=TIMEOUT_SECONDS) == "values"
