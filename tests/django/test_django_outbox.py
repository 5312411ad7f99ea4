"""The outbox, on an SQLite file. To use another database, set OUTBOX_DATABASE to its entry in DATABASES, as JSON."""

import json
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from math import inf

import pytest

pytest.importorskip("django.tasks", reason="it needs Django 6")

from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import OperationalError, connections, transaction
from django.tasks import task_backends
from django.tasks.exceptions import TaskResultDoesNotExist
from django.test import override_settings
from django.utils import timezone
from msgspec.structs import replace

from tests.django.conftest import SETTINGS
from tests.support.real_processes import LIMIT_SECONDS, wait_until
from twisted_kv import QuotaExceeded, ValueTooLarge
from twisted_kv.blocking import ControllerClerk
from twisted_kv.django import get_clerk
from twisted_kv.django.outbox import OutboxBackend
from twisted_kv.django.outbox.backend import RelayTimes
from twisted_kv.operations.admin.app_permissions import app_prefixes

OURS = {"BACKEND": "twisted_kv.django.outbox.OutboxBackend", "QUEUES": ["default", "mail"], "DATABASE": "outbox"}
APPS = [*SETTINGS["INSTALLED_APPS"], "twisted_kv.django.outbox"]


def timed_backend(alias: str, params: dict) -> OutboxBackend:
    return OutboxBackend(alias, params, params["TIMES"])


@pytest.fixture
def times() -> RelayTimes:
    return RelayTimes(commit_timeout=LIMIT_SECONDS)


@pytest.fixture(autouse=True)
def site(app: str, times, change_settings, tmp_path, monkeypatch):
    """Set up a site with an empty outbox, and return its settings."""
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db"), "OPTIONS": {"timeout": 120}}
    database = json.loads(os.environ.get("OUTBOX_DATABASE", "null")) or database
    monkeypatch.setitem(
        connections.settings, "outbox", connections.configure_settings({"default": database})["default"]
    )
    values = {"INSTALLED_APPS": APPS, "TASKS": {"default": OURS, "other": OURS}}
    timed = OURS | {"BACKEND": f"{__name__}.timed_backend", "TIMES": times}
    change_settings(INSTALLED_APPS=APPS, TASKS={"default": timed, "other": timed})
    call_command("migrate", database="outbox", verbosity=0)
    databases = SETTINGS["DATABASES"] | {"outbox": database}
    yield SETTINGS | values | {"DATABASES": databases, "TWISTED_KV": {"APP": app, "TIMEOUT": 120}}
    call_command("flush", database="outbox", interactive=False, verbosity=0)
    connections["outbox"].close()
    del connections["outbox"]


@pytest.fixture
def echo(site):
    from tests.django.shop.tasks import echo

    return echo


@pytest.fixture
def relay(site):
    from twisted_kv.django.outbox.relay import OutboxRelay

    return OutboxRelay(task_backends["default"], "outbox")


@pytest.fixture
def queue(app: str):
    return get_clerk().queue(f"{app}/default")


def queued(queue) -> list:
    return [json.loads(job.value)["args"][0] for job in queue.jobs()]


@contextmanager
def without_relay():
    """Commit as a process would that dies before its relay starts."""
    with transaction.atomic("outbox"):
        yield
        connections["outbox"].run_on_commit.clear()


def process(site, point: str) -> subprocess.Popen:
    return subprocess.Popen([sys.executable, "-m", "tests.django.outbox_process", json.dumps(site), point])


def test_only_committed_tasks_are_enqueued_and_in_order(echo, queue, relay) -> None:
    with suppress(ZeroDivisionError), transaction.atomic("outbox"):
        lost = echo.enqueue("rolled back")
        raise ZeroDivisionError
    with transaction.atomic("outbox"):
        first = echo.enqueue("first")
        with suppress(ZeroDivisionError), transaction.atomic("outbox"):
            echo.enqueue("savepoint")
            raise ZeroDivisionError
        with transaction.atomic("outbox"):
            for number in range(250):
                echo.enqueue(number)
        assert queued(queue) == [] and echo.get_result(first.id).status == "READY"
    echo.enqueue("without a transaction")
    assert queued(queue) == ["first", *range(250), "without a transaction"] and not relay.rows.exists()
    assert queue.next().id == first.id and echo.get_result(first.id).args == ["first"]
    for id in (lost.id, "\0", None):
        with pytest.raises(TaskResultDoesNotExist):
            echo.get_result(id)


def test_a_task_keeps_its_queue_backend_priority_and_due_time(app: str, echo, relay, monkeypatch) -> None:
    monkeypatch.setattr(OutboxBackend, "supports_priority", True)
    with without_relay():
        echo.using(queue_name="mail", priority=9, run_after=timezone.now() + timedelta(hours=1)).enqueue("later")
        echo.using(backend="other").enqueue("other")
    assert relay.sweep() == {} and queued(get_clerk().queue(f"{app}/other/default")) == []
    [job] = get_clerk().queue(f"{app}/mail").jobs()
    assert 3000 < job.delay < 3700 and job.priority == 9
    task_backends["other"].relay_waiting()
    assert queued(get_clerk().queue(f"{app}/other/default")) == ["other"]


def test_a_burst_runs_the_tasks_of_a_test_that_never_commits(echo) -> None:
    with transaction.atomic("outbox"):
        result = echo.enqueue(1)
        call_command("kvworker", burst=True)
        assert echo.get_result(result.id).return_value == [[1], {}]
        transaction.set_rollback(True, "outbox")


def test_manual_commits_are_left_to_the_sweep(echo, queue, relay) -> None:
    transaction.set_autocommit(False, "outbox")
    echo.enqueue("rolled back")
    transaction.rollback("outbox")
    echo.enqueue("committed")
    transaction.commit("outbox")
    transaction.set_autocommit(True, "outbox")
    assert relay.sweep() == {} and queued(queue) == ["committed"]


@pytest.mark.slow
def test_a_killed_process_neither_loses_nor_repeats_a_task(app: str, site, queue, relay) -> None:
    for point in ("uncommitted", "committed", "relayed"):
        assert process(site, point).wait(LIMIT_SECONDS) == -signal.SIGKILL
    assert queued(queue) == ["relayed"] and relay.rows.count() == 2
    queue.clear()  # as if the task had run, and its job's ID had expired
    relay.delete_receipts()
    assert relay.sweep() == {} and queued(queue) == ["committed"] and not relay.rows.exists()
    relay.delete_receipts()
    assert [*get_clerk().keys(f"{app}/outbox/")] == [f"{app}/outbox/{{{app}/default}}"]


def test_a_stalled_relay_does_not_repeat_a_task_whose_receipt_is_gone(echo, queue, relay, times, monkeypatch) -> None:
    def stall(*args, **kwargs):
        patch.undo()
        assert relay.sweep() == {} and queued(queue) == ["once"]
        queue.clear()
        relay.delete_receipts()
        return get_clerk().transact(*args, **kwargs)

    echo.enqueue("creates the fence")
    queue.clear()
    with monkeypatch.context() as patch:
        patch.setattr(get_clerk(), "transact", stall)
        echo.enqueue("once")
    assert queued(queue) == [] and times.paused_until == -inf


@pytest.mark.slow
def test_concurrent_relays_add_each_task_once(echo, queue, relay, times, monkeypatch) -> None:
    backend, stopping = OutboxBackend, threading.Event()
    steps_to_store = backend.steps_to_store

    def without_job_id(self, record):
        return [replace(step, id=None) if hasattr(step, "id") else step for step in steps_to_store(self, record)]

    def produce(first: int) -> None:
        for number in range(first, first + 40):
            with (without_relay if number % 2 else lambda: transaction.atomic("outbox"))():
                echo.enqueue(number)
        connections.close_all()

    monkeypatch.setattr(backend, "steps_to_store", without_job_id)
    times.sweep_seconds, times.cleanup_seconds = 0.01, 0.05
    with ThreadPoolExecutor(6) as pool:
        try:
            for _ in range(3):
                pool.submit(lambda: (task_backends["default"].keep_relaying(stopping), connections.close_all()))
            [*pool.map(produce, [0, 40, 80])]
            wait_until(lambda: not relay.rows.exists(), "the outbox is empty")
        finally:
            stopping.set()
    assert sorted(queued(queue)) == [*range(120)]


@pytest.mark.slow
def test_only_one_request_waits_for_a_store_that_is_down(store, echo, queue, relay, times, caplog) -> None:
    times.commit_timeout, times.pause_seconds = 0.1, inf
    store.pause()
    try:
        results = [echo.enqueue(number) for number in range(3)]
        assert [echo.get_result(each.id).status for each in results] == ["READY"] * 3
    finally:
        store.resume()
    assert caplog.text.count("Tasks stay in the outbox") == 1
    assert relay.sweep() == {} and queued(queue) == [0, 1, 2]


@pytest.mark.slow
def test_tasks_wait_for_room_in_a_full_store(app: str, echo, queue, relay) -> None:
    def is_full() -> bool:
        with suppress(QuotaExceeded):
            get_clerk().append(f"{app}/ballast", "x" * 1000)
            return False
        return True

    echo.enqueue("before")
    with ControllerClerk() as admin:
        admin.set_quota(app, prefixes=app_prefixes(app), memory=1 << 19)
    get_clerk().put(f"{app}/large", "x" * (1 << 19))
    wait_until(is_full, "the quota is used up", 0.2)
    echo.enqueue("full")
    assert "quota" in relay.sweep()["default"] and queued(queue) == ["before"]
    relay.delete_receipts()
    assert get_clerk().count(f"{app}/outbox/") == 1
    get_clerk().delete_many([f"{app}/ballast", f"{app}/large"])
    wait_until(lambda: not relay.sweep(), "the quota has room")
    assert queued(queue) == ["before", "full"]


def test_rejected_tasks_do_not_block_later_ones(echo, queue, relay) -> None:
    with pytest.raises(ValueTooLarge):
        echo.enqueue("x" * (2 << 20))
    with without_relay():
        for _ in range(101):
            echo.enqueue("damaged")
        relay.rows.update(message="{}")
        echo.enqueue("healthy")
    assert "not a Django task" in relay.sweep()["default"]
    assert queued(queue) == ["healthy"] and relay.rows.count() == 101


def test_the_largest_task_that_is_accepted_can_be_relayed(echo, queue, relay) -> None:
    for size in range(2 << 20, 0, -100):
        with suppress(ValueTooLarge), without_relay():
            echo.enqueue("x" * size)
            break
    assert relay.sweep() == {} and queue.count() == 1


@pytest.mark.slow
def test_a_task_above_a_lower_value_limit_is_rejected_by_enqueue(echo, relay, real_servers, change_settings) -> None:
    node = real_servers.start_node("--value-bytes-max", "10000")
    change_settings(TWISTED_KV={"CONTROLLERS": node, "TEST_STORE": False, "TIMEOUT": 120})
    with pytest.raises(ValueTooLarge, match="limit is 9488"):
        echo.enqueue("x" * 9500)
    assert echo.enqueue("x" * 9000).status == "READY" and not relay.rows.exists()


def fail_to_delete(execute, sql, *rest):
    if sql.startswith("DELETE"):
        raise OperationalError("the connection was lost")
    return execute(sql, *rest)


def test_a_site_with_another_database_keeps_our_receipts(echo, queue, relay, tmp_path, monkeypatch) -> None:
    with connections["outbox"].execute_wrapper(fail_to_delete):
        echo.enqueue("once")
    queue.clear()  # as if the task had run, and its job's ID had expired
    other = connections.settings["default"] | {"NAME": str(tmp_path / "other")}
    monkeypatch.setitem(connections.settings, "other", other)
    call_command("migrate", database="other", verbosity=0)
    type(relay)(task_backends["default"], "other").delete_receipts()
    connections["other"].close()
    del connections["other"]
    assert relay.sweep() == {} and queued(queue) == []


def test_a_database_error_after_the_commit_does_not_fail_the_request(echo, queue, relay) -> None:
    with connections["outbox"].execute_wrapper(fail_to_delete):
        echo.enqueue("once")
    assert relay.rows.count() == 1 and relay.sweep() == {} and queued(queue) == ["once"]


@pytest.mark.slow
def test_a_worker_sweeps_the_outbox_and_deletes_receipts(app: str, site, echo) -> None:
    with without_relay():
        result = echo.enqueue(1)
    with process(site, "worker") as worker:
        try:
            wait_until(lambda: echo.get_result(result.id).is_finished, "the task has run")
            wait_until(lambda: get_clerk().count(f"{app}/outbox/") == 1, "only the fence is left")
        finally:
            worker.terminate()
    assert worker.returncode == 0 and echo.get_result(result.id).return_value == [[1], {}]


def test_the_migration_matches_the_model() -> None:
    call_command("makemigrations", "twisted_kv_outbox", check=True, dry_run=True, verbosity=0)


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ({"INSTALLED_APPS": SETTINGS["INSTALLED_APPS"]}, "Add 'twisted_kv.django.outbox' to INSTALLED_APPS"),
        ({"TASKS": {"default": OURS | {"DATABASE": "none"}}}, "not in DATABASES"),
    ],
)
def test_invalid_settings_are_reported(echo, values, text: str) -> None:
    assert run_checks() == []
    with override_settings(**values):
        assert text in run_checks()[0].msg
        with pytest.raises(ImproperlyConfigured, match=text):
            echo.enqueue()
