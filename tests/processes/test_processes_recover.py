"""Two of three servers are lost for good, and ``twisted-kv recover`` continues with the third one."""

import shutil

import pytest

from tests.support.process_harness import (
    TIMEOUT_SECONDS,
    ProcessHarness,
    acknowledged,
    joining_server,
    process_test,
    run_command,
    start_writers,
)
from twisted_kv.replica.membership.fencing import EXCLUDED, OTHER_RECOVERY
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Write
from twisted_kv.storage.directory import open_directory

pytestmark = [pytest.mark.process, pytest.mark.long]


def tokens_on_disk(path):
    """Return the values of all writes in the log of a stopped server, which has no checkpoint yet."""
    directory = open_directory(str(path))
    try:
        assert directory.data.position() == (0, 0)
        commands = [command for entry in directory.log.restore().entries for command in entry.commands]
        writes = [value for value in map(GROUP_COMMANDS.decode, commands) if isinstance(value, Write)]
        return {operation.value for write in writes for operation in write.operations}
    finally:
        directory.close()


async def return_in_vain(harness, lost):
    """Start the lost servers again, all at once, and wait until each of them has stopped and said why."""
    before = [harness.read_log(child) for child in lost]
    harness.restart(*lost)
    for child, log in zip(lost, before, strict=True):
        await harness.wait_for_end(child)
        assert child.status == 1
        assert EXCLUDED in harness.read_log(child)[len(log) :]


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@process_test
async def test_a_group_loses_two_of_three_servers_for_good(tmp_path, consensus):
    """Under load. It has all that the third one had, grows to three again, and excludes a server that comes back."""
    async with ProcessHarness(tmp_path, consensus=consensus) as harness:
        await harness.join(100)
        servers = harness.cluster.groups[100]
        writers, running = await start_writers(harness)
        await harness.wait_for_writes(writers, 200)
        lost, left = servers[:2], servers[2]
        await harness.kill(*lost)
        await harness.kill(left)
        had, sent = tokens_on_disk(tmp_path / left.name), acknowledged(writers)
        report = await run_command(harness, "recover", str(tmp_path / left.name), "--yes")
        assert (report["lost"], report["recovered"]) == ([1, 2], True)

        harness.restart(left)
        assert (await harness.status(left))["configuration"] <= 1
        # Under load it may lack the entry that was reported last.
        await run_command(harness, "readdress", f"100={left.endpoint}", "--newer-servers-lost")
        await harness.wait_for_writes(writers, 50)

        # The lost ones are a majority of the old group, and can ask only the controllers. Their leader does so.
        await harness.kill(left)
        harness.restart(*lost)

        async def one_has_stopped():
            return not all(child.running for child in lost)

        await harness.wait_until(one_has_stopped)
        assert any(EXCLUDED in harness.read_log(child) for child in lost)
        await harness.kill(*lost)
        harness.restart(left)
        for node in (4, 5):
            new = joining_server(harness, consensus, 100, node)
            servers.append(new)
            harness.cluster.spawn(new)
            await harness.status(new)
            await run_command(harness, "member", "add", "100", f"{node}={new.endpoint}")

        await return_in_vain(harness, lost)
        await harness.wait_for_writes(writers, 50)
        for writer in writers:
            writer.stopped = True
        await running
        missing = 0
        for writer in writers:
            value = await harness.clerk.get(writer.key, timeout=TIMEOUT_SECONDS)
            found = [token + ";" for token in value.split(";") if token]
            assert len(found) == len(set(found))
            assert {token for token in had if token.startswith(writer.key)} <= set(found)
            absent = set(writer.acknowledged) - set(found)
            assert absent.isdisjoint(had)
            missing += len(absent)
        assert missing < sent
        assert (await harness.admin.query(-1, timeout=TIMEOUT_SECONDS)).groups[100] == tuple(
            [child.endpoint for child in servers[2:]]
        )


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@process_test
async def test_the_controllers_lose_two_of_three_servers_for_good(tmp_path, consensus):
    """The group goes on to follow them."""
    async with ProcessHarness(tmp_path, controllers=3, consensus=consensus, members=1, gids=(100, 101)) as harness:
        await harness.join(100)
        servers = harness.cluster.controllers
        lost, left = servers[:2], servers[2]

        async def has_the_configuration():
            return (await harness.status(left))["configurations"] == 1

        await harness.wait_until(has_the_configuration)
        await harness.kill(*servers)
        report = await run_command(harness, "recover", str(tmp_path / left.name), "--yes")
        assert (report["group"], report["lost"]) == ("controller", [1, 2])
        harness.restart(left)
        for node in (4, 5):
            new = joining_server(harness, consensus, 0, node)
            servers.append(new)
            harness.cluster.spawn(new)
            await harness.status(new)
            await run_command(harness, "member", "add", "controller", f"{node}={new.endpoint}")
        await return_in_vain(harness, lost)
        await harness.join(101)
        await harness.clerk.put("key", "value", timeout=TIMEOUT_SECONDS)

        async def both_serve():
            statuses = [await harness.status(harness.cluster.groups[gid][0]) for gid in (100, 101)]
            return [status["shards"] for status in statuses] == [64, 64]

        await harness.wait_until(both_serve)


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@process_test
async def test_the_directory_of_a_replaced_server_is_refused(tmp_path, consensus):
    """Its group looks lost, but the others are only stopped. They serve again with all their data."""
    async with ProcessHarness(tmp_path, consensus=consensus) as harness:
        await harness.join(100)
        old, *others = servers = harness.cluster.groups[100]
        await harness.clerk.put("key", "old", timeout=TIMEOUT_SECONDS)

        async def has_the_key():  # the other two can acknowledge a write without it
            return (await harness.status(old))["keys"] == 1

        await harness.wait_until(has_the_key)
        await harness.kill(old)
        new = joining_server(harness, consensus, 100, 4)
        servers.append(new)
        harness.cluster.spawn(new)
        await harness.status(new)
        await run_command(harness, "member", "replace", "100", "1", f"4={new.endpoint}")
        await harness.clerk.put("key", "new", timeout=TIMEOUT_SECONDS)
        newest = (await harness.admin.query(-1, timeout=TIMEOUT_SECONDS)).num

        async def has_the_newest_configuration():
            return (await harness.status(new))["configuration"] == newest

        await harness.wait_until(has_the_newest_configuration)
        await harness.kill(*others, new)

        report = await run_command(harness, "recover", str(tmp_path / old.name), "--yes")
        assert report["lost"] == [2, 3], "it does not know that it was replaced"
        harness.restart(old)
        await harness.status(old)
        readdress = ("readdress", f"100={old.endpoint}")
        await run_command(harness, *readdress, error=f"node 2 at {others[0].endpoint}")
        assert (await harness.admin.query(-1, timeout=TIMEOUT_SECONDS)).num == newest
        await harness.kill(old)
        harness.restart(*others, new)
        assert await harness.clerk.get("key", timeout=TIMEOUT_SECONDS) == "new"

        await harness.kill(*others, new)
        harness.restart(old)
        await run_command(harness, *readdress, "--newer-servers-lost")
        assert await harness.clerk.get("key", timeout=TIMEOUT_SECONDS) == "old"

        # Their disks are found after all.
        await harness.kill(old)
        better = [str(tmp_path / server.name) for server in (*others, new)]
        await run_command(harness, "recover", *better, "--yes", error="are a majority of the voters")
        report = await run_command(harness, "recover", *better, "--again", "--yes")
        [found] = [server for server in (*others, new) if report["chosen"].endswith(server.name)]
        harness.restart(found)
        await harness.status(found)
        await run_command(harness, "readdress", f"100={found.endpoint}", "--newer-servers-lost")
        assert await harness.clerk.get("key", timeout=TIMEOUT_SECONDS) == "new"


@process_test
async def test_controllers_from_an_old_copy_change_nothing(tmp_path):
    """A group has applied configurations that they have lost."""
    async with ProcessHarness(tmp_path, members=1, gids=(100, 101)) as harness:
        await harness.join(100, 101)
        [controller] = harness.cluster.controllers
        await harness.kill(controller)
        shutil.copytree(tmp_path / controller.name, tmp_path / "copy")
        harness.restart(controller)
        shard = (await harness.admin.query(-1, timeout=TIMEOUT_SECONDS)).shards.index(100)
        for gid in (101, 100):
            newest = (await harness.admin.move(shard, gid, timeout=TIMEOUT_SECONDS)).num

        async def has_the_newest_configuration():
            return (await harness.status(harness.cluster.groups[100][0]))["configuration"] == newest

        await harness.wait_until(has_the_newest_configuration)
        await harness.kill(controller)
        shutil.rmtree(tmp_path / controller.name)
        (tmp_path / "copy").rename(tmp_path / controller.name)
        harness.restart(controller)
        lost = f"group 100 has configuration {newest}, which the controllers have lost"
        await run_command(harness, "move", str(shard), "101", error=lost)


@process_test
async def test_nothing_is_recovered_while_its_majority_answers(tmp_path):
    """Such a directory would take the place of the others when it starts first, after a power failure."""
    async with ProcessHarness(tmp_path, controllers=3) as harness:
        await harness.join(100)

        async def is_member(server):
            return (await harness.status(server)).get("applied")

        for server in harness.all_servers():
            await harness.wait_until(is_member, server)
        for *others, stopped in (harness.cluster.groups[100], harness.cluster.controllers):
            await harness.kill(stopped)
            recover = ("recover", str(tmp_path / stopped.name), "--yes")
            await run_command(harness, *recover, error=f"{others[0].endpoint}, {others[1].endpoint} still run")
            await harness.kill(others[0])
            assert (await run_command(harness, *recover))["recovered"]


@process_test
async def test_only_one_of_two_recoveries_of_the_controllers_runs(tmp_path):
    """Both led, and made different configurations with the same numbers."""
    async with ProcessHarness(tmp_path, controllers=3, members=1) as harness:
        await harness.join(100)
        first, second, _ = harness.cluster.controllers

        async def have_the_configuration():  # two controllers can acknowledge it without the third
            return [(await harness.status(each))["configurations"] for each in (first, second)] == [1, 1]

        await harness.wait_until(have_the_configuration)
        for child, stopped in ((first, harness.cluster.controllers), (second, [first])):
            await harness.kill(*stopped)
            await run_command(harness, "recover", str(tmp_path / child.name), "--yes")
            harness.restart(child)
            await harness.admin.query(-1, timeout=TIMEOUT_SECONDS)
        harness.restart(first)
        await harness.wait_for_end(first)
        assert OTHER_RECOVERY.format(second.endpoint) in harness.read_log(first) and second.running

        # As after a power failure.
        await harness.kill(second)
        harness.restart(first, second)

        async def one_has_ended():
            return not (first.running and second.running)

        await harness.wait_until(one_has_ended)
