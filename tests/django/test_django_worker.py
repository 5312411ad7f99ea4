"""Real ``kvworker`` processes with tasks that crash, hang or fork."""

import json
import multiprocessing
import os
import signal
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

pytest.importorskip("django.tasks", reason="it needs Django 6")

from django.conf import settings

from tests.django.test_django_tasks import queue, set_options, wait_for_end  # noqa: F401
from tests.support.real_processes import LIMIT_SECONDS, RealServers, wait_until
from twisted_kv.django import get_clerk
from twisted_kv.django.task_runs import REDELIVERIES_MAX

pytestmark = [pytest.mark.process, pytest.mark.slow]
BOTH_KINDS = pytest.mark.parametrize("kind", ["--processes=4", "--threads=4"])


@pytest.fixture
def risky(set_options):  # noqa: F811
    from django.tasks.signals import task_finished

    from tests.django.shop import risky_tasks

    task_finished.disconnect(risky_tasks.on_finish)  # only workers need it
    return risky_tasks


@pytest.fixture
def start(risky, real_servers: RealServers, monkeypatch):
    """Return a function that starts a worker with the test's current settings."""
    numbers = count()

    def start(*arguments: str):
        monkeypatch.setenv("WORKER_SETTINGS", json.dumps({"TWISTED_KV": settings.TWISTED_KV, "TASKS": settings.TASKS}))
        options = ["--settings=tests.django.worker_settings", f"--pythonpath={Path(__file__).parents[2]}"]
        command = [sys.executable, "-m", "django", "kvworker", *options, *arguments]
        return real_servers.spawn_command(f"worker{next(numbers)}", command)

    return start


def pids_of(result) -> list[int]:
    """Wait for a task to start, and return the IDs of its process and its children."""
    noted = wait_until(lambda: get_clerk().get(f"started/{result.id}", None), "the task has started")
    return [*map(int, noted.split())]


def stat_of(pid: int) -> list[str]:
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return ["Z"]


def wait_until_dead(*pids: int) -> None:
    def is_dead(pid: int) -> bool:
        # The main thread is a zombie before the others have ended, and these keep the process's pipes open.
        stat = stat_of(pid)
        return stat[0] == "Z" and stat[17:18] in ([], ["1"], ["0"])

    wait_until(lambda: all(map(is_dead, pids)), "the processes have ended")


def errors_of(result) -> list[str]:
    return [error.exception_class.__name__ for error in result.errors]


def succeed_once(*results) -> None:
    for result in results:
        wait_for_end(result)
    assert [(each.status, each.attempts) for each in results] == [("SUCCESSFUL", 1)] * len(results)


@pytest.mark.parametrize(("how", "text"), [("exit", "exited with status 3"), ("kill", "ran out of memory")])
def test_a_crash_fails_only_its_task(app: str, risky, start, set_options, queue, how: str, text: str) -> None:  # noqa: F811
    set_options(RETRY_DELAY=0.001)
    healthy, worker = [risky.wait_for.enqueue(app) for _ in range(3)], start()
    for each in healthy:
        pids_of(each)
    wait_for_end(guilty := risky.crash.enqueue(how))
    assert errors_of(guilty) == ["TaskCrashed"] * (1 + REDELIVERIES_MAX) and text in guilty.errors[-1].traceback
    wait_until_dead(*pids_of(guilty))
    get_clerk().put(app, "")
    succeed_once(*healthy)
    assert all(each.return_value for each in healthy), "task_started is sent in the task's process"
    wait_until(lambda: queue.count() == 0, "the jobs are settled")
    assert [job.id for job in queue.jobs()] == [guilty.id] and worker.poll() is None


@pytest.mark.long
@BOTH_KINDS
def test_a_task_that_kills_the_whole_worker_fails_alone(risky, start, set_options, kind: str) -> None:  # noqa: F811
    set_options(TTL=2)
    guilty, healthy = risky.kill_the_worker.enqueue(0.5), [risky.nap.enqueue(3) for _ in range(2)]
    worker = start(kind)

    def supervise() -> bool:
        nonlocal worker
        if worker.poll() is not None:
            worker = start(kind)
        return guilty.refresh() or guilty.is_finished

    wait_until(supervise, "the guilty task has failed")
    assert errors_of(guilty) == ["WorkersDied"]
    for each in healthy:
        wait_for_end(each)
    assert [each.status for each in healthy] == ["SUCCESSFUL"] * 2


@pytest.mark.parametrize(
    ("how", "kind", "text"),
    [
        ("asleep", "--processes=4", "time.sleep(1000)"),
        ("asleep", "--threads=4", "time.sleep(1000)"),
        ("deaf", "--processes=4", "its process was killed"),
    ],
)
def test_a_time_limit_ends_only_its_task(app: str, risky, start, how: str, kind: str, text: str) -> None:
    healthy, _ = risky.wait_for.enqueue(app), start(kind)
    wait_for_end(guilty := risky.hang.enqueue(how))
    assert errors_of(guilty) == ["TimeLimitExceeded"] and text in guilty.errors[0].traceback
    finished = wait_until(lambda: get_clerk().get(f"finished/{guilty.id}", None), "task_finished is sent")
    assert finished == "FAILED TimeLimitExceeded"
    wait_until_dead(*map(int, get_clerk().get(f"started/{guilty.id}", "").split()))
    get_clerk().put(app, "")
    succeed_once(healthy, risky.process_id.enqueue())


def test_the_backends_time_limit_applies_to_async_tasks_and_to_a_burst(risky, start, set_options) -> None:  # noqa: F811
    set_options(TIME_LIMIT=1)
    guilty, healthy = risky.sleep_async.enqueue(), risky.process_id.enqueue()
    assert start("--burst").wait(LIMIT_SECONDS) == 0
    guilty.refresh()
    assert errors_of(guilty) == ["TimeLimitExceeded"]
    succeed_once(healthy)


def test_a_task_that_holds_the_gil_keeps_its_job(risky, start, set_options) -> None:  # noqa: F811
    set_options(TTL=4)
    start(), start()
    succeed_once(risky.hold_the_gil.enqueue(7))


def test_a_process_is_reused_and_replaced_if_it_dies_while_idle(risky, start) -> None:
    start("--processes=1")
    succeed_once(*(results := [risky.process_id.enqueue() for _ in range(2)]))
    [pid] = {each.return_value for each in results}
    wait_until(lambda: get_clerk().queue(f"{settings.TWISTED_KV['APP']}/default").count() == 0, "it is idle")
    os.kill(pid, signal.SIGKILL)
    wait_until_dead(pid)
    succeed_once(risky.process_id.enqueue())


@BOTH_KINDS
def test_a_task_can_terminate_its_forked_child(risky, start, kind: str) -> None:
    start(kind)
    succeed_once(result := risky.end_a_child.enqueue())
    assert result.return_value == [-signal.SIGTERM, multiprocessing.get_all_start_methods()[0]]


def test_a_signal_for_all_processes_lets_the_task_finish(app: str, risky, start, real_servers) -> None:
    worker, result = start(), risky.wait_for.enqueue(app)
    [pid] = pids_of(result)
    for each in (pid, int(stat_of(pid)[1]), worker.pid):  # as systemd does
        os.kill(each, signal.SIGTERM)
    wait_until(lambda: "Waiting for the running" in real_servers.log("worker0"), "the worker is stopping")
    get_clerk().put(app, "")
    assert worker.wait(LIMIT_SECONDS) == 0
    succeed_once(result)
    wait_until_dead(pid)


@BOTH_KINDS
def test_a_second_signal_abandons_an_async_task(risky, start, real_servers, kind: str) -> None:
    worker, [pid] = start(kind), pids_of(risky.sleep_async.enqueue())
    worker.send_signal(signal.SIGINT)
    wait_until(lambda: "Waiting for the running" in real_servers.log("worker0"), "the worker is stopping")
    worker.send_signal(signal.SIGINT)
    assert worker.wait(LIMIT_SECONDS) == -signal.SIGINT
    wait_until_dead(pid)


def test_no_task_outlives_a_killed_worker(app: str, risky, start) -> None:
    worker, [pid] = start(), pids_of(risky.wait_for.enqueue(app))
    launcher = int(stat_of(pid)[1])
    worker.kill()
    wait_until_dead(pid, launcher)


def test_a_worker_that_cannot_start_processes_exits(app: str, risky, start) -> None:
    worker, [pid] = start(), pids_of(result := risky.wait_for.enqueue(app))
    os.kill(int(stat_of(pid)[1]), signal.SIGKILL)
    get_clerk().put(app, "")
    assert worker.wait(LIMIT_SECONDS) == 1
    succeed_once(result)


def test_the_worker_survives_a_restart_of_the_store(app: str, risky, start, store) -> None:
    start()
    pids_of(during := risky.wait_for.enqueue(app))
    store.restart()
    get_clerk().put(app, "")
    succeed_once(during, risky.process_id.enqueue())
