"""A member without its data does not vote, and a server refuses the directory of another one (hazards 9, 37, 46)."""

import shutil

import pytest

from tests.support.process_harness import (
    SLOW_DISK,
    TIMEOUT_SECONDS,
    NodeHarness,
    ProcessHarness,
    process_test,
    start_writers,
    stop_writers,
    use_sitecustomize,
)
from tests.support.real_processes import start_error
from twisted_kv import KVError

pytestmark = pytest.mark.process


def wipe(child):
    shutil.rmtree(directory_of(child))


def directory_of(child):
    return child.arguments[child.arguments.index("--data") + 1]


def with_option(child, option, value):
    """Return its command line with another value of one option."""
    arguments = list(child.arguments)
    arguments[arguments.index(option) + 1] = value
    return arguments


@pytest.mark.long
@process_test
async def test_a_wiped_member_catches_up_but_never_votes(tmp_path):
    """It becomes a learner, applies the leader's entries, and forms no majority with one voter."""
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        writers, running = await start_writers(harness)
        leader = await harness.leader()
        wiped, voter = [child for child in harness.cluster.groups[100] if child is not leader]
        await harness.kill(wiped)
        wipe(wiped)
        harness.restart(wiped)
        await harness.wait_for_writes(writers, 100)
        await stop_writers(harness, writers, running)

        async def caught_up():
            copy, lead = await harness.ask(wiped, "status"), await harness.ask(leader, "status")
            return copy and lead and copy["role"] == "copy" and copy["applied"] == lead["applied"] > 0

        await harness.wait_until(caught_up)
        copy, lead = await harness.status(wiped), await harness.status(leader)
        assert (copy["voter"], lead["voter"]) == (False, True)
        assert {name: copy[name] for name in ("keys", "bytes", "shards")} == {
            name: lead[name] for name in ("keys", "bytes", "shards")
        }

        await harness.kill(voter)
        with pytest.raises(KVError):
            await harness.clerk.put("red", "by a minority", timeout=2)
        with pytest.raises(KVError):
            await harness.clerk.get("red", timeout=1)
        await harness.kill(leader)
        await harness.sleep(1.5)  # more than two election timeouts
        assert (await harness.status(wiped))["role"] == "copy"
        harness.restart(voter, leader)
        await harness.clerk.put("red", "by a majority", timeout=TIMEOUT_SECONDS)
        assert await harness.clerk.get("red", timeout=TIMEOUT_SECONDS) == "by a majority"


@pytest.mark.long
@process_test
async def test_a_directory_of_another_member_is_refused(tmp_path):
    """Directories of another node, another group, or another kind of server."""
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        await harness.clerk.put("k", "v", timeout=TIMEOUT_SECONDS)
        [controller] = harness.cluster.controllers
        first, second, _ = harness.cluster.groups[100]
        await harness.kill(controller, first, second)
        swaps = (
            (with_option(second, "--data", directory_of(first)), "belongs to node 1, not 2"),
            (with_option(first, "--gid", "101"), "belongs to gid 100, not 101"),
            (with_option(first, "--data", directory_of(controller)), "belongs to kind controller, not group"),
            (with_option(controller, "--data", directory_of(first)), "belongs to kind group, not controller"),
            ([*first.arguments, "--peer", "4=tcp:127.0.0.1:1"], "belongs to a group of nodes 1, 2, 3"),
        )
        for arguments, expected in swaps:
            line = await harness.in_thread(start_error, tmp_path, *arguments)
            assert line.startswith(f"{arguments[0]}: ")
            assert expected in line
        # The directories are unchanged.
        harness.restart(controller, first, second)
        assert await harness.clerk.get("k", timeout=TIMEOUT_SECONDS) == "v"


@pytest.mark.long
@process_test
async def test_a_directory_of_another_cluster_is_refused(tmp_path):
    """A group that contacts the controller of another cluster stops its server."""
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    for path in (theirs, ours):
        path.mkdir()
        async with NodeHarness(path) as harness:
            await harness.clerk.put("k", path.name, timeout=TIMEOUT_SECONDS)
    shutil.rmtree(ours / "node" / "group")
    shutil.copytree(theirs / "node" / "group", ours / "node" / "group")
    line = await harness.in_thread(start_error, ours, *harness.node.arguments)
    assert line.startswith("kv-node: ")
    assert "cluster" in line


@pytest.mark.long
@process_test
async def test_a_directory_of_the_same_member_of_another_cluster_is_refused(tmp_path, monkeypatch):
    """The peers have another group identity, so the server stops; the peers continue.

    The disk is slow, because its threads must also end with the server.
    """
    use_sitecustomize(monkeypatch, tmp_path, SLOW_DISK)
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    for path in (theirs, ours):
        path.mkdir()
    async with ProcessHarness(theirs) as harness:
        await harness.join(100)
        await harness.clerk.put("k", "theirs", timeout=TIMEOUT_SECONDS)
    async with ProcessHarness(ours) as harness:
        await harness.join(100)
        await harness.clerk.put("k", "ours", timeout=TIMEOUT_SECONDS)
        swapped = harness.cluster.groups[100][0]
        await harness.kill(swapped)
        wipe(swapped)
        shutil.copytree(theirs / swapped.name, directory_of(swapped))
        line = await harness.in_thread(start_error, tmp_path, *swapped.arguments)
        assert line.startswith("kv-group: ")
        assert "another" in line
        assert await harness.clerk.get("k", timeout=TIMEOUT_SECONDS) == "ours"
