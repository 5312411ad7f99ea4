"""Clients of an older release and of this one share a queue and a lock, before, during and after an upgrade."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.old_versions import FORMAT_3, LEVEL_1, LEVEL_2, extract
from tests.support.process_harness import TIMEOUT_SECONDS, ProcessHarness, process_test
from tests.support.programs import ROOT
from twisted_kv import Enqueue
from twisted_kv.state_machine.keys.jobs import TakeJob

JOBS = 12
WORKER = Path(__file__).with_name("mixed_worker.py")

pytestmark = [pytest.mark.process, pytest.mark.long]


def run_workers(endpoint: str, phase: str, packages: list[Path]) -> list[str]:
    """Run a worker of each package at the same time; return the jobs that they have done."""
    workers = [
        subprocess.Popen(
            [sys.executable, WORKER, endpoint, f"{phase}-{number}", str(JOBS)],
            env={**os.environ, "PYTHONPATH": str(package)},
            stdout=subprocess.PIPE,
            text=True,
        )
        for number, package in enumerate(packages)
    ]
    try:
        lines = [line for worker in workers for line in worker.communicate(timeout=TIMEOUT_SECONDS)[0].splitlines()]
    finally:
        for worker in workers:
            worker.kill()
    assert [worker.wait() for worker in workers] == [0] * len(workers)
    return lines


@pytest.mark.parametrize("commit", [FORMAT_3, LEVEL_1, LEVEL_2])
@process_test
async def test_old_and_new_workers_do_each_job_once(commit, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    old = extract(commit, tmp_path / "old")
    monkeypatch.setenv("PYTHONPATH", str(old))
    async with ProcessHarness(tmp_path, controllers=1, gids=(100,)) as harness:
        await harness.join(100)
        (endpoint,), servers = harness.cluster.controller_endpoints, harness.cluster.groups[100]
        # These jobs are stored by old servers, and the last of them are still there after the upgrade.
        added = [f"stored {number}" for number in range(10 * JOBS)]
        for value in added:
            await harness.clerk.queue("mixed").put(value, timeout=TIMEOUT_SECONDS)
        monkeypatch.setenv("PYTHONPATH", str(ROOT))
        done: list[str] = []
        for phase, upgraded in {"old": [], "mixed": servers[:2], "new": servers[2:]}.items():
            for server in upgraded:
                await harness.kill(server)
                harness.restart(server)
            while phase == "new" and not await knows_jobs(harness):
                await harness.sleep(0.1)
            done += await harness.in_thread(lambda phase=phase: run_workers(endpoint, phase, [old, ROOT, ROOT]))
            added += [f"{phase}-{worker} {number}" for worker in range(3) for number in range(JOBS)]
        assert await harness.clerk.get("count") == str(len(done)) == str(9 * JOBS)
        queue = harness.clerk.queue("mixed", ttl=TIMEOUT_SECONDS)
        while await queue.count():
            async with await queue.next() as job:
                done.append(job.value)
        assert sorted(done) == sorted(added)


async def knows_jobs(harness: ProcessHarness) -> bool:
    return await harness.clerk.router.change_job("queue/{other}/", TakeJob(1, 1000)) is not None


OLD_WORKER = """
import sys
import twisted_kv
from twisted_kv.blocking import Clerk

with Clerk(sys.argv[1], timeout=120) as clerk:
    queue = clerk.queue("states", ttl=120)
    queue.put("added by the old version", id="old")
    queue.put("added twice", id="a/b")
    for job in queue:
        with job:
            print(twisted_kv.__version__, job.value, job.attempt, flush=True)
        if job.value == "last":
            break
"""


@pytest.mark.parametrize("servers", ["old", "new"])
@process_test
async def test_an_old_worker_gets_no_delayed_or_failed_job(servers, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    old = extract(LEVEL_2, tmp_path / "old")
    monkeypatch.setenv("PYTHONPATH", str(old if servers == "old" else ROOT))
    async with ProcessHarness(tmp_path, controllers=1, gids=(100,)) as harness:
        await harness.join(100)
        harness.clerk.timeout = TIMEOUT_SECONDS
        queue = harness.clerk.queue("states", ttl=TIMEOUT_SECONDS, attempts_max=1)
        for value in ("failed", "retried"):
            await queue.put(value, id=value)
            await (await queue.next()).give_back()
        await queue.put("delayed", delay=1e6, id="a/b")
        assert await queue.cancel(await queue.put("cancelled"))
        command = [sys.executable, "-c", OLD_WORKER, *harness.cluster.controller_endpoints]
        environment = {**os.environ, "PYTHONPATH": str(old)}
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as worker:
            try:
                lines = [await harness.in_thread(worker.stdout.readline)]
                assert await queue.retry("retried")
                await harness.clerk.transact(then=[Enqueue("states", "last", delay=1, id="a/c")])
                lines += (await harness.in_thread(lambda: worker.communicate(timeout=TIMEOUT_SECONDS)))[0].splitlines()
            finally:
                worker.kill()
        assert [line.strip() for line in lines] == [
            f"0.2.0 {value} 1" for value in ("added by the old version", "retried", "last")
        ]
        assert [(job.id, job.state) for job in await queue.jobs()] == [("a/b", "delayed"), ("failed", "failed")]
        assert await queue.clear() == 2
        await harness.clerk.put_many({f"gone/{number}": "" for number in range(20)})
        assert await harness.clerk.delete_prefix("gone/") == 20
