"""Tasks of Dramatiq on three hosts with TLS and a user, while workers and a host are killed."""

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.support.real_hosts import RealHosts
from tests.support.real_processes import wait_until
from twisted_kv.blocking import Clerk

pytestmark = [pytest.mark.process, pytest.mark.long]

TASKS = 10_000
APPLICATION = """
import dramatiq
from twisted_kv.dramatiq import Broker

broker = Broker(ttl=5)
dramatiq.set_broker(broker)

@dramatiq.actor(min_backoff=100, max_backoff=500)
def exact(number):
    broker.clerk.transaction(lambda tx: (tx.increment(f"exact/{number}"), broker.finish_in(tx)))

@dramatiq.actor(min_backoff=100, max_backoff=500)
def plain(number):
    if broker.clerk.increment(f"plain/{number}") == 1 and number % 50 == 1:
        raise ValueError("only a retry succeeds")

def send(count):
    for first in range(0, count, 500):
        messages = [(plain if number % 2 else exact).message(number) for number in range(first, first + 500)]
        broker.clerk.transaction(lambda tx: [broker.send_in(tx, each) for each in messages], timeout=120)
"""


def test_no_task_is_lost_and_those_of_a_transaction_count_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "application.py").write_text(APPLICATION)
    workers: list[subprocess.Popen[bytes]] = []

    def start_worker() -> None:
        command = [sys.executable, "-m", "dramatiq", "application", "--processes=1", "--threads=8"]
        workers.append(subprocess.Popen(command, cwd=tmp_path, start_new_session=True))

    def kill_worker() -> None:
        worker = workers.pop(0)
        os.killpg(worker.pid, signal.SIGKILL)
        assert worker.wait() == -signal.SIGKILL, "it has not ended by itself"

    def leading_host() -> int:
        found = json.loads(hosts.kv("host", "list", "--json"))["hosts"]
        leaders = [host for host in found if any(each["gid"] and each["role"] == "leader" for each in host["servers"])]
        return int(leaders[0]["name"].rpartition(".")[2]) if leaders else 0

    with RealHosts(tmp_path) as hosts:
        hosts.found("--replace-after", 3600, count=3)
        monkeypatch.setenv("TWISTED_KV_CREDENTIALS", str(hosts.credentials()))
        monkeypatch.delenv("TWISTED_KV_CONTROLLERS", raising=False)
        subprocess.run(
            [sys.executable, "-c", f"import application; application.send({TASKS})"], cwd=tmp_path, check=True
        )
        with Clerk(timeout=120) as clerk:
            queue = clerk.queue("default")
            try:
                start_worker(), start_worker()
                for tenths in range(9, -1, -1):
                    wait_until(lambda left=TASKS * tenths // 10: queue.count() <= left, f"{tenths} tenths are left")
                    if tenths == 5:
                        hosts.kill(wait_until(leading_host, "the group has a leader"))
                    elif tenths in (8, 7, 3, 2):
                        kill_worker()
                        start_worker()
            finally:
                while workers:
                    kill_worker()
            assert queue.jobs() == []
            assert Counter(value for _, value in clerk.items("exact/")) == {"1": TASKS // 2}
            runs = {int(key[6:]): int(value) for key, value in clerk.items("plain/")}
            assert len(runs) == TASKS // 2 and all(runs[number] >= 2 for number in range(1, TASKS, 50))
