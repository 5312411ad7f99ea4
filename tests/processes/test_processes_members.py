"""Each server of a cluster is lost and replaced, one after the other, under load."""

import shutil
import signal
from random import Random

import pytest
from twisted.internet.defer import ensureDeferred

from tests.support.process_harness import (
    TIMEOUT_SECONDS,
    ProcessHarness,
    child_data,
    joining_server,
    process_test,
    run_command,
    start_writers,
    stop_writers,
    successor,
)
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.operations.admin.member_admin import MemberAdmin
from twisted_kv.transport.network import PBNetwork

pytestmark = [pytest.mark.process, pytest.mark.long]

CONTROLLERS = 0
PAUSE_SECONDS_MAX = 10.0
"""On an idle machine no writer waits longer than an election takes, below a second."""


async def longest_pause(harness, writers):
    """Return the longest time in which one of the writers was not answered."""
    longest, last = 0.0, {writer.key: (0, harness.reactor.seconds()) for writer in writers}
    while not any(writer.stopped for writer in writers):
        for writer in writers:
            count, since = last[writer.key]
            now = harness.reactor.seconds()
            longest = max(longest, now - since)
            if len(writer.acknowledged) != count:
                last[writer.key] = (len(writer.acknowledged), now)
        await harness.sleep(0.02)
    return longest


async def move_all_shards(harness):
    """Let one group serve all shards, after another server than before leads it."""
    await harness.kill(await harness.leader(100))
    await harness.admin.leave([101], timeout=TIMEOUT_SECONDS)


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@process_test
async def test_every_server_is_replaced(tmp_path, consensus):
    """Afterwards no server of the beginning is left, and every acknowledged write is stored."""
    async with ProcessHarness(tmp_path, controllers=3, gids=(100, 101), consensus=consensus) as harness:
        await harness.join(100, 101)
        writers, running = await start_writers(harness, "red", "green", "blue", "white")
        await harness.wait_for_writes(writers, 100)
        pause = ensureDeferred(longest_pause(harness, writers))
        network = PBNetwork(harness.reactor)
        call_leader = LeaderPool(harness.reactor, Random(), network)
        cluster = harness.cluster
        for gid, servers in (*cluster.groups.items(), (CONTROLLERS, cluster.controllers)):
            admin = MemberAdmin(
                gid, [child.endpoint for child in servers], call_leader, harness.reactor, TIMEOUT_SECONDS, print
            )
            for node in (1, 2, 3):
                lost = servers[0]
                await harness.kill(lost)
                shutil.rmtree(child_data(harness, lost.name))
                new = successor(harness, lost, node + 3)
                cluster.spawn(new)
                await harness.status(new)
                await admin.replace(node, node + 3, new.endpoint, is_dead=True)
                servers[:] = [*servers[1:], new]
                if gid:
                    await harness.admin.readdress(gid, cluster.endpoints(gid), timeout=TIMEOUT_SECONDS)
                # So the administrator learns of new controllers, before all that it knows are gone.
                await harness.admin.query(-1, timeout=TIMEOUT_SECONDS)
                await harness.wait_for_writes(writers, 50)
        # No server of a group, and no writer, was started with the address of a present controller.
        await move_all_shards(harness)
        await harness.wait_for_writes(writers, 50)
        await stop_writers(harness, writers, running)
        await network.close()
        assert (await harness.admin.query(-1, timeout=TIMEOUT_SECONDS)).groups[100] == tuple(cluster.endpoints(100))
        assert await pause < PAUSE_SECONDS_MAX


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@process_test
async def test_a_lost_directory_needs_no_command(tmp_path, consensus):
    """Under load, each server loses its disk and is started again with the same options: then it votes again."""
    async with ProcessHarness(tmp_path, controllers=3, consensus=consensus) as harness:
        await harness.join(100)
        writers, running = await start_writers(harness)
        await harness.wait_for_writes(writers, 50)
        for servers in (harness.cluster.groups[100], harness.cluster.controllers):
            added = joining_server(harness, consensus, 100 if servers is harness.cluster.groups[100] else 0, 4)
            group = "controller" if servers is harness.cluster.controllers else "100"
            harness.cluster.spawn(added)
            await harness.status(added)
            await run_command(harness, "member", "replace", group, "1", f"4={added.endpoint}")
            await harness.wait_for_end(servers[0])
            servers[:] = [*servers[1:], added]
            # Its options may name the members later, as after a change of all addresses.
            added.arguments.remove("--join")
            added.arguments += [word for child in servers for word in ("--peer", f"{child.name[-1]}={child.endpoint}")]
            for lost in servers:
                await harness.kill(lost)
                shutil.rmtree(child_data(harness, lost.name))
                harness.restart(lost)

                async def votes(lost=lost):
                    return (await harness.status(lost))["voter"]

                await harness.wait_until(votes)
                await harness.wait_for_writes(writers, 20)
        await stop_writers(harness, writers, running)


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@process_test
async def test_servers_at_new_addresses_keep_their_numbers(tmp_path, consensus):
    """Under load. The first of each group is lost; the others still run, and each of them may lead."""
    async with ProcessHarness(tmp_path, controllers=3, consensus=consensus) as harness:
        await harness.join(100)
        writers, running = await start_writers(harness)
        await harness.wait_for_writes(writers)
        cluster = harness.cluster
        for group, servers, nodes in (
            ("100", cluster.groups[100], (1, 2, 3)),
            ("controller", cluster.controllers, (1,)),
        ):
            await harness.kill(servers[0])
            for node in nodes:
                old = servers[node - 1]
                new = successor(harness, old, node, "new-")
                await run_command(harness, "plan", "member", "replace", group, str(node), new.endpoint)
                cluster.spawn(new)
                members = (await run_command(harness, "member", "replace", group, str(node), new.endpoint))["members"]
                assert members[node - 1] == {"node": node, "endpoint": new.endpoint, "voter": True}
                if node > 1:
                    await harness.wait_for_end(old)
                servers[node - 1] = new
                await harness.wait_for_writes(writers, 20)
        listed = (await harness.admin.query(-1, timeout=TIMEOUT_SECONDS)).groups[100]
        assert listed == tuple(cluster.endpoints(100))
        await stop_writers(harness, writers, running)


@process_test
async def test_a_server_that_leads_a_group_of_its_own_replaces_nobody(tmp_path):
    """It was started with --peer in place of --join, and answers as the leader of a group with the same gid.

    It can found that group because the controller, which would say that the gid is claimed, is paused meanwhile.
    """
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        await harness.clerk.put("key", "value", timeout=TIMEOUT_SECONDS)
        [controller] = harness.cluster.controllers
        controller.kill(signal.SIGSTOP)
        wrong = joining_server(harness, "raft", 100, 4)
        options = [option for option in wrong.arguments if option != "--join"]
        wrong.arguments = [*options, "--peer", f"4={wrong.endpoint}"]
        harness.cluster.groups[100].append(wrong)
        harness.cluster.spawn(wrong)

        async def leads():
            return (await harness.status(wrong))["role"] == "leader"

        await harness.wait_until(leads)
        controller.kill(signal.SIGCONT)
        for _ in range(5):  # the servers are asked in any order
            replace = ("member", "replace", "100", "1", f"4={wrong.endpoint}")
            await run_command(harness, *replace, error="needs an empty directory")
        assert (await harness.admin.query(timeout=TIMEOUT_SECONDS)).num == 1

        listed = ",".join(child.endpoint for child in harness.cluster.groups[100])
        await run_command(harness, "readdress", f"100={listed}", "--unchecked")

        async def is_reported():
            strangers = (await run_command(harness, "status")).get("strangers")
            return strangers == [{"endpoint": wrong.endpoint, "listed": 100, "gid": 100}]

        await harness.wait_until(is_reported)


@process_test
async def test_a_client_follows_when_all_servers_are_replaced(tmp_path):
    """All of them work, so no call fails before the last server is gone that the client knew."""
    async with ProcessHarness(tmp_path, controllers=3) as harness:
        await harness.join(100)
        writers, running = await start_writers(harness)
        await harness.wait_for_writes(writers, 50)
        for group, servers in (("controller", harness.cluster.controllers), ("100", harness.cluster.groups[100])):
            for node in (1, 2, 3):
                new = successor(harness, servers[0], node + 3)
                harness.cluster.spawn(new)
                await harness.status(new)
                await run_command(harness, "member", "replace", group, str(node), f"{node + 3}={new.endpoint}")
                await harness.wait_for_end(servers[0])
                servers[:] = [*servers[1:], new]
        await harness.wait_for_writes(writers, 50)
        await stop_writers(harness, writers, running)
