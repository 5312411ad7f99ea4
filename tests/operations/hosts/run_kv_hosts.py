"""Faults of machines, for hosts with TLS in network namespaces.

Usage: ``python -m tests.operations.hosts.run_kv_hosts``, as root.

Clients write all the time, and the leader of the controllers is killed during each change.
"""

import signal
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.operations.hosts import hosts_network
from tests.support.real_hosts import RealHosts, Writers, wait_until

PLACES = 2
PARTITION_SECONDS = 25
"""More than twice the time after which a host is replaced."""


def main() -> None:
    hosts_network.enter()
    network = hosts_network.Network([f"m{number}" for number in range(1, 6)])

    def on_host(number, command):
        return hosts_network.command_on(f"m{number}", command)

    with tempfile.TemporaryDirectory() as path, RealHosts(path, hosts_network.SUBNET, on_host) as hosts:
        run_trial(hosts, network)


def run_trial(hosts: RealHosts, network: hosts_network.Network) -> None:
    @contextmanager
    def step(title, *numbers, kills_leader=True):
        begun = time.monotonic()
        yield
        if kills_leader:
            hosts.kill_leader()
        placed.clear()
        placed.update(hosts.settle(*numbers))
        voters = Counter(name.rpartition("-")[0] for names in placed.values() for name in names)
        shares = [sum(name.startswith("group") for name in names) for names in placed.values()]
        assert {*voters.values()} == {3} and len(voters) - 1 == PLACES * len(numbers) // 3, placed
        assert max(shares) - min(shares) <= 1, placed
        writers.wait_for_more()
        sys.stdout.write(f"{title}: {time.monotonic() - begun:.0f} s, {len(voters) - 1} groups, shares {shares}\n")
        sys.stdout.flush()

    def happens(text):
        wait_until(lambda: any(text in event["text"] for event in hosts.overview()["history"]), text)

    placed = {}
    token = hosts.found(servers=PLACES)
    writers = Writers(hosts.credentials())
    with step("three hosts", 1, 2, 3):
        for number in (2, 3):
            hosts.start(number, "--join", token, servers=PLACES)
        happens("give ")
    with step("a fourth host", 1, 2, 3, 4):
        hosts.start(4, "--join", token, servers=PLACES)
        happens(f"give {hosts.address(4)}")
    with step("half of the hosts are cut off", 1, 2, 3, 4, kills_leader=False):
        before = dict(placed)
        for number in (3, 4):
            network.disconnect(f"m{number}")
        time.sleep(PARTITION_SECONDS)
        for number in (3, 4):
            network.connect(f"m{number}")
    assert placed == before, (before, placed)
    with step("a fifth host", 1, 2, 3, 4, 5):
        hosts.start(5, "--join", token, servers=PLACES)
        happens("create group 3")
    with step("the first host is removed", 2, 3, 4, 5, kills_leader=False), ThreadPoolExecutor() as pool:
        hosts.admin = 5
        removal = pool.submit(hosts.kv, "host", "remove", hosts.address(1))
        happens("is leaving")
        hosts.kill_leader()
        assert "safe to switch off" in removal.result() and hosts.processes.pop(1).wait(60) == 0
        assert sorted(path.name for path in hosts.data(1).iterdir()) == ["host.json", "lock"]
    with step("a host returns with an empty disk", 2, 3, 4, 5):
        hosts.kill(2)
        token = hosts.kv("host", "token").splitlines()[-1]  # the first one names only the host that was removed
        hosts.wipe(2)
        hosts.start(2, "--join", token, servers=PLACES)
        happens("has returned with an empty directory")
    with step("all lose power", 2, 3, 4, 5):
        hosts.kill(2, 3, 4, 5)
        for number in (5, 4, 3, 2):
            hosts.restart(number)
    with step("a host is killed for good", 2, 4, 5):
        hosts.kill(3)
        happens(f"because {hosts.address(3)} is silent")
    writers.check()
    hosts.kv("hash")
    hosts.kill(2, 4, 5, signum=signal.SIGTERM)
    sys.stdout.write(
        f"all {writers.count} acknowledged writes are there; the longest took {writers.longest_seconds:.1f} s\n"
    )


if __name__ == "__main__":
    main()
