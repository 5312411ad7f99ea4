"""The console changes only what the user saw and chose, shows all text, and forgets keys when a login ends."""

import sys

import pytest

from tests.console.served_cluster import TlsNode, answers
from tests.console.test_console_browser import ready, show_keys
from tests.support.real_processes import RealServers, wait_until
from twisted_kv.blocking import Clerk
from twisted_kv.operations.admin.local_cluster import free_ports

pytestmark = [pytest.mark.console, pytest.mark.process]


@pytest.fixture(scope="module")
def node(browser, tmp_path_factory):
    """Yield a Clerk, and the address of the console."""
    with RealServers(tmp_path_factory.mktemp("node")) as servers:
        [web] = free_ports(1)
        with Clerk(servers.start_node("--web", f"tcp:{web}:interface=127.0.0.1"), timeout=120) as clerk:
            clerk.count()
            yield clerk, f"http://127.0.0.1:{web}/console/"


@pytest.fixture
def clerk(node):
    node[0].delete_prefix("", everything=True)
    return node[0]


@pytest.fixture
def page(node, console):
    page = ready(console(node[1]))
    page.locator("#enter").click()
    page.locator("#login-do").click()
    page.wait_for_selector('#enter:has-text("Log out")')
    return page


def fail_jobs(queue, ids, error="broken"):
    for id in ids:
        queue.put("value", id=id)
    for _ in ids:
        queue.next().fail(error)


def failed_jobs(page):
    page.get_by_role("button", name="Show queues").click()
    page.get_by_role("button", name="Show failed jobs in mail").click()
    page.wait_for_selector("#failed-jobs li")
    return page.locator("#failed-jobs li")


def states(queue):
    return {job.id: job.state for job in queue.jobs()}


def test_a_second_click_on_retry_does_not_hit_the_next_job(clerk, page):
    fail_jobs(queue := clerk.queue("mail"), "abc")
    jobs = failed_jobs(page)
    retry = jobs.first.get_by_role("button", name="Retry")
    retry.scroll_into_view_if_needed()
    box = retry.bounding_box()
    page.mouse.click(box["x"] + 5, box["y"] + 5)
    jobs.first.get_by_text("Queued again.").wait_for()
    page.mouse.click(box["x"] + 5, box["y"] + 5)
    jobs.last.get_by_role("button", name="Retry").click()
    jobs.last.get_by_text("Queued again.").wait_for()
    assert states(queue) == {"a": "waiting", "b": "failed", "c": "waiting"}


@pytest.mark.may_log("409")
def test_a_stale_row_changes_nothing(clerk, page):
    fail_jobs(queue := clerk.queue("mail"), "abc")
    jobs, questions = failed_jobs(page), []
    queue.retry("b")
    queue.next().fail("another error")
    queue.retry("a")
    page.on("dialog", lambda question: questions.append(question.message) or question.accept())
    for row, button in (0, "Cancel the job"), (1, "Cancel the job"), (1, "Retry"):
        with page.expect_response("**/job"):
            jobs.nth(row).get_by_role("button", name=button).click()
        jobs.nth(row).get_by_text("retried or removed after it was listed").wait_for()
    jobs.last.get_by_role("button", name="Cancel the job").click()
    jobs.last.get_by_text("Deleted.").wait_for()
    assert states(queue) == {"a": "waiting", "b": "failed"} and questions[-1] == "Permanently delete the job c?"
    queue.put("again", id="c")
    assert states(queue)["c"] == "waiting", "the ID is free"


@pytest.mark.parametrize("partitions", [1, 4])
def test_all_failed_jobs_can_be_reached(clerk, page, partitions):
    fail_jobs(queue := clerk.queue("mail", partitions=partitions), ids := [f"job/{number:02}" for number in range(45)])
    jobs = failed_jobs(page)
    for count in 40, 45:
        page.get_by_role("button", name="Show more jobs").click()
        jobs.nth(count - 1).wait_for()
    shown = jobs.locator("strong").all_inner_texts()
    assert sorted(shown) == ids and page.locator("#failed-next").is_hidden()
    jobs.last.get_by_role("button", name="Retry").click()
    jobs.last.get_by_text("Queued again.").wait_for()
    assert states(queue)[shown[-1]] == "waiting"


def test_control_characters_are_visible_in_values_and_errors(clerk, page):
    text, shown = "pay \u202e001$\0\r\n\tend", "pay \\u{202e}001$\\u{0}\\r\n\tend"
    clerk.put("note", text)
    fail_jobs(clerk.queue("mail"), "a", error=text)
    show_keys(page, "note").get_by_role("button").click()
    assert page.locator("#keys pre").text_content() == shown
    assert failed_jobs(page).locator("pre").first.text_content() == shown
    make = """async (text) => (await import("./formats_and_elements.js")).h("p", {}, text).textContent"""
    assert page.evaluate(make, text) == shown, "and in all other text"


def test_sizes_have_the_units_of_the_commands(clerk, page):
    clerk.put("large", "x" * 2**20)
    assert "1.0 MiB" in show_keys(page, "large").inner_text()


def test_keys_are_removed_if_the_login_cannot_be_confirmed(clerk, page):
    clerk.put("secret", "x")
    assert show_keys(page, "secret").count() == 1
    page.clock.set_fixed_time("2100-01-01")  # as if the tab had been hidden, with its timers paused
    for _ in range(2):
        page.wait_for_event("response", lambda response: response.url.endswith("/me"))
    assert page.locator("#keys table").count() == 1
    page.route("**/me", lambda route: route.fulfill(body="no JSON"))
    for _ in range(2):
        page.wait_for_event("response", lambda response: response.url.endswith("/me"))
    page.clock.set_fixed_time("2101-01-01")
    page.locator("#keys table").wait_for(state="detached")


BRIEF_LOGINS = """
import os, twisted_kv.web.console_auth as auth, twisted.scripts.twistd as twistd
class Seconds:
    def __radd__(self, now):
        return now + (8 if os.path.exists("brief") else 1800)
auth.SESSION_SECONDS = Seconds()
twistd.run()
"""


class BriefLogins(TlsNode):
    """Once the file ``brief`` exists, a renewed login lasts only a little longer than the interval of each poll."""

    def spawn(self, name, *arguments):
        return self.spawn_command(name, [sys.executable, "-c", BRIEF_LOGINS, "--nodaemon", "--pidfile=", *arguments])


def test_a_login_expires_while_queues_are_shown_and_takes_all_names_with_it(console, tmp_path):
    with BriefLogins(tmp_path) as node:
        node.begin()
        node.kv("put", "hidden/key", "hidden value")
        node.kv("queue", "add", "hidden-queue", "job")
        page = ready(console(node.address, ignore_https_errors=True))
        page.locator("#enter").click()
        page.get_by_label("Name").fill("root")
        page.get_by_label("Password").fill(node.secret)
        page.locator("#login-do").click()
        key = show_keys(page, "hidden/").get_by_role("button")
        page.get_by_role("button", name="Show queues").click()
        page.wait_for_selector('#queues:has-text("hidden-queue")')
        (tmp_path / "brief").touch()
        key.click()
        page.wait_for_selector('#keys-closed:has-text("Your login has ended. Log in to see keys.")')
        assert not any(text in page.content() for text in ("hidden/", "hidden value", "hidden-queue"))
        assert page.locator("#enter").inner_text() == "Log in" and "login has expired" not in node.log("node")
        page.close()


@pytest.mark.may_log("503")
def test_a_host_without_a_cluster_says_what_it_waits_for(console, real_servers):
    web, port = free_ports(2)
    listener = f"--web=tcp:{web}:interface=127.0.0.1"
    real_servers.spawn("host", "kv-host", "--data=host", f"--port={port}", "--servers=0", "--insecure", listener)
    wait_until(lambda: answers(f"http://127.0.0.1:{web}/livez"), "the host answers")
    page = console(f"http://127.0.0.1:{web}/console/")
    page.wait_for_selector('#notice:has-text("twisted-kv host init")')
    page.wait_for_selector('#keys-closed:has-text("This server cannot show keys yet.")')
