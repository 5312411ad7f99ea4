"""Failing, hanging and full disks, and the order of syncs and answers (hazards 7, 16, 27, 28).

A preloaded C library (shim/disk_shim.c) intercepts the servers' calls. The tests need a C compiler, and run with
``python -m pytest -m shim``.
"""

import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.process_harness import (
    SLOW_DISK,
    TIMEOUT_SECONDS,
    NodeHarness,
    ProcessHarness,
    acknowledged,
    process_test,
    start_writers,
    stop_writers,
    use_sitecustomize,
)
from twisted_kv import KVError

pytestmark = [pytest.mark.process, pytest.mark.shim]

SOURCE = Path(__file__).parent / "shim" / "disk_shim.c"
LOG = "log.sqlite3-wal"
ROUNDS = 5


class Shim:
    """Reads the syncs of the servers, and makes their disks fail. A restarted server has a healthy disk."""

    def __init__(self, directory):
        self.directory = directory

    def syncs(self, child):
        """Return the start and end of every sync of a server's log, in nanoseconds of the monotonic clock."""
        lines = self._file(child, "syncs").read_text().splitlines()
        fields = [line.split(maxsplit=2) for line in lines]
        return [(int(begin), int(end)) for begin, end, file in fields if file == LOG]

    def fail_syncs(self, child):
        self._file(child, "eio").touch()

    def hang_syncs(self, child):
        self._file(child, "hung").touch()

    def fill_disk(self, child):
        self._file(child, "full").touch()

    def free_disk(self, child):
        self._file(child, "full").unlink()

    def _file(self, child, suffix):
        return self.directory / f"{child.transport.pid}.{suffix}"


@pytest.fixture
def shim(tmp_path, monkeypatch):
    compiler = shutil.which("cc")
    assert compiler, "these tests need a C compiler, cc"
    library = tmp_path / "disk_shim.so"
    command = [compiler, "-Wall", "-Werror", "-O2", "-shared", "-fPIC", "-o", str(library), str(SOURCE), "-ldl"]
    subprocess.run(command, check=True)
    directory = tmp_path / "shim"
    directory.mkdir()
    monkeypatch.setenv("LD_PRELOAD", str(library))
    monkeypatch.setenv("DISK_SHIM", str(directory))
    return Shim(directory)


@pytest.mark.long
@process_test
async def test_a_majority_has_synced_between_request_and_answer(tmp_path, shim):
    """For every put, two of three members sync their log between request and answer; gets sync nothing.

    Fails with ``synchronous=NORMAL``, and if a leader counts members before they have saved.
    """
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        await harness.clerk.put("k", "session and connections are there now", timeout=TIMEOUT_SECONDS)

        async def windows(count, call):
            spans = []
            for number in range(count):
                sent = time.monotonic_ns()
                await call(number)
                spans.append((sent, time.monotonic_ns()))
                await harness.sleep(0.02)  # the third member syncs too, before the next put
            return spans

        def synced(spans):
            """Return for each span how many members have synced their log within it."""
            members = [shim.syncs(child) for child in harness.cluster.groups[100]]
            return [
                sum(any(sent <= begin and end <= answered for begin, end in syncs) for syncs in members)
                for sent, answered in spans
            ]

        async def same_index():
            statuses = [await harness.status(child) for child in harness.cluster.groups[100]]
            return len({status["applied"] for status in statuses}) == 1

        counts = synced(await windows(50, lambda number: harness.clerk.put("k", str(number), timeout=TIMEOUT_SECONDS)))
        assert min(counts) >= 2, counts
        for _ in range(ROUNDS):
            # On a busy machine, a slow member may sync late, and an election causes syncs.
            await harness.wait_until(same_index)
            counts = synced(await windows(20, lambda _: harness.clerk.get("k", timeout=TIMEOUT_SECONDS)))
            if not any(counts):
                break
        else:
            raise AssertionError(f"gets caused syncs: {counts}")


@pytest.mark.long
@pytest.mark.parametrize("speed", ["fast", "slow"])
@process_test
async def test_a_write_is_not_acknowledged_if_its_sync_fails(tmp_path, monkeypatch, shim, speed):
    """A single server stops by itself when a sync fails, without an answer.

    On a slow disk, the sync fails in a thread, which must end with the process.
    """
    if speed == "slow":
        use_sitecustomize(monkeypatch, tmp_path, SLOW_DISK)
    async with NodeHarness(tmp_path) as harness:
        await harness.clerk.put("k", "old", timeout=TIMEOUT_SECONDS)
        shim.fail_syncs(harness.node)
        with pytest.raises(KVError):
            await harness.clerk.put("k", "new", timeout=3)
        await harness.wait_for_end(harness.node)
        assert harness.node.status == 1
        assert "\nkv-node: disk I/O error\n" in harness.read_log(harness.node)
        harness.restart(harness.node)
        assert await harness.clerk.get("k", timeout=TIMEOUT_SECONDS) in ("old", "new")


@pytest.mark.long
@process_test
async def test_a_leader_whose_sync_fails_stops_and_is_replaced(tmp_path, shim):
    """No acknowledged write is lost, and after a restart it is a voter again."""
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        writers, running = await start_writers(harness)
        await harness.sleep(1.0)
        leader = await harness.leader()
        shim.fail_syncs(leader)
        await harness.wait_for_end(leader)
        assert leader.status == 1
        assert await harness.leader() is not leader
        harness.restart(leader)
        await harness.wait_for_writes(writers)
        await stop_writers(harness, writers, running)

        async def votes():
            return (await harness.status(leader))["voter"]

        await harness.wait_until(votes)


@pytest.mark.long
@process_test
async def test_a_leader_whose_disk_hangs_is_replaced_and_can_be_stopped(tmp_path, monkeypatch, shim):
    """A sync does not return: another member leads, and SIGTERM ends the server in time although a thread is blocked.

    Fails if the process waits for the disk thread, or if the watchdog considers only completed saves.
    """
    use_sitecustomize(monkeypatch, tmp_path, SLOW_DISK)
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        writers, running = await start_writers(harness)
        await harness.sleep(1.0)
        hung = await harness.leader()
        shim.hang_syncs(hung)

        async def another_leads():
            return (await harness.leader()) is not hung

        await harness.wait_until(another_leads)
        await harness.wait_for_writes(writers)
        assert (await harness.status(hung))["role"] != "leader"

        hung.transport.signalProcess("TERM")
        await harness.wait_for_end(hung)
        assert "The stop was not clean" in harness.read_log(hung)
        harness.restart(hung)
        await harness.sleep(1.0)
        await stop_writers(harness, writers, running)


@process_test
async def test_a_member_with_a_full_disk_neither_leads_nor_votes(tmp_path, shim):
    """The leader's disk is full: another member leads. With one more member down there is no majority, until the disk
    has room again."""
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        writers, running = await start_writers(harness)
        await harness.sleep(1.0)
        full = await harness.leader()
        shim.fill_disk(full)

        async def reports_full_disk():
            return "The disk is full" in harness.read_log(full)

        async def another_leads():
            return (await harness.leader()) is not full

        await harness.wait_until(reports_full_disk)
        await harness.wait_until(another_leads)
        await harness.wait_for_writes(writers)
        assert (await harness.status(full))["role"] != "leader"

        leader = await harness.leader()
        await harness.kill(leader)
        await harness.sleep(0.5)
        await harness.status(full)  # earlier messages have been processed then
        before = acknowledged(writers)
        for _ in range(10):
            roles = [(await harness.ask(child, "status") or {}).get("role") for child in harness.cluster.groups[100]]
            assert "leader" not in roles, "the member with a full disk has voted"
            await harness.sleep(0.2)
        assert acknowledged(writers) == before

        shim.free_disk(full)
        await harness.leader()
        harness.restart(leader)
        await harness.sleep(1.0)
        await stop_writers(harness, writers, running)
        assert "Saves finish again" in harness.read_log(full)
        assert full.status is None, "it must recover without a restart"

        async def caught_up():
            status = [await harness.ask(child, "status") for child in harness.cluster.groups[100]]
            return all(status) and len({each["applied"] for each in status}) == 1

        await harness.wait_until(caught_up)
