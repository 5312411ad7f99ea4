"""The admin's pages, through Django's test client. tests/console/test_django_admin_browser uses a browser."""

import html
import io
import json
import logging
import re
from datetime import timedelta
from itertools import chain

import pytest

pytest.importorskip("django.tasks", reason="it needs Django 6")

from django.core.checks import run_checks
from django.core.management import call_command
from django.tasks import task_backends
from django.test import Client
from django.utils import timezone

from tests.django.admin_site import BACKEND, add_user  # noqa: F401
from tests.django.test_django_schedules import Worker
from tests.django.test_django_tasks import enqueue, fail, queue, work  # noqa: F401
from twisted_kv import Unavailable
from twisted_kv.blocking import JobQueue
from twisted_kv.client.coordination.job_lookup import OVERDUE_JOBS_MAX
from twisted_kv.django import get_clerk
from twisted_kv.django.task_listing import SEARCHED_TASKS_MAX
from twisted_kv.state_machine.keys.job_names import job_name

pytestmark = pytest.mark.slow
TASKS, QUEUES, SCHEDULES = (f"/admin/twisted_kv/{name}entry/" for name in ("task", "queue", "schedule"))
EVERYTHING = ("view_queue", "view_schedule", "view_task", "retry_task", "cancel_task")


@pytest.fixture
def log_in(add_user):  # noqa: F811
    def log_in(*permissions: str, **options) -> Client:
        client = Client(**options)
        client.force_login(add_user(*permissions))
        return client

    return log_in


@pytest.fixture
def client(log_in) -> Client:
    return log_in(*EVERYTHING)


@pytest.fixture
def tasks(log_in):
    from tests.django.shop import tasks

    return tasks


def rows(client: Client, url: str = TASKS, **query: str) -> list[dict]:
    response = client.get(url, query) if query else client.get(url)
    assert response.status_code == 200
    return response.context_data["rows"]


def states(client: Client, **query: str) -> dict[str, str]:
    return {row["id"]: row["state"] for row in rows(client, **query)}


def act(client: Client, action: str, selected: list[dict], **more: str):
    data = {"action": action, "_selected_action": [row["selection"] for row in selected], **more}
    return client.post(TASKS, data, follow=True)


def test_the_models_need_no_tables(log_in) -> None:
    assert run_checks() == []
    call_command("makemigrations", check=True, dry_run=True, verbosity=0)
    for use_base_manager in (False, True):
        call_command("dumpdata", use_base_manager=use_base_manager, stdout=io.StringIO())


def test_each_page_and_action_needs_its_permission(log_in, enqueue, queue) -> None:  # noqa: F811
    work(enqueue(fail))
    [row] = rows(log_in("view_task"))
    pages = {QUEUES: "view_queue", SCHEDULES: "view_schedule", TASKS: "view_task", row["url"]: "view_task"}
    for url, needed in pages.items():
        assert Client().get(url).status_code == 302
        assert log_in(*{*EVERYTHING} - {needed}).get(url).status_code == 403
        page = log_in(needed).get(url)
        assert page.status_code == 200 and not re.search("Retry|Cancel", page.text)
    for action in ("retry", "cancel"):
        assert act(log_in(*{*EVERYTHING} - {f"{action}_task"}), action, [row], confirmed="1").status_code == 403
        assert act(log_in(*EVERYTHING, enforce_csrf_checks=True), action, [row], confirmed="1").status_code == 403
    assert log_in("view_queue").post(QUEUES, {"retry": "default/default"}).status_code == 403
    index = log_in("view_queue").get("/admin/").text
    assert QUEUES in index and TASKS not in index and queue.counts().failed == 1


def test_tasks_are_listed_by_state_and_queue(client, tasks, enqueue, queue) -> None:  # noqa: F811
    work(failed := enqueue(fail), successful := tasks.echo.enqueue())
    running, job = tasks.echo.enqueue(), queue.next()
    queue.cancel((canceled := tasks.echo.enqueue()).id)
    waiting = tasks.echo.using(queue_name="mail").enqueue()
    delayed = tasks.echo.using(run_after=timezone.now() + timedelta(hours=1)).enqueue()
    expected = {"failed": failed, "successful": successful, "running": running, "waiting": waiting, "delayed": delayed}
    for state, result in expected.items():
        assert states(client, state=state) == {result.id: state}
    assert states(client) == {result.id: state for state, result in (expected | {"canceled": canceled}).items()}
    assert [*states(client, queue="mail")] == [waiting.id] and not states(client, queue="mail", state="failed")
    counts = {row["name"]: [count for count, _ in row["cells"]] for row in rows(client, QUEUES)}
    assert counts == {"default": [0, 1, 1, 1], "mail": [1, 0, 0, 0]}
    job.finish()


@pytest.mark.parametrize("state", ["", "waiting"])
def test_pages_and_searches_reach_every_task(client, tasks, state: str) -> None:
    def walk(**query: str) -> list[list[str]]:
        pages, response = [], client.get(TASKS, {"state": state, **query})
        while True:
            pages.append([row["id"] for row in response.context_data["rows"]])
            if not (url := response.context_data["next_url"]):
                return pages
            response = client.get(url)

    ids = [tasks.echo.enqueue("Straße" if number % 2 else "road", number).id for number in range(104)]
    pages = walk()
    assert [*map(len, pages)] == [50, 50, 4] and [*chain(*pages)] == (ids if state else sorted(ids)[::-1])
    assert {id for page in walk(q=" STRASSE echo") for id in page} == {*ids[1::2]}
    assert walk(q=ids[4]) == [[ids[4]]]


def test_a_long_search_continues_on_the_next_page(app: str, client, tasks) -> None:
    oldest = tasks.echo.enqueue("needle")
    get_clerk().put_many({f"{app}/task/f{number:031x}": "{}" for number in range(SEARCHED_TASKS_MAX)})
    page = client.get(TASKS, {"q": "needle"})
    assert "Only 5000 tasks were examined" in page.text
    assert [row["id"] for row in rows(client, page.context_data["next_url"])] == [oldest.id]


def test_retry_and_cancel_change_only_what_was_shown(client, enqueue, queue) -> None:  # noqa: F811
    work(first := enqueue(fail), second := enqueue(fail))
    shown = sorted(rows(client, state="failed"), key=lambda row: row["id"] != first.id)
    assert "Retried 1 task." in act(client, "retry", shown[:1]).text
    assert "Cancel tasks?" in act(client, "cancel", shown).text and len(queue.jobs()) == 2
    page = act(client, "cancel", shown, confirmed="1").text
    assert "Canceled 1 task." in page and "Skipped 1 task that is no longer" in page
    assert states(client) == {first.id: "waiting", second.id: "failed"} and queue.counts().failed == 0
    recent = re.findall(r'class="changelink">.*?href="(.*?)"', client.get("/admin/").text.partition("Recent")[2], re.S)
    assert [client.get(url).context_data["facts"]["State"] for url in recent] == ["Failed", "Waiting"]
    work()
    assert "Retried 1 failed task." in client.post(QUEUES, {"retry": "default/default"}, follow=True).text


def test_the_result_of_a_canceled_task_expires_like_any_other(app: str, client, tasks) -> None:
    result = tasks.echo.enqueue()
    act(client, "cancel", rows(client), confirmed="1")
    assert get_clerk().entry(f"{app}/task/{result.id}").ttl <= 86400


def test_a_failed_task_outlives_its_result(app: str, client, enqueue, queue) -> None:  # noqa: F811
    result = enqueue(fail)
    message = json.loads(queue.jobs()[0].value)
    queue.put(json.dumps(message | {"id": "1" * 32, "job_id": None}))  # as version 0.5 does
    queue.put(b"\xff is not a task")
    work(result)
    get_clerk().delete_prefix(f"{app}/task/")
    pages = [client.get(row["url"]).text for row in rows(client, state="failed")]
    assert [sum(text in page for page in pages) for text in ("raise ValueError", "not a Django task")] == [2, 1]
    assert "Retried 3 tasks." in act(client, "retry", rows(client, state="failed")).text


def test_text_from_tasks_stays_text(client, tasks, enqueue, caplog) -> None:  # noqa: F811
    caplog.set_level(logging.CRITICAL)  # xdist cannot report a captured log that contains a surrogate

    def leak(_):
        raise ValueError(text)

    text = "<script>alert(1)</script>\ud800\u202e"
    work(enqueue(leak), tasks.echo.enqueue(text, **{text: text}))
    for url in [TASKS, *[row["url"] for row in rows(client)]]:
        page = client.get(url).text
        assert "<script>alert" not in page and "\u202e" not in page and "<script>alert(1)" in html.unescape(page)


def test_odd_requests_are_answered(client) -> None:
    for query in ({"q": "\0" + "x" * 5000}, {"from": "\0/" * 3000}, {"state": "failed", "from": "²"}):
        assert client.get(TASKS, query).status_code == 200
    for query in ({"state": "x"}, {"queue": "{"}, {"backend": "x"}):
        assert client.get(TASKS, query).status_code == 404
    for reference in ("x", "default/{/1", "default/default/" + "0" * 32, "default/default/" + "x" * 5000):
        assert "its result has expired" in client.get(f"{TASKS}{reference}/change/", follow=True).text
    assert "Select an action" in client.post(TASKS, {}, follow=True).text


def test_backends_are_separate_and_may_accept_any_queue(client, tasks, change_settings) -> None:
    change_settings(TASKS={"default": {**BACKEND, "QUEUES": []}, "bulk": BACKEND})
    ours, other = tasks.echo.using(queue_name="a b_2F").enqueue(), tasks.echo.using(backend="bulk").enqueue()
    assert [[*states(client, backend=alias)] for alias in task_backends] == [[ours.id], [other.id]]
    names = ["default/a b_2F", "default/default", "bulk/default", "bulk/mail"]
    assert [row["reference"] for row in rows(client, QUEUES)] == names
    assert ours.id in client.get(rows(client)[0]["url"]).text


def test_a_schedule_shows_its_runs(client, monkeypatch) -> None:
    assert "once a worker has started" in client.get(SCHEDULES).text
    Worker("01T12:00").wake("02T03:00")
    page = client.get(SCHEDULES)
    assert "2030-01-02 03:00:00" in page.text and "2030-01-03 03:00:00" in page.text and "overdue" not in page.text
    assert client.get(page.context_data["rows"][0]["last_url"]).context_data["facts"]["State"] == "Delayed"


def test_an_outage_is_explained(client, monkeypatch) -> None:
    def counts(_):
        raise Unavailable("no leader")

    monkeypatch.setattr(JobQueue, "counts", counts)
    page = client.get(QUEUES)
    assert page.status_code == 503 and "no leader" in page.text


def test_a_page_does_not_cancel_a_task_whose_job_is_still_on_its_way(client, tasks, monkeypatch) -> None:
    def put_result_first(jobs, other, value, **options):
        other(get_clerk())
        [row] = rows(client)
        rows(client, q=row["id"])
        client.get(row["url"])
        return jobs.put(value, **options), None

    monkeypatch.setattr(JobQueue, "put_beside", put_result_first)
    work(result := tasks.echo.enqueue())
    assert (result.status, result.errors) == ("SUCCESSFUL", [])


@pytest.mark.parametrize("state", ["", "waiting"])
def test_a_search_of_large_tasks_continues_on_the_next_page(client, tasks, state: str) -> None:
    ids = [tasks.echo.enqueue("needle" if number in (0, 49) else "x" * 1_000_000).id for number in range(50)]
    page = client.get(TASKS, {"q": "needle", "state": state})
    assert int(re.search(r"Only (\d+) tasks were examined", page.text)[1]) < 50
    found = [*page.context_data["rows"], *rows(client, page.context_data["next_url"])]
    assert sorted(row["id"] for row in found) == [ids[0], ids[49]]


def test_the_next_page_is_offered_although_a_job_has_ended_meanwhile(client, tasks, monkeypatch) -> None:
    def locate_and_lose_one(jobs, state, limit):
        located = locate(jobs, state, limit)
        jobs.cancel(located[0].id)
        return located

    locate, ids = JobQueue.locate, [tasks.echo.enqueue().id for _ in range(60)]
    with monkeypatch.context() as patch:
        patch.setattr(JobQueue, "locate", locate_and_lose_one)
        page = client.get(TASKS, {"state": "waiting"}).context_data
    assert page["next_url"] and [row["id"] for row in page["rows"] + rows(client, page["next_url"])] == ids[1:]


def test_the_results_of_another_backend_do_not_hide_ours(app: str, client, tasks, change_settings) -> None:
    change_settings(TASKS={"default": BACKEND, "bulk": BACKEND})
    ours = tasks.echo.enqueue()
    get_clerk().put_many({f"{app}/task/bulk/{number:032x}": "{}" for number in range(SEARCHED_TASKS_MAX)})
    assert [*states(client)] == [ours.id]


def test_partitions_do_not_hide_queues(client, tasks, change_settings) -> None:
    change_settings(TASKS={"default": {**BACKEND, "QUEUES": [], "OPTIONS": {"PARTITIONS": 128}}})
    for name in ("a", "a.b", "a0"):
        tasks.echo.using(queue_name=name).enqueue()
    assert [row["name"] for row in rows(client, QUEUES)] == ["a", "a.b", "a0", "default"]


def test_results_are_shown_despite_many_overdue_jobs(app: str, client, tasks, queue) -> None:  # noqa: F811
    work(successful := tasks.echo.enqueue())
    queue.cancel((canceled := tasks.echo.enqueue()).id)
    canceled.refresh()
    names = [job_name(1.0, number, None) for number in range(OVERDUE_JOBS_MAX)]
    get_clerk().put_many({f"queue/{{{app}/default}}/value/{name}": "" for name in names})
    assert states(client) == {successful.id: "successful", canceled.id: "canceled"}
    assert [client.get(row["url"]).status_code for row in rows(client)] == [200, 200]
    unfound = act(client, "cancel", [{"selection": f"waiting/default/default/{canceled.id}"}], confirmed="1")
    assert unfound.status_code == 503 and "too many overdue jobs" in unfound.text


@pytest.mark.parametrize("search", ["می\u200cروم", "東京\u3000大阪", "東京\xa0echo"], ids=ascii)
def test_a_search_accepts_the_spaces_and_joiners_of_other_languages(client, tasks, search: str) -> None:
    wanted, _ = tasks.echo.enqueue("می\u200cروم", "東京", "大阪"), tasks.echo.enqueue()
    assert [*states(client, q=search)] == [wanted.id]
