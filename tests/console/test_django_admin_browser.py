"""The pages in Django's admin, in a browser. Set ADMIN_SCREENSHOTS to a directory to get pictures of them."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

pytest.importorskip("django.tasks", reason="it needs Django 6")

from tests.django.admin_site import PASSWORD, add_user  # noqa: F401
from tests.django.conftest import app, change_settings, store  # noqa: F401

pytestmark = [pytest.mark.console, pytest.mark.may_log("404")]  # the site has no favicon


@pytest.fixture
def allow_orm(monkeypatch) -> None:
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")  # playwright runs an event loop in this thread


@pytest.fixture
def address(allow_orm, add_user):  # noqa: F811
    from django.contrib.staticfiles.handlers import StaticFilesHandler
    from django.core.handlers.wsgi import WSGIHandler
    from django.core.management import call_command
    from django.core.servers.basehttp import ThreadedWSGIServer, WSGIRequestHandler
    from django.tasks import task_backends
    from django.utils import timezone

    from tests.django.shop import tasks
    from twisted_kv.django.schedules import Scheduler

    add_user("view_queue", "view_schedule", "view_task", "retry_task", "cancel_task")
    for days in (3, 1):
        now = (timezone.now() - timedelta(days=days)).timestamp()
        Scheduler(task_backends["default"], lambda now=now: now).enqueue_due(threading.Event())
    for number in range(55):
        tasks.echo.enqueue(f"order {number}", express=number % 2 == 0)
    for name in ("<b>invoice</b>", "receipt", "x" * 500):
        tasks.call_hook.enqueue(name)
    with ThreadPoolExecutor() as pool:
        pool.submit(call_command, "kvworker", burst=True).result()
    tasks.double.using(queue_name="mail").enqueue(21)
    tasks.double.using(run_after=timezone.now() + timedelta(hours=1)).enqueue(4)
    with ThreadedWSGIServer(("127.0.0.1", 0), WSGIRequestHandler) as server:
        server.set_app(StaticFilesHandler(WSGIHandler()))
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}/admin/"
        server.shutdown()


def test_an_operator_finds_retries_and_cancels_tasks(address: str, console) -> None:
    def follow(name: str, within: str = "#content") -> None:
        page.locator(within).get_by_role("link", name=name, exact=True).first.click()

    def see(name: str, text: str) -> None:
        page.get_by_text(text).first.wait_for()
        page.wait_for_load_state()
        if folder := os.environ.get("ADMIN_SCREENSHOTS"):
            page.screenshot(path=f"{folder}/admin-{name}.png")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), "the page fits the window"

    page = console(address, viewport={"width": 1400, "height": 900})
    page.get_by_label("Username").fill("user0")
    page.get_by_label("Password").first.fill(PASSWORD)
    page.keyboard.press("Enter")
    follow("Schedules")
    see("schedules", "overdue")
    follow("Tasks", "#nav-sidebar")
    see("tasks", "50 tasks on this page")
    follow("Next page")
    see("second-page", "11 tasks on this page")
    page.get_by_role("textbox", name="Search").fill("keyerror invoice")
    page.keyboard.press("Enter")
    see("search", "1 task on this page")
    follow("tests.django.shop.tasks.call_hook")
    see("task", "KeyError: '<b>invoice</b>'")
    page.get_by_role("button", name="Retry task").click()
    see("retried", "Retried 1 task.")
    follow("Queues", "#nav-sidebar")
    see("queues", "Retry all failed")
    follow("2")
    see("failed", "2 tasks on this page")
    page.locator("#action-toggle").check()
    page.get_by_label("Action").select_option("cancel")
    see("selected", "2 of 2 selected")
    page.get_by_role("button", name="Run").click()
    see("cancel", "cannot be retried afterward")
    page.get_by_role("button", name="Yes, cancel").click()
    see("canceled", "Canceled 2 tasks.")
    page.set_viewport_size({"width": 420, "height": 800})
    page.emulate_media(color_scheme="dark")
    follow("All")
    see("phone", "50 tasks on this page")
