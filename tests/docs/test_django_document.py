"""Builds and runs the site in docs/programming/django.md."""

import json
import re
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.support.manual_pages import page_text
from tests.support.real_processes import LIMIT_SECONDS, RealServers, wait_until
from twisted_kv.blocking import Clerk
from twisted_kv.operations.admin.local_cluster import free_ports
from twisted_kv.testing import RealStore

pytest.importorskip("django.tasks", reason="it needs Django 6")
pytestmark = [pytest.mark.process, pytest.mark.long]

PAGE = page_text("django")
SLOW_TASK = """
import time
from twisted_kv.django import get_clerk

@task
def wait_for(key):
    get_clerk().put("started", key)
    while not get_clerk().exists(key):
        time.sleep(0.05)
"""
OWN_STORE_TEST = """
from django.core.cache import cache

class First(TestCase):
    def test_the_store_is_new(self):
        self.assertTrue(cache.add("used", True))

class Second(First):
    pass
"""


def command(ending: str) -> list[str]:
    """Return the page's command that has this ending."""
    [line] = re.findall(rf"(?:django-admin|python manage\.py) {ending}(?=$|`)", PAGE, re.MULTILINE)
    return [sys.executable, *shlex.split(line.replace("django-admin", "python -m django"))[1:]]


def run(words: list[str], folder: Path) -> str:
    ended = subprocess.run(words, cwd=folder, capture_output=True, text=True, timeout=LIMIT_SECONDS, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout + ended.stderr


def append(file: Path, text: str) -> None:
    file.write_text(file.read_text() + text)


@pytest.fixture
def project(tmp_path: Path, kv_store: RealStore) -> Path:
    run(command(r"startproject mysite \."), tmp_path)
    run(command("startapp shop"), tmp_path)
    for text, name in re.findall(r"^```python\n(# (\S+)\n.*?)^```$", PAGE, re.DOTALL | re.MULTILINE):
        (append if name.endswith("settings.py") else Path.write_text)(tmp_path / name, text)
    return tmp_path


def test_its_test_passes_without_the_real_store(project: Path, monkeypatch) -> None:
    monkeypatch.delenv("TWISTED_KV_TEST_STORES")  # otherwise, the site's tests would share this test's store
    append(project / "mysite/settings.py", 'TWISTED_KV["CONTROLLERS"] = "unix:/none"\n')
    assert "Ran 1 test" in run(command("test"), project)
    append(project / "mysite/settings.py", 'TEST_RUNNER = "twisted_kv.django.testing.TestRunner"\n')
    append(project / "shop/tests.py", OWN_STORE_TEST)
    assert "Ran 3 tests" in run([*command("test"), "--parallel=2"], project)
    with Clerk() as clerk:
        assert clerk.count() == 0


def test_the_site_and_its_worker_run(project: Path, real_servers: RealServers) -> None:
    def order() -> dict | None:
        with suppress(OSError), build_opener(ProxyHandler({})).open(f"http://{address}/order/lamp") as response:
            return json.load(response)
        return None

    assert "no issues" in run(command("check"), project)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    real_servers.spawn_command("site", [*command("runserver"), address, "--noreload"])
    worker = real_servers.spawn_command("worker", command("kvworker"))
    answer = wait_until(order, "the site responds")
    line = f"id={answer['task']} path=shop.tasks.ship state=SUCCESSFUL"
    wait_until(lambda: line in real_servers.log("worker"), "the worker logs the task")
    real_servers.kill("worker", signum=signal.SIGINT)
    assert (answer["number"], worker.returncode, real_servers.log("worker").count(line)) == (1, 0, 1)
    with Clerk() as clerk:
        assert {key.split("/")[1] for key in clerk.keys("shop/")} == {
            "cache",
            "session",
            "task",
            "schedule",
            "schedule-timer",
        }


def test_one_signal_waits_for_the_task_and_a_second_does_not(project: Path, real_servers: RealServers) -> None:
    def stop_during_task(key: str) -> subprocess.Popen[bytes]:
        enqueue = f"from shop.tasks import wait_for; wait_for.enqueue({key!r})"
        run([sys.executable, "manage.py", "shell", "-c", enqueue], project)
        worker = real_servers.spawn_command(key, command("kvworker"))
        wait_until(lambda: clerk.get("started") == key, "the task has started")
        worker.terminate()
        wait_until(lambda: "Waiting for the running tasks" in real_servers.log(key), "the worker is stopping")
        return worker

    append(project / "shop/tasks.py", SLOW_TASK)
    with Clerk() as clerk:
        worker = stop_during_task("first")
        clerk.put("first", "")
        assert (worker.wait(LIMIT_SECONDS), clerk.queue("shop/default").count()) == (0, 0)
        worker = stop_during_task("second")
        worker.terminate()
        assert (worker.wait(LIMIT_SECONDS), clerk.queue("shop/default").count()) == (-signal.SIGTERM, 1)
