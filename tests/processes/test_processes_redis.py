"""A Django site with its cache and sessions at ``--redis``, and slow requests, on real processes."""

import json
import signal
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from twisted.internet.defer import ensureDeferred, gatherResults

from tests.support.process_harness import TIMEOUT_SECONDS, ProcessHarness, process_test
from twisted_kv.operations.admin.local_cluster import free_ports
from twisted_kv.replica.slow_requests import SLOW_SECONDS
from twisted_kv.state_machine.configuration import shard_of

SITE = Path(__file__).resolve().parents[1] / "listeners" / "redis" / "django_site.py"
VISITORS = ("ann", "bob", "eve")
VISITS = 15
"""Before the leader is killed, and after that."""

pytestmark = pytest.mark.process


@pytest.mark.long
@process_test
async def test_a_django_site_keeps_running_while_a_leader_is_killed(tmp_path):
    """No request fails, no session is lost, and each increment counts once."""
    redis_port, site_port = free_ports(2)
    pages = {name: [] for name in VISITORS}
    is_visiting = True

    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        [controller] = harness.cluster.controllers
        await harness.kill(controller)
        controller.arguments = [*controller.arguments, "--redis", f"tcp:{redis_port}:interface=127.0.0.1"]
        harness.restart(controller)
        await harness.clerk.put("ready", "", timeout=TIMEOUT_SECONDS)

        async def visit(name):
            browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(), urllib.request.ProxyHandler({}))

            def load():
                with browser.open(f"http://127.0.0.1:{site_port}/?name={name}", timeout=TIMEOUT_SECONDS) as page:
                    return json.load(page)

            while is_visiting:
                pages[name].append(await harness.in_thread(load))

        async def listens():
            assert site.poll() is None
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", site_port)) == 0

        async def has_visited(count):
            return visiting.called or min(map(len, pages.values())) >= count

        with open(tmp_path / "site.log", "wb") as log:
            command = [sys.executable, SITE, str(site_port), f"redis://127.0.0.1:{redis_port}"]
            site = subprocess.Popen(command, stdout=log, stderr=log)
        try:
            await harness.wait_until(listens)
            visiting = gatherResults([ensureDeferred(visit(name)) for name in VISITORS], consumeErrors=True)
            await harness.wait_until(has_visited, VISITS)
            await harness.kill(await harness.leader())
            await harness.wait_until(has_visited, max(map(len, pages.values())) + VISITS)
            is_visiting = False
            await visiting
        finally:
            is_visiting = False
            site.kill()
            site.wait()

    for seen in pages.values():
        expected = [(own + 1, [own, own] if own else []) for own in range(len(seen))]
        assert [(page["own"], page["before"]) for page in seen] == expected
    counts = sorted([page["all"] for seen in pages.values() for page in seen])
    assert counts == [*range(1, len(counts) + 1)]


@pytest.mark.long
@process_test
async def test_slow_writes_of_clients_of_redis_and_etcd_are_listed(tmp_path):
    """By the leader that has waited for its followers, as those of every client."""
    async with ProcessHarness(tmp_path) as harness:
        servers, ports = harness.cluster.groups[100], {}
        await harness.kill(*servers)
        for child in servers:
            ports[child] = dict(zip(("--web", "--redis", "--etcd"), free_ports(3), strict=True))
            for option, port in ports[child].items():
                child.arguments += [option, f"tcp:{port}:interface=127.0.0.1"]
        harness.restart(*servers)
        await harness.join(100)
        await harness.clerk.put("ready", "", timeout=TIMEOUT_SECONDS)
        shards = len((await harness.clerk.configuration(timeout=TIMEOUT_SECONDS)).shards)

        async def is_listed(option, request, key):
            leader = await harness.leader()
            followers = [child for child in servers if child is not leader]
            with socket.create_connection(("127.0.0.1", ports[leader][option]), TIMEOUT_SECONDS) as connection:
                for child in followers:
                    child.kill(signal.SIGSTOP)
                connection.sendall(request)
                await harness.sleep(2 * SLOW_SECONDS)
                for child in followers:
                    child.kill(signal.SIGCONT)
                await harness.in_thread(connection.recv, 1000)
            slow = (await harness.ask(leader, "loads"))["slow"]
            return ("write", [shard_of(key, shards)]) in [(each["kind"], each["shards"]) for each in slow]

        body = b'{"key": "YQ==", "value": "Yg=="}'
        put = b"POST /v3/kv/put HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
        await harness.wait_until(is_listed, "--redis", b"SET a b\r\n", "redis:a")
        await harness.wait_until(is_listed, "--etcd", put, "{etcd:default}a")
