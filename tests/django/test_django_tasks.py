"""The task backend and its worker, in the test process."""

import asyncio
import json
import math
import sys
import threading
import time
from contextlib import contextmanager
from datetime import datetime, timedelta
from uuid import uuid4

import pytest

pytest.importorskip("django.tasks", reason="it needs Django 6")

from django import db
from django.core.checks import run_checks
from django.core.management import CommandError, call_command
from django.db import transaction
from django.tasks import default_task_backend, signals, task, task_backends
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.test.utils import CaptureQueriesContext
from django.utils import timezone, translation
from twisted.internet import defer

from tests.adapters.test_telemetry import recorder  # noqa: F401
from tests.support.real_processes import LIMIT_SECONDS, wait_until
from twisted_kv import GroupFull, JobQueue, OutcomeUnknown, QuotaExceeded, Unavailable, telemetry
from twisted_kv.blocking import ControllerClerk
from twisted_kv.client.coordination.job_lookup import OVERDUE_JOBS_MAX
from twisted_kv.django import get_clerk, task_results
from twisted_kv.django.task_records import TaskCanceled
from twisted_kv.django.task_runs import REDELIVERIES_MAX, WorkersDied, WorkerSlot, run_job
from twisted_kv.django.worker import TaskWorker
from twisted_kv.operations.admin.app_permissions import app_prefixes
from twisted_kv.state_machine.keys.job_names import job_name

OURS = {"BACKEND": "twisted_kv.django.TaskBackend", "QUEUES": ["default", "mail"]}


@pytest.fixture
def set_options(app: str, change_settings):
    def set_options(**options) -> None:
        change_settings(TASKS={"default": {**OURS, "OPTIONS": options}, "other": OURS})

    set_options()
    return set_options


@pytest.fixture
def tasks(set_options):
    from tests.django.shop import tasks

    return tasks


@pytest.fixture
def enqueue(tasks):
    """Return a function that enqueues any function, which takes the task's context."""

    def enqueue(function, **options):
        tasks.hooks[name := str(len(tasks.hooks))] = function
        return tasks.call_hook.using(**options).enqueue(name)

    yield enqueue
    tasks.hooks.clear()


@pytest.fixture
def queue(app: str):
    return get_clerk().queue(f"{app}/default")


def work(*results):
    """Run the waiting tasks, and return the statuses of the results."""
    call_command("kvworker", burst=True)
    for result in results:
        result.refresh()
    return [result.status for result in results]


def deliver(job) -> None:
    run_job(WorkerSlot(task_backends["default"], "worker", threading.Event(), threading.Lock()), job)


@contextmanager
def running_worker(threads: int = 1):
    worker = TaskWorker(task_backends["default"], ["default", "mail"])
    worker.start(threads, prefers_threads=True)
    try:
        yield worker
    finally:
        worker.stop()


def wait_for_end(result) -> None:
    wait_until(lambda: result.refresh() or result.is_finished, "the task has finished", 0.01)


def fail(context):
    raise ValueError(f"attempt {context.attempt}")


def test_a_result_goes_through_its_states_and_expires(app: str, enqueue, set_options, queue) -> None:
    set_options(RESULT_TTL=1000)
    result = enqueue(lambda context: default_task_backend.get_result(context.task_result.id).status)
    assert result == result.task.get_result(result.id) and (result.status, result.attempts) == ("READY", 0)
    assert get_clerk().entry(f"{app}/task/{result.id}").ttl > 86400, "a backlog must not lose its results"
    assert work(result) == ["SUCCESSFUL"] and (result.return_value, result.attempts) == ("RUNNING", 1)
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
    assert 900 < get_clerk().entry(f"{app}/task/{result.id}").ttl <= 1000 and queue.count() == 0


def test_a_task_has_one_id(enqueue, queue) -> None:
    result = enqueue(fail)
    assert [job.id for job in queue.jobs()] == [result.id]
    assert work(result) == ["FAILED"] and queue.retry(result.id) and queue.cancel(result.id)


def test_arguments_and_return_values_are_json(tasks, queue) -> None:
    with pytest.raises(TypeError):
        tasks.echo.enqueue(object())
    result = tasks.echo.enqueue((1 << 70, math.inf), "\ud800", key={"a": None})
    assert json.loads(queue.jobs()[0].value)["task"] == "tests.django.shop.tasks.echo"
    assert work(result) and result.return_value == [[[1 << 70, math.inf], "\ud800"], {"key": {"a": None}}]


def test_async_tasks(tasks) -> None:
    result = asyncio.run(tasks.double.aenqueue(21))
    work()
    assert asyncio.run(tasks.double.aget_result(result.id)).return_value == 42


def test_a_task_continues_the_trace_that_enqueued_it(tasks, recorder) -> None:  # noqa: F811
    with recorder.tracer.start_as_current_span("request"):
        tasks.echo.enqueue()
    work()
    request, sent, ran = [
        next(span for span in recorder.spans if span.name == name)
        for name in ("request", "send default", "process default")
    ]
    assert (sent.parent.span_id, ran.parent.span_id) == (request.context.span_id, sent.context.span_id)


@pytest.mark.parametrize("in_process", [False, True])
def test_all_calls_for_a_task_are_in_its_trace(enqueue, recorder, in_process: bool) -> None:  # noqa: F811
    result = enqueue(lambda _: sys.exit(telemetry.trace_headers()["traceparent"]))
    TaskWorker(task_backends["default"], ["default"]).run_waiting(in_process)
    [ran] = [span for span in recorder.spans if span.name == "process default"]
    assert {span.context.trace_id for span in recorder.spans if span.name != "queue.next"} == {ran.context.trace_id}
    assert (ran.status.status_code.name, ran.attributes["error.type"]) == ("ERROR", "SystemExit")
    result.refresh()
    assert f"{ran.context.span_id:016x}" in result.errors[0].traceback, "the task's own spans get this parent"


def test_a_task_can_set_its_own_retries(tasks, queue) -> None:
    result = tasks.fail_patiently.using(queue_name="default").enqueue()
    assert work(result) == ["READY"] and 7000 < queue.jobs("delayed")[0].delay < 7300


@pytest.mark.parametrize("option", [{"retries": -1}, {"retries": "3"}, {"time_limit": 0}, {"retry_delay": math.nan}])
def test_invalid_options_of_a_task(tasks, option) -> None:
    with pytest.raises(InvalidTask, match=f"The {next(iter(option))} of .*undeclared"):
        task(**option)(tasks.undeclared)


def test_a_task_from_version_0_5_runs(app: str, tasks, queue) -> None:
    message = (
        '{"id":"5f1d7c0e9b2a4c6d8e0f1a2b3c4d5e6f","task":"tests.django.shop.tasks.double","queue":"default",'
        '"enqueued_at":"2026-01-01T00:00:00.123456Z","args":[4],"kwargs":{},"return_value":null}'
    )
    get_clerk().put(f"{app}/task/{json.loads(message)['id']}", message)
    queue.put(message)
    result = default_task_backend.get_result(json.loads(message)["id"])
    assert (result.status, result.enqueued_at.microsecond) == ("READY", 123456)
    assert work(result) == ["SUCCESSFUL"] and result.return_value == 8


@pytest.mark.slow
@pytest.mark.parametrize("old_code", ["lacks the task", "lacks the argument"])
def test_an_old_worker_leaves_a_task_to_a_new_one(tasks, queue, monkeypatch, old_code: str) -> None:
    result = tasks.double.enqueue(4)
    with monkeypatch.context() as old:
        old.setattr(tasks, "double", None if old_code == "lacks the task" else tasks.fail_patiently)
        for _ in range(2):
            deliver(queue.next())
    assert [job.attempts for job in queue.jobs()] == [0]
    deliver(queue.next())
    result.refresh()
    assert (result.return_value, result.attempts, result.errors) == (8, 1, [])


def test_wrong_arguments_fail_at_once(tasks) -> None:
    result = tasks.double.enqueue()
    assert work(result) == ["FAILED"] and result.errors[0].exception_class is TypeError


def test_a_result_outlives_its_task_and_its_queue(tasks, monkeypatch, change_settings) -> None:
    result = tasks.double.using(queue_name="mail").enqueue(4)
    work()
    change_settings(TASKS={"default": {**OURS, "QUEUES": ["default"]}})
    assert tasks.double.get_result(result.id).return_value == 8
    monkeypatch.delattr(tasks, "double")
    found = default_task_backend.get_result(result.id)
    found.refresh()
    assert (found.return_value, found.task.module_path) == (8, "tests.django.shop.tasks.double")


@pytest.mark.parametrize("partitions", [1, 4])
def test_a_result_follows_what_is_done_to_its_job(enqueue, set_options, queue, partitions: int) -> None:
    def statuses():
        return [default_task_backend.get_result(each.id).status for each in (retried, canceled, cleared)]

    set_options(PARTITIONS=partitions)
    work(retried := enqueue(fail))
    canceled, cleared = enqueue(fail), enqueue(fail, run_after=timezone.now() + timedelta(days=9))
    assert statuses() == ["FAILED", "READY", "READY"]
    assert queue.retry(retried.id) and queue.cancel(canceled.id)
    assert statuses() == ["READY", "FAILED", "READY"]
    queue.clear()
    assert statuses() == ["FAILED"] * 3
    cleared.refresh()
    assert [error.exception_class for error in cleared.errors] == [TaskCanceled] and cleared.finished_at


@pytest.mark.slow
@pytest.mark.parametrize(("older_jobs", "found"), [(1, 1), (OVERDUE_JOBS_MAX, 0)])
def test_a_task_in_an_old_backlog_is_not_taken_for_canceled(
    app: str, tasks, queue, older_jobs: int, found: int
) -> None:
    result, prefix = tasks.echo.enqueue(), f"queue/{{{app}/default}}/"
    [job] = queue.jobs()
    queue.clear()  # and put it back as an old job, whose ID key has expired
    names = [*[job_name(1, number, None) for number in range(older_jobs)], job_name(2, 0, job.id)]
    get_clerk().put_many({f"{prefix}value/{name}": job.value for name in names} | {f"{prefix}waiting/{names[-1]}": "0"})
    assert tasks.echo.get_result(result.id).status == "READY"
    assert not found or queue.find(result.id) == job


def test_a_subclass_of_datetime_works_like_freezeguns(tasks, monkeypatch) -> None:
    class Frozen(datetime):
        pass

    monkeypatch.setattr(timezone, "now", lambda: Frozen.fromisoformat("2020-01-01T00:00Z"))
    result = tasks.echo.using(run_after=timezone.now()).enqueue()
    assert work(result) == ["SUCCESSFUL"] and result.finished_at == timezone.now()


def test_a_test_sees_the_queries_of_all_tasks(enqueue) -> None:
    for _ in range(3):
        enqueue(lambda _: db.connection.cursor().execute("SELECT 1") and None)
    with CaptureQueriesContext(db.connection) as queries:
        work()
    assert len(queries) == 3


def test_a_task_leaves_no_state_to_the_next(enqueue, change_settings, monkeypatch, tmp_path) -> None:
    def state(_):
        return [translation.get_language(), timezone.get_current_timezone_name(), db.connection.in_atomic_block]

    def litter(_):
        translation.activate("de")
        timezone.activate("Asia/Tokyo")
        transaction.atomic().__enter__()

    change_settings(TIME_ZONE="UTC")
    monkeypatch.setitem(db.connections.settings["default"], "NAME", str(tmp_path / "db"))
    before, _, after = enqueue(state), enqueue(litter), enqueue(state)
    with running_worker():
        wait_for_end(after)
    assert work(before) and before.return_value == after.return_value


def test_a_deferred_task_waits(tasks, queue) -> None:
    later, past = [tasks.echo.using(run_after=timezone.now() + timedelta(hours=n)).enqueue() for n in (1, -1)]
    assert work(later, past) == ["READY", "SUCCESSFUL"] and queue.counts().delayed == 1
    assert tasks.echo.get_result(later.id).task.run_after == later.task.run_after


def test_tasks_run_in_the_order_of_their_priorities(enqueue, tasks) -> None:
    order = []
    results = [
        enqueue(lambda context: order.append(context.task_result.task.priority), priority=n) for n in (0, -100, 7.0)
    ]
    with default_task_backend.new_message(tasks.call_hook.using(priority=100), results[0].args, {}) as record:
        get_clerk().transact(then=default_task_backend.steps_to_store(record))  # as schedules and the outbox do
    work()
    assert order == [100, 7, 0, -100] and tasks.call_hook.get_result(results[1].id).task.priority == -100


@pytest.mark.parametrize("result_id", ["0" * 32, "", "x" * 5000, 7])
def test_an_unknown_result(tasks, result_id) -> None:
    with pytest.raises(TaskResultDoesNotExist):
        tasks.echo.get_result(result_id)


def test_backends_and_queues_are_separate_and_within_the_app(app: str, tasks, set_options) -> None:
    before = {*get_clerk().keys()}
    set_options(PARTITIONS=4)
    mail, other = tasks.echo.using(queue_name="mail").enqueue(), tasks.echo.using(backend="other").enqueue()
    assert [key for key in {*get_clerk().keys()} - before if not key.startswith(app_prefixes(app))] == []
    call_command("kvworker", "default", burst=True)
    assert [each.task.get_result(each.id).status for each in (mail, other)] == ["READY", "READY"]
    assert work(mail, other) == ["SUCCESSFUL", "READY"]
    call_command("kvworker", backend="other", burst=True)
    assert other.task.get_result(other.id).status == "SUCCESSFUL"


@pytest.mark.slow
def test_a_task_is_retried_and_then_becomes_a_failed_job(enqueue, set_options, queue) -> None:
    set_options(RETRIES=1, RETRY_DELAY=0.01)
    result = enqueue(fail)
    wait_until(lambda: work(result) == ["FAILED"], "the retry has failed")
    assert [error.traceback.splitlines()[-1] for error in result.errors] == [f"ValueError: attempt {n}" for n in (1, 2)]
    [failed] = queue.jobs("failed")
    assert failed.error == "ValueError: attempt 2" and result.errors[0].exception_class is ValueError


def test_a_retry_is_delayed(enqueue, set_options, queue) -> None:
    set_options(RETRIES=1, RETRY_DELAY=1000)
    result = enqueue(fail)
    assert work(result) == ["READY"] and len(result.errors) == 1 and queue.counts().delayed == 1


def test_a_failed_job_can_be_retried_even_after_its_result_has_expired(app: str, enqueue, queue) -> None:
    outcomes = iter([fail, fail, lambda _: "done"])
    result = enqueue(lambda context: next(outcomes)(context))
    assert work(result) == ["FAILED"] and queue.retry_all() == 1
    assert work(result) == ["FAILED"] and result.attempts == 2 and queue.retry_all() == 1
    get_clerk().delete(f"{app}/task/{result.id}")
    assert work(result) == ["SUCCESSFUL"] and result.return_value == "done"


@pytest.mark.parametrize(
    ("value", "error"),
    [(object(), "TypeError"), ({(1,): 1}, "TypeError"), ("x" * (2 << 20), "ValueTooLarge")],
    ids="abc",
)
def test_a_return_value_that_cannot_be_stored_is_not_retried(enqueue, set_options, value, error: str) -> None:
    set_options(RETRIES=3)
    result = enqueue(lambda _: value)
    assert work(result) == ["FAILED"] and result.errors[0].exception_class.__name__ == error


def test_signals_are_sent_and_their_errors_do_not_matter(enqueue, caplog) -> None:
    seen = []

    def receive(task_result, signal, **_) -> None:
        seen.append(task_result.status)
        assert signal is signals.task_enqueued

    for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
        signal.connect(receive)  # weakly
    results = enqueue(lambda _: None), enqueue(lambda _: sys.exit(1))
    assert work(*results) == ["SUCCESSFUL", "FAILED"]
    assert seen == ["READY", "READY", "RUNNING", "SUCCESSFUL", "RUNNING", "FAILED"]
    assert [record.exc_info[0] for record in caplog.records if record.name == "django.tasks"] == [SystemExit]
    caplog.clear()  # its tracebacks keep the receiver alive
    for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
        signal.disconnect(receive)


@pytest.mark.parametrize(
    "path", ["os.getpid", "tests.django.shop.tasks.undeclared", "tests.django.shop.tasks.gone", "this.s", "", "."]
)
def test_a_message_can_run_only_a_declared_task(tasks, queue, path: str) -> None:
    message = {"id": "1" * 32, "task": path, "queue": "default", "enqueued_at": "2026-01-01T00:00:00Z"}
    queue.put(json.dumps(message | {"unknown_since": time.time() - 86401}))
    work()
    assert "InvalidTask" in queue.jobs("failed")[0].error and "this" not in sys.modules


def test_the_worker_imports_tasks_from_installed_apps(tasks, queue) -> None:
    path = "tests.django.shop.more_tasks.answer"
    queue.put(json.dumps({"id": "1" * 32, "task": path, "queue": "default", "enqueued_at": "2026-01-01T00:00:00Z"}))
    work()
    assert default_task_backend.get_result("1" * 32).return_value == 42


def test_a_job_that_is_not_a_task_fails(tasks, queue) -> None:
    for value in ("text", b"\xff", "[]", "[" * 100_000):
        queue.put(value)
    work()
    assert queue.counts().failed == 4


@pytest.mark.parametrize(("deaths", "status"), [(REDELIVERIES_MAX, "SUCCESSFUL"), (REDELIVERIES_MAX + 1, "FAILED")])
def test_a_task_outlives_some_workers_even_without_retries(tasks, queue, deaths: int, status: str) -> None:
    result = tasks.echo.enqueue()
    for _ in range(deaths):
        queue.next().give_back()
    assert work(result) == [status]
    assert [error.exception_class for error in result.errors] == [WorkersDied] * (status == "FAILED")


def test_a_successful_task_is_not_run_again(enqueue, queue) -> None:
    runs = []
    result = enqueue(runs.append)
    queue.put(queue.jobs()[0].value)  # like the redelivery after a worker has died before removing the job
    assert work(result) == ["SUCCESSFUL"] and len(runs) == result.attempts == 1 and queue.count() == 0


def test_a_worker_that_was_presumed_dead_cannot_overwrite_a_success(enqueue, queue) -> None:
    def run(context):
        if context.attempt == 2:
            return "second"
        queue.put(queue.jobs()[0].value)
        deliver(queue.next())
        raise ValueError("first")

    result = enqueue(run)
    assert work(result) == ["SUCCESSFUL"] and (result.return_value, result.errors) == ("second", [])
    assert queue.jobs() == []


def test_an_attempt_that_has_lost_its_job_does_not_fail_the_task(enqueue, queue, monkeypatch) -> None:
    result, job = enqueue(fail), queue.next()
    monkeypatch.setattr(type(job), "is_lost", True)
    deliver(job)
    result.refresh()
    assert not result.is_finished and queue.counts().waiting == 1


@pytest.fixture
def faults(app: str, monkeypatch) -> list:
    """Return a list of errors, or None, for the next writes of result keys. OutcomeUnknown follows the write."""
    faults, transact = [], get_clerk().transact

    def faulty(*arguments):
        fault = faults.pop(0) if faults else None
        done = transact(*arguments) if fault is None or isinstance(fault, OutcomeUnknown) else None
        if fault is not None:
            raise fault
        return done

    monkeypatch.setattr(get_clerk(), "transact", faulty)
    monkeypatch.setattr(task_results, "PAUSE_SECONDS", 0)
    return faults


def test_an_outage_before_the_start_costs_no_attempt(tasks, queue, faults) -> None:
    result = tasks.echo.enqueue()
    faults += [Unavailable("down")] * (REDELIVERIES_MAX + 2)
    wait_until(lambda: work(result) != ["READY"], "the task has run")
    assert (result.status, result.attempts) == ("SUCCESSFUL", 1)


def test_an_outage_after_the_end_does_not_repeat_the_task(enqueue, faults) -> None:
    result = enqueue(fail)
    faults += [None, Unavailable("down"), OutcomeUnknown("lost")]
    assert work(result) == ["FAILED"] and (result.attempts, len(result.errors)) == (1, 1) and not faults


def test_a_full_store_does_not_stop_the_worker(enqueue, queue, faults) -> None:
    runs = []
    result = enqueue(runs.append)
    faults += [GroupFull("full")] * 3
    work()
    assert len(runs) == 1 and queue.jobs() == []
    with pytest.raises(TaskResultDoesNotExist):  # instead of staying READY
        result.refresh()


@pytest.mark.parametrize(("error", "results"), [(GroupFull("full"), 0), (OutcomeUnknown("no response"), 1)])
def test_a_rejected_task_leaves_no_result(app: str, tasks, monkeypatch, error, results: int) -> None:
    monkeypatch.setattr(JobQueue, "put", lambda *_, **__: defer.fail(error))
    with pytest.raises(type(error)):
        tasks.echo.enqueue()
    assert get_clerk().count(f"{app}/task/") == results


@pytest.mark.slow
def test_the_worker_drains_a_queue_that_has_used_up_its_quota(app: str, tasks, queue) -> None:
    with ControllerClerk() as admin:
        admin.set_quota(app, prefixes=app_prefixes(app), memory=1 << 20)
    with pytest.raises(QuotaExceeded):
        wait_until(lambda: not tasks.echo.enqueue("x" * 50_000), "the quota is used up", 0.01)
    assert queue.count() > 0
    work()
    assert queue.jobs() == []


@pytest.mark.slow
def test_results_are_kept_at_an_exhausted_quota(app: str, enqueue, queue) -> None:
    with ControllerClerk() as admin:
        admin.set_quota(app, prefixes=app_prefixes(app), memory=1 << 20)
    small, large, failing = enqueue(lambda _: "done"), enqueue(lambda _: "x" * 900_000), enqueue(fail)
    with pytest.raises(QuotaExceeded):  # by other keys, so that finished jobs do not make room
        wait_until(lambda: get_clerk().put(f"{app}/{uuid4()}", "x" * 200_000) and False, "the quota is used up", 0.01)
    assert work(small, large, failing) == ["SUCCESSFUL", "FAILED", "FAILED"]
    assert small.return_value == "done" and large.errors[0].exception_class is QuotaExceeded
    assert failing.errors[0].traceback.endswith("ValueError: attempt 1\n")
    assert [job.id for job in queue.jobs()] == [failing.id]


@pytest.mark.slow
def test_a_busy_queue_does_not_block_another_and_a_stop_waits_for_it(enqueue, queue) -> None:
    started, released = threading.Event(), threading.Event()
    slow = enqueue(lambda _: started.set() or released.wait(LIMIT_SECONDS))
    worker = TaskWorker(task_backends["default"], ["default", "mail"])
    worker.start(1, prefers_threads=True)
    assert started.wait(LIMIT_SECONDS)
    waiting = enqueue(lambda _: None)
    wait_for_end(enqueue(lambda _: None, queue_name="mail"))
    (stopping := threading.Thread(target=worker.stop)).start()
    wait_until(lambda: "kvworker-mail-1" not in [each.name for each in threading.enumerate()], "it stops")
    assert stopping.is_alive()
    released.set()
    stopping.join()
    assert [each.task.get_result(each.id).status for each in (slow, waiting)] == ["SUCCESSFUL", "READY"]
    assert [job.attempts for job in queue.jobs()] == [0]


@pytest.mark.slow
@pytest.mark.parametrize(("age_max", "connections"), [(0, 2), (None, 1)])
def test_database_connections_follow_conn_max_age(enqueue, monkeypatch, tmp_path, age_max, connections: int) -> None:
    for name, value in {"NAME": str(tmp_path / "db"), "CONN_MAX_AGE": age_max}.items():
        monkeypatch.setitem(db.connections.settings["default"], name, value)
    used = []

    def query(_):
        db.connection.ensure_connection()
        used.append((db.connection.connection, db.connections["default"]))

    with running_worker():
        for _ in range(2):
            wait_for_end(enqueue(query))
        wait_until(lambda: age_max is None or used[0][1].connection is None, "the idle thread has no connection")
    assert len({raw for raw, _ in used}) == connections and used[0][1].connection is None


@pytest.mark.parametrize(
    ("arguments", "text"), [(["nope"], "not in the backend's QUEUES"), (["--backend=x"], "'x'"), (["--threads=0"], "1")]
)
def test_invalid_arguments_of_the_command(tasks, arguments, text: str) -> None:
    with pytest.raises(CommandError, match=text):
        call_command("kvworker", *arguments)


def schedule(**changes):
    return {"OPTIONS": {"SCHEDULES": {"s": {"TASK": "tests.django.shop.tasks.echo", "CRON": "0 3 * * *", **changes}}}}


@pytest.mark.parametrize(
    ("params", "text"),
    [
        ({"QUEUES": "default"}, "must be a list"),
        ({"QUEUES": ["a/b"]}, "not a valid queue name"),
        ({"SCHEDULES": {}}, "Move SCHEDULES into OPTIONS"),
        ({"OPTIONS": {"RETRY": 1}}, "unknown field `RETRY`"),
        ({"OPTIONS": {"RESULT_TTL": 0}}, "RESULT_TTL"),
        (schedule(CRON="0 25 * * *"), "Bad hour"),
        (schedule(TIME_ZONE="Mars/Olympus"), "not a known time zone"),
        (schedule(TASK="tests.django.shop.tasks.gone"), "gone"),
        (schedule(TASK="tests.django.shop.tasks.undeclared"), "not a task"),
        (schedule(ARGS=[object()]), "Unsupported type"),
    ],
)
def test_check_reports_invalid_settings(tasks, change_settings, params, text: str) -> None:
    change_settings(TASKS={"default": {**OURS, **schedule()}})
    assert run_checks() == []
    change_settings(TASKS={"default": {**OURS, **params}})
    [problem] = run_checks()
    assert problem.is_serious() and text in problem.msg
