"""Groups of two servers and spares, under load."""

import shutil
import signal
import subprocess
import sys

import pytest

from tests.support.process_harness import (
    TEST_SECONDS,
    TIMEOUT_SECONDS,
    ProcessHarness,
    child_data,
    joining_server,
    process_test,
    run_command,
    start_writers,
    stop_writers,
)
from tests.support.tls_harness import TlsHarness
from twisted_kv import Clerk
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, QueryConfiguration
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.protocol import ANSWERS, CTL_QUERY

pytestmark = [pytest.mark.process, pytest.mark.long]
both_cores = pytest.mark.parametrize("consensus", ["raft", "paxos"])


async def wait_for_status(harness, child, **fields):
    """Wait until the status of a server has these fields; None: it lacks this one."""

    async def has_the_fields():
        status = await harness.status(child)
        return all(status.get(name) == value for name, value in fields.items())

    await harness.wait_until(has_the_fields)


async def wait_for_pair(harness):
    """Wait until both servers vote, so that either may be lost; return the primary and the backup."""
    found = []

    async def both_vote():
        servers = {child: await harness.status(child) for child in harness.cluster.groups[100]}
        found[:] = sorted(servers, key=lambda child: servers[child]["role"] != "leader")
        roles = [servers[child]["role"] for child in found]
        return roles == ["leader", "follower"] and not servers[found[0]].get("alone")

    await harness.wait_until(both_vote)
    return found


async def lose(harness, writers, lost):
    """Kill a server of two, and wait until the other one acknowledges writes alone."""
    [left] = [child for child in harness.cluster.groups[100] if child is not lost]
    await harness.kill(lost)
    await wait_for_status(harness, left, alone=True)
    await harness.wait_for_writes(writers, 30)


@both_cores
@pytest.mark.parametrize("first", [0, 1], ids=["primary", "backup"])
@process_test
async def test_a_group_of_two_loses_one_server_then_the_other(tmp_path, consensus, first):
    async with ProcessHarness(tmp_path, members=2, consensus=consensus) as harness:
        await harness.join(100)
        writers, running = await start_writers(harness)
        await harness.wait_for_writes(writers, 30)
        servers = await wait_for_pair(harness)
        lost, left = servers[first], servers[1 - first]
        await lose(harness, writers, lost)
        report = await run_command(harness, "status", "--check")
        assert (report["alone"], report["unreachable"]) == ([100], [lost.endpoint])
        assert {"group": 100, "now": 0, "with_spares": 0} in report["survives"]
        assert [(each["returns"], each["answers"]) for each in report["joining"]] == [(True, False)]

        harness.restart(lost)
        await wait_for_pair(harness)
        await lose(harness, writers, left)
        await stop_writers(harness, writers, running)


@process_test
async def test_a_group_of_two_with_certificates_loses_each_server(tmp_path):
    harness = TlsHarness(tmp_path, members=2)
    try:
        await harness.start()
        async with harness.other_clients_served() as writer:
            for lost in harness.cluster.groups[100]:
                await wait_for_pair(harness)
                await lose(harness, [writer], lost)
                harness.restart(lost)
                await harness.status(lost)
    finally:
        await harness.close()


@both_cores
@process_test
async def test_a_paused_primary_answers_no_read_with_its_old_value(tmp_path, consensus):
    """It wakes up as a leader with a read in its socket, and can reach neither the backup nor the controllers."""
    async with ProcessHarness(tmp_path, members=2, consensus=consensus) as harness:
        await harness.join(100)
        await harness.clerk.put("key", "old", timeout=TIMEOUT_SECONDS)
        primary, backup = await wait_for_pair(harness)
        reader = Clerk(harness.cluster.controller_endpoints, harness.reactor)
        try:
            assert await reader.get("key", timeout=TIMEOUT_SECONDS) == "old"
            primary.kill(signal.SIGSTOP)
            await harness.clerk.put("key", "new", timeout=TIMEOUT_SECONDS)
            others = [backup, *harness.cluster.controllers]
            await harness.kill(*others)
            reading = reader.get("key", timeout=TIMEOUT_SECONDS)
            logged = len(harness.read_log(primary))
            primary.kill(signal.SIGCONT)

            async def has_given_up():
                return "cannot go on alone: the controllers do not answer" in harness.read_log(primary)[logged:]

            await harness.wait_until(has_given_up)
            assert not reading.called
            harness.restart(*others)
            assert await reading == "new"
        finally:
            await reader.close()


@both_cores
@process_test
async def test_a_spare_takes_the_place_of_a_dead_voter(tmp_path, consensus):
    """No command is given after the loss, and clients find the spare when it leads."""
    async with ProcessHarness(tmp_path, consensus=consensus) as harness:
        voters = [*harness.cluster.groups[100]]
        await harness.kill(*voters)
        spare = joining_server(harness, consensus, 100, 4)
        spare.arguments[spare.arguments.index("--join")] = "--spare"
        harness.cluster.groups[100].append(spare)
        for child in (*voters, spare):
            child.arguments += ["--replace-after", "2"]
        harness.restart(*voters, spare)
        await run_command(harness, "join", f"100={','.join(child.endpoint for child in voters)}")
        writers, running = await start_writers(harness)
        await run_command(harness, "member", "add", "100", f"4={spare.endpoint}")

        async def has_a_ready_spare():
            report = await run_command(harness, "status")
            return {"group": 100, "now": 1, "with_spares": 2} in report["survives"] and "joining" not in report

        await harness.wait_until(has_a_ready_spare)
        # On a slow machine it may have got a place already: then the spare is another server.
        [spare] = [child for child in harness.cluster.groups[100] if (await harness.status(child)).get("spare")]
        dead = await harness.leader()
        await harness.kill(dead)
        await wait_for_status(harness, spare, voter=True, spare=None)
        await run_command(harness, "member", "lead", "100", spare.name[-1])
        await harness.wait_for_writes(writers, 30)
        harness.restart(dead)
        await wait_for_status(harness, dead, spare=True)
        await stop_writers(harness, writers, running)


@both_cores
@process_test
async def test_the_lone_server_is_lost_for_good(tmp_path, consensus):
    """The other one does not go on by itself. After ``recover`` it has all writes from the time when both voted."""
    async with ProcessHarness(tmp_path, members=2, consensus=consensus) as harness:
        await harness.join(100)
        writers, running = await start_writers(harness)
        await harness.wait_for_writes(writers, 30)
        lone, other = await wait_for_pair(harness)
        on_both = {token for writer in writers for token in writer.acknowledged}
        await lose(harness, writers, other)
        await stop_writers(harness, writers, running)
        await harness.kill(lone)
        shutil.rmtree(child_data(harness, lone.name))

        harness.restart(other)
        await wait_for_status(harness, other, role="copy")
        [outage] = (await run_command(harness, "status"))["unserved"]
        assert (outage["group"], outage["voters"], outage["pair"]) == (100, 0, True)
        await harness.kill(other)
        await run_command(harness, "recover", str(child_data(harness, other.name)), "--yes")
        harness.restart(other)
        await harness.status(other)
        await run_command(harness, "readdress", f"100={other.endpoint}", "--newer-servers-lost")
        stored = "".join([await harness.clerk.get(writer.key, timeout=TIMEOUT_SECONDS) for writer in writers])
        assert on_both <= {f"{token};" for token in stored.split(";")}

        # With a new server it is a group of two again.
        new = joining_server(harness, consensus, 100, 3)
        harness.cluster.groups[100][:] = [other, new]
        harness.restart(new)
        await run_command(harness, "member", "add", "100", f"3={new.endpoint}")
        writers, running = await start_writers(harness, "white", "black")
        await wait_for_pair(harness)
        await lose(harness, writers, other)
        await stop_writers(harness, writers, running)


@both_cores
@process_test
async def test_a_group_of_two_fails_over_after_the_controllers_were_recovered(tmp_path, consensus):
    async with ProcessHarness(tmp_path, controllers=3, members=2, consensus=consensus) as harness:
        await harness.join(100)
        writers, running = await start_writers(harness)
        await harness.wait_for_writes(writers, 30)
        controllers = harness.cluster.controllers
        await harness.kill(*controllers)
        # Two directories have everything, but are a majority.
        directories = [str(child_data(harness, child.name)) for child in controllers[1:]]
        chosen = (await run_command(harness, "recover", *directories, "--again", "--yes"))["chosen"]
        [recovered] = [child for child in controllers if chosen.endswith(child.name)]
        harness.restart(recovered)
        await wait_for_status(harness, recovered, role="leader")
        identity = (await harness.admin.owner(100, timeout=TIMEOUT_SECONDS)).identity
        query = CONFIGURATION_QUERIES.encode(QueryConfiguration(-1, gid=100, identity=identity))
        network = PBNetwork(harness.reactor)

        async def the_leader_has_reported():
            answer = ANSWERS.decode(await network.call(recovered.endpoint, CTL_QUERY, query, TIMEOUT_SECONDS))
            return answer.recoveries == 1 and not answer.lacks_voters

        await harness.wait_until(the_leader_has_reported)
        await network.close()
        primary, _ = await wait_for_pair(harness)
        await lose(harness, writers, primary)
        await stop_writers(harness, writers, running)


def test_the_demo_with_groups_of_two():
    command = [sys.executable, "-m", "twisted_kv.cli", "demo", "--replicas", "2"]
    output = subprocess.run(command, capture_output=True, text=True, timeout=TEST_SECONDS, check=True).stdout
    for text in ("host-4 runs", "the other hosts serve all keys", "every value was read back"):
        assert text in output
