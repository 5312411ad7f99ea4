"""Hot keys, slow requests, the plots and stalled moves in a real browser."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.console.served_cluster import ServedCluster
from tests.console.test_console_browser import ready
from tests.support.programs import python

pytestmark = [pytest.mark.console, pytest.mark.process]

MARKUP = "<img src=x onerror=alert(1)>\u202e"
SHOWN = "<img src=x onerror=alert(1)>\\u{202e}"
WORKLOAD = """
import sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from twisted_kv.blocking import Clerk
from twisted_kv.errors import KVError

both_have_read = threading.Barrier(2)

def compute(old):
    both_have_read.wait()
    return str(time.time())

def work(_):
    while True:
        with suppress(KVError):
            clerk.update(sys.argv[2], compute)
            clerk.increment(sys.argv[2])

with Clerk([sys.argv[1]]) as clerk:
    list(ThreadPoolExecutor(6).map(work, range(6)))
"""
"""Slow updates that contend for one key, and increments that fail because its value is not an integer.

Each update waits until another one has read the key. If it has reserved the key, the reservation must expire first.
"""


@pytest.fixture
def own_cluster(browser: Any, tmp_path: Path) -> Iterator[ServedCluster]:
    with ServedCluster(tmp_path) as made:
        made.begin()
        yield made


@pytest.fixture
def contended(own_cluster: ServedCluster) -> Iterator[ServedCluster]:
    with subprocess.Popen(python("-c", WORKLOAD, own_cluster.controller, MARKUP)) as running:
        yield own_cluster
        running.kill()


def test_contention_is_plotted_and_its_key_is_named_after_a_login(contended: ServedCluster, console: Any) -> None:
    page = ready(console(contended.page()))
    page.wait_for_selector('#slow:has-text("waited for conflicting transactions")')
    page.wait_for_selector('#error-names:has-text("WrongType")')
    for line in ("#latency path.c1", "#latency path.c0", "#errors path"):
        page.wait_for_selector(f'{line}[d*="L"]')
    first_event = "new Promise((done) => new EventSource('events').addEventListener('picture', (e) => done(e.data)))"
    public = page.evaluate(first_event)
    for name in (contended.leader(100), contended.leader(200)):
        public += page.request.get(contended.page(name).replace("console/", "metrics")).text()
    assert all(text in public for text in ("waited_for", 'error="WrongType"', "twisted_kv_request_seconds_bucket"))
    assert "onerror" not in public + page.content()

    page.locator("#enter").click()
    page.locator("#login-do").click()
    assert page.locator("#hot-keys td.name").first.inner_text() == SHOWN
    assert page.locator("#busy-users td.name").first.inner_text() == "(anonymous)"
    page.locator("#slow bdi").filter(has_text=SHOWN).first.wait_for()
    assert page.locator("img").count() == 0

    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        assert page.evaluate((Path(__file__).parent / "contrast.js").read_text()) == []
    page.set_viewport_size({"width": 360, "height": 740})
    assert page.evaluate("document.documentElement.scrollWidth") <= 360

    page.locator("#enter").click()
    page.wait_for_selector('#activity-note:has-text("Enable access")')
    assert "onerror" not in page.content()


def test_a_move_to_a_dead_group_is_shown_as_stalled(own_cluster: ServedCluster, console: Any) -> None:
    own_cluster.load(240, 100)
    page = ready(console(own_cluster.page()))
    shard = page.locator('.cell:text-is("100")').first.get_attribute("data-shard")
    for node in (1, 2, 3):
        own_cluster.kill(f"200-{node}")
    own_cluster.kv("move", shard, "200")
    page.wait_for_selector('#troubles:has-text("cannot move to group 200")')
    assert page.locator(".move .num").all_inner_texts() == ["still available", "group 200 is down"]
    assert page.locator(".move progress:indeterminate").count() == 0
