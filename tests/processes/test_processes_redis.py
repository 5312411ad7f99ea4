"""A Django site with its cache and sessions at ``--redis``, on real processes."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from process_harness import TIMEOUT_SECONDS, ProcessHarness, process_test
from twisted.internet.defer import ensureDeferred, gatherResults

from twisted_kv.cli.local_cluster import free_ports

SITE = Path(__file__).resolve().parents[1] / "redis" / "django_site.py"
VISITORS = ("ann", "bob", "eve")
VISITS = 15
"""Before the leader is killed, and after that."""

pytestmark = pytest.mark.process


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
