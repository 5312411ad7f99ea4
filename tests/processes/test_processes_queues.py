"""Clients of an older release and of this one share a queue and a lock, before, during and after an upgrade."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.old_versions import RELEASES, extract
from tests.support.process_harness import TIMEOUT_SECONDS, ProcessHarness, process_test
from tests.support.programs import ROOT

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


@process_test
async def test_old_and_new_workers_do_each_job_once(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    old = extract(RELEASES[-1].commit, tmp_path / "old")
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
            done += await harness.in_thread(lambda phase=phase: run_workers(endpoint, phase, [old, ROOT, ROOT]))
            added += [f"{phase}-{worker} {number}" for worker in range(3) for number in range(JOBS)]
        assert await harness.clerk.get("count") == str(len(done)) == str(9 * JOBS)
        queue = harness.clerk.queue("mixed", ttl=TIMEOUT_SECONDS)
        while await queue.count():
            async with await queue.next() as job:
                done.append(job.value)
        assert sorted(done) == sorted(added)
