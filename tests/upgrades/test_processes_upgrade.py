"""Upgrades of real clusters, by docs/operate/upgrade.md: from the older formats, and to a next version."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from twisted.internet.defer import ensureDeferred, gatherResults

from tests.support.old_versions import FIRST_RELEASE, FORMAT_3, LEVEL_4, LEVEL_5, extract
from tests.support.process_harness import (
    TIMEOUT_SECONDS,
    WRITES_MIN,
    ProcessHarness,
    acknowledged,
    process_test,
    run_command,
    start_writers,
    stop_writers,
    successor,
    use_sitecustomize,
)
from tests.support.programs import ROOT
from twisted_kv import Append, OutcomeUnknown, Unavailable
from twisted_kv.replica.contention_settings import CONTENTION
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.move_commands import OTHER_FORMAT
from twisted_kv.storage.schema import DATA

PAUSE_SECONDS_MAX = 10.0
"""An election takes less than 1 s; this is enough for a busy machine."""

CHECKPOINT_OFTEN = ("--log-bytes-max", "20000")
NOT_SOURCE = shutil.ignore_patterns("__pycache__", "*.so")
KILL_WHILE_CONVERTING = """
import os, signal

def rename(source, target, rename=os.rename):
    rename(source, target)
    if str(target).endswith("data.sqlite3"):
        os.kill(os.getpid(), signal.SIGKILL)

os.rename = rename
"""

pytestmark = [pytest.mark.process, pytest.mark.long]


def use_version(monkeypatch, path):
    """Start processes with the package in this directory from now on."""
    monkeypatch.setenv("PYTHONPATH", str(path))


async def run_old_command(harness, package, *words):
    """Run ``twisted-kv`` of the version in this directory; return its output."""
    [endpoint, *_] = harness.cluster.controller_endpoints
    command = [sys.executable, "-m", "twisted_kv.operations.admin", "-c", endpoint, "--timeout", "60", *words]
    options = {"env": {**os.environ, "PYTHONPATH": str(package)}, "text": True, "timeout": TIMEOUT_SECONDS}
    return await harness.in_thread(lambda: subprocess.check_output(command, **options))


def data_format(server):
    """The format of a server's data file."""
    path = Path(server.arguments[server.arguments.index("--data") + 1]) / "data.sqlite3"
    with closing(sqlite3.connect(f"file://{path.resolve()}?mode=ro", uri=True)) as connection:
        return connection.execute("PRAGMA user_version").fetchone()[0]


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


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("commit", [FIRST_RELEASE, LEVEL_4, LEVEL_5])
@process_test
async def test_a_cluster_is_upgraded_group_by_group(commit, consensus, tmp_path, monkeypatch):
    """Clients write, shards move, and the members of each group have different checkpoints. The old servers are killed,
    and the new ones once while they convert."""
    monkeypatch.chdir(tmp_path)
    old = extract(commit, tmp_path / "old")
    use_version(monkeypatch, old)
    async with ProcessHarness(tmp_path, controllers=3, gids=(100, 101), consensus=consensus) as harness:
        groups = harness.cluster.groups
        await harness.join(100)
        for server, size in zip(groups[100][1:], ("2000", "20000"), strict=True):
            await harness.kill(server)
            server.arguments = [*server.arguments, "--log-bytes-max", size]
            harness.restart(server)
        values = {f"key/{number}": f"{number} " * 300 for number in range(200)}
        await gatherResults([harness.clerk.put(*item, timeout=TIMEOUT_SECONDS) for item in values.items()])
        entries = {} if commit == FIRST_RELEASE else await read_entries(harness, values)
        writers, running = await start_writers(harness)
        await harness.wait_for_writes(writers, WRITES_MIN)

        async def upgrade(servers):
            await harness.kill(*servers)
            use_sitecustomize(monkeypatch, tmp_path, KILL_WHILE_CONVERTING)
            harness.restart(*servers)
            for server in servers:
                await harness.wait_for_end(server)
            monkeypatch.delenv("PYTHONPATH")
            assert {data_format(server) for server in servers} == {DATA.format}
            harness.restart(*servers)

        async def refuses(gid, other):
            return any(OTHER_FORMAT.format(other) in harness.read_log(server) for server in groups[gid])

        async def has_moved():
            statuses = [await harness.status(server) for server in (*groups[100], *groups[101])]
            return all(each["keys"] and not each["migrations"] for each in statuses)

        monkeypatch.delenv("PYTHONPATH")
        await upgrade(harness.cluster.controllers)
        # Shards move from an old group to a new one with Raft, from a new group to an old one with Paxos.
        first, second = (101, 100) if consensus == "raft" else (100, 101)
        await upgrade(groups[first])
        await harness.join(101)
        await harness.wait_until(refuses, first, second)
        await upgrade(groups[second])
        await harness.wait_until(has_moved)
        await harness.wait_for_writes(writers, WRITES_MIN)
        await stop_writers(harness, writers, running)
        found = await read_entries(harness, values)
        assert {key: entry.value for key, entry in found.items()} == values
        assert found == found | entries
        await run_command(harness, "hash")
        assert (await run_old_command(harness, old, "get", "key/7")).strip() == values["key/7"].strip()
        await run_old_command(harness, old, "put", "by", "an old command")
        await run_old_command(harness, old, "status")
        manifest = json.loads(await run_old_command(harness, old, "backup", "backup", "--json"))
        assert manifest["content"] == (await run_command(harness, "backup", "second backup"))["content"]
        assert manifest["keys"] == len(values) + len(writers) + 1


async def read_entries(harness, keys):
    return {key: await harness.clerk.entry(key, timeout=TIMEOUT_SECONDS) for key in keys}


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
async def test_a_cluster_of_format_3_is_upgraded_server_by_server(tmp_path, monkeypatch):
    """Meanwhile a watched shard moves to and from the old group, with more history than that keeps."""
    monkeypatch.chdir(tmp_path)
    use_version(monkeypatch, extract(FORMAT_3, tmp_path / "old"))
    async with ProcessHarness(tmp_path, controllers=3, gids=(100, 101)) as harness:
        await harness.join(100, 101)
        clerk, groups = harness.clerk, harness.cluster.groups
        # The tag confines the watch to one shard: an old leader lets a watch start over for the changes of other keys.
        watch, in_all_shards = clerk.watch("{watched}"), clerk.watch("other")
        await watch.started
        await in_all_shards.started
        shard = shard_of("{watched}", len((await clerk.configuration()).shards))
        writers, running = await start_writers(harness)
        monkeypatch.delenv("PYTHONPATH")

        async def caught_up(server):
            status = await harness.status(server)
            return status["voter"] and status["behind"] == 0

        async def has_level(server):
            return (await harness.status(server))["level"] == FEATURE_LEVEL

        for step, server in enumerate([*groups[100], *harness.cluster.controllers, *groups[101]]):
            await harness.kill(server, signum=signal.SIGTERM)
            harness.restart(server)
            await harness.wait_until(caught_up, server)
            for number in range(3):
                value = f"{step} {number} " * 150_000
                await clerk.put("{watched}", value, timeout=TIMEOUT_SECONDS)
                change = await watch.next()
                assert (change.value, change.resync) == (value, False)
            await run_command(harness, "move", str(shard), str(100 + step % 2))
        for server in harness.all_servers():
            await harness.wait_until(has_level, server)
        watch.close()
        in_all_shards.close()
        await stop_writers(harness, writers, running)


@process_test
async def test_transactions_begin_when_all_their_groups_are_upgraded(tmp_path, monkeypatch):
    """Before that they have no effect, and a backup works. Afterwards an old client waits for their locks."""
    monkeypatch.chdir(tmp_path)
    old = extract(FORMAT_3, tmp_path / "old")
    use_version(monkeypatch, old)
    async with ProcessHarness(tmp_path, controllers=1, gids=(100, 101)) as harness:
        await harness.join(100, 101)
        clerk, keys = harness.clerk, [f"key/{number}" for number in range(20)]
        await clerk.put_many(dict.fromkeys(keys, ""), timeout=TIMEOUT_SECONDS)
        monkeypatch.delenv("PYTHONPATH")
        for gid in (100, 101):
            with suppress(Unavailable, OutcomeUnknown):
                await clerk.transact(then=[Append(key, "!") for key in keys], timeout=1.0)
                pytest.fail("a group of level 0 has taken part")
            await harness.sleep(CONTENTION.coordinator.first_vote_seconds)
            assert (await run_command(harness, "backup", f"backup {gid}"))["keys"] == len(keys)
            for server in harness.cluster.groups[gid]:
                await harness.kill(server, signum=signal.SIGTERM)
                harness.restart(server)
                await harness.status(server)

        async def append_by_old_client():
            for _ in range(3):
                await run_old_command(harness, old, "append", keys[0], "o")

        appending, count = ensureDeferred(append_by_old_client()), 0
        while not count or not appending.called:
            await clerk.transact(then=[Append(key, "t") for key in keys], timeout=TIMEOUT_SECONDS)
            count += 1
        await appending
        values = await clerk.get_many(keys, atomic=True, timeout=TIMEOUT_SECONDS)
        assert sorted(values.pop(keys[0])) == sorted("ooo" + "t" * count) and {*values.values()} == {"t" * count}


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
    """The copy had lost its directory and never voted again; now it does. Old commands still change the members."""
    monkeypatch.chdir(tmp_path)
    old = extract(LEVEL_4, tmp_path / "old")
    use_version(monkeypatch, old)
    async with ProcessHarness(tmp_path, consensus=consensus) as harness:
        servers = harness.cluster.groups[100]

        async def replace(place, node):
            new = successor(harness, servers[place], node)
            harness.cluster.spawn(new)
            await harness.status(new)
            await run_old_command(harness, old, "member", "replace", "100", str(place + 1), f"{node}={new.endpoint}")
            await harness.wait_for_end(servers[place])
            servers[place] = new

        async def has(server, **wanted):
            return wanted.items() <= (await harness.status(server)).items()

        await harness.join(100)
        await harness.clerk.put("key", "value", timeout=TIMEOUT_SECONDS)
        await replace(0, 4)
        copy = servers[2]
        await harness.kill(copy)
        shutil.rmtree(tmp_path / copy.name)
        harness.restart(copy)
        await harness.wait_until(lambda: has(copy, keys=1, voter=False))
        monkeypatch.delenv("PYTHONPATH")
        await harness.kill(*servers, *harness.cluster.controllers)
        harness.restart(*servers, *harness.cluster.controllers)
        await harness.wait_until(lambda: has(copy, keys=1, voter=True))
        await replace(1, 5)
        await harness.kill(servers[0])
        await harness.clerk.append("key", "s", timeout=TIMEOUT_SECONDS)
        assert await harness.clerk.get("key", timeout=TIMEOUT_SECONDS) == "values"


@pytest.mark.parametrize(("commit", "ttl"), [(FIRST_RELEASE, ()), (LEVEL_4, ()), (LEVEL_4, ("--ttl", "1000"))])
@process_test
async def test_the_backup_before_an_upgrade_leads_back_to_the_old_version(commit, ttl, tmp_path, monkeypatch):
    """The new command takes it. Either command restores it, but the old one knows no times to live in backups."""
    monkeypatch.chdir(tmp_path)
    old, backup = extract(commit, tmp_path / "old"), str(tmp_path / "backup")
    use_version(monkeypatch, old)
    for restorer in (None, ROOT) if ttl else (None, ROOT, old):
        with TemporaryDirectory(dir=tmp_path) as path:
            async with ProcessHarness(Path(path), controllers=1, gids=(100,)) as harness:
                await harness.join(100)
                if restorer is None:
                    await run_old_command(harness, ROOT, "put", "k", "v", *ttl)
                    await run_old_command(harness, ROOT, "backup", backup)
                else:
                    await run_old_command(harness, restorer, "restore", backup)
                    assert (await run_old_command(harness, ROOT, "get", "k")).strip() == "v"


@process_test
async def test_a_lock_in_an_old_backup_is_free_after_a_restore(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    old, backup = extract(LEVEL_4, tmp_path / "old"), str(tmp_path / "backup")
    for package in (old, ROOT):
        use_version(monkeypatch, package)
        with TemporaryDirectory(dir=tmp_path) as path:
            async with ProcessHarness(Path(path), controllers=1, gids=(100,)) as harness:
                await harness.join(100)
                if package == old:
                    async with harness.clerk.lock("deploy", ttl=100):
                        await run_old_command(harness, old, "backup", backup)
                else:
                    assert "1 keys with a lease were left out" in await run_old_command(
                        harness, ROOT, "restore", backup
                    )
                    await harness.clerk.lock("deploy", wait=0).acquire()
