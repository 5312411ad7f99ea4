"""Upgrades four hosts of the last release one at a time, as docs/operate/upgrade.md says.

Run it as ``python -m tests.upgrades.run_upgrade``. ``--short`` restarts each host only once.

The cluster has TLS and two groups. An application of each version (upgrade_client.py) runs all the time. One host
returns to the old version on the way, and some are killed instead of stopped. The fourth host is in reserve:
it has no member of any group, so its listener is still old when the feature level has risen.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, chdir
from pathlib import Path

from cryptography.x509 import load_pem_x509_certificate

from tests.support.old_versions import LATEST, extract
from tests.support.programs import ROOT
from tests.support.real_hosts import LIMIT_SECONDS, RealHosts, wait_until
from tests.support.real_processes import run_kv
from tests.upgrades.upgrade_client import ACCOUNTS, REDIS_PORT, add_to_collections, connect_to_redis
from twisted_kv.blocking import Clerk
from twisted_kv.common.constants import MIB
from twisted_kv.settings.client_environment import read_credentials_file
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.transport.tls import HOST_ATTRIBUTE

CLIENT = Path(__file__).resolve().with_name("upgrade_client.py")
MEMORY = "/dev/shm"
"""The trial allows no logged error, and a host logs one if a sync takes too long on a disk that other programs use."""
HOSTS = (1, 2, 3)
RESERVE = 4
TOO_OLD = "could not take over a server of"
RESTARTS = (
    (1, "new", signal.SIGTERM),
    (2, "new", signal.SIGKILL),
    (1, "old", signal.SIGTERM),
    (3, "new", signal.SIGTERM),
    (1, "new", signal.SIGKILL),
)
SHORT_RESTARTS = ((1, "new", signal.SIGTERM), (2, "new", signal.SIGKILL), (3, "new", signal.SIGTERM))
IS_SHORT = "--short" in sys.argv
STORED_MEMBERS = [f"stored-{number}" for number in range(2000)]
"""So many that each collection has several pages."""
STORED_JOBS = [f"stored-{number}" for number in range(100)]
CHANGES_PER_STEP = 3 if IS_SHORT else 10
LONG_KEYS = [f"long/{number}" for number in range(3000)]
"""So many that a transaction on them is logged in pieces."""


class Application:
    """A process of upgrade_client.py."""

    def __init__(self, name: str, file: Path, addresses: list[str]) -> None:
        self.name, self._output = name, Path(f"{name}.out")
        with self._output.open("w") as output:
            command = [sys.executable, CLIENT, file, name, *addresses]
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output)

    def acknowledged(self, kind: str) -> list[str]:
        assert self.process.poll() in (None, 0), f"the {self.name} application has failed"
        return [line.split()[1] for line in self._output.read_text().splitlines() if line.startswith(kind)]


def wait_for_more(applications: list[Application]) -> None:
    """Wait until each application holds its lock, and has made more changes of each kind from now on."""
    kinds = ("transfer", "member", "done")
    goals = {(each, kind): len(each.acknowledged(kind)) + CHANGES_PER_STEP for each in applications for kind in kinds}
    for (each, kind), goal in (goals | {(each, "holding"): 1 for each in applications}).items():
        what = f"{each.name} has reported {kind}"
        wait_until(lambda e=each, k=kind, g=goal: len(e.acknowledged(k)) >= g, what, poll_seconds=0.1)


def repeat_long_work(clerk: Clerk) -> None:
    """Check the last large value and the last long transaction, and write both anew."""
    count = int(clerk.get("long-count", "0"))
    assert clerk.get("large", "") == (str(count % 10) * MIB if count else "")
    assert dict(clerk.items("long/")) == dict.fromkeys(LONG_KEYS if count else (), str(count))
    clerk.put("large", str((count + 1) % 10) * MIB)
    clerk.put_many(dict.fromkeys([*LONG_KEYS, "long-count"], str(count + 1)), atomic=True)


def main() -> None:
    folder = tempfile.TemporaryDirectory(dir=MEMORY if os.access(MEMORY, os.W_OK) else None)
    with folder as path, chdir(path), RealHosts(path) as hosts, ExitStack() as stack:
        run_trial(hosts, {"old": extract(LATEST.commit, Path(path) / "old"), "new": ROOT}, stack)


def run_trial(hosts: RealHosts, packages: dict[str, Path], stack: ExitStack) -> None:
    def use(version: str) -> None:
        os.environ["PYTHONPATH"] = str(packages[version])

    def listener(number: int) -> tuple[str, str]:
        return "--redis", f"tcp:{REDIS_PORT}:interface={hosts.address(number)}"

    def levels() -> set[int]:
        status = json.loads(hosts.kv("status", "--json", status=None))
        return {member["level"] for group in (status["controller"], *status["groups"].values()) for member in group}

    def report(text: str) -> None:
        sys.stdout.write(f"{time.monotonic() - begun:4.0f} s  {text}\n")
        sys.stdout.flush()

    begun = time.monotonic()
    use("old")
    # The host in reserve joins when these have settled, since it might get a controller otherwise.
    token = hosts.found_with(listener, count=len(HOSTS), servers=2)
    hosts.start(RESERVE, "--join", token, *listener(RESERVE), servers=0)
    placed = hosts.settle(*HOSTS, RESERVE)
    assert placed[RESERVE] == []
    file, addresses = hosts.credentials(), [*map(hosts.address, (*HOSTS, RESERVE))]
    controllers, credentials = read_credentials_file(str(file))
    clerk = stack.enter_context(Clerk(controllers, credentials=credentials, timeout=LIMIT_SECONDS))
    wait_until(lambda: hosts.run("--credentials", file, "put", "count", 0, status=None) == "", "the user is known")
    clerk.put_many(dict.fromkeys(ACCOUNTS, "0"))
    for job in STORED_JOBS:
        clerk.queue("jobs").put(job)
    with connect_to_redis(file, addresses[0]) as client:
        for start in range(0, len(STORED_MEMBERS), 200):
            add_to_collections(client, STORED_MEMBERS[start : start + 200])
    applications = []
    for version in packages:
        use(version)
        applications.append(Application(version, file, addresses))
        stack.callback(applications[-1].process.kill)
    report(f"four hosts of {LATEST.version} run {placed}")

    for number, version, signum in SHORT_RESTARTS if IS_SHORT else RESTARTS:
        wait_for_more(applications)
        assert levels() == {LATEST.level}
        use("new")
        if signum == signal.SIGTERM:  # otherwise the host would have no leader when it is killed
            hosts.kv("host", "maintain", hosts.address(number))
        repeat_long_work(clerk)
        hosts.kill(number, signum=signum)
        wait_for_more(applications)
        use(version)
        hosts.restart(number, *listener(number))
        hosts.admin = number
        wait_until(lambda: is_serving(hosts), f"host {number} serves")
        if signum == signal.SIGTERM:
            hosts.kv("host", "maintain", hosts.address(number), "--end")
        report(f"host {number} got {signum.name}, and runs the {version} version")
    wait_until(lambda: levels() == {FEATURE_LEVEL}, "the feature level has risen")
    report(f"all servers have feature level {FEATURE_LEVEL}")
    wait_for_more(applications)
    change_stream_with_group(file, new=addresses[0], old=addresses[-1])
    report("the old listener in reserve has kept a consumer group")
    if LATEST.level < FEATURE_LEVEL:
        wait_until(lambda: TOO_OLD in hosts.kv("host", "list"), "host list warns of the old host")
    hosts.kill(RESERVE, signum=signal.SIGTERM)
    hosts.restart(RESERVE, "--servers", 0, *listener(RESERVE))
    wait_until(lambda: TOO_OLD not in hosts.kv("host", "list", status=None), "the warning has ended")
    report("the host in reserve runs the new version")
    for number in () if IS_SHORT else HOSTS[:2]:
        assert "may stop now" in hosts.kv("host", "maintain", hosts.address(number))
        hosts.kill(number, signum=signal.SIGTERM)
        hosts.restart(number)
        hosts.admin = number
        wait_until(lambda: is_serving(hosts), f"host {number} serves")
        hosts.kv("host", "maintain", hosts.address(number), "--end")
        report(f"host {number} was restarted in a maintenance")

    wait_for_more(applications)
    for application in applications:
        assert [*clerk.keys(f"lock/{{{application.name}}}/")], "it still holds its lock"
        application.process.communicate(timeout=LIMIT_SECONDS)
    for _ in range(2):
        repeat_long_work(clerk)
    counts = check_data(clerk, file, addresses, applications)
    assert hosts.settle(*HOSTS, RESERVE) == placed
    for version in packages:
        use(version)
        hosts.kv("status")
        hosts.kv("host", "list")
        hosts.kv("hash")
    for number in (*HOSTS, RESERVE):
        # The names of the first two show their host, so these alone are not renewed.
        for name in ("host", "admin", *placed[number]) if placed[number] else ():
            pem = (hosts.data(number) / "tls" / f"{name}.pem").read_bytes()
            subject = load_pem_x509_certificate(pem).subject
            assert subject.get_attributes_for_oid(HOST_ATTRIBUTE), f"{name} of host {number} can be revoked"
        errors = [line for line in hosts.log(number).splitlines() if "#critical" in line or "#error" in line]
        assert not errors, errors
    report(f"all that was acknowledged is there: {counts}")


def change_stream_with_group(file: Path, new: str, old: str) -> None:
    """Check that an old listener erases no consumer group."""
    with connect_to_redis(file, new) as first, connect_to_redis(file, old) as second:
        ids = [second.xadd("orders", {"number": number}) for number in range(5)]
        first.xgroup_create("orders", "workers", "0")
        first.xreadgroup("workers", "ann", {"orders": ">"}, count=3)
        for change in (("XADD", "orders", "*", "a", "b"), ("XDEL", "orders", ids[4]), ("XTRIM", "orders", "MAXLEN", 4)):
            second.execute_command(*change)
            assert [group["pending"] for group in first.xinfo_groups("orders")] == [3]


def is_serving(hosts: RealHosts) -> bool:
    return run_kv("--data", hosts.data(hosts.admin), "probe", "--serving").status == 0


def check_data(clerk: Clerk, file: Path, addresses: list[str], applications: list[Application]) -> dict[str, int]:
    """Check that the store has exactly what was acknowledged; return the number of changes of each kind."""
    acknowledged = {
        kind: [id for application in applications for id in application.acknowledged(kind)]
        for kind in ("transfer", "member", "added", "done")
    }
    transfers, balances = dict(clerk.items("transfer/")), dict.fromkeys(ACCOUNTS, 0)
    assert sorted(transfers) == sorted(f"transfer/{id}" for id in acknowledged["transfer"])
    for source, target in map(str.split, transfers.values()):
        balances[source] -= 1
        balances[target] += 1
    assert {account: int(value) for account, value in clerk.get_many(ACCOUNTS).items()} == balances
    for application in applications:
        assert [value for _, value in clerk.items(f"{application.name}/")] == ["written"] * len(ACCOUNTS)

    queue, done = clerk.queue("jobs", ttl=LIMIT_SECONDS), [*acknowledged["done"]]
    assert int(clerk.get("count")) == len(done) - len(applications), "the jobs that were held are not counted"
    while queue.count():
        with queue.next() as job:
            done.append(job.value)
    assert sorted(done) == sorted(STORED_JOBS + acknowledged["added"])

    for address in addresses:
        with connect_to_redis(file, address) as client:
            members = client.lrange("list", 0, -1)
            # A transaction whose connection was lost is there once or not at all, and in each collection alike.
            assert Counter(STORED_MEMBERS + acknowledged["member"]) <= Counter(members) == Counter({*members})
            assert [fields["id"] for _, fields in client.xrange("stream")] == members
            assert client.smembers("set") == {*client.hkeys("hash")} == {*client.zrange("sorted", 0, -1)} == {*members}
    return {kind: len(ids) for kind, ids in acknowledged.items()}


if __name__ == "__main__":
    main()
