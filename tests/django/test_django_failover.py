"""Sites with two task workers and three hosts with TLS, while hosts and workers fail and new code is deployed."""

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
from websockets.sync.client import connect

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

    def __init__(self, url: str, name: str, stopping: threading.Event, page: str = "order") -> None:
        super().__init__(daemon=True)
        self._url, self._stopping, self._page = url, stopping, page
        self._browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
        self.orders: list[dict] = []
        self.errors: list[str] = []
        self.longest_seconds = 0.0
        self._get(f"login/{name}")

    def run(self) -> None:
        while not self._stopping.wait(0.1):
            began = time.monotonic()
            try:
                self.orders.append(self._get(self._page))
            except OSError as error:
                self.errors.append(str(error))
            self.longest_seconds = max(self.longest_seconds, time.monotonic() - began)

    def _get(self, path: str) -> dict:
        with self._browser.open(f"{self._url}/{path}", timeout=LIMIT_SECONDS) as response:
            return json.load(response)


class Listener(threading.Thread):
    """Collects the messages of a WebSocket, and ends when that is closed."""

    def __init__(self, websocket) -> None:
        super().__init__(daemon=True)
        self._websocket = websocket
        self.news: list[tuple[str, int]] = []
        self.start()

    def run(self) -> None:
        for message in self._websocket:
            self.news.append(tuple(json.loads(message)))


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
        assert len({parent for _, parent in shipped}) == len(workers)
        results = clerk.get_many(f"shop/task/{order['task']}" for order in orders)
        assert Counter(json.loads(each)["status"] for each in results.values()) == {"SUCCESSFUL": len(orders)}
        ticks = {tuple(line) for line in lines_of(tmp_path / "ticks.txt")}
        assert len({due for due, _ in ticks}) == len(ticks), "two tasks were enqueued for one due time"
        longest = max(visitor.longest_seconds for visitor in visitors)
        print(f"{len(orders)} orders, {len(shipped)} runs, {len(ticks)} ticks, slowest request {longest:.1f} s")  # noqa: T201


def test_no_socket_closes_and_no_message_is_lost_through_failures_and_a_deployment(tmp_path: Path, monkeypatch) -> None:
    def start(name: str, version: int, port: int = 0):
        monkeypatch.setenv("SITE_VERSION", str(version))
        server = f"-m uvicorn {SITE}.asgi:application --port {port} --lifespan off --log-level warning"
        return hosts.spawn_command(name, python(*(server if port else "-m django kvworker default").split()))

    def visit(port: int) -> None:
        wait_until(lambda: is_listening(port), "the site listens")
        for _ in range(2):
            listeners.append(Listener(stack.enter_context(connect(f"ws://127.0.0.1:{port}", proxy=None))))
        visitors.append(Visitor(f"http://127.0.0.1:{port}", f"user-{port}", stopping, "live-order"))

    def let_the_site_work() -> None:
        goals = [len(each.orders) + 15 for each in visitors if each.is_alive()]

        def has_worked() -> bool:
            assert [error for each in visitors for error in each.errors] == []
            return all(len(each.orders) >= goal for each, goal in zip(visitors, goals, strict=False))

        wait_until(has_worked, "the site takes orders", 0.5)

    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", f"{SITE}.settings")
    ports, stopping, visitors, listeners = free_ports(2), threading.Event(), [], []
    with RealHosts(tmp_path) as hosts, ExitStack() as stack:
        hosts.found("--replace-after", 3600, count=3, servers=2)
        hosts.kv("user", "set", "shop", "--app", "shop", "--out", tmp_path / "shop.toml")
        clerk = stack.enter_context(Clerk(credentials=tmp_path / "shop.toml", timeout=120))
        for name in ("worker-a", "worker-b"):
            start(name, 1)
        for version, port in enumerate(ports, 1):
            start(f"site-{version}", version, port)
        stack.callback(stopping.set)
        for port in ports:
            visit(port)
        visitors[0].start()
        let_the_site_work()

        hosts.kill(wait_until(lambda: leading_host(hosts), "a group has a leader"))
        let_the_site_work()
        hosts.kill("worker-a")
        let_the_site_work()
        start("worker-c", 1)
        visitors[1].start()  # it enqueues the new task, which no worker has yet
        for old, new in (("worker-b", "worker-d"), ("worker-c", "worker-e")):
            let_the_site_work()
            hosts.kill(old, signum=signal.SIGTERM)
            start(new, 2)
        let_the_site_work()

        stopping.set()
        for visitor in visitors:
            visitor.join()
        orders = [order for visitor in visitors for order in visitor.orders]
        expected = {(kind, order["number"]) for order in orders for kind in ("ordered", "done")}
        wait_until(lambda: all({*each.news} == expected for each in listeners), "every socket has all the news", 0.5)
        wait_until(lambda: clerk.queue("shop/default").count() == 0, "the workers have finished")
        for listener in listeners:
            assert listener.is_alive()
            ordered = [number for kind, number in listener.news if kind == "ordered"]
            assert len(ordered) == len(orders)
            for own in ([order["number"] for order in visitor.orders] for visitor in visitors):
                assert [number for number in ordered if number in own] == own
        results = clerk.get_many(f"shop/task/{order['task']}" for order in orders)
        assert Counter(json.loads(each)["status"] for each in results.values()) == {"SUCCESSFUL": len(orders)}
        longest = max(visitor.longest_seconds for visitor in visitors)
        print(f"{len(orders)} orders, {len(listeners[0].news)} messages, slowest request {longest:.1f} s")  # noqa: T201
