"""Runs tasks of Celery with ``acks_late`` on four workers while the broker fails, and counts the lost ones.

    python -m tests.listeners.redis.run_celery_trial              three controllers and two groups of three
    python -m tests.listeners.redis.run_celery_trial --sentinel   redis-server from PATH, with a replica and Sentinel

The leader of the group that has the queue is killed five times, and the shard of the queue moves once. Celery uses the
listener of a controller. With ``--sentinel``, the master is killed five times; both servers sync every write.
The exit status is 1 if a task that was accepted was not executed.
"""

import argparse
import os
import signal
import subprocess
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from twisted.internet.defer import ensureDeferred
from twisted.internet.task import LoopingCall, deferLater, react
from twisted.internet.threads import deferToThread

from tests.listeners.redis.resp_client import SocketClient
from tests.listeners.redis.run_redis_packages import environment, install
from tests.listeners.redis.run_redis_suites import GIDS, START_SECONDS, Cluster, flush, report
from twisted_kv import ControllerClerk
from twisted_kv.operations.admin.local_cluster import free_ports
from twisted_kv.state_machine.configuration import shard_of

WORKERS = 4
KILLS = 5
DEAD_SECONDS = 2.0
IDLE_SECONDS = 130.0
"""The trial ends when no task was executed for so long. Celery looks for unacknowledged tasks every 100 s."""


class OurBroker:
    def __init__(self, reactor: Any, directory: Path) -> None:
        [self._port] = free_ports(1)
        self._cluster = Cluster(reactor, directory, self._port)
        self.url = f"redis://127.0.0.1:{self._port}/0"
        self.stop = self._cluster.stop

    async def start(self) -> None:
        await self._cluster.start()
        await deferToThread(flush, self._port)

    async def fail(self, number: int) -> None:
        admin = ControllerClerk(self._cluster.controller_endpoints, self._cluster.reactor)
        shards = (await admin.query(-1, timeout=START_SECONDS)).shards
        shard = shard_of("redis:celery", len(shards))
        if number == KILLS // 2:
            await admin.move(shard, sum(GIDS) - shards[shard], timeout=START_SECONDS)
        await admin.close()
        await self._cluster.kill_leader(shards[shard], DEAD_SECONDS)


class SentinelBroker:
    def __init__(self, reactor: Any, directory: Path) -> None:
        self._reactor, self._directory = reactor, directory
        self._sentinel, *self._ports = free_ports(3)
        self._running: dict[int, subprocess.Popen[bytes]] = {}
        self.url = f"sentinel://127.0.0.1:{self._sentinel}/0"

    async def start(self) -> None:
        master, replica = self._ports
        self._start_server(master, "")
        self._start_server(replica, f"replicaof 127.0.0.1 {master}")
        settings = [
            f"monitor trial 127.0.0.1 {master} 1",
            "down-after-milliseconds trial 500",
            "failover-timeout trial 3000",
        ]
        self._start_server(self._sentinel, "\n".join([f"sentinel {line}" for line in settings]), "--sentinel")
        await self._wait_for_replica()

    async def fail(self, number: int) -> None:
        master = await self._wait_for_replica()
        self._running[master].kill()
        self._running[master].wait()
        while self._master() == master:
            await deferLater(self._reactor, 0.1)
        self._start_server(master, f"replicaof 127.0.0.1 {self._master()}")

    async def stop(self) -> None:
        for process in self._running.values():
            process.kill()
            process.wait()

    def _start_server(self, port: int, settings: str, *options: str) -> None:
        folder = self._directory / str(port)
        folder.mkdir(exist_ok=True)
        durable = "" if options else "appendonly yes\nappendfsync always\nrepl-diskless-sync-delay 0\n"
        (folder / "redis.conf").write_text(f"bind 127.0.0.1\nport {port}\n{durable}{settings}\n")
        self._running[port] = subprocess.Popen(
            ["redis-server", "redis.conf", *options], cwd=folder, stdout=subprocess.DEVNULL
        )

    def _ask_sentinel(self, *words: str) -> Any:
        client = SocketClient(self._sentinel)
        try:
            return client.ask("SENTINEL", *words, "trial")
        finally:
            client.close()

    def _master(self) -> int:
        return int(self._ask_sentinel("GET-MASTER-ADDR-BY-NAME")[1])

    async def _wait_for_replica(self) -> int:
        """Return the port of the master when Sentinel could replace it."""
        while not any(b"slave" in words and b"ok" in words for words in self._ask_sentinel("REPLICAS")):
            await deferLater(self._reactor, 0.2)
        return self._master()


def start(stack: ExitStack, command: list[Any], directory: Path, variables: dict[str, str], output: Path) -> Any:
    """Start a process that is killed at the end, with its children."""
    with output.open("w") as file:
        process = subprocess.Popen(
            command, cwd=directory, env=variables, stdout=file, stderr=subprocess.DEVNULL, start_new_session=True
        )

    def kill() -> None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    stack.callback(kill)
    return process


async def run_trial(reactor: Any, broker: Any, python: Path, folder: Path, tasks: int, seconds: float) -> bool:
    packages, accepted_file, executed_file = python.parents[2], folder / "accepted", folder / "executed"
    executed_file.touch()
    variables = environment(0) | {"BROKER_URL": broker.url, "EXECUTED_FILE": str(executed_file)}
    with ExitStack() as stack:
        workers: dict[int, Any] = {}
        starts: list[int] = []

        def start_workers() -> None:
            """As a supervisor would: a worker exits if its Redis has become a replica."""
            for number in [each for each in range(WORKERS) if each not in workers or workers[each].poll() is not None]:
                command = [python, "-m", "celery", "-A", "trial_tasks", "worker", "-c", "1", "-n", f"worker{number}"]
                workers[number] = start(stack, command, packages, variables, folder / f"worker{number}.log")
                starts.append(number)

        supervisor = LoopingCall(start_workers)
        supervisor.start(0.5)
        stack.callback(supervisor.stop)
        sender = start(stack, [python, "trial_tasks.py", str(tasks), str(seconds)], packages, variables, accepted_file)
        for number in range(KILLS):
            while min(len(file.read_text().split()) for file in (accepted_file, executed_file)) < (
                tasks * (number + 1) // (KILLS + 2)
            ):
                await deferLater(reactor, 0.1)
            report(f"failure {number + 1}, after {len(accepted_file.read_text().split())} tasks were accepted")
            await broker.fail(number)
        progress, progress_at = 0, time.monotonic()
        while time.monotonic() - progress_at < IDLE_SECONDS:
            await deferLater(reactor, 0.5)
            has_ended = sender.poll() is not None
            accepted, executed = {*accepted_file.read_text().split()}, Counter(executed_file.read_text().split())
            if has_ended and accepted <= executed.keys():
                break
            if len(accepted) + len(executed) > progress:
                progress, progress_at = len(accepted) + len(executed), time.monotonic()
    lost, repeated = len(accepted - executed.keys()), executed.total() - len(executed)
    report(f"{len(accepted)} of {tasks} tasks were accepted; {lost} were lost, and {repeated} executed again")
    report(f"workers have exited {len(starts) - WORKERS} times")
    return len(accepted) == tasks and not lost


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--seconds", type=float, default=60.0, help="the tasks are sent no faster than in this time")
    parser.add_argument("--packages", type=Path, help="directory for the packages (default: a temporary one)")
    parser.add_argument("--sentinel", action="store_true", help="use Redis")
    options = parser.parse_args()

    async def run(reactor: Any) -> None:
        with tempfile.TemporaryDirectory(prefix="twisted-kv-celery-") as name:
            folder = Path(name)
            python = install((options.packages or folder / "packages").resolve(), with_javascript=False)
            broker = (SentinelBroker if options.sentinel else OurBroker)(reactor, folder)
            try:
                await broker.start()
                has_passed = await run_trial(reactor, broker, python, folder, options.tasks, options.seconds)
            finally:
                await broker.stop()
        if not has_passed:
            raise SystemExit(1)

    react(lambda reactor: ensureDeferred(run(reactor)))


if __name__ == "__main__":
    main()
