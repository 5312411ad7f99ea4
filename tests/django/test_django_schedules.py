"""Periodic tasks, with schedulers whose clocks the tests set."""

import json
import threading
from datetime import datetime

import pytest

pytest.importorskip("django.tasks", reason="it needs Django 6")

from django import db
from django.tasks import task_backends
from django.tasks.signals import task_enqueued

from twisted_kv import OutcomeUnknown
from twisted_kv.django import get_clerk
from twisted_kv.django.schedules import Scheduler
from twisted_kv.django.task_options import CronSchedule


def unix_time(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


class Worker:
    """A scheduler that starts at a UTC time in January 2030, such as "01T12:00"."""

    def __init__(self, time: str) -> None:
        self._time = time
        self._scheduler = Scheduler(task_backends["default"], lambda: unix_time(f"2030-01-{self._time}Z"))
        self.wake(time)

    def wake(self, time: str) -> None:
        self._time = time
        self._scheduler.enqueue_due(threading.Event())


@pytest.fixture
def set_cron(app: str, change_settings):
    def set_cron(cron: str | None) -> None:
        schedules = {"report": {"TASK": "tests.django.shop.tasks.echo", "CRON": cron, "ARGS": [1]}} if cron else {}
        change_settings(
            TASKS={"default": {"BACKEND": "twisted_kv.django.TaskBackend", "OPTIONS": {"SCHEDULES": schedules}}}
        )

    set_cron("0 3 * * *")
    return set_cron


@pytest.fixture
def runs(app: str, set_cron):
    """Return a function that lists the due times of the enqueued tasks."""

    def runs() -> list[str]:
        ids = [json.loads(job.value)["id"] for job in get_clerk().queue(f"{app}/default").jobs()]
        results = [*map(task_backends["default"].get_result, ids)]
        assert all(result.args == [1] for result in results)
        return sorted(f"{result.task.run_after:%dT%H:%M}" for result in results)

    return runs


def test_each_due_time_is_used_once_whatever_the_clocks_say(runs) -> None:
    fast, slow = Worker("01T12:00"), Worker("01T11:00")
    fast.wake("02T02:59")
    assert runs() == []
    fast.wake("02T03:00")
    slow.wake("02T03:30")
    Worker("02T02:00").wake("02T03:00")
    assert runs() == ["02T03:00"]
    slow.wake("03T03:00")
    fast.wake("03T03:00")
    assert runs() == ["02T03:00", "03T03:00"]


@pytest.mark.parametrize("fault", ["race", "lost response"])
def test_a_fault_during_the_transaction_does_not_repeat_a_run(runs, monkeypatch, fault: str) -> None:
    first, second, transact = Worker("01T12:00"), Worker("01T12:00"), get_clerk().transact

    def faulty(*arguments):
        monkeypatch.undo()
        if fault == "race":
            second.wake("02T03:00")
            return transact(*arguments)
        transact(*arguments)
        raise OutcomeUnknown("no response")

    monkeypatch.setattr(get_clerk(), "transact", faulty)
    first.wake("02T03:00")
    first.wake("02T03:01")
    assert runs() == ["02T03:00"]
    first.wake("03T03:00")
    assert len(runs()) == 2


def test_a_fast_clock_pauses_a_schedule_only_until_its_timer_expires(app: str, runs, caplog) -> None:
    right = Worker("01T12:00")
    Worker("20T12:00")
    right.wake("03T03:00")
    assert runs() == ["02T03:00"] and "ahead of this one" in caplog.text
    timer = f"{app}/schedule-timer/report"
    assert 15 * 3600 < get_clerk().entry(timer).ttl < 15.1 * 3600
    get_clerk().delete(timer)
    right.wake("03T03:01")
    right.wake("04T03:00")
    assert runs() == ["02T03:00", "04T03:00"]


def test_a_worker_notices_that_its_clock_was_corrected(app: str, runs) -> None:
    worker = Worker("20T12:00")
    get_clerk().delete(f"{app}/schedule-timer/report")
    worker.wake("01T12:00")
    worker.wake("02T03:00")
    assert runs() == ["02T03:00"]


def test_a_schedule_that_is_put_back_has_missed_nothing(runs, set_cron) -> None:
    Worker("01T12:00")
    set_cron(None)
    Worker("01T13:00")
    set_cron("0 3 * * *")
    Worker("02T12:00")
    assert runs() == []
    Worker("03T12:00")
    assert runs() == ["03T03:00"]


def test_a_worker_that_lacks_a_schedule_does_not_disturb_a_running_one(runs, set_cron) -> None:
    new = Worker("01T12:00")
    set_cron(None)
    Worker("01T13:00")
    new.wake("02T03:00")
    assert runs() == ["02T03:00"]


def test_a_receiver_gets_a_new_database_connection_and_delays_no_run(runs, monkeypatch) -> None:
    def receive(**_) -> None:
        events.append("received")
        raise OSError("the connection is closed")

    events, worker = [], Worker("01T12:00")
    monkeypatch.setattr(db.connections["default"], "close_if_unusable_or_obsolete", lambda: events.append("checked"))
    task_enqueued.connect(receive)
    try:
        worker.wake("02T03:00")
    finally:
        task_enqueued.disconnect(receive)
    assert events == ["checked", "received", "checked"] and runs() == ["02T03:00"]


def test_missed_runs_are_combined_into_one(runs) -> None:
    Worker("01T12:00")
    Worker("09T12:00").wake("09T13:00")
    assert runs() == ["02T03:00"]


def test_a_changed_expression_has_missed_nothing_and_shares_the_old_runs(runs, set_cron) -> None:
    old = Worker("01T00:00")
    old.wake("01T03:00")
    set_cron("0 3,6 * * *")
    new = Worker("01T12:00")
    assert runs() == ["01T03:00"]
    for worker, time in [(new, "02T03:00"), (old, "02T03:00"), (new, "02T06:00"), (old, "03T03:00"), (new, "03T03:00")]:
        worker.wake(time)
    assert runs() == ["01T03:00", "02T03:00", "02T06:00", "03T03:00"]


def test_the_first_run_of_a_changed_expression_is_made_up_for(runs, set_cron) -> None:
    Worker("01T00:00")
    set_cron("0 6 * * *")
    Worker("01T12:00")
    Worker("02T12:00")
    assert runs() == ["02T06:00"]


@pytest.mark.parametrize(
    ("cron", "after", "due"),
    [
        ("30 2 * * *", "2026-03-29T00:00+01", "2026-03-29T03:00+02"),  # a skipped time runs when the clock jumps
        ("30 2 * * *", "2026-03-29T03:00+02", "2026-03-30T02:30+02"),
        ("30 2 * * *", "2026-10-25T00:00+02", "2026-10-25T02:30+02"),  # a repeated time runs in the first pass
        ("30 2 * * *", "2026-10-25T02:30+02", "2026-10-26T02:30+01"),
        ("30 2 * * *", "2026-10-25T02:10+01", "2026-10-26T02:30+01"),
        ("0 30 2 * * *", "2026-10-25T02:30+02", "2026-10-26T02:30+01"),  # also with seconds
        ("5,9 30 2 * * *", "2026-03-29T03:00:05+02", "2026-03-29T03:00:09+02"),
        ("*/20 * * * * *", "2026-10-25T02:59:40+02", "2026-10-25T02:00+01"),
        ("*/20 * * * * *", "2026-10-25T02:00:01+01", "2026-10-25T02:00:20+01"),
        ("30 * * * *", "2026-10-25T02:30+02", "2026-10-25T02:30+01"),  # an hourly task stays hourly
        ("30 * * * *", "2026-03-29T01:30+01", "2026-03-29T03:30+02"),
    ],
)
def test_daylight_saving_changes(cron: str, after: str, due: str) -> None:
    assert CronSchedule("task", cron, "Europe/Berlin").next_after(unix_time(after)) == unix_time(due)
