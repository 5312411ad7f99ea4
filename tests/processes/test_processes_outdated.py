"""All servers of a group are set back to older copies of their directories, as by a restore of virtual machines."""

import shutil

import pytest
from twisted.internet import reactor
from twisted.internet.task import deferLater

from tests.support.process_harness import TIMEOUT_SECONDS, ProcessHarness, process_test, run_command
from twisted_kv.replica.settings import MEMBER_SETTINGS

pytestmark = [pytest.mark.process, pytest.mark.long]


async def set_back(harness, tmp_path):
    """Write, and set all servers of group 100 back to copies without these writes. Their last state is in "*.today"."""
    await harness.join(100)
    servers = harness.cluster.groups[100]
    await harness.clerk.put("key", "yesterday", timeout=TIMEOUT_SECONDS)
    await harness.kill(*servers)
    for server in servers:
        shutil.copytree(tmp_path / server.name, tmp_path / f"{server.name}.copy")
    harness.restart(*servers)
    for number in range(9):
        await harness.clerk.put("key", str(number), timeout=TIMEOUT_SECONDS)
    await deferLater(reactor, MEMBER_SETTINGS.report_seconds + 3)
    await harness.kill(*servers)
    for server in servers:
        (tmp_path / server.name).rename(tmp_path / f"{server.name}.today")
        (tmp_path / f"{server.name}.copy").rename(tmp_path / server.name)
    harness.restart(*servers)

    async def is_noticed():
        report = await run_command(harness, "status")
        return [outage.get("missing", 0) >= 9 for outage in report.get("unserved", ())] == [True]

    await harness.wait_until(is_noticed)
    return servers


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@process_test
async def test_one_newer_directory_brings_all_writes_back(tmp_path, consensus):
    async with ProcessHarness(tmp_path, consensus=consensus) as harness:
        *_, last = await set_back(harness, tmp_path)
        await harness.kill(last)
        shutil.rmtree(tmp_path / last.name)
        (tmp_path / f"{last.name}.today").rename(tmp_path / last.name)
        harness.restart(last)
        assert await harness.clerk.get("key", timeout=TIMEOUT_SECONDS) == "8"


@process_test
async def test_the_loss_can_be_accepted(tmp_path):
    async with ProcessHarness(tmp_path) as harness:
        servers = await set_back(harness, tmp_path)
        await harness.kill(*servers)
        paths = {str(tmp_path / server.name): server for server in servers}
        report = await run_command(harness, "recover", "--again", *paths, "--yes")
        chosen = paths[report["chosen"]]
        harness.restart(chosen)
        await harness.status(chosen)
        await run_command(harness, "readdress", f"100={chosen.endpoint}", error="lacks entries")
        await run_command(harness, "readdress", f"100={chosen.endpoint}", "--newer-servers-lost")
        assert await harness.clerk.get("key", timeout=TIMEOUT_SECONDS) == "yesterday"
