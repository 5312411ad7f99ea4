"""Two clusters; one of them has joined a group of the other by mistake."""

import re
import time
from pathlib import Path

import pytest

from tests.support.process_harness import TIMEOUT_SECONDS, ProcessHarness, process_test
from tests.support.real_processes import run_kv
from twisted_kv.replica.settings import MEMBER_SETTINGS

pytestmark = pytest.mark.process

PAGE = (Path(__file__).parents[2] / "docs" / "controllers-and-groups" / "losses.md").read_text()
SECTION = PAGE.partition("## Remove a group that belongs to another cluster")[2].partition("\n## ")[0]
KEYS = [f"key {number}" for number in range(20)]


async def command(harness, *arguments):
    """Run ``twisted-kv``; return its exit status and output."""
    ended = await harness.in_thread(run_kv, "-c", harness.cluster.controller_endpoints[0], *arguments)
    return ended.status, ended.output + ended.errors


@pytest.mark.long
@process_test
async def test_a_group_of_another_cluster_is_refused_and_can_be_removed(tmp_path):
    """Requests change nothing in the wrong cluster, and all keys stay available."""
    for name in ("production", "staging"):
        (tmp_path / name).mkdir()
    async with (
        ProcessHarness(tmp_path / "production", members=1) as production,
        ProcessHarness(tmp_path / "staging", members=1, gids=(1,)) as staging,
    ):
        await production.join(100)
        await staging.join(1)
        for key in KEYS:
            await production.clerk.put(key, "production", timeout=TIMEOUT_SECONDS)
            await staging.clerk.put(key, "staging", timeout=TIMEOUT_SECONDS)
        foreign = production.cluster.endpoints(100)
        status, output = await command(staging, "join", f"100={foreign[0]}")
        assert status == 1 and "belongs to cluster" in output

        # Earlier releases did not check the group's identity.
        identity = (await staging.admin.probe(foreign))[foreign[0]].identity
        await staging.admin.join({100: foreign}, identities={100: identity}, timeout=TIMEOUT_SECONDS)
        shards = (await staging.clerk.configuration(timeout=TIMEOUT_SECONDS)).shards
        await staging.clerk.put_many(dict.fromkeys(KEYS, "staging"), timeout=TIMEOUT_SECONDS)
        await staging.admin.move(shards.index(1), 100, timeout=TIMEOUT_SECONDS)
        until = time.monotonic() + MEMBER_SETTINGS.new_owner_seconds + 2
        while time.monotonic() < until:
            for key in KEYS:
                assert await staging.clerk.get(key, timeout=TIMEOUT_SECONDS) == "staging"
                await staging.clerk.put(key, "staging", timeout=TIMEOUT_SECONDS)
        assert {await production.clerk.get(key) for key in KEYS} == {"production"}

        [line] = re.findall(r"^twisted-kv (.*)$", SECTION, re.MULTILINE)
        assert (await command(staging, *line.replace("102", "100").split()))[0] == 0
        assert {await staging.clerk.get(key, timeout=TIMEOUT_SECONDS) for key in KEYS} == {"staging"}
        assert {await production.clerk.get(key) for key in KEYS} == {"production"}
