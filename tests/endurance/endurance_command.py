"""Runs three hosts under constant load with a fault every minute, and checks that nothing is lost and nothing grows."""

import argparse
import itertools
import json
import math
import random
import re
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path

from tests.endurance.endurance_checks import expired_keys, judge, lost_tasks
from tests.endurance.endurance_cluster import HOSTS, Cluster, Faults
from tests.endurance.endurance_records import FILE, read_records, record
from tests.support.real_hosts import RealHosts, wait_until

SAMPLES_PER_FAULT = 12
FILLS = 60
"""The keys are written so often before the run, so that the histories and the data files reach their full size."""
PROBLEMS_SHOWN = 20
RECOVERY_SECONDS = 60
"""Celery runs the tasks of a dead worker again within this time."""


def report(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


@contextmanager
def sampling(cluster: Cluster, pause_seconds: float) -> Iterator[None]:
    def sample() -> None:
        while not stopping.wait(pause_seconds):
            cluster.sample()

    stopping, thread = threading.Event(), threading.Thread(target=sample)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()


def wait(cluster: Cluster, until: float) -> None:
    cluster.supervise()
    while (seconds := until - time.monotonic()) > 0:
        time.sleep(min(seconds, 1))
        cluster.supervise()


def wait_for_fills(cluster: Cluster, directory: Path) -> None:
    """Wait until the application has filled the caches and written all keys. Each fill has its own time limit."""

    def progress() -> tuple[bool, int]:
        cluster.supervise()
        records = read_records(directory)
        return bool(records["filled"]), len(records["step"])

    while not (seen := progress())[0]:
        wait_until(lambda: progress() != seen, "the next fill has ended")


def inject_faults(cluster: Cluster, options: argparse.Namespace) -> None:
    """Inject each fault when it is due and the hosts are at rest. On a slow machine the run thus takes longer."""
    rng = random.Random(options.seed)
    faults = Faults(cluster, options.fault_every / 6, rng)
    began, count = time.monotonic(), math.ceil(60 * options.minutes / options.fault_every)
    for number, fault in zip(range(count), itertools.cycle(faults.all)):
        wait(cluster, began + (number + 0.25) * options.fault_every)
        cluster.hosts.settle(*HOSTS)
        cluster.shuffle_shards(rng)  # only now, because hosts are never at rest while shards keep moving
        report(f"{(time.monotonic() - began) / 60:6.1f} min  {fault.__name__}")
        record("fault", name=fault.__name__)
        fault()
    wait(cluster, began + count * options.fault_every)


def run(directory: Path, options: argparse.Namespace) -> None:
    host_options = ["--history-seconds", max(1, min(300, round(60 * options.minutes / 8))), *options.host_options]
    with chdir(directory), RealHosts(directory) as hosts, Cluster(hosts, host_options) as cluster:
        record("options", **{name: str(value) for name, value in vars(options).items()})
        cluster.start(options.rate, 1 if options.no_levels else FILLS)
        wait_for_fills(cluster, directory)
        with sampling(cluster, options.fault_every / SAMPLES_PER_FAULT):
            inject_faults(cluster, options)
        hosts.settle(*HOSTS)
        cluster.stop_application()
        deadline = time.monotonic() + RECOVERY_SECONDS
        while lost_tasks(read_records(directory)) and time.monotonic() < deadline:
            time.sleep(2)
        groups = json.loads(hosts.kv("hash", "--json", status=None))["groups"]
        while expired_keys(keys := hosts.kv("scan", "--keys").splitlines()) and time.monotonic() < deadline:
            time.sleep(2)
        record("compared", verdicts=[group["verdict"] for group in groups.values()], keys=keys)
        for log in directory.glob("host-*.log"):
            for line in re.findall(r".*(?:#error|#critical|Traceback).*", log.read_text()):
                record("logged", file=log.name, line=line)


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=120, help="length of the run (%(default)s)")
    parser.add_argument("--fault-every", type=float, default=60, help="seconds between faults (%(default)s)")
    parser.add_argument("--rate", type=float, default=1, help="a factor for the rate of calls (%(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="selects the hosts, servers and shards of the faults")
    parser.add_argument("--directory", type=Path, help="a new directory for data, logs and records, which is kept")
    parser.add_argument("--no-levels", action="store_true", help="for short runs: check only memory, and loosely")
    parser.add_argument("--judge", type=Path, metavar="DIRECTORY", help="only judge the records of an earlier run")
    parser.add_argument("host_options", nargs="*", help="further options of the hosts, after --")
    options = parser.parse_args(arguments)
    if options.directory and options.directory.exists():
        parser.error(f"{options.directory} exists already")
    if min(options.minutes, options.fault_every, options.rate) <= 0:
        parser.error("--minutes, --fault-every and --rate must be above 0")
    if options.judge and not (options.judge / FILE).exists():
        parser.error(f"{options.judge} has no {FILE}")
    return options


def main(arguments: list[str]) -> int:
    options = parse(arguments)
    named = options.judge or options.directory
    directory = Path(named or tempfile.mkdtemp(prefix="twisted-kv-endurance-")).resolve()
    if not options.judge:
        directory.mkdir(parents=True, exist_ok=True)
        report(f"The run writes to {directory}.")
        run(directory, options)
    lines, problems = judge(read_records(directory), with_levels=not options.no_levels)
    report("\n".join([*lines, *problems[:PROBLEMS_SHOWN]]))
    report(f"FAILED with {len(problems)} problems; see {directory}." if problems else "Passed.")
    if not problems and not named:
        shutil.rmtree(directory)
    return 1 if problems else 0
