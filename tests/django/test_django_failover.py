"""A site under gunicorn, with two task workers and three hosts with TLS, while a host is killed and another frozen."""

import json
import os
import signal
import socket
import threading
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import pytest

from tests.support.programs import python
from tests.support.real_hosts import RealHosts
from tests.support.real_processes import LIMIT_SECONDS, wait_until
from twisted_kv.blocking import Clerk
from twisted_kv.operations.admin.local_cluster import free_ports

pytest.importorskip("django.tasks", reason="it needs Django 6")
pytestmark = [pytest.mark.process, pytest.mark.long]

SITE = "tests.django.failover_site"
VISITORS = 4
TICKS_PER_PHASE = 8


class Visitor(threading.Thread):
    """Logs in once, and then keeps ordering."""

    def __init__(self, url: str, name: str, stopping: threading.Event) -> None:
        super().__init__(daemon=True)
        self._url, self._stopping = url, stopping
        self._browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
        self.orders: list[dict] = []
        self.errors: list[str] = []
        self.longest_seconds = 0.0
        self._get(f"login/{name}")

    def run(self) -> None:
        while not self._stopping.wait(0.1):
            began = time.monotonic()
            try:
                self.orders.append(self._get("order"))
            except OSError as error:
                self.errors.append(str(error))
            self.longest_seconds = max(self.longest_seconds, time.monotonic() - began)

    def _get(self, path: str) -> dict:
        with self._browser.open(f"{self._url}/{path}", timeout=LIMIT_SECONDS) as response:
            return json.load(response)


def lines_of(file: Path) -> list[list[str]]:
    return [line.split() for line in file.read_text().splitlines()] if file.exists() else []


def is_listening(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


def leading_host(hosts: RealHosts) -> int:
    """Return the number of a host that leads a group, and send further commands to another host."""
    found = hosts.overview()["hosts"]
    leaders = [host for host in found if any(each["gid"] and each["role"] == "leader" for each in host["servers"])]
    number = int(leaders[0]["name"].rpartition(".")[2]) if leaders else 0
    hosts.admin = number % 3 + 1
    return number


@contextmanager
def frozen(hosts: RealHosts, number: int):
    pids = [hosts.processes[number].pid, *hosts.server_pids(number).values()]
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def test_no_request_fails_no_task_is_lost_and_no_schedule_fires_twice(tmp_path: Path, monkeypatch) -> None:
    def let_the_site_work() -> None:
        goals = [len(each.orders) + 20 for each in visitors]
        ticks = len(lines_of(tmp_path / "ticks.txt")) + TICKS_PER_PHASE

        def has_worked() -> bool:
            assert [error for each in visitors for error in each.errors] == []
            has_orders = all(len(each.orders) >= goal for each, goal in zip(visitors, goals, strict=True))
            return has_orders and len(lines_of(tmp_path / "ticks.txt")) >= ticks

        wait_until(has_worked, "the site takes orders and runs its schedule", 0.5)

    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", f"{SITE}.settings")
    [port], stopping, programs = free_ports(1), threading.Event(), ("site", "worker-a", "worker-b")
    with RealHosts(tmp_path) as hosts, ExitStack() as stack:
        hosts.found("--replace-after", 3600, count=3, servers=2)
        hosts.kv("user", "set", "shop", "--app", "shop", "--out", tmp_path / "shop.toml")
        clerk = stack.enter_context(Clerk(credentials=tmp_path / "shop.toml", timeout=120))
        assert '"tls:' in (tmp_path / "shop.toml").read_text() and len(clerk.configuration().groups) == 2
        gunicorn = f"-m gunicorn {SITE}.wsgi --preload --workers 2 --threads 2 --bind 127.0.0.1:{port}"
        site = hosts.spawn_command("site", python(*gunicorn.split(), "--no-control-socket"))
        workers = [hosts.spawn_command(name, python("-m", "django", "kvworker")) for name in programs[1:]]
        with ExitStack() as running:
            running.callback(hosts.kill, *programs, signum=signal.SIGTERM)  # SIGKILL would leave gunicorn's children
            running.callback(stopping.set)
            wait_until(lambda: is_listening(port), "the site listens")
            visitors = [Visitor(f"http://127.0.0.1:{port}", f"user-{n}", stopping) for n in range(VISITORS)]
            for visitor in visitors:
                visitor.start()
            let_the_site_work()

            hosts.kill(killed := wait_until(lambda: leading_host(hosts), "a group has a leader"))
            let_the_site_work()
            hosts.restart(killed)
            hosts.settle(1, 2, 3)
            with frozen(hosts, wait_until(lambda: leading_host(hosts), "a group has a leader")):
                let_the_site_work()
            let_the_site_work()

            stopping.set()
            for visitor in visitors:
                visitor.join()
            wait_until(lambda: clerk.queue("shop/default").count() == 0, "the workers have finished")
        assert [each.returncode for each in (site, *workers)] == [0, 0, 0]

        orders = [order for visitor in visitors for order in visitor.orders]
        for visitor in visitors:
            assert visitor.errors == []
            assert [order["visits"] for order in visitor.orders] == [*range(1, len(visitor.orders) + 1)]
        assert sorted(order["number"] for order in orders) == [*range(1, len(orders) + 1)]
        shipped = lines_of(tmp_path / "shipped.txt")
        assert {int(number) for number, _ in shipped} == {order["number"] for order in orders}
        assert {int(pid) for _, pid in shipped} == {worker.pid for worker in workers}
        results = clerk.get_many(f"shop/task/{order['task']}" for order in orders)
        assert Counter(json.loads(each)["status"] for each in results.values()) == {"SUCCESSFUL": len(orders)}
        ticks = {tuple(line) for line in lines_of(tmp_path / "ticks.txt")}
        assert len({due for due, _ in ticks}) == len(ticks), "two tasks were enqueued for one due time"
        longest = max(visitor.longest_seconds for visitor in visitors)
        print(f"{len(orders)} orders, {len(shipped)} runs, {len(ticks)} ticks, slowest request {longest:.1f} s")  # noqa: T201
