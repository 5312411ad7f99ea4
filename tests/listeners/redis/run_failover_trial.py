"""Runs the settings of redis-failover.md on three hosts with two groups and TLS, and kills the preferred host.

    python -m tests.listeners.redis.run_failover_trial --jobs 1500     all packages; pip and npm install them
    python -m tests.listeners.redis.run_failover_trial rq haproxy      some of them, with 10,000 jobs

The workers of each package work off the jobs, of which half are due at one moment. A worker is killed within a job.
The exit status is 1 if work pauses for too long, or if more jobs are lost than the manual admits. BullMQ is left out
without ``node``, and HAProxy without ``haproxy``.
"""

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from redis import ConnectionError as RedisConnectionError
from redis.sentinel import Sentinel

from tests.listeners.redis.run_redis_packages import environment, install
from tests.listeners.redis.run_redis_suites import report
from tests.support.real_hosts import LIMIT_SECONDS, RealHosts, wait_until

HERE = Path(__file__).resolve().parent

MANUAL = HERE.parents[2] / "docs" / "other-clients" / "redis-failover.md"
HOSTS, BALANCER, PORT = (1, 2, 3), 9, 6379
WORKERS = {"celery": 6, "rq": 30, "dramatiq": 6, "bullmq": 2, "taskiq": 2}
"""Most workers send one request at a time, and those of RQ about twenty for a job. Those of several share a write."""
WORKER_COMMANDS = {
    "celery": "-m celery -A with_celery worker -c 2 --without-mingle --without-gossip -n {name}",
    "rq": "-m rq.cli worker -c rq_settings -w with_rq.Worker --with-scheduler --maintenance-interval 5 -q",
    "dramatiq": "-m dramatiq with_dramatiq -p 1 -t 4",
    "bullmq": "with_bullmq.mjs",
    "taskiq": "-m taskiq worker with_taskiq:broker --workers 1 --max-async-tasks 8 --ack-type when_executed",
}
NAMES = (*WORKER_COMMANDS, "django", "haproxy", "planned-stop")
LOST_MAX = {"celery": WORKERS["celery"] + 1}
"""One for each connection that the host breaks, and one for the worker that is killed."""
PAUSE_SECONDS_MAX = 10.0
END_SECONDS = 150.0
"""When no job has ended for so long, and none is delayed, the remaining ones count as lost."""
CELERY_END_SECONDS = 50.0
DRAMATIQ_RESTART_SECONDS = 15.0
"""Dramatiq takes a job back only from a worker that has ended."""


class Cluster:
    """The hosts, and their user."""

    def __init__(self, hosts: RealHosts) -> None:
        self.hosts = hosts
        hosts.found_with(self._options, count=len(HOSTS), servers=2)
        report(f"the hosts run {hosts.settle(*HOSTS)}")
        rights = [word for prefix in ("redis:", "{redis:channels}") for word in ("--reads", prefix, "--writes", prefix)]
        self.password = hosts.kv("user", "set", "site", *rights, "--new-secret").split()[-1]
        self.authority = hosts.data(1) / "tls" / "ca.pem"
        login = {"username": "site", "password": self.password, "ssl": True, "ssl_ca_certs": str(self.authority)}
        self.sentinel = Sentinel([(hosts.address(each), PORT) for each in HOSTS], sentinel_kwargs=login, **login)

    def wait_for_all(self) -> None:
        """Wait until all listeners are named, and empty the database."""

        def is_ready() -> bool:
            with suppress(Exception):
                replicas = self.sentinel.discover_slaves("mymaster")
                return len(replicas) == len(HOSTS) - 1 and self.sentinel.master_for("mymaster").flushdb()
            return False

        wait_until(is_ready, "all listeners are named")

    def preferred(self) -> int:
        def find() -> int | None:
            with suppress(RedisConnectionError):  # no master is named during a long election
                return int(self.sentinel.discover_master("mymaster")[0].rpartition(".")[2])
            return None

        return wait_until(find, "a master is named")

    def kill(self, number: int) -> float:
        """Kill a host and its servers at one moment, which is returned."""
        for pid in [self.hosts.processes[number].pid, *self.hosts.server_pids(number).values()]:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return time.time()

    def revive(self, number: int) -> None:
        self.hosts.kill(number)
        self.hosts.restart(number, *self._options(number))

    def _options(self, number: int) -> list[str]:
        listener = f"tcp:{PORT}:interface={self.hosts.address(number)}"
        return ["--redis", listener, "--certificate-names", self.hosts.address(BALANCER)]


class Programs:
    """The processes of one package, in a directory with the files of the manual. Those that exit are started again."""

    def __init__(self, cluster: Cluster, packages: Path, directory: Path) -> None:
        self._directory, self._python = directory, packages / "venv" / "bin" / "python"
        self._environment = environment(PORT) | {"PASSWORD": cluster.password, "PYTHONPATH": str(directory)}
        self._environment["SSL_CERT_FILE"] = "ca.pem"  # as in the manual
        self._commands: dict[str, str] = {}
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._lines: dict[str, list[tuple[int, float]]] = {}
        self.exits = 0
        shutil.copytree(HERE / "failover", directory)
        shutil.copy(cluster.authority, directory)
        (directory / "node_modules").symlink_to(packages / "node_modules")
        for name, text in re.findall(r"^```\w+\n(?:#|//) (\w+\.\w+)\n(.*?)^```", MANUAL.read_text(), re.M | re.S):
            (directory / name).write_text(text.replace("10.0.0.", f"{cluster.hosts.subnet}."))

    def __enter__(self) -> Programs:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self.kill(*self._running)
        for log in sorted(self._directory.glob("*.log")) if kind else ():
            report(f"== {log.name}\n{log.read_text()[-3000:]}")

    def start(self, name: str, command: str) -> None:
        self._commands[name] = command
        words = command.format(name=name).split()
        program = [] if words[0] == "haproxy" else ["node" if words[0].endswith(".mjs") else self._python]
        with open(self._directory / f"{name}.log", "ab") as log:
            options = {"cwd": self._directory, "env": self._environment, "stdout": log, "stderr": log}
            self._running[name] = subprocess.Popen([*program, *words], process_group=0, **options)

    def kill(self, *names: str) -> None:
        for name in names:
            with suppress(ProcessLookupError):
                os.killpg(self._running[name].pid, signal.SIGKILL)
            self._running[name].wait()

    def name_of(self, pid: int) -> str | None:
        return next((name for name, process in self._running.items() if process.pid == pid), None)

    def lines(self, file: str) -> list[tuple[int, float]]:
        """Return the numbers that programs have recorded, each with its time."""
        path, known = self._directory / file, self._lines.setdefault(file, [])
        new = path.read_text().split("\n")[len(known) : -1] if path.exists() else []
        known += [(int(number), float(at)) for number, at in map(str.split, new)]
        return known

    def numbers(self, file: str) -> set[int]:
        return {number for number, _ in self.lines(file) if number >= 0}

    def wait(self, is_done: Callable[[], object], seconds: float = LIMIT_SECONDS) -> bool:
        """Return whether a condition holds before no further job has been accepted or executed for some time."""
        progress, progress_at = 0, time.time()
        while not is_done():
            if (count := len(self.numbers("accepted")) + len(self.numbers("executed"))) > progress:
                progress, progress_at = count, time.time()
            if time.time() > max([progress_at, *self.numbers("due")]) + seconds:
                return False
            for name in [name for name, process in self._running.items() if process.poll() is not None]:
                self.exits += self._running[name].returncode != -signal.SIGKILL
                self.kill(name)
                self.start(name, self._commands[name])
            time.sleep(0.5)
        return True


def kill_host(cluster: Cluster, programs: Programs, number: int, count: int) -> float:
    """Kill a host after so many jobs. Return the longest pause among the next ones, which outnumber prefetched ones."""
    assert programs.wait(lambda: len(programs.numbers("executed")) >= count, END_SECONDS), "no job is executed"
    killed_at, goal = cluster.kill(number), len(programs.numbers("executed")) + 2 * count
    assert programs.wait(lambda: len(programs.numbers("executed")) >= goal, END_SECONDS), "work has not resumed"
    times = sorted([at for _, at in programs.lines("executed") if at > killed_at])[: 2 * count]
    cluster.revive(number)
    return max([later - earlier for earlier, later in pairwise([killed_at, *times])])


def run_jobs(cluster: Cluster, programs: Programs, package: str, count: int) -> tuple[bool, str]:
    def is_done() -> bool:
        has_ended = any(number < 0 for number, _ in programs.lines("accepted"))
        return has_ended and programs.numbers("accepted") <= programs.numbers("executed")

    workers = [f"worker{number}" for number in range(WORKERS[package])]
    for name in workers:
        programs.start(name, WORKER_COMMANDS[package])
    sender = f"with_{package}.{'mjs' if package == 'bullmq' else 'py'}"
    programs.start("sender", f"{sender} {count}")
    assert programs.wait(lambda: programs.lines("held"), END_SECONDS), "no worker has begun job 0"
    programs.kill(programs.name_of(programs.lines("held")[0][0]))
    pause = kill_host(cluster, programs, cluster.preferred(), min(count // 10, 200))
    is_recovered, stuck = programs.wait(lambda: 0 in programs.numbers("executed"), END_SECONDS), 0
    if package == "dramatiq" and not programs.wait(is_done, DRAMATIQ_RESTART_SECONDS):
        stuck = count - len(programs.numbers("executed"))
        programs.kill(*workers)
    programs.wait(is_done, CELERY_END_SECONDS if package == "celery" else END_SECONDS)
    due = max([0, *programs.numbers("due")])
    delayed = sum([number >= count // 2 and at < due for number, at in programs.lines("accepted")])
    executed = [number for number, _ in programs.lines("executed") if number >= 0]
    lost = count - len({*executed})
    has_results = any(number < 0 for number, _ in programs.lines("accepted"))
    return (
        pause <= PAUSE_SECONDS_MAX and lost <= LOST_MAX.get(package, 0) and is_recovered and has_results,
        f"pause {pause:.1f} s; of {count} jobs {delayed} were due at one moment, {lost} were lost, "
        f"{len(executed) - len({*executed})} executed again, and {max(0, stuck - lost)} only after a restart of the "
        f"workers; processes have exited {programs.exits} times",
    )


def run_cache(cluster: Cluster, programs: Programs, package: str) -> tuple[bool, str]:
    url = ""
    if package == "haproxy":
        url = f"rediss://site:{cluster.password}@{cluster.hosts.address(BALANCER)}:{PORT}/0?ssl_ca_certs=ca.pem"
        programs.start("haproxy", "haproxy -f haproxy.cfg")
    programs.start("site", f"with_django.py {url}")
    pause = kill_host(cluster, programs, HOSTS[0] if url else cluster.preferred(), 30)
    counted = [number for number, _ in programs.lines("executed")]
    return pause <= PAUSE_SECONDS_MAX and counted == sorted({*counted}), f"pause {pause:.1f} s"


def run_planned_stop(cluster: Cluster, count: int) -> tuple[bool, str]:
    """Stop the preferred host by SIGTERM while workers take jobs as Celery does."""
    client, taken, number = cluster.sentinel.master_for("mymaster"), [], cluster.preferred()
    client.rpush("jobs", *range(count))

    def work() -> None:
        while True:
            with suppress(RedisConnectionError):
                if (job := client.brpop("jobs", 1)) is None:
                    return
                taken.append(job)
                continue
            time.sleep(0.1)

    with ThreadPoolExecutor(8) as threads:
        workers = [threads.submit(work) for _ in range(8)]
        while len(taken) < count // 10 and not any(worker.done() for worker in workers):
            time.sleep(0.01)
        cluster.hosts.processes[number].terminate()
    cluster.revive(number)
    errors = {repr(error) for worker in workers if (error := worker.exception())}
    left = 0
    with suppress(RedisConnectionError):
        left = client.llen("jobs")
    text = f"of {count} jobs {count - len(taken) - left} were lost and {left} not taken; errors: {errors or 'none'}"
    return len(taken) == count, text


def run(cluster: Cluster, name: str, packages: Path, directory: Path, count: int) -> tuple[bool, str]:
    if name == "planned-stop":
        return run_planned_stop(cluster, count)
    with Programs(cluster, packages, directory) as programs:
        return (
            run_jobs(cluster, programs, name, count) if name in WORKER_COMMANDS else run_cache(cluster, programs, name)
        )


def alone(number: int, command: list[str]) -> list[str]:
    """Linux divides processor time by sessions. So each host gets as much as all clients together."""
    return ["setsid", *command]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", help=f"of {', '.join(NAMES)} (default: all)")
    parser.add_argument("--jobs", type=int, default=10_000)
    parser.add_argument("--packages", type=Path, help="directory for the packages (default: a temporary one)")
    options = parser.parse_args()
    missing = [name for name, program in (("bullmq", "node"), ("haproxy", "haproxy")) if not shutil.which(program)]
    names = options.names or [name for name in NAMES if name not in missing]
    passed = []
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with (
        tempfile.TemporaryDirectory(prefix="twisted-kv-failover-") as folder,
        RealHosts(folder, on_host=alone) as hosts,
    ):
        packages = (options.packages or Path(folder) / "packages").resolve()
        install(packages, "bullmq" in names)
        cluster = Cluster(hosts)
        for name in names:
            cluster.wait_for_all()
            hosts.settle(*HOSTS)
            began = time.monotonic()
            result = run(cluster, name, packages, Path(folder) / name, options.jobs)
            passed.append(result[0])
            report(f"{name}: {'ok' if result[0] else 'FAILED'}, {time.monotonic() - began:.0f} s: {result[1]}")
    report(f"{sum(passed)} of {len(passed)} have passed; left out: {', '.join({*missing} - {*names}) or 'none'}")
    if not all(passed):
        raise SystemExit(1)


if __name__ == "__main__":
    main()
