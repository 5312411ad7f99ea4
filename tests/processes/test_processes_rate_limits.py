"""A rate limit protects an application from a flood by another user of the same host."""

import os
import subprocess
import time
from pathlib import Path
from statistics import median

import pytest

from tests.support.programs import python
from tests.support.real_hosts import LIMIT_SECONDS, RealHosts
from tests.support.real_processes import wait_until
from twisted_kv.blocking import Clerk

pytestmark = [pytest.mark.process, pytest.mark.long]

RATE = 500
ROUNDS = 3
FLOOD = """
from twisted_kv.blocking import Clerk
with Clerk() as clerk:
    while True:
        for put in [clerk.futures.increment(f"shop/{number}") for number in range(2000)]:
            put.exception()
"""


def median_seconds(clerk: Clerk) -> float:
    """Return the median time of a put and a get, over two seconds."""
    times, until = [], time.monotonic() + 2
    while (began := time.monotonic()) < until:
        clerk.put("api/key", "value", timeout=LIMIT_SECONDS)
        clerk.get("api/key", timeout=LIMIT_SECONDS)
        times.append(time.monotonic() - began)
    return median(times)


def test_a_limited_flood_at_most_triples_the_latency_of_a_neighbour(tmp_path: Path) -> None:
    files = {name: tmp_path / f"{name}.toml" for name in ("shop", "api")}
    with RealHosts(tmp_path) as hosts:
        hosts.found()
        for name, file in files.items():
            hosts.kv("user", "set", name, "--app", name, "--reads", "shop/", "--out", file)
        hosts.kv("user", "edit", "shop", "--rate", RATE)
        environment, ratios = os.environ | {"TWISTED_KV_CREDENTIALS": str(files["shop"])}, []
        with Clerk(credentials=files["api"]) as api:

            def count_writes() -> int:
                return sum(int(value) for _, value in api.items("shop/", timeout=LIMIT_SECONDS))

            # Quiet and flooded periods alternate, so that other load on the machine affects both.
            for _ in range(ROUNDS):
                usual, began, before = median_seconds(api), time.monotonic(), count_writes()
                with subprocess.Popen(python("-c", FLOOD), env=environment) as flood:
                    try:
                        wait_until(lambda before=before: count_writes() > before + 2 * RATE, "the burst is used", 0.2)
                        ratios.append(median_seconds(api) / usual)
                        assert "user shop is throttled" in hosts.kv("status")
                    finally:
                        flood.kill()
                assert count_writes() - before <= RATE * (time.monotonic() - began + 2)
                median_seconds(api)  # the last requests of the flood end meanwhile
    assert median(ratios) < 3, ratios
