"""``twisted-kv queue`` with a real store and real programs."""

import json
import os
import platform
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime

import pytest

from twisted_kv.blocking import Clerk
from twisted_kv.testing import RealStore

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def node() -> Iterator[str]:
    with RealStore() as store:
        yield store.endpoint


def command(node: str, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "twisted_kv.cli", "-c", node, "queue", *arguments]


def run(node: str, *arguments: str, feed: bytes = b"") -> tuple[int, bytes, str]:
    ended = subprocess.run(command(node, *arguments), input=feed, capture_output=True, timeout=120, check=False)
    return ended.returncode, ended.stdout, ended.stderr.decode()


@pytest.mark.long
def test_a_queue_with_partitions_is_listed_once() -> None:
    with RealStore() as store, Clerk(store.endpoint, timeout=120) as clerk:
        for _ in range(4):
            clerk.queue("wide", partitions=4).put("x")
        _, out, _ = run(store.endpoint, "list")
        assert out.split()[6:-2] == b"wide 4 0 0 0".split()
        assert run(store.endpoint, "work", "wide", "--wait", "0", "--", "cat")[:2] == (0, b"xxxx")


def test_jobs_are_added_done_failed_and_changed(node: str) -> None:
    assert run(node, "add", "q", "-", "--id", "good", feed=b"\xff\0") == (0, b"good\n", "")
    assert run(node, "add", "q", "x\ty", "--id", "bad", "--json") == (0, b'{"id": "bad"}\n', "")
    later = run(node, "add", "q", "later", "--delay", "1h")[1].decode().strip()
    script = 'cat; echo " $TWISTED_KV_JOB_ID $TWISTED_KV_ATTEMPT"; [ $TWISTED_KV_JOB_ID = good ] || exit 3'
    status, out, errors = run(node, "work", "q", "--attempts-max", "1", "--wait", "0", "--", "sh", "-c", script)
    assert (status, out) == (0, b"\xff\0 good 1\nx\ty bad 1\n") and "attempt 1 of the job 'bad' has failed" in errors
    listed = f"{later}\tdelayed\t0\tlater\nbad\tfailed\t1\tx\\ty\tsh has ended with status 3\n"
    assert run(node, "jobs", "q") == (0, listed.encode(), "")
    assert run(node, "list")[1].split() == b"queue waiting running delayed failed oldest q 0 0 1 1 -".split()
    assert run(node, "retry", "q", later, "bad") == (
        1,
        b"",
        f"twisted-kv: the job '{later}' is not among the failed ones\n",
    )
    assert json.loads(run(node, "cancel", "q", later, "--json")[1]) == {"id": later, "cancelled": True}
    counts = json.loads(run(node, "list", "q", "--json")[1])
    assert counts.pop("oldest_seconds") > 0
    assert counts == {"name": "q", "waiting": 1, "running": 0, "delayed": 0, "failed": 0}
    assert run(node, "clear", "q") == (0, b"1\n", "")


def test_a_worker_that_is_ended_gives_its_job_back(node: str) -> None:
    with Clerk(node) as clerk:
        clerk.queue("ended").put("job")
        working = command(node, "work", "ended", "--ttl", "1000", "--", "sh", "-c", "echo begun; exec sleep 1000")
        with subprocess.Popen(working, stdout=subprocess.PIPE) as worker:
            assert worker.stdout is not None and worker.stdout.readline() == b"begun\n"
            worker.terminate()
            assert worker.wait(120) == 128 + signal.SIGTERM
        assert [(job.state, job.attempts) for job in clerk.queue("ended").jobs()] == [("waiting", 1)]


@pytest.mark.parametrize("status", [0, 3])
def test_the_status_of_a_command_counts_also_if_its_worker_is_ended(node: str, status: int) -> None:
    name, script = f"stopped {status}", f"trap 'exit {status}' TERM; echo begun; while :; do sleep 0.05; done"
    with Clerk(node) as clerk:
        clerk.queue(name).put("job")
        working = command(node, "work", name, "--attempts-max", "1", "--", "sh", "-c", script)
        with subprocess.Popen(working, stdout=subprocess.PIPE) as worker:
            assert worker.stdout is not None and worker.stdout.readline() == b"begun\n"
            worker.terminate()
            assert worker.wait(120) == 128 + signal.SIGTERM
        errors = [job.error for job in clerk.queue(name).jobs()]
        assert errors == ([f"the worker was stopped, and sh has ended with status {status}"] if status else [])


def test_a_worker_can_limit_how_long_its_failed_jobs_are_kept(node: str) -> None:
    with Clerk(node) as clerk:
        clerk.queue("brief").put("job")
        run(node, "work", "brief", "--attempts-max", "1", "--failed-ttl", "1000", "--wait", "0", "--", "false")
        assert [0 < clerk.entry(key).ttl < 1100 for key in clerk.keys("queue/{brief}/failed")] == [True, True]


def test_failed_jobs_are_shown_and_all_retried(node: str) -> None:
    with Clerk(node) as clerk:
        queue = clerk.queue("shown", attempts_max=1)
        assert run(node, "add", "shown", "x\x1b", "--id", "bad", "--priority", "-7")[0] == 0
        queue.put("soon", delay=3600, id="later")
        with suppress(ValueError), queue.next():
            raise ValueError("no \x1b disk")
    header, later, bad, *traceback = run(node, "jobs", "shown", "--long")[1].decode().splitlines()
    assert re.split("  +", header) == ["id", "state", "priority", "attempts", "due or failed at", "worker", "value"]
    priority, _, failed_at, worker, value = re.split("  +", bad)[2:]
    assert (priority, worker, value) == ("-7", f"{platform.node()}:{os.getpid()}", "x\\x1b")
    assert 3500 < (datetime.fromisoformat(re.split("  +", later)[4]) - datetime.fromisoformat(failed_at)).seconds < 3700
    assert traceback[0] == "    Traceback (most recent call last):" and traceback[-1] == "    ValueError: no \\x1b disk"
    facts = json.loads(run(node, "jobs", "shown", "--state", "failed", "--json")[1])
    assert facts["worker"] == worker and facts["failed_at"] and "raise ValueError" in facts["traceback"]
    assert run(node, "retry", "shown", "--all") == (0, b"1\n", "")
    assert run(node, "jobs", "shown", "--state", "failed") == (0, b"", "")
    assert "the queue 'shwon' has no jobs" in run(node, "jobs", "shwon")[2]
    assert run(node, "retry", "shown")[0] == 2


def test_once_records_a_command_that_ends_with_0_after_a_signal(node: str) -> None:
    script = "trap 'exit 0' TERM; echo begun; while :; do sleep 0.05; done"
    once = [*command(node)[:-1], "once", "stopped", "--for", "1h", "--", "sh", "-c", script]
    with subprocess.Popen(once, stdout=subprocess.PIPE) as running:
        assert running.stdout is not None and running.stdout.readline() == b"begun\n"
        running.terminate()
        assert running.wait(120) == 128 + signal.SIGTERM
    with Clerk(node) as clerk, clerk.once("stopped", 1) as job:
        assert job.done_by is not None
